"""Nodes in one process, joined by a list of datagrams: joining, news, repair, restart. Virtual time."""

from collections import Counter
from random import Random

import pytest

from meshd.alarms import Alarm
from meshd.core.node import (
    Changed,
    FetchWanted,
    Node,
    PathMtuChanged,
    StreamProbeWanted,
    SyncWanted,
    TrustCredentials,
)
from meshd.core.node.anti_entropy import SYNCS_AT_ONCE
from meshd.core.node.fetches import FETCH_AGAIN_S
from meshd.core.node.sync import SyncSession
from meshd.core.node.sync_status import ALONE_S
from meshd.core.spread.rings import RINGS
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.store import Store
from meshd.core.wire.codec import decode_item, encode_item, encode_message, join_messages
from meshd.core.wire.items import body_to_plain_list
from meshd.core.wire.keys import Keyring, RingKey
from meshd.core.wire.pack import pack
from meshd.messages import DIGEST_BYTES, Announce, Nack, News, Stamp, Stamps
from meshd.model import (
    NO_PARENT,
    Address,
    Attachment,
    Grant,
    HostFacts,
    Item,
    Kind,
    MemberFacts,
    Rank,
    Version,
)
from tests.lab.labtools import long_except

RING = Keyring(keys=(RingKey(id=0x1234, secret=b"k" * 32),))


class Net:
    """Hosts, and the datagrams between them; ``drop(source, destination)`` decides what is lost."""

    def __init__(self, *names):
        self.now = 0.0
        self.random = Random(7)
        self.nodes = {}
        self.stores = {}
        self.events = {}
        self.lost = lambda source, destination: False
        self.streams = True
        self.carries = {}  # (source, destination) -> largest IP packet
        self.moved = {}
        for name in names:
            self.boot(name)

    def address(self, name):
        return self.moved.get(name) or Address(f"192.0.2.{ord(name) - 96}", 7947)

    def move(self, name, host):
        self.moved[name] = Address(host, 7947)
        self.nodes[name].move(self.moved[name], self.now)

    def boot(self, name, seeds="a", incarnation=None):
        store = self.stores.setdefault(name, Store(b"secret"))
        address = self.address(name)
        facts = MemberFacts(name=name, address=address.packed, port=7947, session=self.random.randbytes(16))
        self.nodes[name] = Node(
            me=name.encode() * 16, facts=facts, incarnation=incarnation or 1000 + int(self.now * 1000), store=store,
            keyring=RING, entropy=self.random.randbytes, rng=self.random, now=self.now, trust=TrustCredentials(b"s" * 32, b"c" * 16, bytes), wall_offset_s=0.0,
            seeds=[self.address(seed) for seed in seeds],
        )  # fmt: skip
        self.events[name] = []

    def kill(self, name):
        del self.nodes[name]

    def _exchange(self):
        """Carry datagrams and streams until nobody has anything to send."""
        for _ in range(200):
            moved = False
            for name, node in list(self.nodes.items()):
                for datagram, to in node.take_datagrams():
                    moved = True
                    target = next((n for n in self.nodes if self.address(n) == to), None)
                    if target is not None and not self.lost(name, target):
                        self.nodes[target].receive(datagram, self.address(name), self.now)
                for datagram, to in node.take_probes():
                    moved = True
                    target = next((n for n in self.nodes if self.address(n) == to), None)
                    if target is not None and len(datagram) + 28 <= self.carries.get((name, target), 9000):
                        self.nodes[target].receive(datagram, self.address(name), self.now)
                for event in node.take_events():
                    self.events[name].append(event)
                    if isinstance(event, SyncWanted):
                        self._stream(name, event)
                        moved = True
                    elif isinstance(event, StreamProbeWanted):
                        target = next((n for n in self.nodes if self.address(n) == event.address), None)
                        if self.streams and target is not None and not self.lost(name, target):
                            node.stream_pong(event.peer, event.nonce, self.now)
            if not moved:
                return
        raise AssertionError("the hosts never stop talking")

    def _stream(self, name, wanted):
        target = next((n for n in self.nodes if self.address(n) == wanted.address), None)
        node = self.nodes[name]
        if not self.streams or target is None or self.lost(name, target):
            node.sync_ended(wanted.peer, False, self.now)
            return
        opener = node.sync_session(wanted.peer, lambda: self.now)
        answerer = self.nodes[target].sync_session(node.me, lambda: self.now)
        queue = [(answerer, opener, message) for message in opener.open()]
        while queue:
            to, back, message = queue.pop(0)
            queue += [(back, to, reply) for reply in to.receive(message)]
        assert opener.finished
        assert answerer.finished
        node.sync_ended(wanted.peer, True, self.now)

    def run(self, seconds):
        end = self.now + seconds
        self._exchange()
        while True:
            due = min(node.deadline() for node in self.nodes.values())
            if due > end:
                break
            self.now = max(self.now, due)
            for node in list(self.nodes.values()):
                if node.deadline() <= self.now:
                    node.tick(self.now)
            self._exchange()
        self.now = end

    def put(self, name, number, version=1):
        facts = HostFacts(name="x", vtep=bytes(4), vxlan_port=1, underlay_mtu=number)
        item = Item(Kind.HOST, bytes([number]) * 16, Version(0, version, name.encode() * 16), facts)
        self.nodes[name].put([item], self.now)
        self._exchange()

    def digests(self):
        return {node.store.digest for node in self.nodes.values()}

    def states(self, name):
        return {m.facts.name: str(m.state) for m in self.nodes[name].swim.members.values()}


