"""What follows from each record: the views, what the reconciler is told, and what is written."""

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.config import TOMBSTONES_MIN, parse
from meshd.core.plan import tunnel
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.networks.networks import create_network
from meshd.features.networks.update import NetworkUpdate
from meshd.model import (
    Attachment,
    Bridge,
    DnsRecord,
    Forgotten,
    Item,
    Key,
    Kind,
    MemberFacts,
    Network,
    Rank,
    Released,
    Removed,
    Version,
)
from meshd.system.agent.cluster import cluster_id
from tests.support.events import NET, endpoint, events
from tests.support.operations import update_network
from tests.support.single import FACTS, ME, OTHER, PEER, SUBNET, cluster
from tests.support.world import World
from tests.unit.steps import Steps

__all__ = ["cluster"]

pytestmark = pytest.mark.usefixtures("inline_threads")
ID, RED, BLUE = b"e" * 16, b"r" * 16, Network("blue", "overlay", (SUBNET,), 7)
EVERYTHING = (None, None)
BATCHED_S = 0.1  # by then, the check that follows a member's event has run


@pytest.fixture
async def told(cluster, monkeypatch):
    """What the reconciler is told has changed. No feature acts in the background."""
    found = Steps(monkeypatch)
    cluster.reconciler.changed = lambda *what: found.append(what)
    cluster.tasks.background = lambda *_: None
    return found


def hear(cluster, *items):
    for item in items:
        cluster.node.take_fetched(item, PEER, cluster.clock.now())
        cluster.gossip.pump()


def record(kind, id_, body, counter=0, **more):
    return Item(kind, id_, Version(0, counter, PEER), body, **more)


def member(host, rank=Rank.ALIVE, name="p", incarnation=1):
    facts = MemberFacts(name, bytes((192, 0, 2, host[0])), 7947, host)
    return Item(Kind.MEMBER, host, Version(incarnation, rank, host), facts)


def test_the_clusters_id_is_the_same_in_every_version():
    assert cluster_id(b"secret").hex() == "d7fe9a40d43688d1dc6a5cfde9aa528e"


async def test_networks_endpoints_and_bridges_are_marked_for_the_kernel_as_they_come_and_go(cluster, told):
    hear(cluster, record(Kind.NETWORK, NET, BLUE), record(Kind.NETWORK, NET, Removed("blue"), 1, dead=True))
    assert (told.take(), [*cluster.networks], [*cluster.claims]) == ([(NET, None)] * 2, [], [])
    lives = (endpoint(5), [NET]), (replace(endpoint(5), network=RED), [NET, RED]), (Released(RED, 5), [RED])
    for seq, (body, networks) in enumerate(lives, 1):
        hear(cluster, record(Kind.ENDPOINT, ID, body, seq, dead=seq == 3, origin=PEER, seq=seq))
        assert sorted(told.take()) == [(network, ID) for network in networks]
    await cluster.writer.commit([record(Kind.LOCAL_BRIDGE, RED, Bridge("lan", bytes(6)))])
    assert cluster.view().bridges == {RED: Bridge("lan", bytes(6))}
    await cluster.writer.commit([], [Key(Kind.LOCAL_BRIDGE, RED)])
    assert (told, cluster.bridges) == ([(RED, None)] * 2, {})


async def test_the_kernel_follows_only_those_facts_of_a_host_that_it_holds(cluster, told):
    for _ in range(2):
        cluster.set_own_vtep(b"here")
    hear(cluster, record(Kind.HOST, PEER, facts := FACTS))
    assert told.take() == [EVERYTHING] * 2
    changes = {"vtep": b"else", "underlay_mtu": 9000, "tunnel": b"t" * 32, "tunnel_port": 9, "draining": True}
    changes |= {"addresses": (b"wide",), "nic_addresses": (b"near",)}
    for counter, (field, value) in enumerate(changes.items(), 1):
        hear(cluster, record(Kind.HOST, PEER, facts := replace(facts, **{field: value}), counter))
        assert (cluster.hosts[PEER], told.take()) == (facts, [EVERYTHING] * (field != "draining"))


