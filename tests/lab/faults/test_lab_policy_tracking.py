"""Open connections under a policy, through address translation, restarts, flushes and changes of version."""

import time
from contextlib import closing

import pytest

from meshctl.client import Client
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.lab.labtools import released_package
from tests.support import releases
from tests.support.advice import NOTICED_S
from tests.support.lab_services import PROTOCOLS, set_br_netfilter, site_in
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange

pytestmark = pytest.mark.long

BEFORE_TRACKING = "0.1.0 (third)"
HIGH = 50051


@pytest.fixture
def serving(overlay, attach, stack):
    def start(host, name, *flags, network=overlay):
        endpoint = attach(host, network, "--name", name, "--label", f"app={name}", *flags)
        for port in (8000, HIGH):
            stack.enter_context(closing(Server(endpoint.ns, name, port)))
        return endpoint

    return start


def policy(lab, *words):
    return lab.hosts[1].json("policy", *words)  # this host also accepts changes while it runs an old release


def allow(lab, network, source, destination, *ports):
    options = [word for port in ports for word in ("--port", port)]
    return policy(lab, "allow", network, "--from", source, "--to", destination, *options)["entries"][0]["id"]


def is_silent(connection):
    connection.settimeout(SILENCE_S)
    try:
        exchange(connection)
    except TimeoutError:
        return True
    return False


def refusal(*call):
    """Make a forbidden request, and return the name of its error."""
    answer = ask(*call)
    with promise("the policy lets no forbidden packet through"):
        assert isinstance(answer, str), answer
    return answer


@pytest.mark.parametrize("br_netfilter", [False, True])
def test_a_caller_of_a_published_port_is_judged_as_itself(lab2, overlay, serving, stack, br_netfilter):
    host = lab2.hosts[0]
    set_br_netfilter(lab2, br_netfilter)
    db = serving(host, "db", "--publish", "9090:8000", "--publish", "9090:8000/udp")
    web, cache = serving(host, "web"), serving(host, "cache")
    address = (host.address, 9090)
    older = {
        caller.name: [stack.enter_context(connect(caller.ns, *address, each)) for each in PROTOCOLS]
        for caller in (web, cache)
    }
    assert all(exchange(each) for some in older.values() for each in some)
    allow(lab2, overlay, "web", "db", "8000", "8000/udp")
    allow(lab2, overlay, "host", "db")
    policy(lab2, "isolate", overlay, "--ingress")
    assert all(exchange(each, 3000)[0] == "db" for each in older["web"])
    with promise("the policy lets no forbidden packet through"):
        assert all(map(is_silent, older["cache"]))
    for protocol in PROTOCOLS:
        assert ask(web.ns, *address, protocol)[0] == "db"
        assert ask(host.ns, db.v4, 8000, protocol)[0] == "db"
        for caller in (cache, db):
            with promise("the policy lets no forbidden packet through"):
                assert ask(caller.ns, *address, protocol, seconds=SILENCE_S) == "TimeoutError"
    assert {each["from"] for each in policy(lab2, "denied")} == {"cache", "db"}
    host.stop()
    assert ask(web.ns, *address)[0] == "db"
    with promise("the policy lets no forbidden packet through"):
        assert ask(cache.ns, *address, seconds=SILENCE_S) == "TimeoutError"
    host.start()
    allow(lab2, overlay, "db", "db")
    policy(lab2, "isolate", overlay, "--reject")
    for protocol in PROTOCOLS:
        assert refusal(cache.ns, *address, protocol) == "ConnectionRefusedError"
        assert ask(db.ns, *address, protocol)[0] == "db"


