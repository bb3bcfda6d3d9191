"""Which feature hears of which event, and with what."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd import node, reactions
from meshd.errors import Unavailable
from meshd.model import Attachment, Forgotten, Item, Kind, Network, Record, Released, Removed, Version
from meshd.runtime.streams import Streams
from meshd.state.store import Change
from meshd.swim import events as swim
from meshd.wire.keys import Keyring, RingKey
from tests.support.events import ABOUT, NET, endpoint, events
from tests.support.single import FACTS, ME, PEER, SUBNET, cluster
from tests.unit.steps import Steps, raising

__all__ = ["cluster"]

pytestmark = pytest.mark.usefixtures("inline_threads")
RING, ID, WEB = Keyring((RingKey(0x2A, b"k" * 32),)), b"e" * 16, endpoint(5)


@pytest.fixture
async def react(cluster, monkeypatch):
    """Return a function that takes an event and returns who acted, with all arguments but the cluster. Features that write
    find the disk full, which must not end the daemon."""
    await trio.testing.wait_all_tasks_blocked()
    steps, cluster.streams = Steps(monkeypatch), Streams(cluster.gossip, None, None, None)
    cluster.container_names.wanted = SimpleNamespace(set=print)
    for owner, names in (
        (cluster.streams, "sync fetch probe drop"), (cluster.asks, "answer answered held"), (cluster.reach, "told"),
        (cluster.mtu, "look"), (cluster.dns, "forget changed"), (cluster, "age_rows"), (reactions.duplicate_id, "found"),
        (reactions, "on_endpoint_gone"),
    ):  # fmt: skip
        for name in names.split():
            steps.skip(name, owner, name)
    for owner, name in (
        (cluster.asks, "vouch"), (cluster.reach, "asked"), (cluster.ring_file, "keep"), (cluster, "uphold_facts"),
        (reactions.invitations, "admit"), (reactions.leave, "end_forgotten"), (reactions, "keep_if_in_use"),
        (reactions.operators, "learn_operator"),
    ):  # fmt: skip
        steps.watch(name, owner, name, raising(Unavailable("full")))
    steps.skip("standing", reactions.admission_checks, "look")
    steps.skip("host access", reactions.hostaccess, "keep")
    steps.skip("ask Docker", cluster.container_names.wanted, "set")

    async def react(event):
        reactions.react(cluster, event)
        await trio.testing.wait_all_tasks_blocked()
        return {name: [arg for arg in steps.args[name] if arg is not cluster] for name in steps.take()}

    return react


def item(kind, id_, body, dead=False):
    return Item(kind, id_, Version(0, int(dead), PEER), body, dead)


def changed(before, after, source=PEER):
    return node.Changed(Change((after or before).key, after, before), source)


async def test_each_event_of_the_core_reaches_its_feature(cluster, react):
    join, refused, twin = node.JoinAsked(b"", "at"), node.Refused(), swim.Cloned(ID, ABOUT)
    for event, acted in (
        (node.SyncWanted(PEER, "at"), {"sync": [PEER, "at"]}),
        (node.FetchWanted(PEER, "at", "keys"), {"fetch": [PEER, "at", "keys"]}),
        (node.StreamProbeWanted(PEER, "at", 7), {"probe": [PEER, "at", 7]}),
        (node.BlockAsked(PEER, "said"), {"answer": [PEER, "said"]}),
        (node.BlockAnswered(PEER, "said"), {"answered": [PEER, "said"]}),
        (node.HoldAsked(PEER, "said"), {"vouch": [PEER, "said"]}),
        (node.HeldTold(PEER, "said"), {"held": [PEER, "said"]}),
        (node.RowsAsked(PEER, "said"), {"asked": [PEER, "said"]}),
        (node.RowsHeard(PEER, "said"), {"told": [PEER, "said"]}),
        (node.PathChanged(PEER), {"look": []}),
        (node.RingChanged(RING, rotated=False), {"keep": []}),
        (node.RingChanged(RING, rotated=True), {"keep": [], "drop": []}),
        (join, {"admit": [join]}),
        (refused, {"standing": []}),
        (node.Renewed("clock"), {"drop": []}),
        (twin, {"found": [twin]}),
    ):
        assert await react(event) == acted, event
    assert events(cluster) == [
        {"kind": "key-rotated", "key": "002a"},
        {"kind": "session-renewed", "why": "clock"},
    ]


async def test_a_verdict_changes_rows_and_names_and_a_suspicion_does_not(cluster, react):
    assert await react(swim.MemberSuspect(PEER, 1, ME)) == {}
    for verdict in (swim.MemberFailed, swim.MemberAlive):
        assert await react(verdict(PEER, ABOUT, 1, "suspect")) == {"age_rows": [], "forget": []}
    assert [event["kind"] for event in events(cluster)] == ["member-suspect", "member-failed", "member-alive"]


async def test_a_host_ends_when_it_first_hears_that_it_is_forgotten(react):
    me, other = (item(Kind.FORGOTTEN, host, Forgotten("h", "p")) for host in (ME, PEER))
    assert await react(changed(None, me)) == {"end_forgotten": [me.body]}
    assert await react(changed(me, me)) == await react(changed(None, other)) == {}


@pytest.mark.parametrize("kind", [Kind.NETWORK, Kind.LOCAL_NETWORK])
async def test_a_network_that_is_removed_may_be_kept_and_any_change_of_one_changes_names(react, kind):
    live, dead = (
        item(kind, NET, Network("blue", "overlay", (SUBNET,))),
        item(kind, NET, Removed("blue"), True),
    )
    assert await react(changed(live, dead)) == {"keep_if_in_use": [live], "forget": []}
    for before, after in ((None, live), (live, live), (None, dead), (dead, dead), (live, None)):
        assert await react(changed(before, after)) == {"forget": []}


@pytest.mark.parametrize("kind", [Kind.ENDPOINT, Kind.LOCAL_ENDPOINT])
async def test_names_follow_an_endpoint_and_its_network_hears_of_its_end(cluster, react, kind):
    live, dead = item(kind, ID, WEB), item(kind, ID, Released(NET, 5), True)
    gone = {"changed": [ID, WEB], "on_endpoint_gone": [NET]}
    assert await react(changed(None, live)) == await react(changed(dead, live)) == {"changed": [ID, None]}
    assert await react(changed(live, replace(live, body=endpoint(6)))) == {"changed": [ID, WEB]}
    assert await react(changed(live, dead)) == await react(changed(live, None)) == gone
    network = item(Kind.NETWORK, NET, Network("blue", "overlay", (SUBNET,)))
    cluster.store.merge(network)
    assert await react(changed(live, dead)) == {**gone, "host access": [network]}
    cluster.store.merge(item(Kind.NETWORK, NET, Removed("blue"), True))
    assert await react(changed(live, dead)) == gone


async def test_records_and_attachments_change_names_and_docker_is_asked_for_those_of_its_own(react):
    plugged = Attachment("b", 7, "", "eth0", "mh1", "mp1")
    for kind, body, more in (
        (Kind.RECORD, Record("db", bytes(4)), {}),
        (Kind.ATTACHMENT, plugged, {}),
        (Kind.ATTACHMENT, replace(plugged, owner="docker/n/e", netns_path="docker:x"), {"ask Docker": []}),
    ):
        assert await react(changed(None, item(kind, ID, body))) == {"forget": [], **more}


async def test_hosts_records_may_name_the_operator_and_a_host_upholds_its_own_against_peers(cluster, react):
    mine, others = (item(Kind.HOST, host, FACTS) for host in (ME, PEER))
    assert await react(changed(None, others)) == {"learn_operator": []}
    cluster.operator = b"o" * 32
    assert await react(changed(None, others)) == await react(changed(None, mine, source=None)) == {}
    assert await react(changed(None, mine)) == {"uphold_facts": []}