@pytest.mark.parametrize("root_last", [False, True])
async def test_a_subnet_is_added_once_all_its_grants_have_come(cluster, told, root_last):
    (creator,) = World().hosts
    await create_network(creator, NetworkRequest("blue", subnets=("10.1.0.0/24",)))
    await update_network(creator, "blue", NetworkUpdate(add_subnets=("10.2.0.0/24",)))
    (network,) = creator.store.all(Kind.NETWORK)
    hear(
        cluster,
        network,
        *sorted(creator.store.all(Kind.GRANT), key=lambda item: item.body.start, reverse=root_last),
    )
    assert cluster.networks[network.id] == cluster.claims[network.id]
    assert cluster.networks[network.id] == creator.networks[network.id]
    assert told == [(network.id, None)] * 2
    assert [event["subnets"] for event in events(cluster, "network-created")] == [
        ["10.1.0.0/24", "10.2.0.0/24"]
    ]


async def test_a_forgotten_host_leaves_the_kernel_for_good_and_its_name_to_its_namesake(
    cluster, told, mock_clock
):
    hear(cluster, member(PEER), member(OTHER), record(Kind.HOST, OTHER, FACTS))
    assert cluster.host_name(PEER) == "70707070"
    told.clear()
    hear(cluster, record(Kind.FORGOTTEN, OTHER, Forgotten("p", "h")), record(Kind.HOST, OTHER, FACTS, 1))
    assert cluster.host_name(PEER) == "p"
    assert ([*cluster.hosts], told) == ([ME], [EVERYTHING])
    hear(cluster, member(ID, Rank.LEFT), member(RED, Rank.FAILED), member(b"a" * 16))
    assert cluster.gone() == {OTHER, ID}
    hear(cluster, member(OTHER, Rank.LEFT))
    assert cluster.alive() == [b"a" * 16, ME, PEER]


async def test_a_host_that_is_forgotten_keeps_its_own_facts(cluster, told):
    hear(cluster, record(Kind.FORGOTTEN, ME, Forgotten("h", "p")))
    assert cluster.hosts == {ME: FACTS}
    await cluster.features.hosts.own_record.drain(True)
    assert cluster.draining


async def test_rows_of_a_host_go_after_hours_of_failure_unless_this_one_is_alone(
    cluster, told, autojump_clock
):
    hear(cluster, member(PEER, Rank.FAILED), member(ID, Rank.LEFT), member(OTHER))
    await trio.sleep(BATCHED_S)
    autojump_clock.jump(3599)
    cluster.use(parse("[gossip]\nfailed_rows_age_h = 1", "f"))
    cluster.features.hosts.expiry.check()
    assert (cluster.features.hosts.expiry.failed_since, cluster.view().long_failed, told) == (
        {PEER: pytest.approx(0.0, abs=BATCHED_S)},
        set(),
        [],
    )
    autojump_clock.jump(1)
    for _ in range(2):
        cluster.features.hosts.expiry.check()
    assert (cluster.view().long_failed, told.take()) == ({PEER}, [EVERYTHING])
    hear(cluster, member(OTHER, Rank.FAILED))
    await trio.sleep(BATCHED_S)
    assert (cluster.view().long_failed, told) == (set(), [EVERYTHING])
    assert events(cluster, "member-alive", "member-failed", "member-left") == [
        {"kind": "rows-aged", "host": "p", "id": PEER.hex()}
    ]


async def test_the_view_has_the_ports_and_the_firewall_setting(cluster):
    cluster.use(parse("[vxlan]\nport = 9\n[firewall]\nopen_forward = false", "f"))
    view = cluster.view()
    assert (view.me, view.cluster, view.vxlan_port, view.gossip_port, view.open_forward) == (
        ME,
        "m",
        9,
        7947,
        False,
    )


async def test_the_tunnel_is_for_encrypted_networks_here_and_behind_nat_calls_the_hosts_on_them(cluster):
    cluster.mark, cluster.tunnel_key = "0badcafe", b"k" * 32
    cluster.networks[NET], cluster.networks[RED] = replace(BLUE, options={"encrypted": "yes"}), BLUE
    for host, network in ((PEER, NET), (OTHER, RED), (ME, RED)):
        cluster.hosts[host] = replace(FACTS, tunnel=host * 2, tunnel_port=9)
        cluster.endpoints[host] = replace(endpoint(5, host), network=network)
    assert cluster.tunnel([ID]) is None
    assert cluster.tunnel([NET]) == tunnel.desired_tunnel(ME, b"k" * 32, 17947, "0badcafe", cluster.hosts)
    cluster.endpoints[ID] = endpoint(6, ME)
    cluster.use(parse('[gossip]\nadvertise = "192.0.2.9"\n[wireguard]\nport = 8', "f"))
    assert cluster.tunnel() == tunnel.desired_tunnel(ME, b"k" * 32, 8, "0badcafe", cluster.hosts, {PEER})


