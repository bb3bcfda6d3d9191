"""The choice of paths among hosts behind NAT, and of relays."""

import msgspec
import pytest

from meshd.config import INCARNATION_MAX
from meshd.core.node import RouteChanged
from meshd.core.node.relaychoice import LINGER_S
from meshd.core.plan.topology import NatTopology
from meshd.core.swim.events import MemberChanged
from meshd.core.wire.header import PayloadType
from meshd.messages import Suspect
from meshd.model import Address, Item, Kind, Rank, Route, Version
from tests.lab.labtools import long_except
from tests.sim.nat import TARGET_S, Internet, build, settle
from tests.sim.world import World, size

ELSEWHERE = Address("198.51.100.66", 4000)


def kinds(world, one, other):
    return {world.reach(one, other).kind, world.reach(other, one).kind}


def relays(world, one, other):
    return {world.reach(one, other).relay, world.reach(other, one).relay}


def test_two_nat_sites_with_equal_private_addresses_find_stable_paths(seed):
    world, (server,), (one, two), (far,) = build(seed)
    assert one.address == far.address
    assert [kinds(world, server, host) for host in (one, two, far)] == [{"nat"}] * 3
    assert kinds(world, one, two) == {"lan"}
    assert relays(world, one, far) == relays(world, two, far) == {server.id}
    assert [host.node.swim.members[host.id].facts.hidden for host in world.hosts] == [False, True, True, True]
    assert far.node.routes.public_addresses() == ["203.0.113.2"]
    began = world.now
    world.run(size(60, soak=600))
    assert not world.accused()
    assert not world.happened(RouteChanged, since=began + 1)


def test_nat_hosts_use_plain_vxlan_only_within_their_lan(seed):
    world, (server,), (one, two), (far,) = build(seed)
    indirect = {host: host.node.routes.topology.indirect for host in world.hosts}
    assert indirect[server] == {one.id, two.id, far.id}
    assert indirect[one] == indirect[two] == {server.id, far.id}
    assert indirect[far] == {server.id, one.id, two.id}


def test_host_becomes_a_relay_only_when_one_is_needed(seed):
    world, (server,), *_ = build(seed)
    assert {host.node.routes.topology.relays for host in world.hosts} == {frozenset({server.id})}
    world, *_ = build(seed, homes=(2,))
    world.run(LINGER_S)
    assert {host.node.routes.topology.relays for host in world.hosts} == {frozenset()}


@pytest.mark.long
def test_nat_mappings_stay_open_in_a_large_cluster_with_rare_probes(seed):
    world, (*_, server), (one,) = build(seed, servers=size(35, soak=60), homes=(1,))
    began = world.now
    world.run(45)
    assert world.reach(server, one)[::3] == ("nat", False)
    assert not world.accused(since=began)


def test_host_stays_marked_as_behind_nat_when_the_public_host_loses_its_path(seed):
    world, (server,), (one,) = build(seed, homes=(1,))
    world.crash(server)
    server.store.merge(Item(Kind.ROUTE, one.id, Version(1, 0, server.id), Route()))
    began = world.now
    world.boot(server)
    world.run(15)
    assert kinds(world, server, one) == {"nat"}
    changes = (event for *_, event in world.happened(MemberChanged, since=began) if event.id == one.id)
    assert all(event.facts.hidden for event in changes)


def test_host_that_gets_a_public_address_is_reached_directly(seed):
    world, (server,), (one,) = build(seed, homes=(1,))
    del world.home_of[one]
    one.address = Address("10.9.9.9", 7947)
    world._by_address[one.address] = one
    one.node.move(one.address, world.now)
    world.run_until(lambda: all(host.node.routes.topology == NatTopology() for host in world.hosts), TARGET_S)
    assert kinds(world, server, one) == {"direct"}


def test_nat_flag_outlasts_the_last_public_host_only_with_several_sites(seed):
    for homes, hidden in (((2, 1), True), ((2,), False)):
        world, (server,), (one, two), *_ = build(seed, homes=homes)
        server.node.leave(world.now)
        world._drain(server)
        world.run(5)
        world.power_off(server)
        world.crash(two)
        world.boot(two)
        world.run(TARGET_S)
        assert [host.node.swim.members[host.id].facts.hidden for host in (one, two)] == [hidden, hidden]


