"""The advice of the alarms about network policy."""

import subprocess

import pytest

from meshctl.lab.host import wait_for
from meshd.features.policy.enforce.enforcer import FULL_SHOWN_S
from meshd.features.policy.nftables.tracking import LASTING_RATE
from tests.lab.labtools import lose_state, put_back, reinstall
from tests.support.advice import NOTICED_S, ends, flows, printed, reattach, run
from tests.support.safety import promise
from tests.support.sockets import SILENCE_S, ask, socket_in

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

POLICY = "meshctl policy allow blue --from app=web --to app=db; meshctl policy isolate blue --select app=db"
LOST = "the policy records of .* are lost"


def shop(operator, host):
    """Run web, cache and db, and let only web reach db."""
    run(host, POLICY)
    return [operator.attach(host, name, "--label", f"app={name}") for name in ("web", "cache", "db")]


def is_enforced(web, cache, db):
    allowed = ask(web.ns, db.v4, 8000) == (db.name, web.v4)
    return allowed and ask(cache.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"


def check_enforced(web, cache, db):
    assert ask(web.ns, db.v4, 8000) == (db.name, web.v4)
    with promise("the policy lets no forbidden packet through"):
        assert ask(cache.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.remedy("policy-lost", "adopted")
@pytest.mark.parametrize("loss", ["state", "state and identity", "older backup"])
def test_an_earlier_export_restores_names_policy_and_services(operator, loss):
    (host,) = operator.hosts(1)
    backup = operator.back_up(host)
    containers = shop(operator, host)
    run(host, "meshctl service create blue store --select app=db --port 80:8000; meshctl export >/run/saved")
    host.kill()
    reinstall(host) if loss == "state and identity" else lose_state(host)
    if loss == "older backup":
        put_back(backup, host.dir / "state")
    host.start()
    assert "the policy records" in str(host.status()["health"])
    check_enforced(*containers)
    ends(host, "its state was lost")
    command = printed(host, f"{LOST}.* (meshctl apply -f FILE), where .* then restart the containers")
    run(host, command.replace("FILE", "/run/saved"))
    web, cache, db = (reattach(each, "--label", f"app={each.name}") for each in containers)
    ends(host)
    check_enforced(web, cache, db)
    assert ask(web.ns, host.get("services", "store")["ips"][0].partition("/")[0], 80)[0] == "db"
    assert run(host, "meshctl export") == run(host, "cat /run/saved")


@pytest.mark.remedy("policy-lost")
def test_the_warning_outlasts_the_isolated_containers_until_the_policy_is_typed_again(operator):
    (host,) = operator.hosts(1)
    containers = shop(operator, host)
    host.kill()
    reinstall(host)
    host.start()
    run(host, "meshctl network create blue --subnet 10.1.0.0/24")
    containers = [reattach(each, "--label", f"app={each.name}") for each in containers]
    wait_for(
        "the old rules end",
        NOTICED_S,
        lambda: "m_watched" not in run(host, "nft -t list table bridge meshd_policy"),
    )
    assert not is_enforced(*containers)
    printed(host, f"{LOST}.* or with meshctl policy allow and isolate")
    run(host, POLICY)
    ends(host)
    check_enforced(*containers)


@pytest.mark.remedy("policy-lost", "unknown-networks")
def test_endpoints_stay_isolated_while_no_running_host_knows_their_network(operator):
    one, two = operator.hosts(2)
    containers = shop(operator, two)
    one.stop()
    two.kill()
    lose_state(two)
    two.start()
    printed(two, "start a host that knows these networks")
    printed(two, LOST)
    check_enforced(*containers)
    one.start()
    ends(two)
    check_enforced(*containers)


@pytest.mark.remedy("policy-forwarding")
def test_a_router_that_was_attached_before_the_isolation_arrived_is_detached(operator):
    one, two = operator.hosts(2)
    two.stop()
    web, cache, db = shop(operator, one)
    one.stop()
    two.start()
    router = operator.attach(two, "router", "--allow", "forwarding")
    one.start()
    run(two, printed(two, "router .* evade the network's policy; .* to detach them: (.*)"))
    ends(two)
    run(two, "meshctl network create edge")
    flows(
        reattach(router, "--allow", "forwarding", network="edge"), operator.attach(two, "x", network="edge")
    )
    check_enforced(web, cache, db)


@pytest.mark.remedy("policy-refused")
def test_diff_shows_why_the_kernel_refuses_the_policy(operator):
    (host,) = operator.hosts(1)
    containers = [operator.attach(host, name, "--label", f"app={name}") for name in ("web", "cache", "db")]
    # The kernel lets no other process change a table with the flag "owner", and deletes it with its owner.
    with subprocess.Popen(host.argv("nft", "-i"), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as owner:
        owner.stdin.write(
            b"delete table bridge meshd_policy; add table bridge meshd_policy { flags owner; }\n"
        )
        owner.stdin.flush()
        wait_for(
            "the table exists", 25, lambda: "owner" in run(host, "nft -t list table bridge meshd_policy")
        )
        host.run("sh", "-c", POLICY)
        command = printed(host, "policy is not up to date .* to see the difference: (.*)")
        shown = host.run("sh", "-c", command).stdout
        assert "table bridge meshd_policy" in shown, shown
        assert "not permitted" in shown, shown
        assert "policy barrier" not in shown, shown  # its filters are in place
    ends(host)
    check_enforced(*containers)


@pytest.mark.remedy("policy-flows-full")
def test_the_printed_command_finds_the_container_that_opens_too_many_flows(operator):
    (host,) = operator.hosts(1)
    web, cache, db = shop(operator, host)
    run(host, "meshctl policy isolate blue --select noisy")
    noisy, ports = operator.attach(host, "noisy"), range(10000, 60000)
    for _ in range(LASTING_RATE[1] // len(ports) + 2):
        sender = operator.stack.enter_context(socket_in(noisy.ns, cache.v4, "udp"))
        for port in ports:
            sender.sendto(b"!", (cache.v4, port))
    command = printed(host, "more flows than .* stop the container that opens them; .* by endpoint id: (.*)")
    culprit = run(host, command).split()[1]
    assert noisy.endpoint["id"].startswith(culprit)
    run(host, f"meshctl detach blue --endpoint {culprit}")
    ends(host, seconds=FULL_SHOWN_S + NOTICED_S)
    assert ask(db.ns, cache.v4, 8000, "udp") == ("cache", db.v4)
    check_enforced(web, cache, db)


@pytest.mark.remedy("policy-barrier")
def test_an_ingress_qdisc_that_keeps_out_the_barrier_is_deleted(operator):
    (host,) = operator.hosts(1)
    web, cache, db = (
        operator.attach(host, name, "--label", f"app={name}") for name in ("web", "cache", "db")
    )
    run(host, f"tc qdisc add dev {db.port} ingress; {POLICY}")
    command = printed(host, "refuses meshd's tc filters .* delete it: (.*)")
    check_enforced(web, cache, db)
    assert "(policy barrier)" in host.run("sh", "-c", "meshctl diff").stdout
    run(host, command)
    ends(host)
    check_enforced(web, cache, db)
    host.stop()
    run(host, "nft flush ruleset")
    with promise("the policy lets no forbidden packet through"):
        assert ask(cache.ns, db.v4, 8000, seconds=SILENCE_S) == "TimeoutError"
