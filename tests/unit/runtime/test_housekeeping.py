"""What housekeeping has an operator see to."""

from functools import partial
from itertools import count
from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshd import housekeeping
from meshd.config import VANISHED_GRACE_S
from meshd.endpoints.detach import detach
from meshd.endpoints.request import AttachRequest, Netns
from meshd.errors import KernelError, Unavailable
from meshd.housekeeping import never_moved, shut
from meshd.model import Item, Kind, Network, Rank, Version
from meshd.networks import networks
from meshd.node.core import ALONE_S
from meshd.plan.changes import kinds
from meshd.plan.changes.ops import PutForwardAccepts, PutLink
from meshd.plan.objects import ForwardChain, Link
from meshd.state.networks.request import NetworkRequest
from tests.support.cluster import BOOT
from tests.support.kernel import FakeReconciler
from tests.support.machine import ME, Life, Machine, blue_with_web
from tests.support.single import SUBNET, cluster
from tests.support.world import World, attach
from tests.unit.steps import Steps, raising

__all__ = ["cluster"]


async def nothing():
    """Catch up with what callers left: there is none."""


@pytest.mark.usefixtures("inline_threads")
async def test_an_endpoint_that_peers_take_for_void_is_told_anew_but_not_before_their_news_is_here(
    tmp_path, autojump_clock
):
    """It may have ended in what this host has lost."""
    machine = Machine(tmp_path)
    machine.neighbour_limits = dict
    async with machine.daemon(Life()) as cluster, trio.open_nursery() as nursery:
        await blue_with_web(cluster)
        (web,) = cluster.endpoints
        nursery.start_soon(housekeeping.run, cluster, cluster._disk, nothing)
        told = cluster.store.get(Kind.HOST, ME)
        version = told.version._replace(incarnation=told.version.incarnation + 1)
        raised = msgspec.structs.replace(told.body, floor=500)
        cluster.node.take_fetched(
            msgspec.structs.replace(told, version=version, body=raised), b"p" * 16, cluster.now()
        )
        cluster.gossip.pump()
        await trio.sleep(ALONE_S / 2)
        assert cluster.store.get(Kind.ENDPOINT, web) is None
        await trio.sleep(ALONE_S)
        assert cluster.store.get(Kind.ENDPOINT, web).seq > 500
        nursery.cancel_scope.cancel()


@pytest.mark.usefixtures("inline_threads")
async def test_a_host_that_was_set_up_anew_gives_up_the_one_before_once_it_knows_what_others_know(
    tmp_path, autojump_clock
):
    machine, before = Machine(tmp_path), b"b" * 16
    machine.neighbour_limits = dict
    async with machine.daemon(Life()) as cluster, trio.open_nursery() as nursery:
        here = msgspec.structs.replace(cluster.hosts[ME], hardware=b"\2\0\0\0\0\1")
        await cluster.publish_facts(here)
        facts = msgspec.structs.replace(cluster.members[ME].facts, session=before)
        for kind, rank, body in ((Kind.HOST, 0, here), (Kind.MEMBER, Rank.FAILED, facts)):
            cluster.node.take_fetched(
                Item(kind, before, Version(1, rank, before), body), before, cluster.now()
            )
        cluster.gossip.pump()
        nursery.start_soon(housekeeping.run, cluster, cluster._disk, nothing)
        await trio.sleep(ALONE_S / 2)
        assert cluster.forgotten.keys() == set()
        await trio.sleep(ALONE_S)
        assert cluster.forgotten.keys() == {before}
        nursery.cancel_scope.cancel()


async def attached(host):
    """Attach an endpoint whose device nobody has taken into the container yet."""
    return await attach(host, AttachRequest("blue", Netns(7, BOOT, "/ns"), ips=("10.1.0.9",)))


async def test_a_device_that_nobody_takes_into_the_container_is_given_time_whoever_had_its_address_before():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    found, moved, since = await attached(host), set(), {}
    assert await never_moved(host, moved, since) == []
    host.world.time += VANISHED_GRACE_S
    for _ in range(2):  # its release may fail
        assert await never_moved(host, moved, since) == [found.id]
    await detach(host, found.id)
    assert (await attached(host)).id == found.id
    assert await never_moved(host, moved, since) == []