def test_departed_relay_is_replaced_and_drops_its_tunnel(seed):
    world, servers, (one,), (far,) = build(seed, servers=2, homes=(1, 1))
    (first,) = [host for host in servers if host.id == world.reach(one, far).relay]
    (second,) = {*servers} - {first}
    first.node.leave(world.now)
    world._drain(first)
    world.run_until(lambda: relays(world, one, far) == {second.id}, 20)
    assert not first.node.routes.topology.needs_tunnel


def test_a_host_that_refuses_to_relay_is_not_used(seed):
    world, servers, (one,), (far,) = build(seed, servers=2, homes=(1, 1))
    (first,) = [host for host in servers if host.id == world.reach(one, far).relay]
    (second,) = {*servers} - {first}
    first.node.offer_relay(False, world.now)
    world.run_until(lambda: relays(world, one, far) == {second.id}, 20)
    assert all(first.id not in host.node.routes.topology.relays for host in world.hosts)


def test_a_cut_link_is_relayed_until_it_works_again(seed):
    world, (one, two, three) = build(seed, servers=3, homes=())
    world.cut(one, two)
    world.run_until(lambda: relays(world, one, two) == {three.id}, 20)
    assert not any(member.facts.hidden for member in one.node.swim.members.values())
    assert not one.node.routes.topology.indirect
    world.heal()
    world.run_until(lambda: kinds(world, one, two) == {"direct"}, 15)
    world.run(LINGER_S + 1)
    assert [host.node.routes.topology for host in world.hosts] == [NatTopology()] * 3
    assert not world.accused()


def test_a_cut_link_needs_a_tunnel_only_at_its_ends_and_at_the_relay(seed):
    world, (one, two, *others) = build(seed, servers=5, homes=())
    world.cut(one, two)
    world.run_until(lambda: b"" not in relays(world, one, two), 20)
    needed = {host.id for host in others if host.node.routes.topology.needs_tunnel}
    assert needed == relays(world, one, two)


def test_unverified_private_address_gets_no_plain_vxlan(seed):
    world, (server, one) = build(seed, servers=2, homes=())
    two = world.add()
    world.cut(one, two)
    world.run(1)
    world.run_until(lambda: two.id in one.node.swim.members and relays(world, one, two) == {server.id}, 20)
    assert one.node.routes.topology.indirect == {two.id}


@pytest.mark.parametrize("running", [False, True])
def test_host_moved_to_another_nat_site_sends_no_plain_vxlan_to_its_former_lan(seed, running):
    world, _, (one, two), (far,) = build(seed)
    world.power_off(two)
    world.run(0.1)
    del world.home_of[one].hosts[one.address]
    one.address, world.home_of[one] = Address("192.168.1.9", 7947), world.home_of[far]
    world.home_of[far].hosts[one.address] = one
    if running:
        one.node.move(one.address, world.now)
    else:
        world.crash(one)
        world.boot(one)
    for up in (True, False, True) * 10:
        assert two.id in one.node.routes.topology.indirect
        one.node.set_tunnel(up, world.now)
        world.run(1)
    assert kinds(world, one, far) == {"lan"}


def test_private_address_of_a_departed_nat_host_gets_no_plain_vxlan(seed):
    world, (server,), (one, _), (far,) = build(seed)
    one.node.leave(world.now)
    world._drain(one)
    world.run(5)
    world.crash(far)
    world.boot(far)
    assert all(one.id in host.node.routes.topology.indirect for host in (server, far))


def test_public_host_stops_sending_to_private_addresses_once_paths_are_known(seed):
    world, (server,), *_ = build(seed)
    called, deliver = set(), world._deliver
    world._deliver = lambda source, to: called.add((source, to.host)) or deliver(source, to)
    world.run(40)
    assert {host for source, host in called if source is server} == {"203.0.113.1", "203.0.113.2"}


def test_relays_are_tried_until_one_reaches_both_hosts(seed):
    world, (one, two, *others) = build(seed, servers=7, homes=())
    *useless, useful = sorted(others, key=lambda host: host.id)
    world.without_wireguard |= {*useless}
    world.cut(one, two)
    world.run_until(lambda: relays(world, one, two) == {useful.id}, 40)