@pytest.fixture
def net():
    made = Net("a", "b", "c", "d")
    made.run(2.0)
    return made


def test_hosts_sharing_one_seed_form_one_cluster(net):
    for name in "abcd":
        assert net.states(name) == dict.fromkeys("abcd", "alive")
    assert len(net.digests()) == 1
    assert len(net.digests().pop()) == DIGEST_BYTES


def test_a_join_works_where_tcp_is_blocked_but_udp_is_not():
    net = Net()
    net.streams = False
    for name in "abc":
        net.boot(name)
    net.run(5.0)
    assert net.states("c") == dict.fromkeys("abc", "alive")
    assert len(net.digests()) == 1


def test_update_reaches_all_hosts_before_any_timer_fires(net):
    net.put("c", 9)
    assert all(node.store.get(Kind.HOST, bytes([9]) * 16) for node in net.nodes.values())


@pytest.mark.slow
@pytest.mark.parametrize("way", long_except(["written here", "in a datagram", "by stream"], "by stream"))
def test_records_that_arrive_together_are_forwarded_together(way):
    net = Net(*"abcdefghijklmnop")  # more hosts than a neighbourhood
    net.run(3.0)
    node, peer = net.nodes["a"], net.nodes["b"]
    facts = HostFacts(name="x", vtep=bytes(4), vxlan_port=1, underlay_mtu=1)
    items = [Item(Kind.HOST, bytes([9, n]) * 8, Version(0, 1, b"b" * 16), facts) for n in range(8)]
    if way == "written here":
        node.put(items, net.now)
    elif way == "in a datagram":
        peer.send(node.me, News(items=tuple(items)), now=net.now)
        sent = {to: datagram for datagram, to in peer.take_datagrams()}
        node.receive(sent[net.address("a")], net.address("b"), net.now)
    else:
        session = node.sync_session(peer.me, lambda: net.now)
        there = SyncSession(peer.store, node.me, lambda items, source: None)
        peer.put(items, net.now)
        queue = [(there, session, message) for message in session.open()]
        while queue:
            to, back, message = queue.pop(0)
            queue += [(back, to, reply) for reply in to.receive(message)]
    told = Counter(to for _, to in node.take_datagrams())
    assert all(node.store.get(Kind.HOST, item.id) for item in items)
    assert len(told) >= 2 * RINGS - 1
    assert set(told.values()) == {1}


def test_record_received_from_several_peers_is_not_echoed_to_them():
    net = Net(*"abcdefghijklmnop")
    net.run(3.0)
    node, peers = net.nodes["a"], [net.nodes[name] for name in "bcdefgh"]
    facts = HostFacts(name="x", vtep=bytes(4), vxlan_port=1, underlay_mtu=1)
    item = Item(Kind.HOST, bytes([9]) * 16, Version(0, 1, b"b" * 16), facts)
    arrived = []
    for peer in peers:
        peer.send(node.me, News(items=(item,)), now=net.now)
        arrived += [(datagram, net.address(chr(peer.me[0]))) for datagram, _ in peer.take_datagrams()]
    node.receive_all(arrived, net.now)
    told = {to for _, to in node.take_datagrams()}
    assert told
    assert not told & {source for _, source in arrived}