def test_a_forward_chain_that_takes_no_accepts_is_named_with_what_opens_it():
    chain, second = (
        ForwardChain(f"{command}-legacy", "filter", "FORWARD") for command in ("iptables", "ip6tables")
    )
    other = {PutLink(Link("mo1", "bridge", "", 1500)): KernelError("device mo1")}
    assert shut(other) == ""
    said = shut({**other, PutForwardAccepts(chain): KernelError(kinds.opened_by_hand(chain))})
    assert said.startswith("accepts for our bridges in chain iptables-legacy filter FORWARD are missing: ")
    assert said.endswith(
        "iptables-legacy -I FORWARD -i mo+ -j ACCEPT; iptables-legacy -I FORWARD -o mo+ -j ACCEPT"
    )
    refused = {PutForwardAccepts(each): KernelError(kinds.opened_by_hand(each)) for each in (chain, second)}
    assert "missing (meshctl diff has 1 more): " in shut(refused)


@pytest.mark.parametrize("used, rest", [(0.0, 5.0), (0.005, 5.0), (0.02, 20.0), (3.0, 30.0)])
def test_a_round_that_takes_long_is_followed_by_a_longer_rest(used, rest):
    assert housekeeping.rest_after(used) == rest


async def test_a_device_that_was_seen_to_be_moved_is_not_asked_for_until_a_runtime_puts_it_back():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    found, moved, since = await attached(host), set(), {}
    host.kernel.moved.add(host.attachments[found.id].peer_if)
    for _ in range(2):
        assert await never_moved(host, moved, since) == []
        host.world.time += VANISHED_GRACE_S
    host.kernel.moved.clear()
    assert await never_moved(host, moved, since) == []
    host.locks.left.add(found.id)
    host.locks.callers[found.id] = 77
    assert (await never_moved(host, moved, since), host.locks.callers) == ([found.id], {found.id: 77})
    del host.attachments[found.id]
    await never_moved(host, moved, since)
    assert (moved, since, host.locks.left, host.locks.callers) == (set(), {}, set(), {})


async def test_of_several_devices_each_is_followed_by_itself():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    ids = [(await attach(host, AttachRequest("blue", Netns(n, BOOT, f"/ns{n}")))).id for n in range(1, 5)]
    moved, since = set(), {}
    host.locks.callers.update(dict.fromkeys(ids, 77))
    host.kernel.moved.update(host.attachments[id_].peer_if for id_ in ids[:2])
    await never_moved(host, moved, since)
    host.world.time += VANISHED_GRACE_S
    for _ in range(2):
        assert {*await never_moved(host, moved, since)} == {*ids[2:]}
        host.kernel.moved.clear()
    for id_ in ids:
        del host.attachments[id_]
    await never_moved(host, moved, since)
    assert (moved, since, host.locks.callers) == (set(), {}, {})


async def test_the_hosts_own_device_and_one_without_an_endpoint_are_not_asked_for():
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    found, since = await attached(host), {}
    host.attachments[b"x" * 16] = host.attachments[found.id]
    host.attachments[found.id] = msgspec.structs.replace(host.attachments[found.id], netns_cookie=0)
    host.kernel.links_exist = None
    for _ in range(2):
        assert await never_moved(host, set(), since) == []
        host.world.time += VANISHED_GRACE_S


ROUND = [
    "look_for_twin", "catch_up", "release vanished", "release never moved", "expire", "finish_removals",
    "ensure_default_bridge", "revive", "adopt", "uphold_facts", "keep", "change_if_due", "succeed", "take_over",
    "name_successors", "fetch_first", "collect_tombstones", "age_rows", "keep_all", "look",
]  # fmt: skip
IN_SYNC = {"revive", "adopt", "succeed", "take_over", "name_successors", "fetch_first"}


@pytest.fixture
async def house(inline_threads, cluster, monkeypatch, nursery):
    """Housekeeping whose tasks only note their turn. A sleep of 5 s lets one round pass."""
    steps, module = Steps(monkeypatch), housekeeping
    house = SimpleNamespace(steps=steps, catch_up=nothing, in_sync=True, cost=0.0)
    house.writer = SimpleNamespace(trouble="", look_again=lambda: steps.append("try the disk"))
    for owner, names in (
        (cluster, "look_for_twin revive uphold_facts collect_tombstones age_rows"), (house, "catch_up"),
        (module, "finish_removals adopt"), (module.reserved, "expire"), (networks, "ensure_default_bridge"),
        (cluster.ring_file, "keep"), (module.ringkeys, "change_if_due"), (module.reinstalled, "succeed"),
        (module.leave, "take_over name_successors"), (module.space, "fetch_first"), (module.hostaccess, "keep_all"),
        (cluster.mtu, "look"),
    ):  # fmt: skip
        for name in names.split():
            steps.skip(name, owner, name)
    house.stand_in = partial(Steps(monkeypatch).watch, "")
    house.stand_in(module, "release_vanished", lambda _, which: steps.append(f"release {which}"))
    house.stand_in(module, "never_moved", lambda *_: "never moved")
    house.stand_in(module, "secrets", lambda _: [])
    house.stand_in(module, "shadowed", lambda _: "")
    ticks = count(100)
    monkeypatch.setattr(module, "time", SimpleNamespace(process_time=lambda: next(ticks) * house.cost))
    cluster.node.in_sync = lambda now: house.in_sync
    cluster.kernel, cluster.reconciler = SimpleNamespace(neighbour_limits=dict), FakeReconciler(cluster)
    cluster.reconciler.vanished = lambda now: "vanished"
    nursery.start_soon(module.run, cluster, house.writer, house.catch_up)
    await trio.sleep(1)
    return house