@pytest.mark.long
def test_futile_relay_search_causes_little_traffic_and_no_route_changes(seed):
    world, servers, *_ = build(seed, servers=5, homes=(1, 1))

    def cost():
        world.carried.clear()
        world.run(120)
        return world.carried["bytes"]

    working = cost()
    world.without_wireguard |= {*servers}
    world.run(90)
    began = world.now
    assert cost() < 3 * working
    changes = [event for *_, event in world.happened(MemberChanged, since=began)]
    assert len(changes) <= 10 * len(world.hosts), "each of two hosts changes its record twice a minute"
    assert not world.happened(RouteChanged, since=began)
    assert not world.accused(since=began)


def test_host_that_detects_nat_before_joining_is_never_treated_as_directly_reachable(seed):
    world, (server, other) = build(seed, servers=2, homes=())
    one = world.add_at(world.home())
    world.run_until(lambda: one.node is not None, 1)
    one.node.seen_before_joining(server.id, Address("203.0.113.1", 1).packed, world.now)
    for _ in range(1000):
        world.run(0.005)
        for node in (server.node, other.node):
            assert one.id not in node.swim.members or one.id in node.routes.topology.indirect
    settle(world)
    assert kinds(world, other, one) == {"nat"}


def test_a_relay_is_never_reached_through_a_relay(seed):
    """In a chain a-b-c-d, the ends could only meet through a relay that one of them does not reach."""
    world, (a, b, c, d) = build(seed, servers=4, homes=())
    for pair in ((a, c), (a, d), (b, d)):
        world.cut(*pair)
    for _ in range(60):
        world.run(1)
        for host in world.hosts:
            via = host.node.routes.topology.via
            assert not via.keys() & {*via.values()}
    assert relays(world, a, c) == {b.id}
    assert relays(world, a, d) == {b""}


def test_cut_link_is_not_relayed_without_wireguard(seed):
    world, (one, two, _) = build(seed, servers=3, homes=())
    one.node.set_tunnel(False, world.now)
    two.node.set_tunnel(False, world.now)
    world.cut(one, two)
    world.run(30)
    assert one.node.swim.members[two.id].cut_off
    assert [host.node.routes.topology for host in world.hosts] == [NatTopology()] * 3


@pytest.mark.parametrize("silent", long_except(range(4), 0, 3))
def test_daemon_crash_and_restart_change_no_kernel_path(seed, silent):
    world, *_ = build(seed)
    world.run(LINGER_S + 1)
    before = dict(world.kernels)
    world.crash(world.hosts[silent])
    for _ in range(40):
        world.run(1)
        assert world.kernels == before
    world.boot(world.hosts[silent])
    assert world.kernels == before
    settle(world)
    world.run(0.1)  # the simulated LAN is as slow as a relay, whose answer may therefore arrive first
    assert world.kernels == before


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("homes", [(), (1,)])
def test_datagrams_copied_from_another_address_do_not_change_a_peers_address(seed, homes, restart):
    """Somebody on the path copies all datagrams of one host, and even passes the challenges on to it."""
    world, (server, other), *home = build(seed, servers=2, homes=homes)
    victim = home[0][0] if homes else other
    before, deliver = world.reach(server, victim), world._deliver

    def copy(source, destination, datagram, _):
        if (source, destination) == (victim, server):
            world.at(0.001, lambda: world._arrive(server, datagram, ELSEWHERE))

    world.tap = copy
    world._deliver = lambda source, to: (victim, server.address) if to == ELSEWHERE else deliver(source, to)
    if restart:
        world.crash(server)
        world.boot(server)
    for _ in range(3000):
        world.run(0.01)
        assert world.reach(server, victim) == before
    assert server.node.counters["Response"] > 0


def test_source_port_translation_alone_keeps_plain_vxlan(seed):
    world, (server, other) = build(seed, servers=2, homes=())
    changed, deliver = Address(other.address.host, 4000), world._deliver

    def with_changed_port(source, to):
        if source is server:  # its conntrack has mapped the flow to another port
            return (other, server.address) if to == changed else (None, to)
        return deliver(source, to)[0], changed

    world._deliver = with_changed_port
    for _ in range(20):
        world.run(0.5)
        assert not server.node.routes.topology.indirect
        assert not other.node.routes.topology.indirect


@pytest.mark.parametrize("timing", [5, 6, 9])  # seeds with which the server's first probe comes early
def test_joining_host_behind_nat_is_not_suspected(timing):
    world, *_ = build(timing)
    assert not world.accused()


