"""Traffic flows after the advice of `meshctl trace` for services, published ports, policy and separate networks.

Besides the site's containers, `shop` runs on host2 and `spare` is not attached. Both listen on port 80.
"""

import re
from contextlib import ExitStack

import pytest

from meshctl.lab.host import wait_for
from tests.lab.advice.site import Site
from tests.lab.advice.tracecases import NOTICED_S, Case, diagnosis, follow, lines, rule, run

pytestmark = pytest.mark.long

STORE, STORE_80, PUBLISHED = "trace web store", "web store --port 80", "trace web 192.0.2.2 --port 8080"
REMOVE = "host1: meshctl service rm store"
DETACH = "host2: meshctl detach blue --netns {spare_ns}"
STOP, START = "host2: systemctl stop meshd", "host2: systemctl start meshd"
CLOSE, OPEN = rule("shop", "inet", "input", "tcp dport 80 drop")
BAN, UNBAN = rule("shop", "inet", "input", "ip saddr {web} drop")
BAN_HOST = rule("shop", "inet", "input", "ip saddr {gateway} drop")[0]
BLOCK, UNBLOCK = rule("lan", "bridge", "forward", "tcp dport 8080 drop")
UPDATE = "if the backends use another port: (meshctl .*?); otherwise"


def service(flags="--select app=shop --port 80"):
    return f"host1: meshctl service create blue store {flags}"


def spare(flags):
    return f"host2: meshctl attach blue --netns {{spare_ns}} --name spare {flags}"


SERVICES = {
    "no such port": Case(
        service(), STORE + " --port 81", "has no TCP port 81", "(meshctl .*)", "host1: {0}", REMOVE, "80/tcp", flows=STORE_80
    ),
    "mistyped selector": Case(
        service("--select app=shpo --port 80"), STORE, "no endpoint on blue has the labels app=shpo, but shop has app=shop",
        "if the selector is mistyped: (meshctl .*?);", "host1: {0}", REMOVE, flows=STORE_80,
    ),
    "no backend": Case(
        service("--select app=new --port 80"), STORE, "has the labels app=new$", "^start a backend.*: (meshctl .*)", "host1: {0}",
        lines(REMOVE, DETACH), "shop .*app=shop", spare("--label app=new"), STORE_80,
    ),
    "drained": Case(
        lines(service(), "host1: meshctl endpoint drain shop"), STORE, "no backend .* is ready", "(meshctl .*)", "host1: {0}",
        lines(REMOVE, "host1: meshctl endpoint undrain shop"), flows=STORE_80,
    ),
    "wrong target port": Case(
        service("--select app=shop --port 80:81"), STORE, "forwards port 80 to port 81, but", UPDATE, "host1: {0}", REMOVE,
        flows=STORE_80,
    ),
    "backend bans the client": Case(
        lines(service(), BAN), STORE, "shop sends no answer", "as root on (host2): (meshctl .*)", "{0}: {1}", lines(REMOVE, UNBAN),
        "shop drops packets from web", UNBAN, STORE_80,
    ),
    "the client is the only backend": Case(
        lines("host1: meshctl attach blue --netns {spare_ns} --name spare --label app=new", service("--select app=new --port 80:81")),
        "trace spare store", "forwards port 80 to port 81, but", UPDATE, "host1: {0}",
        lines(REMOVE, DETACH.replace("host2", "host1")), flows="spare store --port 80",
    ),
    "stopped daemon beside the fault": Case(
        lines(service(), STOP, CLOSE), STORE, "the cause is unknown", "on (host2): (systemctl start meshd)",
        lines("{0}: {1}", "host1: meshctl " + STORE), lines(START, REMOVE, OPEN), "a firewall.* in shop", OPEN, STORE_80,
    ),
}  # fmt: skip

CHECKED = {
    "checks are refused": Case(
        service("--select app=shop --port 80:81 --check tcp"), STORE, "connections to that port are refused", UPDATE, "host1: {0}",
        REMOVE, flows=STORE_80,
    ),
    "checks are dropped": Case(
        lines(CLOSE, service("--select app=shop --port 80 --check tcp")), STORE, "no backend .* is ready",
        "as root on (host2): (meshctl .*)", "{0}: {1}", lines(REMOVE, OPEN), "shop drops packets", OPEN, STORE_80,
    ),
    "checks use another port": Case(
        service("--select app=shop --port 80 --check tcp:81"), STORE, "no backend .* is ready.*port 81: connection refused",
        "if the check is wrong: (meshctl .*) CHECK", "host1: {0} tcp", REMOVE, flows=STORE_80,
    ),
    "checks expect HTTP": Case(
        service("--select app=shop --port 80 --check http:/"), STORE, "no backend .* is ready.*port 80",
        "if the check is wrong: (meshctl .*) CHECK", "host1: {0} tcp", REMOVE, flows=STORE_80,
    ),
}  # fmt: skip