@pytest.mark.parametrize("br_netfilter", [False, True])
@pytest.mark.parametrize("flags", [(), ("--internal",)], ids=["plain", "internal"])
def test_connections_to_a_service_follow_the_policy(
    lab2, new_network, attach, serving, stack, br_netfilter, flags
):
    one, two = lab2.hosts
    set_br_netfilter(lab2, br_netfilter)
    network = new_network("--ipv6", *flags)
    callers = [
        serving(host, name, network=network) for host, name in ((one, "db"), (one, "near"), (two, "far"))
    ]
    service = stack.enter_context(site_in(lab2, attach)).create(network, "store", selector=["app=db"])
    ways = [(ip.partition("/")[0], 80, protocol) for ip in service["ips"] for protocol in PROTOCOLS]
    older = [stack.enter_context(connect(caller.ns, *way)) for caller in callers for way in ways]
    assert all(map(exchange, older))
    rule = allow(lab2, network, "*", "store", "80", "80/udp")
    policy(lab2, "isolate", network, "--ingress", "--egress")
    assert all(map(exchange, older))
    policy(lab2, "rm", rule)
    with promise("the policy lets no forbidden packet through"):
        assert all(map(is_silent, older))
    policy(lab2, "isolate", network, "--ingress", "--egress", "--reject")
    assert {refusal(caller.ns, *way) for caller in callers for way in ways} == {"ConnectionRefusedError"}
    egress = next(each for each in policy(lab2, "ls") if each["direction"] == "egress")
    policy(lab2, "rm", egress["id"])
    assert {refusal(caller.ns, *way) for caller in callers[1:] for way in ways} == {"ConnectionRefusedError"}


@pytest.mark.parametrize("br_netfilter", [False, True])
def test_a_rule_for_a_services_address_is_enough_for_egress(
    lab2, overlay, attach, serving, stack, br_netfilter
):
    set_br_netfilter(lab2, br_netfilter)
    serving(lab2.hosts[0], "db")
    callers = [serving(host, f"web{host.number}") for host in lab2.hosts]
    service = stack.enter_context(site_in(lab2, attach)).create(overlay, "store", selector=["app=db"])
    address = service["ips"][0].partition("/")[0]
    allow(lab2, overlay, "*", address, "8000", "8000/udp")
    policy(lab2, "isolate", overlay, "--egress")
    assert {ask(each.ns, address, 80, protocol)[0] for each in callers for protocol in PROTOCOLS} == {"db"}


def unusual_connections(lab, network, serving, stack):
    """Isolate db on the second host. Return its rule, and connections that a guess from ports would misjudge."""
    web, db = serving(lab.hosts[0], "web", network=network), serving(lab.hosts[1], "db", network=network)
    rule = allow(lab, network, "web", "db", "50000-50999", "50000-50999/udp")
    # Use the API, because an old release does not understand this version's command.
    Client(str(lab.hosts[1].socket), timeout_s=60).post(
        "policy", "isolations", body={"network": network, "select": "db"}
    )
    served = [stack.enter_context(connect(web.ns, db.v4, HIGH, p, source=("", 700))) for p in PROTOCOLS]
    opened = [stack.enter_context(connect(db.ns, web.v6, HIGH, p, source=("", 701))) for p in PROTOCOLS]
    assert all(map(exchange, served + opened))
    return rule, served, opened


def test_connections_survive_a_flush_whether_the_daemon_runs_or_not(lab2, overlay, serving, stack):
    host = lab2.hosts[1]
    rule, served, opened = unusual_connections(lab2, overlay, serving, stack)
    for stopped in (False, True, False):
        if stopped:
            host.stop()
        assert host.run("nft", "flush", "ruleset").returncode == 0
        if stopped:
            host.start()
        host.wait_in_sync()
        assert all(map(exchange, served + opened))
    policy(lab2, "rm", rule)
    with promise("the policy lets no forbidden packet through"):
        assert all(map(is_silent, served))
    assert all(map(exchange, opened))


