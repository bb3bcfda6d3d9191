"""What this host tells of its kernel and of other hosts."""

from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshd.core.plan.changes.ops import DelLink
from meshd.core.plan.objects import ForeignChain
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.state.store import Change
from meshd.core.swim import events as swim
from meshd.core.swim.events import MemberAlive, MemberDegraded, MemberFailed
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.model import (
    Forgotten,
    Item,
    Key,
    Kind,
    Network,
    Released,
    Removed,
    Subnet,
    Version,
)
from meshd.system.agent.eventlog import NAME_WAIT_S, REPAIRS_NAMED_MAX, STALE_EVENTS_MAX, ClusterEventReporter
from tests.support.events import ABOUT, NET, endpoint, events
from tests.support.single import FACTS, ME, OTHER, PEER, cluster
from tests.support.world import World

__all__ = ["cluster"]


@pytest.fixture
def host():
    return World().hosts[0]


def known(cluster, *endpoints):
    """Have the cluster know endpoints, and a network that they are on."""
    cluster.networks[NET] = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),))
    cluster.hosts[PEER] = msgspec.structs.replace(FACTS, name="p")
    for each in endpoints:
        cluster.endpoints[each.index.to_bytes(16, "big")] = each


async def test_a_repair_counts_each_object_once_and_names_the_first_few(cluster):
    several = [DelLink(f"mo{number}") for number in range(REPAIRS_NAMED_MAX + 2)]
    cluster.features.events.event_log.repaired(op.named for op in [*several, several[0]])
    (event,) = events(cluster)
    assert (event["kind"], event["count"]) == ("kernel-repaired", len(several))
    assert len(event["objects"]) == REPAIRS_NAMED_MAX
    assert cluster.features.events.event_log.repairs == {several[0].named[0]: len(several)}


async def test_a_fight_over_the_kernel_is_an_alarm_until_it_is_over(cluster):
    log, objects = (
        cluster.features.events.event_log,
        {DelLink(f"mo{number}").named for number in range(REPAIRS_NAMED_MAX + 2)},
    )
    log.report_flapping(objects)
    assert " and 2 more; stop that program" in cluster.alarms["kernel-fight"]
    assert log.flapping_objects == len(objects)
    log.report_flapping(set())
    assert (cluster.alarms, log.flapping_objects) == ({}, 0)
    assert [event["kind"] for event in events(cluster)] == ["kernel-fight", "kernel-fight-over"]


async def test_a_host_that_fails_or_comes_back_takes_its_endpoints_along_and_a_new_one_has_none(cluster):
    known(cluster, endpoint(1), endpoint(2), endpoint(3, host=OTHER))
    for event, told in (
        (MemberFailed(PEER, ABOUT, 1, "suspect"), ["member-failed", "endpoint-stale", "endpoint-stale"]),
        (MemberAlive(PEER, ABOUT, 1, "failed"), ["member-alive", "endpoint-up", "endpoint-up"]),
        (MemberAlive(PEER, ABOUT, 1, "suspect"), ["member-alive"]),
        (MemberDegraded(PEER, degraded=True), ["member-degraded"]),
    ):
        before = len(events(cluster))
        cluster.features.events.event_log.report_membership_change(event)
        assert [each["kind"] for each in events(cluster)[before:]] == told
    assert {event["name"] for event in events(cluster) if event["kind"] == "endpoint-stale"} == {"e1", "e2"}


async def test_of_very_many_endpoints_a_few_are_named_and_the_rest_counted(cluster):
    known(cluster, *map(endpoint, range(1, STALE_EVENTS_MAX + 4)))
    cluster.features.events.event_log.report_membership_change(MemberFailed(PEER, ABOUT, 1, "suspect"))
    told = events(cluster, "member-failed")
    assert len(told) == STALE_EVENTS_MAX + 1
    assert told[-1] == {"kind": "endpoint-stale", "host": "p", "host_id": PEER.hex(), "more": 3}


async def test_an_endpoint_that_another_host_has_by_now_has_moved(cluster):
    known(cluster)
    for seq, host in enumerate((PEER, PEER, ME), 1):
        item = Item(Kind.ENDPOINT, b"e" * 16, Version(seq, 0, host), endpoint(1, host), origin=host, seq=seq)
        cluster.node.put([item], cluster.clock.now())
        cluster.gossip.pump()
    added, moved = events(cluster)
    assert (added["kind"], added["host"]) == ("endpoint-added", "p")
    assert (moved["kind"], moved["host"], moved["from_host"]) == ("endpoint-moved", "h", "p")


