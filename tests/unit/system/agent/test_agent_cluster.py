"""What the core's events and the disk's answers do to one host's cluster."""

import os

import msgspec
import pytest
import trio
import trio.testing

from meshd.config import TOMBSTONES_MIN, parse
from meshd.core.node import FeatureMessageReceived
from meshd.core.node.sync_status import RELEARNT, ROLLED_BACK
from meshd.core.plan.publish import PublishedPortRange
from meshd.core.state.addresses.blocks import create_root_grant
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.state.store import Store
from meshd.core.swim.events import Cloned
from meshd.core.swim.local_member import CLONE_QUIET_S
from meshd.core.wire.codec import decode_item, encode_item
from meshd.core.wire.errors import WireError
from meshd.core.wire.proofs import unsigned_content
from meshd.errors import Conflict, StateError, Unavailable
from meshd.features.hosts import duplicate_id, leave
from meshd.features.hosts.health import health
from meshd.features.hosts.own_record import CLONE_SILENT_S, CLONED
from meshd.features.hosts.views import join_seed_addresses
from meshd.features.networks import networks
from meshd.messages import BlockAnswer
from meshd.model import (
    Address,
    Attachment,
    Endpoint,
    Grant,
    HostFacts,
    Item,
    Key,
    Kind,
    MemberFacts,
    Network,
    Opaque,
    Rank,
    Released,
    Subnet,
    Version,
)
from meshd.system.storage import identity
from tests.support.single import FACTS, ME, OTHER, PEER, SUBNET, cluster

__all__ = ["cluster"]


async def test_behind_nat_the_record_has_one_address_and_the_own_kernel_another(cluster):
    inside = bytes((10, 0, 0, 5))
    for _ in range(2):
        cluster.set_own_vtep(inside)
        await cluster.features.hosts.own_record.publish(
            msgspec.structs.replace(FACTS, vtep=bytes((203, 0, 113, 7)))
        )
        assert cluster.store.get(Kind.HOST, ME).body.vtep == bytes((203, 0, 113, 7))
        assert cluster.view().hosts[ME].vtep == inside
        inside = bytes((10, 0, 0, 6))


async def test_a_firewall_setting_that_changed_is_applied_at_once_and_others_cost_nothing(
    cluster, monkeypatch
):
    changed = []
    monkeypatch.setattr(cluster.reconciler, "changed", lambda *what: changed.append(what))
    cluster.use(parse("[gossip]\nfailed_rows_age_h = 9", "f"))
    assert changed == []
    cluster.use(parse("[firewall]\nopen_forward = false", "f"))
    assert changed == [(None, None)]


async def test_a_host_that_drains_already_tells_nobody_again(cluster):
    for draining in (False, True, True, False, False):
        await cluster.features.hosts.own_record.drain(draining)
        assert cluster.draining == draining
    assert [event["kind"] for event in cluster.events.recent()] == ["host-drained", "host-undrained"]


async def test_a_host_whose_state_was_rolled_back_gives_nothing_until_it_has_learnt_what_it_gave(cluster):
    cluster.on_event(ROLLED_BACK("lost"))
    assert cluster.alarms.allocation_stop_reason == "lost"
    cluster.on_event(ROLLED_BACK("lost"))
    cluster.on_event(RELEARNT("learnt"))
    assert cluster.alarms.allocation_stop_reason == ""
    assert health(cluster, cluster.features.hosts.mtu_watch) == []
    cluster.on_event(ROLLED_BACK("lost"))
    assert cluster.alarms.allocation_stop_reason == "lost", "a second time is no less than the first"


async def test_what_a_newer_host_says_is_kept_and_followed_by_nothing(cluster):
    odd = Item(31, ME, Version(0, 1, PEER), Opaque(b"\xa3new"))
    views = [dict(view) for view in (cluster.networks, cluster.hosts, cluster.attachments)]
    cluster.node.records.accept(odd, PEER, cluster.clock.now())
    cluster.gossip.pump()
    assert cluster.store.get(31, ME) == odd
    assert [dict(view) for view in (cluster.networks, cluster.hosts, cluster.attachments)] == views
    assert health(cluster, cluster.features.hosts.mtu_watch) == []
    await cluster.disk.flush()
    cluster.journal.close()
    assert odd in cluster.journal.load()


