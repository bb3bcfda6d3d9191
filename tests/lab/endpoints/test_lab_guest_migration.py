"""A guest's endpoint follows its migration, whatever fails meanwhile."""

import time
from contextlib import closing

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from meshd.config import GUEST_HANDOVER_S
from tests.lab import wireguard
from tests.support import advice
from tests.support.guests import Guest
from tests.support.lab_lanaddress import cut_off
from tests.support.lab_services import site_in
from tests.support.safety import promise
from tests.support.sockets import Server, answers, connect, exchange

long = pytest.mark.long


@pytest.fixture(scope="module")
def tunnels(lab3):
    with wireguard.on_hosts(*lab3.hosts):
        yield


@pytest.mark.guest
@pytest.mark.parametrize(
    ("kind", "moves"),
    [
        ("plain", 2),
        *(pytest.param(*each, marks=long) for each in (("plain", 30), ("encrypted", 6), ("isolated", 6))),
    ],
)
def test_connections_survive_migrations(lab3, new_network, attach, stack, tunnels, kind, moves):
    one, _, three = lab3.hosts
    network = new_network("--ipv6", *["--encrypted"] * (kind == "encrypted"))
    site = stack.enter_context(site_in(lab3, attach))
    web, near = (attach(host, network, "--name", "web") for host in (three, one))
    stack.enter_context(closing(Server(web.ns, "web")))
    if kind == "isolated":
        for source, target in (("web", "app=web"), ("app=web", "web")):
            one.json("policy", "allow", network, "--from", source, "--to", target, "--port", "8000")
        for flags in ((), ("--egress",)):
            one.json("policy", "isolate", network, *flags)
    guest = Guest(lab3, stack).start(one, network, "--label", "app=web", "--allow", "dhcp-server")
    service = site.create(network, "vms")
    wait_for("the hosts to connect", 60, lambda: answers(web.ns, guest.v4, 8000))
    ways = [(web.ns, ip, 8000) for ip in guest.ips] + [
        (each.ns, ip, 80) for ip in service["ips"] for each in (web, near)
    ]
    ways += [(guest.ns, ip, 8000) for ip in web.ips]
    connections = {way: stack.enter_context(connect(*way, seconds=60)) for way in ways}
    for move in range(1, moves + 1):
        guest.migrate(lab3.hosts[move % 3])
        for way, connection in connections.items():
            assert exchange(connection), (move, way)
    moved = guest.host.json("endpoint", "inspect", guest.name)
    assert [moved[key] for key in ("ips", "labels", "allow")] == [
        guest.endpoint[key] for key in ("ips", "labels", "allow")
    ]
    assert guest.lease()["ip"] == guest.v4


def test_migration_that_ends_before_the_guest_resumes_changes_nothing(lab3, overlay, attach, stack):
    one, two, three = lab3.hosts
    web, guest = attach(three, overlay), Guest(lab3, stack).start(one, overlay, "--publish", "8081:8000")
    tap = guest.new_tap(two)
    guest.attach(two, overlay, tap, "--takeover")
    assert answers(web.ns, guest.v4, 8000)
    guest.delete_tap(tap)
    wait_for("the wait's end", SETTLE_S, lambda: not two.json("detach", overlay, "--tap", tap)["removed"])

    attach(two, overlay, "--publish", "8081:8000")
    refusal = two.meshctl("attach", overlay, "--tap", guest.new_tap(two), "--mac", guest.mac, "--takeover")
    assert "8081" in refusal.stderr
    assert one.get("endpoints", guest.endpoint["id"])["host"] == one.name
    assert answers(web.ns, guest.v4, 8000)


@long
def test_connection_through_a_service_is_reset_if_the_guest_does_not_come_back(lab3, overlay, attach, stack):
    one, _, three = lab3.hosts
    site = stack.enter_context(site_in(lab3, attach))
    web, guest = attach(three, overlay), Guest(lab3, stack).start(one, overlay, "--label", "app=web")
    with connect(web.ns, site.create(overlay)["ips"][0], 80, seconds=60) as connection:
        exchange(connection)
        guest.delete_tap(guest.tap)
        wait_for("the endpoint's end", SETTLE_S, lambda: guest.hosts_seen_by(three) == [])
        with pytest.raises(ConnectionResetError):
            exchange(connection)