def test_records_from_different_peers_in_one_batch_reach_all_gossip_neighbours():
    net = Net(*"abcdefghijklmnop")
    net.run(3.0)
    node = net.nodes["a"]
    facts = HostFacts(name="x", vtep=bytes(4), vxlan_port=1, underlay_mtu=1)
    arrived = []
    for name in "bcdefghijklmnop":
        item = Item(Kind.HOST, name.encode() * 16, Version(0, 1, b"b" * 16), facts)
        net.nodes[name].send(node.me, News(items=(item,)), now=net.now)
        arrived += [(datagram, net.address(name)) for datagram, _ in net.nodes[name].take_datagrams()]
    node.receive_all(arrived, net.now)
    assert len({to for _, to in node.take_datagrams()}) >= 2 * RINGS - 1


def test_updates_are_not_sent_to_a_failed_host(net):
    net.kill("d")
    net.run(30.0)
    assert net.states("a")["d"] == "failed"
    facts = HostFacts(name="x", vtep=bytes(4), vxlan_port=1, underlay_mtu=1)
    net.nodes["a"].put([Item(Kind.HOST, bytes([9]) * 16, Version(0, 1, b"a" * 16), facts)], net.now)
    assert {to for _, to in net.nodes["a"].take_datagrams()} == {net.address("b"), net.address("c")}


def test_idle_host_wakes_about_once_per_probe():
    net = Net("a", "b", "c")
    net.run(30.0)
    node, woken = net.nodes["a"], []
    tick = node.tick
    node.tick = lambda now: (woken.append(now), tick(now))
    net.run(20.0)
    assert 20 <= len(woken) <= 23


def test_host_local_record_is_omitted_from_a_gossiped_batch(net):
    body = Attachment(
        boot_id="b", netns_cookie=1, netns_path="/p", ifname="eth0", host_if="mh1", peer_if="mp1"
    )
    local = Item(Kind.ATTACHMENT, b"e" * 16, Version(0, 0, b"c" * 16), body)
    facts = HostFacts(name="x", vtep=bytes(4), vxlan_port=1, underlay_mtu=1)
    told = Item(Kind.HOST, bytes([9]) * 16, Version(0, 1, b"c" * 16), facts)
    for node in net.nodes.values():
        node.counters.clear()
    net.nodes["c"].put([local, told], net.now)
    net._exchange()
    for name, node in net.nodes.items():
        assert node.store.get(Kind.HOST, told.id) == told
        assert (node.store.get(Kind.ATTACHMENT, local.id) is not None) == (name == "c")
        assert not [reason for reason in node.counters if reason.startswith("refused")]


def test_missed_update_is_repaired_within_a_few_probe_periods(net):
    net.lost = lambda source, destination: destination == "d"
    net.put("a", 9)
    assert len(net.digests()) == 2
    net.lost = lambda source, destination: False
    net.run(4.0)
    assert len(net.digests()) == 1
    assert net.nodes["d"].store.get(Kind.HOST, bytes([9]) * 16)


def test_peers_detect_a_hosts_failure_and_its_return(net):
    net.kill("d")
    net.run(8.0)
    assert net.states("a")["d"] == net.states("b")["d"] == "failed"
    net.boot("d", seeds="")  # from its disk it knows the others
    net.run(2.0)
    assert net.states("a")["d"] == "alive"
    assert len(net.digests()) == 1


def test_a_host_that_returns_with_a_clock_far_behind_is_alive_again(net):
    net.kill("d")
    net.run(8.0)
    net.boot("d", incarnation=5)
    net.run(3.0)
    assert net.states("a")["d"] == "alive"
    assert net.nodes["d"].swim.incarnation > 5


def test_immediately_restarted_host_is_never_marked_failed(net):
    net.kill("d")
    net.boot("d", seeds="")
    net.run(6.0)
    for name in "abcd":
        assert net.states(name) == dict.fromkeys("abcd", "alive")
    assert not [e for e in net.events["a"] if type(e).__name__ == "MemberFailed"]