def test_policy_holds_through_the_upgrade_from_a_version_without_tracking(lab2, overlay, serving, stack):
    host = lab2.hosts[1]
    with released_package(lab2, BEFORE_TRACKING) as old:
        host.stop()
        host.start(old)
        try:
            _, served, _ = unusual_connections(lab2, overlay, serving, stack)
            address, cache = served[0].getpeername()[0], serving(lab2.hosts[0], "cache")
            with promise("the policy lets no forbidden packet through"):
                assert ask(cache.ns, address, 8000, seconds=SILENCE_S) == "TimeoutError"
        finally:
            host.stop()
            (host.dir / "run" / "connections").unlink(missing_ok=True)  # as if this version had never run
            host.start()
    host.wait_in_sync()
    allow(lab2, overlay, "cache", "db", str(HIGH))
    assert ask(cache.ns, address, HIGH)[0] == "db"
    with promise("the policy lets no forbidden packet through"):
        assert ask(cache.ns, address, 8000, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.parametrize("flushed", [False, True], ids=["kept", "flushed"])
@pytest.mark.parametrize("options", [(), ("--ipv6",)], ids=["ipv4", "dual"])
def test_connections_are_known_after_a_rollback_and_an_upgrade(
    lab2, new_network, serving, stack, options, flushed
):
    host, network, opened = lab2.hosts[1], new_network(*options), []
    web, db = serving(lab2.hosts[0], "web", network=network), serving(host, "db", network=network)

    def table():
        return host.run("nft", "-a", "-t", "list", "table", "bridge", "meshd_policy").stdout

    def restart(*version):
        opened.append(stack.enter_context(connect(db.ns, web.v6 if options else web.v4, HIGH)))
        assert exchange(opened[-1])
        time.sleep(0.2)  # the kernel sends the log in batches
        host.stop()
        if flushed:
            host.run("nft", "flush ruleset")
        host.start(*version)
        host.wait_in_sync()
        return table()

    wait_for("the verdicts of earlier tests to go", NOTICED_S, lambda: "m_watched" not in table())
    with released_package(lab2, releases.PREVIOUS) as old:
        before, after = restart(old), restart()
    assert flushed or before.splitlines()[0] == after.splitlines()[0], "the upgrade has recreated the table"
    policy(lab2, "isolate", network, "--select", "db")
    assert all(map(exchange, opened))


def test_the_next_owner_of_an_address_cannot_answer_flows_to_the_last_one(lab2, overlay, attach, stack):
    one, two = lab2.hosts
    db, former = attach(one, overlay, "--name", "db"), attach(two, overlay)
    policy(lab2, "isolate", overlay, "--select", "db")
    own = stack.enter_context(connect(db.ns, former.v4, 5000, "udp", source=("", 5000), seconds=SILENCE_S))
    own.send(b"?")
    listed = ("nft", "list", "set", "bridge", "meshd_policy", "m_flows_out4")
    assert former.v4 in one.run(*listed).stdout
    two.json("detach", overlay, "--endpoint", former.endpoint["id"])
    wait_for("the flow to end", 20, lambda: former.v4 not in one.run(*listed).stdout)


@pytest.fixture
def tunnels(lab2):
    with wireguard.on_hosts(*lab2.hosts):
        yield


def test_policy_holds_on_an_encrypted_network(lab2, tunnels, new_network, serving, stack):
    network = new_network("--encrypted", "--ipv6")
    cache, echo = (
        serving(host, name, network=network) for host, name in zip(lab2.hosts, ("cache", "echo"), strict=True)
    )
    wait_for("the tunnel", 60, lambda: isinstance(ask(cache.ns, echo.v4, 8000, seconds=1), tuple))
    rule, served, opened = unusual_connections(lab2, network, serving, stack)
    address = served[0].getpeername()[0]
    assert all(exchange(each, 5000) for each in served + opened)
    with promise("the policy lets no forbidden packet through"):
        assert ask(cache.ns, address, HIGH, seconds=SILENCE_S) == "TimeoutError"
    policy(lab2, "rm", rule)
    with promise("the policy lets no forbidden packet through"):
        assert all(map(is_silent, served))
    policy(lab2, "isolate", network, "--select", "db", "--reject")
    assert {refusal(cache.ns, address, HIGH, protocol) for protocol in PROTOCOLS} == {
        "ConnectionRefusedError"
    }