async def test_a_round_does_every_task_but_those_that_need_what_peers_know_only_in_sync(
    house, autojump_clock
):
    await trio.sleep(5)
    assert house.steps.take() == ROUND
    house.in_sync = False
    await trio.sleep(5)
    assert house.steps.take() == [step for step in ROUND if step not in IN_SYNC]


async def test_an_error_ends_its_round_and_the_next_one_tries_again(house, autojump_clock):
    house.stand_in(housekeeping, "finish_removals", raising(KernelError("no")))
    await trio.sleep(10)
    assert house.steps == [*ROUND[:5], "look"] * 2


async def test_rounds_that_cost_much_are_fewer(house, autojump_clock):
    house.cost = 0.02
    await trio.sleep(45)
    assert house.steps == ROUND * 3


async def test_each_warning_has_its_alarm_for_as_long_as_it_holds(house, cluster, autojump_clock):
    sources = {
        "exposed-secrets": (housekeeping, "exposed"),
        "namesakes": (housekeeping, "namesakes"),
        "alone": (housekeeping.Solitude, "look"),
        "forward-chain": (housekeeping, "shut"),
        "replaced-hosts": (housekeeping.reinstalled, "unsettled"),
        "parent-gone": (housekeeping.Orphans, "look"),
        "neighbours": (housekeeping.limits, "neighbour_trouble"),
        "shadowed-sockets": (housekeeping, "shadowed"),
    }
    said = {kind: f"about {kind}" for kind in sources}
    for kind, source in sources.items():
        house.stand_in(*source, lambda *_, kind=kind: said.get(kind, ""))
    house.stand_in(
        housekeeping.Whereabouts,
        "look",
        lambda *_, settled: dict.fromkeys(("where", "whence"), "there" if settled else ""),
    )
    await trio.sleep(30)
    assert cluster.alarms == {**said, "where": "there", "whence": "there"}
    said, house.in_sync = {}, False
    await trio.sleep(30)
    assert cluster.alarms == {}


async def test_the_kernels_limits_are_read_twice_a_minute_and_compared_with_the_first(
    house, cluster, autojump_clock
):
    compared = []
    cluster.kernel.neighbour_limits = lambda: {4: cluster.now()}
    house.stand_in(
        housekeeping.limits, "neighbour_trouble", lambda _, now, first: compared.append((now[4], first[4]))
    )
    await trio.sleep(70)
    assert compared == [(30, 30), (60, 30)]


async def test_a_full_disk_and_a_missing_bridge_are_alarms_that_keep_nothing_else_from_being_done(
    house, cluster, autojump_clock
):
    house.writer.trouble = "full"
    house.steps.watch(
        "ensure_default_bridge", networks, "ensure_default_bridge", raising(Unavailable("no room"))
    )
    await trio.sleep(5)
    assert house.steps == ["try the disk", *ROUND]
    assert cluster.alarms == {
        "disk": "the state cannot be written to /var/lib/meshd: full; until it can, nothing new is made here",
        "no-bridge": "there is no network bridge on this host: no room",
    }
    house.writer.trouble = ""
    house.stand_in(networks, "ensure_default_bridge", lambda _: None)
    await trio.sleep(5)
    assert cluster.alarms == {}


@pytest.mark.parametrize(
    ("driver", "alarm"), [("overlay", "rival-networks"), ("macvlan", "rival-lan-networks")]
)
async def test_networks_are_compared_with_each_other_once_after_each_change(
    house, cluster, driver, alarm, autojump_clock
):
    house.steps.watch("compare", housekeeping, "rivals")
    options = {"parent": "eth1"} if driver == "macvlan" else {}
    for name in "ab":
        cluster.networks[name.encode() * 16] = Network(name, driver, (SUBNET,), options=options)
    await trio.sleep(10)
    assert [*cluster.alarms] == [alarm]
    assert ": a and b (" in cluster.alarms[alarm]
    del cluster.networks[b"a" * 16]
    await trio.sleep(10)
    assert (cluster.alarms, house.steps.count("compare")) == ({}, 2)
