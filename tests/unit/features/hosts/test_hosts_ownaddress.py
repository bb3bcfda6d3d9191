"""What a host knows of the address that it is to be at, when it looks, and what it does then."""

import socket
from types import SimpleNamespace

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.config import parse
from meshd.core.plan.host.ownaddress import AddressCriteria, LocalAddress
from meshd.core.state.store import Store
from meshd.core.swim.members import Member
from meshd.errors import ConfigError, KernelError, Unavailable
from meshd.features.hosts import ownaddress
from meshd.features.hosts.ownaddress import (
    CARD_WAIT_S,
    OwnAddressWatch,
    address_criteria,
    find_initial_underlay,
    stored_own_host_facts,
)
from meshd.model import Address, HostFacts, Item, Kind, MemberFacts, Rank, Version, text_ip
from meshd.system.agent.reports import ForeignDevicesChanged
from meshd.system.kernel.host.underlay import Underlay
from tests.support.world import World


def own_address(host, bound):
    return OwnAddressWatch(
        host, host.features.hosts.seeds, host.features.hosts.offload, host.features.hosts.own_record, bound
    )


async def test_a_look_that_takes_long_is_not_taken_for_each_of_many_events(autojump_clock, monkeypatch):
    """With 10,000 routes it takes the kernel's thread 0.2 s, for which every attach waits."""
    own = own_address(World().hosts[0], Address("192.0.2.1", 7947))
    looks = []

    async def look():
        looks.append(trio.current_time())
        await trio.sleep(0.2)

    monkeypatch.setattr(own, "_look", look)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run)
        for _ in range(1000):
            own.changed()
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert 5 < len(looks) < 12


async def test_without_an_address_the_host_looks_every_second_and_else_seldom(autojump_clock, monkeypatch):
    (host,) = World().hosts
    own, looks = own_address(host, Address("192.0.2.1", 7947)), []

    async def look():
        looks.append(trio.current_time())

    monkeypatch.setattr(own, "_look", look)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run)
        for lost, expected in ((False, 2), (True, 60)):
            host.alarms.update(ownaddress.ALARM, ownaddress.ALARM("lost") if lost else None)
            own.changed()
            await trio.sleep(1)
            looks.clear()
            await trio.sleep(60)
            assert len(looks) == expected
        nursery.cancel_scope.cancel()


async def test_a_card_that_loses_its_address_again_is_waited_for_again(monkeypatch, autojump_clock):
    """Else the host would go over to another card at once, and stay there."""
    (host,) = World().hosts
    nic, waited = Underlay("192.0.2.1", "eth1", 1500, ()), []
    there = nic

    def underlay(want, mark):
        waited.append(want.waited)
        if there is None:
            raise ConfigError("eth1 has no address")
        return there

    def refuse(*_):
        raise KernelError("what else there is does not matter here")

    monkeypatch.setattr(host.kernel, "underlay", underlay, raising=False)
    monkeypatch.setattr(ownaddress, "host_facts", refuse)
    own = own_address(host, Address("192.0.2.1", 7947))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(own.run)
        for _ in range(2):
            there = None
            waited.clear()
            own.changed()
            await trio.sleep(CARD_WAIT_S / 2)
            assert waited
            assert not any(waited)
            await trio.sleep(CARD_WAIT_S)
            assert waited[-1]
            there = nic
            await trio.sleep(CARD_WAIT_S)
        nursery.cancel_scope.cancel()


async def test_change_of_a_tap_causes_a_look_only_if_the_host_uses_it(monkeypatch, autojump_clock):
    (host,) = World().hosts
    held = (
        LocalAddress(bytes([10, 8, 0, 1]), 24, "vpn0"),
        LocalAddress(b"\xfe\x80" + bytes(14), 64, "vnet0"),
    )

    def underlay(want, mark):
        return Underlay("192.0.2.1", "br0", 1500, (), nics=("br0", "veth0"), held=held)

    def refuse(*_):
        raise Unavailable("the rest of the look does not matter here")

    monkeypatch.setattr(host.kernel, "underlay", underlay, raising=False)
    monkeypatch.setattr(ownaddress, "host_facts", refuse)
    own = own_address(host, Address("192.0.2.1", 7947))
    await own._look()
    for device, of_tap, is_due in (
        ("vnet0", True, False),
        ("vpn0", True, True),
        ("veth0", True, True),
        ("eth9", False, True),
    ):
        own._wake = trio.Event()
        own.device_changed(ForeignDevicesChanged(device, of_tap))
        assert own._wake.is_set() == is_due, device