PORTS = {
    "service without backends": Case(
        service("--select app=shpo --port 80 --publish 8090:80"), "trace web 192.0.2.2 --port 8090",
        "publishes port 8090, but .* has the labels app=shpo, but shop has app=shop", "mistyped: (meshctl .*?);", "host1: {0}", REMOVE,
    ),
    "service with drained backends": Case(
        lines(service("--select app=shop --port 80 --publish 8090:80"), "host1: meshctl endpoint drain shop"),
        "trace web 192.0.2.2 --port 8090", "has no backend that is ready", "(meshctl .*)", "host1: {0}", REMOVE, "shop .*draining",
        "host1: meshctl endpoint undrain shop",
    ),
    "wrong container port": Case(
        spare("--publish 8090:81"), "trace web 192.0.2.2 --port 8090", "to port 81 of spare, but", "another port, publish that one",
        lines(DETACH, spare("--publish 8090:80")), DETACH,
    ),
    "not published": Case(
        "", "trace web 192.0.2.2 --port 8090", "no endpoint or service publishes TCP port 8090", "publish this one",
        spare("--publish 8090:80"), DETACH,
    ),
    "another program's port": Case(
        "", "trace web 192.0.2.2 --port 8091", "no endpoint or service publishes", "serves it, on (host2): (.*)", "{0}: {1}",
        shows="127.0.0.1:8091", flows="web 192.0.2.2 --port 8080",
    ),
    "forwarding": Case(
        "host2: sysctl -w net.ipv4.ip_forward=0", PUBLISHED, "IP forwarding is off", "on (host2): (.*)", "{0}: {1}",
        "host2: sysctl -w net.ipv4.ip_forward=1",
    ),
    "blocked on the way": Case(BLOCK, PUBLISHED, "unknown: host2 saw no probe arrive", "firewalls .* between the hosts", UNBLOCK, UNBLOCK),
    "blocked, and the container ignores its host": Case(
        lines(BLOCK, BAN_HOST), PUBLISHED, "unknown: host2 saw no probe arrive", "firewalls .* between the hosts", UNBLOCK,
        lines(UNBLOCK, OPEN),
    ),
    "no default route": Case(
        "shop: ip route del default", PUBLISHED, "unknown: the probes reach the container", "as root on (host2): (meshctl .*)",
        "{0}: {1}", "shop: ip route add default via {gateway}", "default route is missing", "shop: ip route add default via {gateway}",
    ),
    "container's firewall": Case(CLOSE, PUBLISHED, "shop does not answer its own host", "firewall and routes in shop", OPEN, OPEN),
    "stopped daemon beside the fault": Case(
        lines(STOP, CLOSE), PUBLISHED, "unknown: host2 could not be asked", "on (host2): (systemctl start meshd)",
        lines("{0}: {1}", "host1: meshctl " + PUBLISHED), lines(START, OPEN), "a firewall.* in shop", OPEN,
    ),
}  # fmt: skip

ISOLATE = "host1: meshctl policy isolate blue --select app=shop"
NO_POLICY = "host1: meshctl policy rm $(meshctl policy ls -q)"
SHOP_80 = "trace web shop --port 80"
POLICY = {
    "no rule": Case(ISOLATE, SHOP_80, "and no rule allows it$", "(.*)", "host1: {0}", NO_POLICY),
    "mistyped rule": Case(
        lines(ISOLATE, "host1: meshctl policy allow blue --from web --to app=shpo --port 80"), SHOP_80,
        r"rule \w+ would, but app=shpo matches no endpoint, and shop has app=shop", "(.*)", "host1: {0}", NO_POLICY,
    ),
    "through a service": Case(
        lines(service(), ISOLATE), STORE, "denies web to shop through service store", "(.*)", "host1: {0}", lines(NO_POLICY, REMOVE),
        flows=STORE_80,
    ),
    "mistyped service behind a right rule": Case(
        lines(
            service("--select app=shpo --port 80"), "host1: meshctl policy isolate blue",
            "host1: meshctl policy allow blue --from web --to app=shop",
        ),
        STORE, "has no backend", "mistyped: (meshctl .*?);", "host1: {0}", lines(NO_POLICY, REMOVE), flows=STORE_80,
    ),
    "egress": Case(
        "host1: meshctl policy isolate blue --select web --egress", "trace web 192.0.2.254", "web is isolated for egress", "(.*)",
        "host1: {0}", NO_POLICY,
    ),
    "published port": Case(lines(ISOLATE, "host1: meshctl policy allow blue --from web --to app=shop"), PUBLISHED, "the policy denies .* to shop", "(meshctl policy allow .*)", "host1: {0}", NO_POLICY),
}  # fmt: skip