@long
def test_guest_returns_if_its_migration_fails_after_the_handover(operator, stack):
    one, two = operator.hosts(2)
    web, guest = operator.attach(two, "web"), Guest(operator.lab, stack).start(one, "blue")
    connection = stack.enter_context(connect(web.ns, guest.v4, 8000, seconds=60))
    old, new = guest.tap, guest.new_tap(two)
    guest.attach(two, "blue", new, "--takeover")
    for host in (one, two):
        host.json("drain")
    guest.resume(two, new)
    guest.wait_on(two)
    guest.resume(one, old)
    advice.run(two, advice.printed(one, "if the migration has failed, run on host2: (.*)"))
    guest.wait_on(one, SETTLE_S + GUEST_HANDOVER_S)
    assert exchange(connection)[0] == guest.name
    advice.ends(one, "cut off")


@long
def test_abandoned_takeover_never_takes_the_endpoint(operator, stack):
    one, two = operator.hosts(2)
    guest = Guest(operator.lab, stack).start(one, "blue")
    copy = Guest(operator.lab, stack, guest.mac)
    reused, closed = copy.new_tap(two), copy.new_tap(two)
    for tap in (reused, closed):
        guest.attach(two, "blue", tap, "--takeover")
    assert "give it another MAC" in two.meshctl("attach", "blue", "--tap", reused, "--mac", guest.mac).stderr
    copy.resume(two, reused)
    two.stop()
    copy.resume(two, closed)
    copy.close_tap(closed)
    two.start()
    time.sleep(1)
    with promise("a copy of a guest does not take its address"):
        assert guest.hosts_seen_by(one) == guest.hosts_seen_by(two) == [one.name]

    guest.delete_tap(guest.tap)
    wait_for("the endpoint's end", SETTLE_S, lambda: guest.hosts_seen_by(one) == [])
    one.json("network", "rm", "blue")
    wait_for(
        "the wait's end",
        SETTLE_S,
        lambda: "nothing" in two.meshctl("detach", "bridge", "--tap", closed).stdout,
    )


@long
@pytest.mark.remedy("guest-migration")
def test_migration_outlasts_both_daemons_and_a_third_host(operator, stack):
    three, one, two = operator.hosts(3)  # the network's creator owned the address first
    web, guest = operator.attach(three, "web"), Guest(operator.lab, stack).start(one, "blue")
    connection = stack.enter_context(connect(web.ns, guest.v4, 8000, seconds=60))
    old, new = guest.tap, guest.new_tap(two)
    guest.attach(two, "blue", new, "--takeover")
    two.kill()
    one.kill()
    guest.resume(two, new)
    guest.delete_tap(old)
    two.start()
    advice.printed(two, f"guest {guest.name} runs on this host, but is still cut off: host {one.name}")
    one.start()
    guest.wait_on(two, 60)
    advice.ends(two, "cut off")
    assert exchange(connection)[0] == guest.name

    three.kill()
    wait_for(
        "the failure", 60, lambda: all("failed" in [m["state"] for m in h.get("members")] for h in (one, two))
    )
    for host in (one, two) * 3:
        guest.migrate(host)
    three.start()
    assert exchange(connection)[0] == guest.name


@long
def test_partition_does_not_give_the_address_to_two_hosts(operator, stack):
    one, two = operator.hosts(2)
    guest = Guest(operator.lab, stack).start(one, "blue")
    tap = guest.new_tap(two)
    guest.attach(two, "blue", tap, "--takeover")
    with cut_off(operator.lab, one):
        guest.resume(two, tap)
        advice.printed(two, "is still cut off")
        wait_for("the failure", 60, lambda: "failed" in [each["state"] for each in two.get("members")])
        refusal = two.meshctl("attach", "blue", "--tap", guest.new_tap(two), "--mac", guest.mac)
        assert f"meshctl forget {one.name}" in refusal.stderr
        with promise("no address is given twice"):
            assert guest.hosts_seen_by(one) == guest.hosts_seen_by(two) == [one.name]
    guest.wait_on(two, 60)
    wait_for("the old host", SETTLE_S, lambda: guest.hosts_seen_by(one) == [two.name])


@long
def test_dead_hosts_guest_starts_elsewhere_once_that_host_is_forgotten(operator, stack):
    one, two = operator.hosts(2)
    guest = Guest(operator.lab, stack).start(two, "blue")
    two.kill()
    stack.enter_context(cut_off(operator.lab, two))
    wait_for("the failure", 60, lambda: "failed" in [each["state"] for each in one.get("members")])
    refusal = one.meshctl("attach", "blue", "--tap", guest.new_tap(one), "--mac", guest.mac).stderr
    advice.run(one, refusal[refusal.index("meshctl forget") :])
    wait_for("the endpoint's end", 60, lambda: guest.hosts_seen_by(one) == [])
    assert answers(operator.attach(one, "web").ns, guest.start(one, "blue").v4, 8000)