SO_GET_FILTER = 26
ME, PEER = b"\x01" * 16, b"\x02" * 16
OWN, OTHER, SEED = Address("192.0.2.1", 7947), Address("192.0.2.2", 7947), Address("192.0.2.3", 7947)
FACTS = HostFacts("h", OWN.packed, 4789, 1450, routes=("192.0.2.0/24",), nic="eth1")


def store(*members, rank=Rank.ALIVE):
    """What a host has on disk that was at OWN, on eth1, and that knows these members."""
    made = Store(b"secret")
    made.merge(Item(Kind.HOST, ME, Version(0, 1, ME), FACTS))
    for id_, address in ((ME, OWN), *members):
        facts = MemberFacts("h", address.packed, address.port, id_)
        made.merge(Item(Kind.MEMBER, id_, Version(1, rank if id_ == ME else Rank.ALIVE, id_), facts))
    return made


def test_a_host_that_others_know_is_to_stay_where_it_was():
    for seeds in ([], [SEED]):
        found = address_criteria(store((PEER, OTHER)), ME, None, seeds)
        assert (found.before, found.nic, found.peers) == (OWN.packed, "eth1", (OTHER.packed,))
    assert address_criteria(store(), ME, None, []).before == OWN.packed, (
        "the first host: its token names the address"
    )


def test_a_host_that_nobody_knows_is_free_to_choose():
    assert address_criteria(store(), ME, None, [SEED]).before == b"", "it has reached no seed yet"
    assert address_criteria(store(rank=Rank.LEFT), ME, None, []).before == b"", "it left"
    assert address_criteria(Store(b"secret"), ME, None, []).before == b""
    by_v6 = address_criteria(store((PEER, OTHER)), ME, None, [Address("2001:db8::3", 7947)])
    assert (by_v6.before, by_v6.family) == (b"", 6), "its seeds are reached by IPv6 now"


class NoAddressYet:
    bridging = SimpleNamespace(nic=lambda name: SimpleNamespace(name={"enp3s0": "eth1"}.get(name, name)))

    def underlay(self, want, mark):
        raise ConfigError("eth1 has no address yet")


@pytest.mark.parametrize("bind", [None, "eth1", "enp3s0", "192.0.2.1"])
def test_a_daemon_starts_before_its_address_is_there(bind):
    known = store((PEER, OTHER))
    found = find_initial_underlay(
        NoAddressYet(), address_criteria(known, ME, bind, []), stored_own_host_facts(known, ME), "mark"
    )
    assert found == Underlay("192.0.2.1", "eth1", 1450, ("192.0.2.0/24",), up=False)


@pytest.mark.parametrize("bind", ["eth0", "192.0.2.9"])
def test_an_address_that_it_never_had_is_an_error_at_once(bind):
    known = store((PEER, OTHER))
    with pytest.raises(ConfigError):
        find_initial_underlay(
            NoAddressYet(), address_criteria(known, ME, bind, []), stored_own_host_facts(known, ME), "mark"
        )
    with pytest.raises(ConfigError):
        find_initial_underlay(NoAddressYet(), address_criteria(Store(b"secret"), ME, None, []), None, "mark")