def test_a_partition_heals_without_help_even_when_both_sides_restarted_meanwhile(net):
    left, right = set("ab"), set("cd")
    net.lost = lambda source, destination: (source in left) != (destination in left)
    net.run(10.0)
    assert net.states("a") == {"a": "alive", "b": "alive", "c": "failed", "d": "failed"}
    net.put("a", 9)
    net.put("c", 8)
    for name in "abcd":
        net.kill(name)
        net.boot(name, seeds="")
    net.run(5.0)
    net.lost = lambda source, destination: False
    net.run(15.0)
    for name in "abcd":
        assert net.states(name) == dict.fromkeys("abcd", "alive"), name
    assert len(net.digests()) == 1
    assert right


def test_address_change_propagates_immediately_without_a_false_failure(net):
    net.move("c", "192.0.2.77")
    net._exchange()
    assert {node.address_of(b"c" * 16) for name, node in net.nodes.items() if name != "c"} == {
        Address("192.0.2.77", 7947)
    }
    net.run(20.0)
    assert all(net.states(name) == dict.fromkeys("abcd", "alive") for name in "abcd")
    assert not [e for events in net.events.values() for e in events if type(e).__name__ == "MemberFailed"]


def test_host_that_changes_address_while_partitioned_rejoins(net):
    net.lost = lambda source, destination: "c" in (source, destination)
    net.move("c", "192.0.2.77")
    net.run(12.0)
    net.lost = lambda source, destination: False
    net.run(20.0)
    assert all(net.states(name) == dict.fromkeys("abcd", "alive") for name in "abcd")
    assert len(net.digests()) == 1


def test_leaving_host_is_marked_left_immediately_and_stays_left(net):
    net.nodes["d"].leave(net.now)
    net._exchange()
    assert net.states("a")["d"] == "left"
    net.kill("d")
    net.run(5.0)
    assert net.states("b")["d"] == "left"


def test_an_announced_restart_is_not_a_failure(net):
    net.nodes["d"].restarting(net.now, 30.0)
    net._exchange()
    net.kill("d")
    net.run(15.0)
    assert net.states("a")["d"] == "alive"
    net.run(30.0)
    assert net.states("a")["d"] == "failed", "but not for ever"


def test_host_stays_in_sync_after_its_only_peer_fails(net):
    two = Net("a", "b")
    two.run(4)
    two.kill("b")
    two.run(20)
    assert two.nodes["a"].in_sync(two.now)


def test_host_is_in_sync_after_matching_a_peer_or_a_minute_alone():
    net = Net("a")
    net.run(1.0)
    assert not net.nodes["a"].in_sync(net.now)
    assert net.nodes["a"].in_sync(net.now + 61), "alone for long enough"
    net.boot("b")
    net.run(3.0)
    assert net.nodes["a"].in_sync(net.now)
    assert net.nodes["b"].in_sync(net.now)


def test_host_with_two_peers_is_in_sync_only_after_matching_both():
    net = Net("b")
    net.boot("c", seeds="b")
    net.run(2.0)
    net.lost = lambda source, destination: {source, destination} == {"a", "c"}
    net.boot("a", seeds="b")
    net.run(5.0)
    assert net.states("a") == {"a": "alive", "b": "alive", "c": "alive"}
    assert not net.nodes["a"].in_sync(net.now)
    net.lost = lambda source, destination: False
    net.run(5.0)
    assert net.nodes["a"].in_sync(net.now)


def test_digest_mismatch_cancels_a_peers_earlier_match(net):
    node = net.nodes["a"]
    node.distrust("its disk is older than it was", net.now)
    b, c, same = b"b" * 16, b"c" * 16, node.store.digest
    for peer, digest, in_sync in ((b, same, False), (b, bytes(16), False), (c, same, False), (b, same, True)):
        node.anti_entropy.compare_digest(peer, digest, net.now)
        assert node.in_sync(net.now) == in_sync


def test_record_change_emits_one_event_naming_the_sender(net):
    net.put("c", 9)
    changes = [e for e in net.events["a"] if isinstance(e, Changed) and e.change.key.id == bytes([9]) * 16]
    assert len(changes) == 1
    assert changes[0].source in {name.encode() * 16 for name in "bcd"}