async def test_a_commit_is_written_once_before_the_store_has_it_also_when_its_caller_is_cancelled(cluster):
    await cluster.writer.on_disk()
    item, written = record(Kind.NETWORK, NET, BLUE), []
    cluster.journal.append = lambda entries: written.append((entries, NET in cluster.networks))
    with trio.move_on_after(0):
        await cluster.writer.commit([item])
    assert NET in cluster.networks
    await cluster.writer.on_disk()
    assert written == [([cluster.node.authority.sign(item)], False)]


async def test_features_hear_of_a_key_that_is_dropped_and_the_endpoint_keeps_its_address(
    cluster, monkeypatch
):
    plugged = record(Kind.ATTACHMENT, ID, Attachment("b", 7, "", "eth0", "mh1", "mp1"))
    await cluster.writer.commit([plugged, record(Kind.LOCAL_ENDPOINT, ID, endpoint(5, ME))])
    await cluster.writer.commit([record(Kind.LOCAL_ENDPOINT, ID, replace(endpoint(5, ME), name="new"), 1)])
    steps = Steps(monkeypatch)
    steps.skip("names", cluster.features.dns.resolver, "forget")
    await cluster.writer.commit([], [plugged.key])
    assert (steps, cluster.usage.of(NET).holders[5], cluster.features.endpoints.voided.records) == (
        ["names"],
        (ID,),
        {},
    )


async def test_another_hosts_endpoint_that_its_floor_makes_void_is_not_kept(cluster, told):
    hear(cluster, record(Kind.ENDPOINT, ID, endpoint(5), origin=PEER, seq=1))
    hear(cluster, record(Kind.HOST, PEER, replace(FACTS, floor=1)))
    assert (
        cluster.features.endpoints.voided.records,
        ID in cluster.endpoints,
        5 in cluster.usage.of(NET).holders,
    ) == (
        {},
        False,
        False,
    )


async def test_tombstones_go_in_two_steps_whose_numbers_no_attach_gets_meanwhile(cluster, told):
    bodies = [endpoint(0, ME), endpoint(1, ME), *(Released(NET, n) for n in range(2, TOMBSTONES_MIN + 3))]
    await cluster.writer.commit(
        [
            Item(Kind.ENDPOINT, body.index.to_bytes(16), Version(1, 0, ME), body, body.index > 1, ME, cluster.writer.next_endpoint_sequence())
            for body in bodies
        ]
    )  # fmt: skip
    meanwhile = []
    cluster.journal.append = lambda _: meanwhile.append(cluster.writer.next_endpoint_sequence())
    for _ in range(2):
        await cluster.writer.garbage_collect_tombstones()
    assert (sorted(item.seq for item in cluster.store.all(Kind.ENDPOINT)), meanwhile) == ([68, 69], [70, 71])


async def test_a_hosts_record_overrules_an_equal_one_that_another_wrote(cluster, told):
    hear(cluster, Item(Kind.HOST, ME, Version(7, 2**60, OTHER), FACTS))
    await cluster.features.hosts.own_record.republish_if_stale()
    assert cluster.store.get(Kind.HOST, ME).version == (7, 2**60 + 1, ME)


@pytest.mark.parametrize(("host", "from_peer"), [(ME, True), (ME, False), (OTHER, True)])
async def test_a_host_defends_its_record_only_when_a_peer_sends_another_version(cluster, host, from_peer):
    started, item = [], Item(Kind.HOST, host, Version(7, 2**60, OTHER), FACTS)
    cluster.tasks.background = lambda job, *_: started.append(job)
    if from_peer:
        hear(cluster, item)
    else:
        await cluster.writer.commit([item])
    assert (cluster.features.hosts.own_record.republish_if_stale in started) == (host == ME and from_peer)