@pytest.mark.parametrize(
    ("network", "why"),
    [
        (Network("odd", "overlay", (Subnet("10.1.0.0/24 or so", "10.1.0.1"),), 7), "'10.1.0.0/24 or so'"),
        (Network("odd", "overlay", (SUBNET,), 2**24), "vni 16777216 is above"),
        (Network("odd", "wireguard", (SUBNET,), 7), "unknown driver 'wireguard'"),
        (Network("odd", "overlay", (SUBNET,), 7, options={"duplex": "yes"}), "unknown option 'duplex'"),
        (Network("odd", "macvlan", (SUBNET,), options={"mode": "source"}), "macvlan has no mode 'source'"),
    ],
)
async def test_a_peers_network_of_which_nothing_can_be_made_is_kept_and_followed_by_nothing(
    cluster, network, why
):
    id_ = b"n" * 16
    item = Item(Kind.NETWORK, id_, Version(0, 0, PEER), network)
    root = create_root_grant(id_, 256, PEER, ())
    twice = [grant_to_record(Grant(id_, 8, 8, host, PEER, root.id)) for host in (ME, OTHER)]
    for each in (item, root, *twice):
        cluster.node.records.accept(decode_item(encode_item(each)), PEER, cluster.clock.now())
        cluster.gossip.pump()
    assert unsigned_content(cluster.store.get(Kind.NETWORK, id_)) == unsigned_content(item)
    assert id_ not in cluster.networks
    assert networks.live(cluster) == []
    with pytest.raises(Conflict) as caught:
        networks.find_by_name_or_id(cluster, "odd")
    assert why in caught.value.what
    assert networks.endpoint_network_id(cluster, "odd") == id_, "they can be listed, and detached"
    with pytest.raises(Conflict, match="network odd already exists"):
        await networks.create_network(cluster, NetworkRequest("odd", "bridge"))
    (line,) = health(cluster, cluster.features.hosts.mtu_watch)
    assert "8 addresses of network" in line


async def test_a_network_that_comes_with_its_grant_is_told_of_once_as_created(cluster):
    id_ = b"n" * 16
    network = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), 7, 1450, creator=PEER)
    root = create_root_grant(id_, 256, PEER, ())
    for item in (
        root,
        Item(Kind.NETWORK, id_, Version(0, 0, PEER), network),
    ):  # both are merged before either is seen
        cluster.node.records.accept(item, PEER, cluster.clock.now())
    cluster.gossip.pump()
    told = [event["kind"] for event in cluster.events.recent() if event.get("network") == "blue"]
    assert told == ["network-created"]
    assert cluster.networks[id_].subnets == network.subnets


async def test_a_clone_gives_nothing_whatever_it_learns_and_is_told_how_to_become_a_host_of_its_own(cluster):
    twin = MemberFacts("h", Address("192.0.2.2", 1).packed, 7947, b"t" * 16)
    cluster.on_event(Cloned(twin.session, twin))
    (copied,) = health(cluster, cluster.features.hosts.mtu_watch)
    assert "runs at 192.0.2.2: " in copied
    assert "systemctl stop meshd; rm -r /var/lib/meshd /run/meshd/state; systemctl start meshd" in copied
    cluster.on_event(ROLLED_BACK("lost"))
    cluster.on_event(RELEARNT("learnt"))
    assert cluster.alarms.allocation_stop_reason == copied


async def test_a_host_goes_on_once_its_twin_is_silent_and_it_has_learnt_what_that_one_gave(cluster):
    twin = MemberFacts("h", Address("192.0.2.2", 1).packed, 7947, b"t" * 16)
    time = [cluster.clock.now()]
    cluster.gossip.now = cluster.clock.now = lambda: time[0]
    for counter in (10, 20):
        item = Item(Kind.MEMBER, ME, Version(cluster.node.swim.incarnation + counter, 0, twin.session), twin)
        cluster.node.take_fetched(item, PEER, cluster.clock.now())
        cluster.gossip.pump()
        time[0] += CLONE_QUIET_S / 2
        cluster.features.hosts.own_record.expire_duplicate_id_alarm()
        assert "runs at 192.0.2.2" in cluster.alarms.allocation_stop_reason
    time[0] += CLONE_QUIET_S
    cluster.features.hosts.own_record.expire_duplicate_id_alarm()
    assert "does not know yet which addresses it gave away" in cluster.alarms.allocation_stop_reason
    assert cluster.alarms.state_in_doubt
    cluster.on_event(RELEARNT("learnt"))
    assert cluster.alarms.allocation_stop_reason == ""
    assert health(cluster, cluster.features.hosts.mtu_watch) == []