@pytest.fixture
def follower(monkeypatch):
    """A host at 127.0.0.1 whose underlay is what the test says, and what it does in turn."""
    (host,) = World().hosts
    did = []

    def does(name):
        return lambda *said: did.append((name, *said))

    async def publish(facts):
        did.append(("publish", text_ip(facts.vtep)))

    node = SimpleNamespace(sealer=SimpleNamespace(tag=b"tag1"), move=does("move"), swim=host.node.swim)
    host.gossip = SimpleNamespace(
        node=node, now=host.gossip.now, set_underlay_mtu=does("mtu"), pump=does("pump"), rebind=does("udp")
    )
    host.peers.streams, host.set_own_vtep, host.features.hosts.own_record.publish = (
        SimpleNamespace(rebind=does("tcp")),
        does("vtep"),
        publish,
    )
    host.features.hosts.seeds = SimpleNamespace(addresses=[])
    host.kernel.offload, host.kernel.forwarding = lambda nics: list(nics), lambda: "on"
    host.kernel.underlay = lambda want, mark: host.there
    host.there, host.did = Underlay("127.0.0.1", "eth0", 1500, ()), did
    host.own = own_address(host, Address("127.0.0.1", 0))
    return host


async def test_a_host_that_moves_takes_its_sockets_along_before_it_tells_its_peers(follower):
    await follower.own._look()
    assert follower.did == [("publish", "127.0.0.1"), ("mtu", 1500)]
    follower.did.clear()
    follower.there = Underlay("127.0.0.2", "eth0", 9000, (), nics=("eth0",))
    await follower.own._look()
    (_, udp), (_, tcp) = follower.did[:2]
    assert udp.getsockname()[0] == tcp.socket.getsockname()[0] == "127.0.0.2"
    assert [name for name, *_ in follower.did] == ["udp", "tcp", "vtep", "move", "pump", "publish", "mtu"]
    assert follower.did[3][1] == Address("127.0.0.2", 0)
    assert follower.did[2] == ("vtep", bytes((127, 0, 0, 2)))
    assert (follower.features.hosts.offload.devices, follower.forwarding) == (["eth0"], "on")
    assert udp.getsockopt(socket.SOL_SOCKET, SO_GET_FILTER, 1024), "the new socket keeps junk out too"
    assert follower.events.recent() == [
        {"time": 1234.5, "kind": "address-changed", "before": "127.0.0.1", "address": "127.0.0.2"}
    ]
    follower.did.clear()
    await follower.own._look()
    assert [name for name, *_ in follower.did] == ["publish", "mtu"], "it is there by now"
    udp.close()
    await tcp.aclose()


async def test_a_host_whose_new_address_is_taken_stays_where_it_is(follower):
    follower.there = Underlay("127.0.0.2", "eth0", 1500, ())
    with socket.create_server(("127.0.0.2", 0)) as other:
        follower.own = own_address(follower, Address("127.0.0.1", other.getsockname()[1]))
        await follower.own._look()
    assert follower.did == []
    assert follower.alarms["underlay"].startswith("peers cannot reach this host: gossip.port: TCP")


async def test_behind_nat_peers_are_told_the_address_that_leads_to_the_host_and_only_when_that_changes(
    follower,
):
    for advertise in ("192.0.2.7", "192.0.2.7", "192.0.2.8"):
        follower.settings = parse(f'[gossip]\nadvertise = "{advertise}"', "f")
        await follower.own._look()
    moves = [said[1].host for said in follower.did if said[0] == "move"]
    assert moves == ["192.0.2.7", "192.0.2.8"]


async def test_a_card_without_carrier_is_an_alarm_until_it_has_one(follower):
    for up in (False, True):
        follower.there = Underlay("127.0.0.1", "eth0", 1500, (), up=up)
        await follower.own._look()
        assert ("underlay" in follower.alarms) is not up


async def test_a_peer_in_the_network_of_another_card_is_told_of_unless_the_operator_chose(follower):
    other = World(2).hosts[1]
    follower.members[other.me], follower.hosts[other.me] = (
        other.members[other.me],
        other.features.hosts.own_record.facts,
    )
    near = LocalAddress(bytes((192, 0, 2, 9)), 24, "eth1")
    follower.there = msgspec.structs.replace(follower.there, held=(near,))
    await follower.own._look()
    assert "host2 is at 192.0.2.2, on the network of eth1" in follower.alarms["two-networks"]
    follower.settings = parse('[gossip]\nbind = "eth0"', "f")
    await follower.own._look()
    assert follower.alarms == {}


SIX = Address("2001:db8::3", 7947)