@pytest.mark.parametrize("delay_ms", range(0, 3000, 250))  # one round of probes among four hosts
def test_two_sites_do_not_suspect_each_other_while_a_joining_host_has_no_tunnel_yet(delay_ms):
    world, (server,), _ = build(1, homes=(2,))
    world.run(delay_ms / 1000)
    far = world.add_at(world.home())
    world.without_wireguard.add(far)
    world.run_until(lambda: far.node is not None, 1)
    far.node.seen_before_joining(server.id, Address("203.0.113.2", 1).packed, world.now)
    world.run(3)
    assert world.reach(server, far).kind == "nat"
    assert not world.accused()


def test_replayed_handshake_request_of_a_member_starts_no_path_check(seed):
    world, (server, other) = build(seed, servers=2, homes=())
    recorded = []
    world.tap = lambda source, _, datagram, __: recorded.append(datagram) if source is other else None
    world.crash(other)
    world.boot(other)
    world.run(5)
    request = next(datagram for datagram in recorded if datagram[1] == PayloadType.HELLO)
    world._arrive(server, request, ELSEWHERE)
    world.run(2)
    assert not other.node.counters["Challenge"]


def test_replayed_datagrams_do_not_change_an_offline_hosts_address(seed):
    world, (server,), (one,) = build(seed, homes=(1,))
    recorded = []
    world.tap = lambda source, _, datagram, __: recorded.append(datagram) if source is one else None
    world.crash(one)
    world.boot(one)
    world.run(25)
    before = world.reach(server, one).address
    world.crash(one)
    for _ in range(2):  # before and after the server's restart
        world.run(15)
        for datagram in recorded:
            world._arrive(server, datagram, ELSEWHERE)
        world.run(2)
        assert world.reach(server, one).address == before
        world.crash(server)
        world.boot(server)


@pytest.mark.parametrize("incarnation", [2**45, INCARNATION_MAX - 1, INCARNATION_MAX])
@pytest.mark.parametrize("as_suspicion", [False, True])
def test_forged_record_cannot_permanently_mark_a_host_as_behind_nat(seed, incarnation, as_suspicion):
    world, (forger, victim, other) = build(seed, servers=3, homes=())
    facts = msgspec.structs.replace(victim.node.swim.members[victim.id].facts, hidden=True)
    for host in (victim, other):
        if as_suspicion:
            forger.node.send(host.id, Suspect(victim.id, incarnation, forger.id, facts), now=world.now)
        else:
            forged = Item(Kind.MEMBER, victim.id, Version(incarnation, Rank.ALIVE, facts.session), facts)
            forger.node._sender.send_record([host.id], forged)
    world.run(10)
    assert not other.node.swim.members[victim.id].facts.hidden
    victim.node.offer_relay(False, world.now)
    world.run_until(lambda: other.node.swim.members[victim.id].facts.no_relay, 5)


def test_older_release_is_neither_challenged_nor_used_as_a_relay(seed):
    world = Internet(seed)
    _, old = world.add(), world.add()
    old.released = True
    one, far = world.add_at(world.home()), world.add_at(world.home())
    world.run(60)
    assert relays(world, one, far) == {world.hosts[0].id}
    assert old.node.counters["Challenge"] == 0
    assert world.converged()


def test_nat_support_adds_no_idle_traffic_to_a_cluster_without_nat(seed):
    def idle_bytes(world):
        for _ in range(6):
            world.add()
        world.run(20)
        assert not any(host.node.counters["Challenge"] for host in world.hosts)
        world.carried.clear()
        world.run(60)
        return world.carried["bytes"]

    assert idle_bytes(Internet(seed)) == pytest.approx(idle_bytes(World(seed)), rel=0.005)


@pytest.mark.parametrize("answered", [False, True])
def test_stale_member_record_does_not_lock_out_a_restarted_hosts_session(seed, answered):
    """A host that was off may meet a restarted peer first, and then sync with a host that is behind too."""
    world, (server, _), (one,) = build(seed, servers=2, homes=(1,))
    world.power_off(one)
    records = []
    for _ in range(2):
        world.crash(server)
        world.boot(server)
        records.append(server.store.get(Kind.MEMBER, server.id))
        world.run(1)
    world.boot(one)
    if answered:
        world.run_until(lambda: one.node.sealer.session_of(server.id) == server.node.sealer.session, 1, 0.001)
    else:
        world._arrive(one, server.node.sealer.hello(world.now), server.address)
    one.node.take_fetched(records[0], server.id, world.now)
    world.run(5)
    settle(world)
