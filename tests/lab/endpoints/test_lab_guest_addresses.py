"""A guest keeps its address on any host, and its name leads only to addresses that it has."""

from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from meshd.core.plan.names import NAME_SERVERS
from tests.lab.labtools import released_package
from tests.support import advice
from tests.support.guests import Guest
from tests.support.lab_lanaddress import cut_off
from tests.support.lab_services import site_in
from tests.support.safety import promise
from tests.support.sockets import Server, answers, ask, resolves

long = pytest.mark.long
A, AAAA = 1, 28


def test_restored_guest_keeps_its_address_on_every_host(lab3, overlay, attach, stack):
    one, two, three = lab3.hosts
    web, guest = attach(three, overlay), Guest(lab3, stack).start(one, overlay)
    for host in (two, three, one):
        guest.stop(host)
        attach(host, overlay)
        assert guest.restore(host)["ips"] == guest.endpoint["ips"]
        wait_for("the guest", SETTLE_S, lambda: answers(web.ns, guest.v4, 8000))

    guest.stop(two)
    clone = Guest(lab3, stack, guest.mac).start(two, overlay)
    with promise("a copy of a guest does not take its address"):
        assert clone.v4 != guest.v4


def test_restore_is_refused_if_the_address_is_taken_or_unknown(lab3, overlay, attach, stack):
    one, two, _ = lab3.hosts
    guest = Guest(lab3, stack).start(one, overlay)
    guest.stop(two)
    attach(one, overlay, "--ip", guest.v4, "--name", "web")
    restore = ("attach", overlay, "--tap", guest.new_tap(two), "--mac", guest.mac, "--restored", "--name")
    assert "in use by endpoint web" in two.meshctl(*restore, guest.name).stderr
    assert "give its address with --ip" in two.meshctl(*restore, "other").stderr
    assert guest.hosts_seen_by(two) == []

    before = guest.v4
    assert guest.start(two, overlay).v4 != before
    assert f"cannot keep its address {before}" in guest.endpoint["warnings"][0]
    guest.stop(one)
    assert guest.restore(one)["ips"] == guest.endpoint["ips"]


def test_outdated_address_is_not_given_to_a_restored_guest(lab3, overlay, stack):
    one, two, _ = lab3.hosts
    guest, other = Guest(lab3, stack).start(one, overlay, ipv6=False), Guest(lab3, stack)
    second = other.start(two, overlay, ipv6=False).v4
    for each in (guest, other):
        each.stop(two)
    for each in (guest, other):
        each.start(two, overlay, "--ip", second, ipv6=False).stop(one)
    restore = ("--tap", guest.new_tap(one), "--mac", guest.mac, "--name", guest.name, "--restored")
    assert "is another guest's" in one.meshctl("attach", overlay, *restore).stderr


def test_guest_without_a_name_keeps_its_address_after_a_migration(lab3, overlay, stack):
    one, two, three = lab3.hosts
    guest = Guest(lab3, stack)
    tap = guest.new_tap(one)
    guest.endpoint = guest.attach(one, overlay, tap)
    guest.resume(one, tap)
    guest.migrate(two)
    guest.stop(three)
    assert guest.attach(three, overlay, guest.new_tap(three), "--restored")["ips"] == guest.endpoint["ips"]


@long
def test_guest_of_a_host_that_is_off_boots_elsewhere_but_is_restored_only_with_its_address(operator, stack):
    one, two = operator.hosts(2)
    web = operator.attach(one, "web")
    booted, saved = (Guest(operator.lab, stack).start(two, "blue") for _ in range(2))
    for guest in (booted, saved):
        guest.stop(one)
    two.stop()
    stack.enter_context(cut_off(operator.lab, two))
    assert answers(web.ns, booted.start(one, "blue").v4, 8000)

    tap = saved.new_tap(one)
    refusal = one.meshctl(
        "attach", "blue", "--tap", tap, "--mac", saved.mac, "--name", saved.name, "--restored"
    )
    assert f"cannot keep its address {saved.v4}" in refusal.stderr
    wait_for("the failure", 60, lambda: "failed" in [each["state"] for each in one.get("members")])
    refusal = one.meshctl(
        "attach", "blue", "--tap", tap, "--mac", saved.mac, "--name", saved.name, "--restored"
    )
    advice.run(one, refusal.stderr[refusal.stderr.index("meshctl forget") :])
    wait_for("the takeover", 90, lambda: two.name not in str(one.get("networks", "blue")["blocks"]))
    assert saved.restore(one)["ips"] == saved.endpoint["ips"]
    assert answers(web.ns, saved.v4, 8000)