@pytest.mark.parametrize(("seeds", "family"), [([], 0), ([SEED], 4), ([SEED, SIX], 0)])
def test_seeds_decide_the_family_where_all_have_one(seeds, family):
    greeted = tuple(seed.packed for seed in seeds)
    assert address_criteria(store((PEER, OTHER)), ME, "eth2", seeds) == AddressCriteria(
        bind="eth2", family=family, before=OWN.packed, nic="eth1", seeds=greeted, peers=(OTHER.packed,)
    )


@pytest.mark.parametrize(("seeds", "facts"), [([], None), ([SEED], FACTS)])
def test_a_start_without_an_address_needs_both_the_hosts_record_and_its_former_address(seeds, facts):
    with pytest.raises(ConfigError):
        find_initial_underlay(NoAddressYet(), address_criteria(store(), ME, None, seeds), facts, "mark")


async def run_for(host, seconds):
    with trio.move_on_after(seconds):
        await host.own.run()


def failing(host, error):
    """Have each look at the underlay fail. Returns what was looked for."""
    asked = []

    def underlay(want, mark):
        asked.append(want)
        raise error

    host.kernel.underlay = underlay
    return asked


@pytest.mark.parametrize(
    ("error", "alarm", "waited"),
    [
        (
            ConfigError("no address", "set one"),
            "peers cannot reach this host: no address; set one",
            [True] * 2,
        ),
        (Unavailable("no disk"), "cannot publish this host's address, MTU or routes: no disk", [False] * 2),
        (KernelError("no answer"), "cannot tell whether peers can reach this host: no answer", [False] * 2),
    ],
)
async def test_only_a_minute_without_an_address_ends_the_wait_for_the_card(
    follower, autojump_clock, error, alarm, waited
):
    asked = failing(follower, error)
    await run_for(follower, 61.5)
    assert (follower.alarms, [want.waited for want in asked]) == ({"underlay": alarm}, [False] * 60 + waited)


@pytest.mark.parametrize(("bound", "family"), [(OTHER, 4), (SIX, 6)])
@pytest.mark.parametrize("seeds", [[], [SEED]], ids=["known", "not known yet"])
async def test_a_running_host_keeps_its_family_and_once_known_its_address(
    follower, autojump_clock, bound, family, seeds
):
    follower.me, follower.store, follower.features.hosts.seeds.addresses = ME, store(), seeds
    follower.settings, follower.own = parse('[gossip]\nbind = "eth2"', "f"), own_address(follower, bound)
    asked = failing(follower, ConfigError("no address"))
    await run_for(follower, 0.5)
    assert [(want.bind, want.family, want.before) for want in asked] == [
        ("eth2", family, b"" if seeds else bound.packed)
    ]


async def test_a_slow_look_is_followed_by_a_long_rest_which_a_change_ends_once_it_has_settled(
    follower, autojump_clock, nursery
):
    looks = []

    async def publish(facts):
        looks.append(trio.current_time())
        await trio.sleep(0.5)

    follower.features.hosts.own_record.publish = publish
    await trio.sleep(10)
    nursery.start_soon(follower.own.run)
    await trio.sleep_until(600)
    follower.own.changed()
    await trio.sleep(10)
    assert looks == [10, 512.5, 600.02]


async def test_neither_a_failed_peer_nor_the_host_itself_is_in_another_network(follower, autojump_clock):
    follower.members[PEER] = Member(
        PEER, Version(1, Rank.FAILED, PEER), MemberFacts("p", OTHER.packed, 7947, PEER)
    )
    follower.there = replace(follower.there, held=(LocalAddress(bytes((192, 0, 2, 9)), 24, "eth1"),))
    await run_for(follower, 1)
    assert follower.alarms == {}


async def test_the_udp_socket_is_closed_where_the_tcp_port_is_taken(follower, autojump_clock, monkeypatch):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:

        def bind(address, kind):
            if kind == socket.SOCK_STREAM:
                raise ConfigError("taken")
            return udp

        monkeypatch.setattr(ownaddress, "bind", bind)
        follower.there = Underlay("127.0.0.2", "eth0", 1500, ())
        await run_for(follower, 0.5)
        assert udp.fileno() == -1