def test_junk_datagrams_are_counted_and_ignored(net):
    digest = net.nodes["a"].store.digest
    for junk in (b"", b"\x51", bytes(40), bytes(2000), Random(1).randbytes(200)):
        net.nodes["a"].receive(junk, Address("192.0.2.9", 1), net.now)
    assert net.nodes["a"].store.digest == digest
    assert sum(n for reason, n in net.nodes["a"].counters.items() if reason.startswith("refused")) == 5


def alarms(net, name):
    return [event.kind.code for event in net.events[name] if isinstance(event, Alarm)]


def own_item(name, kind):
    if kind == Kind.HOST:
        facts = HostFacts(name=name, vtep=bytes(4), vxlan_port=1, underlay_mtu=1500)
        return Item(kind, name.encode() * 16, Version(0, 7, name.encode() * 16), facts)
    me = name.encode() * 16
    return grant_to_record(Grant(b"n" * 16, 0, 256, me, me, NO_PARENT))


@pytest.mark.parametrize("kind", [Kind.HOST, Kind.GRANT])
def test_host_with_outdated_disk_state_raises_an_alarm_until_resynchronised(net, kind):
    net.run(3)
    item = own_item("c", kind)
    net.nodes["c"].put([item], net.now)
    net.run(1)
    assert not alarms(net, "c"), "what it wrote itself is no news to it"
    net.kill("c")
    net.stores["c"] = Store(b"secret")
    net.boot("c")
    net.run(5)
    assert alarms(net, "c") == ["rolled-back", "relearnt"]
    assert net.stores["c"].get(item.kind, item.id) == item
    assert net.nodes["c"].in_sync(net.now)


def test_host_with_lost_state_waits_for_a_known_peer_to_resynchronise():
    net = Net("a", "b")
    net.run(3)
    net.nodes["a"].distrust("lost", net.now)
    net.kill("b")
    net.run(3 * ALONE_S)
    assert not net.nodes["a"].in_sync(net.now)
    net.boot("b")
    net.run(10)
    assert alarms(net, "a") == ["rolled-back", "relearnt"]


def test_host_with_lost_state_and_no_peers_recovers_after_a_timeout():
    net = Net("a")
    net.nodes["a"].distrust("lost", net.now)
    net.run(ALONE_S - 1)
    assert alarms(net, "a") == ["rolled-back"]
    net.run(2)
    assert alarms(net, "a") == ["rolled-back", "relearnt"]


def announce(net, source, target, *stamps):
    net.nodes[source].send(target.encode() * 16, Announce(stamps), now=net.now)
    net._exchange()
    return [event for event in net.events[target] if isinstance(event, FetchWanted)]


def test_announced_record_is_fetched_once_per_version_and_retry_interval(net):
    net.run(3)
    stamp = Stamp(Kind.NETWORK, b"n" * 16, Version(0, 1, b"w" * 16))
    assert len(announce(net, "b", "a", stamp)) == 1
    assert len(announce(net, "c", "a", stamp)) == 1
    newer = Stamp(Kind.NETWORK, b"n" * 16, Version(0, 2, b"w" * 16))
    assert len(announce(net, "c", "a", newer)) == 2
    net.run(FETCH_AGAIN_S)
    assert len(announce(net, "c", "a", newer)) == 3


def test_announced_record_of_unknown_kind_is_fetched_but_never_a_local_kind(net):
    net.run(3)
    version = Version(0, 1, b"w" * 16)
    assert announce(net, "b", "a", Stamp(Kind.ATTACHMENT, b"n" * 16, version)) == []
    assert len(announce(net, "b", "a", Stamp(9, b"n" * 16, version))) == 1


def newer(kind, number, counter, *more):
    """An item as a host of a later version sends it."""
    return decode_item(pack([kind, bytes([number]) * 16, 0, counter, b"w" * 16, False, bytes(16), 0, *more]))