async def test_a_network_that_waits_for_its_last_endpoint_to_go_was_not_updated(cluster):
    network = Network("blue", "bridge", (Subnet("10.1.0.0/24", "10.1.0.1"),))
    labelled = msgspec.structs.replace(network, labels={"a": "b"})
    for counter, body in enumerate((network, labelled, msgspec.structs.replace(labelled, removing=True))):
        await cluster.writer.commit([Item(Kind.LOCAL_NETWORK, NET, Version(0, counter, ME), body)])
    assert [event["kind"] for event in events(cluster)] == ["network-created", "network-updated"]


def test_events_of_members_have_their_fields(host):
    for event, kind, fields in (
        (MemberAlive(PEER, ABOUT, 1, ""), "alive", {"was": None}),
        (MemberAlive(PEER, ABOUT, 1, "left"), "alive", {"was": "left"}),
        (swim.MemberSuspect(PEER, 1, host.me), "suspect", {"accuser": "host1"}),
        (swim.MemberLeft(PEER, ABOUT, 1, "alive"), "left", {}),
        (swim.MemberChanged(PEER, ABOUT, 1, restarted=True), "changed", {"restarted": True}),
        (MemberDegraded(PEER, degraded=False), "degraded", {"degraded": False}),
        (swim.MemberRestarting(PEER, 30.0), "restarting", {"duration_s": 30.0}),
    ):
        ClusterEventReporter(host).report_membership_change(event)
        assert events(host)[-1] == {"kind": f"member-{kind}", "host": "70707070", "id": PEER.hex(), **fields}


def test_no_rest_is_counted_where_all_are_named(host):
    known(host, *map(endpoint, range(32)))
    ClusterEventReporter(host).report_membership_change(MemberFailed(PEER, ABOUT, 1, "suspect"))
    assert [event["name"] for event in events(host, "member-failed")] == [f"e{n}" for n in range(32)]
    ClusterEventReporter(host).report_flapping({("link", name): 0 for name in "hgfedcba"}.keys())
    objects = [f"link {name}" for name in "abcdefgh"]
    (alarm,) = host.alarms.active()
    assert (
        alarm.summary == f"another program keeps changing meshd's kernel configuration: {'; '.join(objects)}"
    )
    assert events(host)[-1] == {"kind": "kernel-fight", "count": 8, "objects": objects}


def test_accepts_in_another_firewall_are_told_as_they_come_and_go(host):
    chain = ForeignChain("ip", "filter", "FORWARD")
    for added in (True, False):
        ClusterEventReporter(host).accept_rules_changed(chain, added)
    assert events(host) == [
        {"kind": kind, "chain": "ip filter FORWARD"} for kind in ("forward-opened", "forward-left")
    ]


BLUE = Network("blue", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), labels={"a": "b"})
NETWORKS, ENDPOINTS = (Kind.NETWORK, Kind.LOCAL_NETWORK), (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT)
OF_BLUE = {"network": "blue"}
OF_E5 = {**OF_BLUE, "host": "p", "host_id": PEER.hex(), "name": "e5", "ips": ["10.1.0.5"]}


@pytest.mark.parametrize(
    ("kinds", "before", "writer", "after", "told", "fields"),
    [
        ([Kind.FORGOTTEN], None, ME, Forgotten("o", "p"), "host-forgotten", {"host": "o", "by": "p"}),
        ([Kind.FORGOTTEN], Forgotten("o", "h"), ME, Forgotten("o", "p"), "", {}),
        (NETWORKS, Removed("blue"), ME, BLUE, "network-created", OF_BLUE),
        (NETWORKS, BLUE, ME, BLUE, "network-updated", {**OF_BLUE, "subnets": ["10.1.0.0/24"], "labels": {"a": "b"}, "retired": []}),
        (NETWORKS, BLUE, ME, Removed("blue"), "network-removed", OF_BLUE),
        (NETWORKS, BLUE, ME, None, "network-removed", OF_BLUE),
        (NETWORKS, None, ME, Removed("blue"), "network-removed", OF_BLUE),
        (NETWORKS, Removed("blue"), ME, None, "", {}),
        (ENDPOINTS, Released(NET, 5), PEER, endpoint(5), "endpoint-added", OF_E5),
        (ENDPOINTS, Released(NET, 5), bytes(16), endpoint(5), "endpoint-added", OF_E5),
        (ENDPOINTS, Released(NET, 5), OTHER, endpoint(5), "endpoint-moved", {**OF_E5, "from_host": "6f6f6f6f"}),
        (ENDPOINTS, endpoint(5), OTHER, endpoint(5), "", {}),
        (ENDPOINTS, endpoint(5), PEER, Released(NET, 5), "endpoint-removed", OF_E5),
        (ENDPOINTS, None, PEER, Released(NET, 5), "", {}),
    ],
)  # fmt: skip
def test_a_record_that_changes_is_one_event_at_most(host, kinds, before, writer, after, told, fields):
    known(host)
    for kind in kinds:
        items = (
            body
            and Item(
                kind, b"i" * 16, Version(0, 0, writer), body, isinstance(body, Removed | Released), writer
            )
            for body in (after, before)
        )
        ClusterEventReporter(host).changed(Change(Key(kind, b"i" * 16), *items))
    assert events(host) == [{"kind": told, "id": "69" * 16, **fields} for _ in kinds if told]