async def test_a_copy_ends_when_the_host_that_was_here_first_answers_and_begins_anew(tmp_path):
    identity.load_or_create(tmp_path, b"s" * 32, os.urandom, "machine")
    with pytest.raises(
        StateError, match=r"the same identity as the host at 192\.0\.2\.2, which was running first"
    ):
        await duplicate_id.stop_as_duplicate(str(tmp_path), "192.0.2.2")
    assert identity.load_or_create(tmp_path, b"s" * 32, os.urandom, "machine").cloned


async def test_only_the_host_that_was_asked_answers_and_a_second_answer_is_nothing(cluster):
    async def peers():
        await trio.sleep(0.01)
        (request,) = cluster.features.networks.grant_requests._open
        for peer, why in ((OTHER, "no such"), (PEER, "busy"), (PEER, "busy again")):
            cluster.on_event(FeatureMessageReceived(peer, BlockAnswer(request, (), why)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(peers)
        with pytest.raises(Unavailable, match=r"refuses to transfer addresses: busy$"):
            await cluster.features.networks.grant_requests.block(PEER, b"n" * 16, 1)


async def test_a_disk_that_refuses_does_not_end_the_daemon_when_a_peer_holds_newer_facts(
    cluster, monkeypatch
):
    def full(*_):
        raise OSError(28, "No space left on device")

    newer = Item(Kind.HOST, ME, Version(1, 0, OTHER), FACTS)
    with monkeypatch.context() as patched:
        patched.setattr(cluster.journal, "append", full)
        cluster.node.records.accept(newer, PEER, cluster.clock.now())
        cluster.gossip.pump()
        await trio.sleep(1)
    await cluster.features.hosts.own_record.publish(FACTS)
    held = cluster.store.get(Kind.HOST, ME)
    assert held.version > newer.version
    assert held.version.writer == ME


async def test_what_a_newer_version_said_of_this_host_stays_when_this_one_is_put_back(cluster):
    before = cluster.store.get(Kind.HOST, ME)
    newer = msgspec.structs.replace(FACTS, rest=("a field of the next version",))
    version = before.version._replace(counter=before.version.counter + 1)
    await cluster.writer.commit([Item(Kind.HOST, ME, version, newer)])
    await cluster.features.hosts.own_record.publish(FACTS)
    assert cluster.store.get(Kind.HOST, ME).version == version, "nothing new to tell"
    await cluster.features.hosts.own_record.publish(msgspec.structs.replace(FACTS, underlay_mtu=9000))
    assert cluster.store.get(Kind.HOST, ME).body == msgspec.structs.replace(newer, underlay_mtu=9000)


async def test_two_clones_do_not_contradict_each_other_for_ever(cluster):
    def twin(counter):
        facts = HostFacts("h", bytes((192, 0, 2, 9)), 4789, 1500)
        item = Item(Kind.HOST, ME, Version(0, 2 * cluster.clock.wall_ms() + counter, ME), facts)
        cluster.node.records.accept(item, PEER, cluster.clock.now())
        cluster.gossip.pump()
        return item

    twin(1)
    await trio.sleep(0.1)
    assert cluster.store.get(Kind.HOST, ME).body == FACTS, "an older life's, as far as is known"
    cluster.alarms.report(CLONED("copied"))
    cluster.node.swim._own_claim.clone_heard_at = cluster.clock.now()
    last = twin(9)
    await trio.sleep(0.1)
    await cluster.features.hosts.own_record.republish_if_stale()
    assert cluster.store.get(Kind.HOST, ME) == last
    cluster.node.swim._own_claim.clone_heard_at -= CLONE_SILENT_S
    await cluster.features.hosts.own_record.republish_if_stale()
    assert cluster.store.get(Kind.HOST, ME).body == FACTS, "the other has stopped"


async def test_facts_published_after_the_disk_was_lost_are_newer_than_the_lost_ones(cluster, tmp_path):
    lost = cluster.store.get(Kind.HOST, ME)
    assert lost.version.counter > 1_700_000_000_000, "as wall time: an empty disk knows no counter"


async def test_a_host_that_lost_its_disk_does_not_take_its_floor_back(cluster):
    """It says what it is before it hears from anybody; what its floor made void must stay void."""
    peer, old = Store(b"secret"), Item(Kind.HOST, ME, Version(0, 1, ME), HostFacts("h", bytes(4), 4789, 1400))
    gone = [
        Item(
            Kind.ENDPOINT,
            n.to_bytes(16),
            Version(1, 1, ME),
            Released(b"n" * 16, n),
            dead=True,
            origin=ME,
            seq=n,
        )
        for n in range(1, TOMBSTONES_MIN + 2)
    ]
    for item in (old, *gone):
        peer.merge(item)
    (raised,) = peer.collect(ME)
    peer.merge(raised)
    assert peer.merge(cluster.store.get(Kind.HOST, ME)) == []
    cluster.node.records.accept(raised, PEER, cluster.clock.now())
    cluster.gossip.pump()
    await trio.testing.wait_all_tasks_blocked()
    await cluster.disk.flush()
    said = cluster.store.get(Kind.HOST, ME)
    assert said.body == msgspec.structs.replace(FACTS, floor=raised.body.floor)
    assert peer.merge(said) != []


async def attached_below_the_floor(cluster):
    """Attach an endpoint, then hear from a peer of a floor that this host had before it was rolled back."""
    id_, version = b"e" * 16, Version(cluster.clock.wall_ms(), 0, ME)
    endpoint = Endpoint(b"n" * 16, ME, "web", 5, (bytes((10, 1, 0, 5)),), b"\2" + bytes(5), "eth0")
    written = Item(
        Kind.ENDPOINT, id_, version, endpoint, origin=ME, seq=cluster.writer.next_endpoint_sequence()
    )
    plugged = Item(Kind.ATTACHMENT, id_, version, Attachment("b", 7, "", "eth0", "mh1", "mp1"))
    await cluster.writer.commit([written, plugged])
    facts = cluster.store.get(Kind.HOST, ME)
    raised = msgspec.structs.replace(
        facts, version=facts.version._replace(incarnation=500), body=msgspec.structs.replace(FACTS, floor=500)
    )
    cluster.node.records.accept(raised, PEER, cluster.clock.now())
    cluster.gossip.pump()
    assert cluster.store.get(Kind.ENDPOINT, id_) is None
    assert cluster.endpoints[id_] == endpoint, "until it is written anew, it stays in the kernel"
    assert cluster.usage.of(endpoint.network).holders[5] == (id_,)
    return written


@pytest.mark.parametrize("known", [False, True])
async def test_what_a_rolled_back_host_attached_before_it_heard_of_its_floor_lives_on(cluster, known):
    """``known``: it had been attached before already, and its peers know how it went on."""
    written = await attached_below_the_floor(cluster)
    later = msgspec.structs.replace(written, version=written.version._replace(counter=1), seq=501)
    if known:
        cluster.node.records.accept(later, PEER, cluster.clock.now())
        cluster.gossip.pump()
    await cluster.features.endpoints.voided.rewrite_records()
    assert not cluster.features.endpoints.voided.records
    assert cluster.endpoints[written.id] == written.body
    stored = cluster.store.get(Kind.ENDPOINT, written.id)
    assert (stored.version[:2], stored.seq, stored.body) == (later.version[:2], later.seq, later.body)


async def test_what_was_detached_before_a_rolled_back_host_had_learnt_its_floor_gives_its_address_back(
    cluster,
):
    written = await attached_below_the_floor(cluster)
    await cluster.writer.commit([], [Key(Kind.ATTACHMENT, written.id)])
    await cluster.features.endpoints.voided.rewrite_records()
    assert not cluster.features.endpoints.voided.records
    assert 5 not in cluster.usage.of(written.body.network).holders


async def test_a_port_is_taken_by_an_endpoint_of_this_host_and_not_by_anothers(cluster):
    body = Endpoint(
        b"n" * 16, ME, "web", 5, (bytes((10, 1, 0, 5)),), b"\2" + bytes(5), "eth0", published=("80:80/tcp",)
    )
    for host in (PEER, ME):
        said = msgspec.structs.replace(body, host=host)
        cluster.node.put(
            [Item(Kind.ENDPOINT, host, Version(1, 0, host), said, origin=host, seq=1)], cluster.clock.now()
        )
    cluster.gossip.pump()
    assert cluster.endpoints.keys() == {ME, PEER}
    assert [id_ for id_, _ in cluster.published.clashing(PublishedPortRange.parse("80:8080"))] == [ME]


async def test_a_host_is_called_by_its_id_once_another_has_its_name(cluster):
    for host, shown in ((PEER, "p"), (OTHER, PEER.hex()[:8])):
        facts = MemberFacts("p", Address("192.0.2.2", host[0]).packed, 7947, host)
        cluster.node.records.accept(
            Item(Kind.MEMBER, host, Version(1, 0, host), facts), None, cluster.clock.now()
        )
        cluster.gossip.pump()
        assert cluster.host_name(PEER) == shown


async def test_a_token_names_this_host_and_living_ones(cluster):
    for number, rank in enumerate((Rank.FAILED, Rank.LEFT, Rank.ALIVE, Rank.FAILED, Rank.ALIVE, Rank.ALIVE)):
        host, address = bytes([number]) * 16, bytes((192, 0, 2, 10 + number))
        facts = MemberFacts(f"h{number}", address, 7947, host)
        cluster.node.put([Item(Kind.MEMBER, host, Version(1, rank, host), facts)], cluster.clock.now())
    assert [seed.host for seed in join_seed_addresses(cluster)] == ["192.0.2.1", "192.0.2.12", "192.0.2.14"]


async def test_a_record_that_peers_would_refuse_is_not_written(cluster):
    """They refuse all that comes in the same datagram."""
    before = cluster.store.get(Kind.HOST, ME)
    version = before.version._replace(counter=before.version.counter + 1)
    facts = msgspec.structs.replace(FACTS, vtep=bytes(5))
    with pytest.raises(WireError):
        await cluster.writer.commit([before, msgspec.structs.replace(before, version=version, body=facts)])
    assert cluster.store.get(Kind.HOST, ME) == before


async def test_a_leave_releases_what_was_being_attached_when_it_began(cluster, monkeypatch, autojump_clock):
    released, late = [], b"l" * 16

    async def release(_, endpoints):
        released.extend(endpoints)

    async def slowly():
        with cluster.locks.attaching(b"n" * 16, "blue", b"l" * 16):
            await trio.sleep(3)
            cluster.attachments[late] = Attachment("boot", 8, "", "eth0", "mh2", "mp2")

    cluster.attachments[b"e" * 16] = Attachment("boot", 7, "", "eth0", "mh1", "mp1")
    monkeypatch.setattr(leave, "detach_in_batches", release)
    monkeypatch.setattr(leave, "_announce_and_stop", lambda _: None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(slowly)
        await trio.testing.wait_all_tasks_blocked()
        assert (
            await leave.leave(cluster, cluster.features.endpoints.ctx, cluster.features.hosts.heirs)
        ).handed_on == []
    assert released == [b"e" * 16, late]


async def test_a_leave_gives_up_on_an_attach_that_does_not_end_with_nothing_released(cluster, autojump_clock):
    with (
        cluster.locks.attaching(b"n" * 16, "blue", b"l" * 16),
        pytest.raises(Unavailable, match="nothing was released"),
    ):
        await leave.leave(cluster, cluster.features.endpoints.ctx, cluster.features.hosts.heirs)
    assert cluster.alarms.allocation_stop_reason == ""


async def test_a_leave_that_fails_leaves_a_host_that_works(cluster, monkeypatch):
    async def refuse(*_):
        raise Unavailable("the disk is full")

    cluster.attachments[b"e" * 16] = Attachment("boot", 7, "", "eth0", "mh1", "mp1")
    monkeypatch.setattr(leave, "detach_in_batches", refuse)
    with pytest.raises(Unavailable):
        await leave.leave(cluster, cluster.features.endpoints.ctx, cluster.features.hosts.heirs)
    assert cluster.alarms.allocation_stop_reason == ""