def test_records_with_unknown_kinds_and_fields_converge_on_all_hosts(net):
    facts = [
        *body_to_plain_list(HostFacts("x", bytes(4), 1, 1500)),
        "a field of the next version",
        {"b": [1]},
    ]
    odd = [newer(31, 1, 1, {"a": "body"}), newer(31, 2, 1, None), newer(Kind.HOST, 3, 1, facts)]
    net.lost = lambda source, destination: destination == "d"
    net.nodes["a"].put(odd, net.now)
    net.nodes["a"].put([newer(31, 1, 2, {"a": "later"}), newer(31, ord("b"), 1, "about b, by a")], net.now)
    net.run(1)
    net.lost = lambda source, destination: False
    net.run(4)
    assert len(net.digests()) == 1
    for name, node in net.nodes.items():
        held = [encode_item(item) for item in node.store.everything() if item.kind == 31 or item.body.rest]
        assert len(held) == 4, name
        assert encode_item(newer(31, 1, 2, {"a": "later"})) in held
        assert encode_item(odd[2]) in held
        assert node.in_sync(net.now)
    assert all(alarms(net, name) == [] for name in net.nodes)
    net.kill("c")  # which has all of it on disk
    net.boot("c")
    net.run(4)
    assert len(net.digests()) == 1


def test_unknown_member_fields_are_preserved_when_the_member_fails(net):
    """``d`` hears of it first by its being suspected."""
    facts = [
        *body_to_plain_list(MemberFacts("x", Address("192.0.2.99", 1).packed, 1, b"w" * 16)),
        "a new field",
    ]
    net.lost = lambda source, destination: destination == "d"
    net.nodes["a"].put([newer(Kind.MEMBER, ord("x"), Rank.ALIVE, facts)], net.now)
    net.run(1)
    net.lost = lambda source, destination: False
    net.run(60)
    verdict = encode_item(newer(Kind.MEMBER, ord("x"), Rank.FAILED, facts))
    for node in net.nodes.values():
        assert encode_item(node.store.get(Kind.MEMBER, b"x" * 16)) == verdict


def test_number_of_concurrent_tcp_syncs_is_limited():
    net = Net(*"abcdefghijklmnop")
    net.run(5)
    node = net.nodes["a"]
    node.take_events()
    for name in "bcdefghijklmnop":
        node.stream_pong(name.encode() * 16, 1, net.now)
    assert sum(isinstance(event, SyncWanted) for event in node.take_events()) == SYNCS_AT_ONCE


def test_path_mtu_is_measured_per_direction_up_to_the_smaller_underlay_mtu(net):
    net.carries = {("a", "b"): 1400, ("b", "a"): 1450}
    for name, mtu in (("a", 1500), ("b", 9000), ("c", 1500), ("d", 1500)):
        net.nodes[name].set_underlay_mtu(mtu, net.now)
        facts = HostFacts(name, net.address(name).packed, 4789, mtu)
        net.nodes[name].put(
            [Item(Kind.HOST, name.encode() * 16, Version(0, 1, name.encode() * 16), facts)], net.now
        )
    net.run(15.0)
    measured = {
        (name, peer): node.paths[peer.encode() * 16].mtu
        for name, node in net.nodes.items()
        for peer in "abcd"
        if peer != name
    }
    expected = dict.fromkeys(measured, 1500) | net.carries
    assert measured == expected
    net.kill("b")
    net.run(8.0)
    assert b"b" * 16 not in net.nodes["a"].paths
    assert net.events["a"].count(PathMtuChanged(b"b" * 16)) >= 2, "found, and gone"


@pytest.mark.parametrize("buckets", [(0,), (0,) * 1000, tuple(range(128))])
def test_udp_repair_request_for_all_records_is_refused(net, buckets):
    """1,000 bytes of it had a host with 3,000 items write 500 MB for its sender."""
    a, b = net.nodes["a"], net.nodes["b"]
    for number in range(300):
        facts = HostFacts(name="h", vtep=bytes(4), vxlan_port=1, underlay_mtu=1500)
        a.store.merge(Item(Kind.HOST, Random(number).randbytes(16), Version(0, 1, bytes(16)), facts))
    count = 1 if len(buckets) != 128 else 128
    a.receive(
        b.sealer.seal(a.me, join_messages([encode_message(Stamps(count, buckets, ()))])),
        net.address("b"),
        net.now,
    )
    assert a.counters["refused bucket count"] == 1
    assert not a.take_datagrams()


def test_oversized_datagram_is_refused_unless_it_is_an_mtu_probe(net):
    a, b = net.nodes["a"], net.nodes["b"]
    plaintext = join_messages([encode_message(Nack(n)) for n in range(1000)])
    datagram = a.sealer.seal(b.me, plaintext, probe=True)
    assert len(datagram) > 1232
    b.receive(datagram, net.address("a"), net.now)
    assert b.counters["refused long"] == 1