@pytest.mark.parametrize(
    ("space", "size", "what"),
    [(NET, 1, "10.1.0.8"), (NET, 8, "10.1.0.8 to 10.1.0.15"), (pseudo_network_id(NET), 8, "8 addresses")],
)
def test_space_that_was_given_twice_is_told_once(host, space, size, what):
    host.networks[b"r" * 16] = msgspec.structs.replace(BLUE, name="red")
    known(host)
    twice = SimpleNamespace(grants=(b"1", b"2"), holders=(host.me, OTHER), donor=PEER, start=8, size=size)
    host.grants = SimpleNamespace(quarantined=lambda _: [twice])
    for _ in range(2):
        ClusterEventReporter(host).report_double_grants(space)
    (text,) = host.alarms.values()
    assert text.startswith(f"{what} of network blue: host p gave it to both host1 and 6f6f6f6f, ")
    assert events(host) == [
        {"kind": "conflict", "alarm": "quarantine", **OF_BLUE, "hosts": ["host1", "6f6f6f6f"], "text": text}
    ]


@pytest.mark.parametrize("space", [NET, pseudo_network_id(NET)])
def test_the_alarm_about_space_that_was_given_twice_ends_with_its_network(host, space):
    twice = SimpleNamespace(grants=(b"1", b"2"), holders=(ME, OTHER), donor=PEER, start=8, size=1)
    host.grants = SimpleNamespace(quarantined=lambda id_: [twice] * (id_ == space))
    ClusterEventReporter(host).report_double_grants(space)
    assert host.alarms
    tombstone = Item(Kind.NETWORK, NET, Version(0, 1, PEER), Removed("blue"), dead=True)
    host.store = SimpleNamespace(all=lambda _: [tombstone])
    ClusterEventReporter(host).changed(Change(tombstone.key, tombstone, None))
    assert not host.alarms


def test_each_further_pair_of_grants_that_contradict_each_other_is_told(host):
    found = []
    host.grants = SimpleNamespace(quarantined=lambda _: found)
    for grants in ((b"1", b"2"), (b"1", b"3"), (b"2", b"3")):
        found.append(SimpleNamespace(grants=grants, holders=(ME, OTHER), donor=PEER, start=8, size=1))
        ClusterEventReporter(host).report_double_grants(NET)
    assert [event["network"] for event in events(host)] == [NET.hex()] * 3


def test_an_event_has_all_addresses_of_an_endpoint_and_the_id_of_a_network_that_is_not_known(host):
    both = msgspec.structs.replace(endpoint(5), ips=(bytes((10, 1, 0, 5)), b"\xfd" + bytes(14) + b"\5"))
    host.endpoints[b"e" * 16] = both
    ClusterEventReporter(host).report_membership_change(MemberFailed(PEER, ABOUT, 1, "suspect"))
    (event,) = events(host, "member-failed")
    assert (event["ips"], event["network"]) == (["10.1.0.5", "fd00::5"], NET.hex())


@pytest.mark.parametrize("then", ["named", "removed", "nothing"])
async def test_the_event_of_a_new_docker_endpoint_waits_for_its_name(then, host, nursery, autojump_clock):
    def take(seq, body, dead=False):
        host.take(
            Item(Kind.ENDPOINT, b"e" * 16, Version(1, seq, PEER), body, origin=PEER, seq=seq, dead=dead)
        )

    host.world.nursery = nursery
    before = len(events(host))
    new = msgspec.structs.replace(endpoint(1), name="e8b9a43242b1", labels_pending=True)
    take(1, new)
    take(2, msgspec.structs.replace(new, health="starting"))
    if then == "named":
        take(3, msgspec.structs.replace(new, name="shop-db-1"))
    elif then == "removed":
        take(3, Released(NET, 1), dead=True)
    await trio.sleep(2 * NAME_WAIT_S)
    added, *rest = events(host, "endpoint-readiness")[before:]
    assert (added["kind"], added["name"]) == ("endpoint-added", new.name)
    assert added.get("container") == ("shop-db-1" if then == "named" else None)
    assert [each["kind"] for each in rest] == ["endpoint-removed"] * (then == "removed")


async def test_a_removed_network_keeps_its_name_for_late_events(host):
    blue = await create_network(host, NetworkRequest("blue"))
    await remove_network(host, "blue")
    assert (host.network_name(blue.id), host.network_name(NET)) == ("blue", NET.hex())