@long
def test_guest_that_0_2_2314_attached_keeps_its_address_elsewhere(operator, stack):
    """That release wrote no record of a guest's address."""
    one, two = operator.hosts(2)
    one.stop()
    one.start(stack.enter_context(released_package(operator.lab, "0.2.2314")))
    one.wait_in_sync()
    web, guest = operator.attach(one, "web"), Guest(operator.lab, stack).start(one, "blue")
    one.stop()
    one.start()
    one.wait_in_sync()
    guest.stop(two)
    assert guest.restore(two)["ips"] == guest.endpoint["ips"]
    wait_for("the guest", SETTLE_S, lambda: answers(web.ns, guest.v4, 8000))
    for host in (one, two):
        host.wait_in_sync()


def test_guest_has_an_ipv6_address_only_on_request(lab2, new_network, attach, stack):
    one, two = lab2.hosts
    network = new_network("--ipv6")
    site = stack.enter_context(site_in(lab2, attach))
    web = attach(two, network)
    guest = Guest(lab2, stack).start(one, network, "--label", "app=web", ipv6=False)
    ipv4, ipv6 = site.create(network, "vms")["ips"]

    def has_record(kind):
        return resolves(web.ns, NAME_SERVERS[0], guest.name, kind)

    wait_for("the name", SETTLE_S, lambda: has_record(A))
    assert not has_record(AAAA)
    assert ask(web.ns, ipv4, 80)[0] == guest.name
    assert ask(web.ns, ipv6, 80) == "ConnectionRefusedError"
    guest.migrate(two)
    assert two.json("endpoint", "inspect", guest.name)["ips"] == guest.endpoint["ips"]

    before = guest.v4
    guest.stop(one)
    assert guest.start(one, network).v4 == before
    wait_for("the IPv6 address", SETTLE_S, lambda: has_record(AAAA))
    wait_for("an answer over IPv6", SETTLE_S, lambda: answers(web.ns, guest.ips[1], 8000))
    guest.stop(one)
    dropped = guest.ips[1]
    assert guest.start(one, network, ipv6=False).ips == [before]
    assert f"pass --ip {dropped}" in guest.endpoint["warnings"][0]
    publish = ("--tap", guest.new_tap(one), "--mac", "52:54:00:00:02:02", "--publish", "[::]:8082:8000")
    assert "has no IPv6 address" in one.meshctl("attach", network, *publish).stderr


def test_interfaces_of_one_machine_resolve_the_names_of_all_its_networks(lab2, new_network, attach, stack):
    one, two = lab2.hosts
    front, back = new_network(), new_network("--internal")
    attach(one, front, "--name", "web")
    # Each stand-in is one interface of a machine.
    inner, stranger = Guest(lab2, stack), Guest(lab2, stack)
    for each in (inner, stranger):
        each.name = "vm"
    inner.start(one, back, "--machine", "first")
    stranger.start(one, back)
    for each in (inner, stranger):
        wires.batch(each.ns, [f"route add {NAME_SERVERS[0]} dev eth0"])
    assert not resolves(inner.ns, NAME_SERVERS[0])
    outer = Guest(lab2, stack).start(one, front, "--machine", "first")
    wait_for("the other network's name", SETTLE_S, lambda: resolves(inner.ns, NAME_SERVERS[0]))
    with promise("a guest resolves only the names of its own networks"):
        assert not resolves(stranger.ns, NAME_SERVERS[0])
    repeat = ("attach", front, "--tap", outer.tap, "--mac", outer.mac, "--machine", "second")
    assert "as part of machine first" in one.meshctl(*repeat).stderr

    for each in (inner, outer):
        each.migrate(two)
    wait_for("the name after a migration", SETTLE_S, lambda: resolves(inner.ns, NAME_SERVERS[0]))
    namesake = Guest(lab2, stack)
    namesake.name = "vm"
    namesake.start(one, front)
    wait_for("the name of a namesake's network", SETTLE_S, lambda: resolves(stranger.ns, NAME_SERVERS[0]))


@pytest.mark.parametrize("allowed", [True, False])
def test_guest_forwards_only_if_its_network_allows_it(lab2, new_network, attach, stack, allowed):
    host = lab2.hosts[0]
    network = new_network(*["--opt", "allow=forwarding"] * allowed)
    web, guest = attach(host, network), Guest(lab2, stack).start(host, network)
    stack.enter_context(closing(Server(web.ns, "web")))
    wires.batch(guest.ns, ["address add 198.51.100.1/32 dev eth0"])
    wires.batch(web.ns, [f"route add 198.51.100.1 via {guest.v4}"])
    assert answers(web.ns, guest.v4, 8000)
    assert answers(web.ns, "198.51.100.1", 8000) == allowed