async def test_an_operator_is_obeyed_at_once_and_named_in_the_hosts_record(cluster):
    await cluster.features.hosts.own_record.drain(True)
    await cluster.features.hosts.own_record.trust(b"o" * 32, (b"f" * 32,))
    assert cluster.hosts[ME] == replace(
        FACTS, operator=b"o" * 32, former_operators=(b"f" * 32,), draining=True
    )


async def test_behind_nat_all_hosts_on_all_encrypted_networks_here_are_called(cluster):
    cluster.mark, cluster.tunnel_key = "0badcafe", b"k" * 32
    cluster.use(parse('[gossip]\nadvertise = "192.0.2.9"', "f"))
    for host, network in ((PEER, NET), (OTHER, RED), (ID, RED), (ME, RED)):
        cluster.networks[network] = replace(BLUE, options={"encrypted": "yes"})
        cluster.hosts[host] = replace(FACTS, tunnel=host * 2, tunnel_port=9)
        cluster.endpoints[host] = replace(endpoint(5, host), network=network)
    assert cluster.tunnel([NET]) == tunnel.desired_tunnel(
        ME, b"k" * 32, 17947, "0badcafe", cluster.hosts, {PEER, OTHER, ID}
    )


async def test_all_items_and_keys_of_a_commit_are_one_record(cluster, told):
    await cluster.writer.on_disk()
    bridges = [record(Kind.LOCAL_BRIDGE, id_, Bridge(chr(id_[0]), bytes(6))) for id_ in (NET, RED, ID)]
    keys = [item.key for item in bridges[:2]]
    cluster.journal.append = (written := []).append
    await cluster.writer.commit(bridges[:2])
    await cluster.writer.commit(bridges[2:], keys)
    await cluster.writer.on_disk()
    assert (written, [*cluster.bridges]) == ([bridges[:2], [bridges[2], *keys]], [ID])


async def test_all_endpoints_here_that_the_own_floor_made_void_are_written_anew(cluster, told):
    for n, id_ in enumerate((ID, RED), 1):
        plugged = record(Kind.ATTACHMENT, id_, Attachment("b", n, "", "eth0", f"mh{n}", f"mp{n}"))
        await cluster.writer.commit([plugged, record(Kind.ENDPOINT, id_, endpoint(n, ME), origin=ME, seq=n)])
    hear(
        cluster, Item(Kind.HOST, ME, Version(500, 0, ME), raised := replace(FACTS, floor=500, rest=("new",)))
    )
    await cluster.features.endpoints.voided.rewrite_records()
    assert (
        sorted(item.seq for item in cluster.store.all(Kind.ENDPOINT)),
        cluster.features.endpoints.voided.records,
    ) == (
        [501, 502],
        {},
    )
    await cluster.features.hosts.own_record.republish_if_stale()
    assert cluster.hosts[ME] == raised


async def test_each_host_whose_rows_age_is_told_of_once(cluster, told, autojump_clock):
    hear(cluster, member(OTHER))
    for failed in ((RED, ID, PEER, b"a" * 16, b"z" * 16), (NET,)):
        hear(cluster, *(member(host, Rank.FAILED) for host in failed))
        await trio.sleep(BATCHED_S)
        autojump_clock.jump(72 * 3600)
        cluster.features.hosts.expiry.check()
    aged = [event["id"] for event in events(cluster) if event["kind"] == "rows-aged"]
    assert aged == [host.hex() for host in (b"a" * 16, ID, PEER, RED, b"z" * 16, NET)]


async def test_a_host_that_has_left_still_counts_itself_as_alive(cluster):
    cluster.node.leave(cluster.clock.now())
    assert cluster.alive() == [ME]


async def test_a_name_has_the_addresses_of_all_its_records_and_goes_with_the_last(cluster, told):
    ips = (b"1111", b"2222", b"3333")
    hear(cluster, *(record(Kind.RECORD, ip * 4, DnsRecord("db", ip)) for ip in ips))
    for gone, ip in enumerate(ips):
        assert cluster.features.dns.static_names == {"db": ips[gone:]}
        hear(cluster, record(Kind.RECORD, ip * 4, DnsRecord("db", ip), 1, dead=True))
    assert cluster.features.dns.static_names == {}