def alone(flags):
    """Return the script that attaches `spare` to a new network, and the script that removes the network."""
    return (
        lines(f"host1: meshctl network create red {flags}", "host1: meshctl attach red --netns {spare_ns} --name spare"),
        lines("host1: meshctl detach red --netns {spare_ns}", "host1: meshctl detach blue --netns {spare_ns}", "host1: meshctl network rm red"),
    )  # fmt: skip


BLUE_TOO = "host1: meshctl attach blue --netns {spare_ns} --name spare"
NETWORKS = {
    "separate networks": Case(alone("")[0], "trace spare near", "do not reach each other", "attach (spare) to (blue) too, or", BLUE_TOO, alone("")[1]),
    "separate networks, published": Case(
        alone("")[0], "trace near spare --port 80", "do not reach each other", "or publish a port of (spare)",
        lines("host1: meshctl detach red --netns {spare_ns}", "host1: meshctl attach red --netns {spare_ns} --name spare --publish 8093:80"),
        alone("")[1], flows="near 192.0.2.1 --port 8093",
    ),
    "internal": Case(
        alone("--internal")[0], "trace spare 192.0.2.254", "is internal", "attach (spare) to another network", BLUE_TOO, alone("")[1]
    ),
    "no IPv6": Case(
        alone("")[0], "trace spare 2001:db8::fe", "has no IPv6 address", "to a network with an IPv(6) subnet", BLUE_TOO, alone("")[1]
    ),
    "isolated ports": Case(
        lines(alone("-d bridge --opt isolate-ports=yes")[0], "host1: meshctl attach red --netns {near_ns} --name near"), "trace spare near",
        "isolate-ports", "use another network", BLUE_TOO, lines("host1: meshctl detach red --netns {near_ns}", alone("")[1]),
    ),
    "unused address": Case(
        "", "trace web {nobody}", "no endpoint on blue has the address {nobody}$", "(.*)", "host1: {0}", shows="db .*{db}", flows="web db"
    ),
}  # fmt: skip

TABLES = {"service": SERVICES, "checked": CHECKED, "published": PORTS, "policy": POLICY, "network": NETWORKS}
CASES = {f"{kind}: {name}": case for kind, table in TABLES.items() for name, case in table.items()}


@pytest.fixture(scope="module")
def site(lab2):
    made = Site(lab2)
    for name in ("shop", "spare"):
        made.enter[name] = ["ip", "netns", "exec", lab2.container(name)]
    made.words |= {f"{name}_ns": made.enter[name][-1] for name in ("shop", "spare", "near")}
    run(made, "host2: meshctl attach blue --netns {shop_ns} --name shop --label app=shop --publish 8080:80")
    (shop,) = (each for each in made.host.get("endpoints") if each["name"] == "shop")
    made.words["shop"] = shop["ips"][0].partition("/")[0]
    with ExitStack() as servers:
        for server in (("shop", "", 80), ("spare", "", 80), ("host2", "127.0.0.1", 8091)):
            servers.enter_context(made.serving(*server))
        yield made


@pytest.mark.parametrize("name", CASES)
def test_traffic_flows_after_the_advice(site, name):
    def checked():
        return "fails the service's health check" in site.host.meshctl("service", "inspect", "store").stdout

    wait_for("both hosts are alive", NOTICED_S, lambda: site.host.status()["cluster"]["alive"] == 2)
    follow(site, CASES[name], noticed=lambda: not name.startswith("checked") or checked())


def test_a_flow_that_only_audit_mode_lets_pass_survives_enforcement_after_the_advice(site):
    try:
        run(site, ISOLATE + " --audit")
        found = diagnosis(site, SHOP_80)
        assert found["ok"]
        run(site, lines("host1: {0}", ISOLATE), found["remedy"])
        assert site.flows("web shop --port 80")
        assert not site.flows("near shop --port 80")
        printed = re.search("to allow it: (.*)", site.host.meshctl("policy", "test", "near", "shop").stdout)
        run(site, "host1: {0}", printed[1])
        assert site.flows("near shop --port 80")
    finally:
        run(site, NO_POLICY)
