"""What each step of the reconciler covers, whom it tells, and where the tunnel comes in. Kernel in memory, virtual time."""

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.config import RECONCILE_S
from meshd.core.plan import names
from meshd.core.plan.changes.rowevents import FdbNeighEvent
from meshd.core.plan.objects import FdbKey, FdbTarget
from meshd.core.plan.tunnel import ROUTES, UNREACHABLE
from meshd.core.plan.view import View
from meshd.errors import KernelError
from meshd.model import Bridge
from meshd.system.agent.reconcile import Reconciler
from meshd.system.agent.tunnels import Tunnels
from meshd.system.kernel.netlink.watch import EventBufferOverrun, KernelEvent
from tests.fake_kernel import refused
from tests.plan_world import BLUE, OVERLAY, RED, A, C, id_of
from tests.support.reconciling import ROW, Coming, Rig, lose
from tests.support.reports import reporting
from tests.support.tunnels import MARK, ME, WANT, FakeWireguard
from tests.unit.steps import Steps, raising

pytestmark = pytest.mark.usefixtures("inline_threads")
WEB, LAN = id_of("web"), b"l" * 16
NOTHING = {"missing": [], "stale": [], "foreign": []}


class TunnelRig(Rig):
    """One with a tunnel, which is wanted while ``encrypted`` or an endpoint comes to RED. ``compared``: when the kernel
    was read since the start, each time for ``cost`` seconds of the processor."""

    def __init__(self):
        super().__init__()
        self.encrypted, self.cost, self.bridges, self.compared, self.told = False, 0.0, {}, [], []
        self.world.networks[RED] = replace(OVERLAY, name="red", vni=5002)
        self.wireguard = FakeWireguard()
        self.tunnels = Tunnels(
            self.wireguard, ME, MARK, lambda coming: WANT if self.encrypted or RED in coming else None
        )
        self.send_event, events = trio.open_memory_channel(1000)
        self.reconciler = Reconciler(
            self.kernel,
            events,
            lambda: replace(self.world.view(), bridges=self.bridges),
            deletions_allowed=lambda: self.allowed,
            tunnels=self.tunnels,
            cpu_time=lambda: self.used,
            report=reporting(
                KernelRepaired=self.repairs.append,
                ContestedObjectsChanged=self.fights.append,
                ForeignDevicesChanged=lambda *_: self.told.append("others"),
                AuxiliaryObjectsRepaired=self.told.append,
            ),
        )

    def before_each_dump(self, act):
        dump = self.kernel.dump
        self.kernel.dump = lambda *args, **more: (act(), dump(*args, **more))[1]

    def count(self):
        self.compared.append(round(trio.current_time(), 3))
        self.used += self.cost

    async def change(self, *what):
        self.reconciler.changed(*what)
        with trio.fail_after(0.001):
            await self.reconciler.settled()


@pytest.fixture
async def rig(nursery):
    rig = TunnelRig()
    await rig.reconciler.start()
    rig.before_each_dump(rig.count)
    nursery.start_soon(rig.reconciler.run)
    await trio.testing.wait_all_tasks_blocked()
    return rig


async def test_nobody_waits_for_a_reconciler_whose_start_failed(autojump_clock):
    rig = TunnelRig()
    rig.kernel.dump = raising(refused(1))
    with pytest.raises(KernelError):
        await rig.reconciler.start()
    await rig.change()


async def test_a_change_covers_what_it_names_and_no_more(rig, autojump_clock):
    rig.world.endpoint("cache", BLUE, C, "10.1.0.130")
    for what, right in (((RED,), False), ((BLUE, WEB), False), ((BLUE,), True)):
        await rig.change(*what)
        assert rig.right() == right
    rig.bridges[LAN] = Bridge("lan0", b"\2" * 6)
    await rig.change()
    assert "lan0" in rig.kernel.state.links
    rig.bridges.clear()
    await rig.change(None, WEB)
    assert rig.right()


@pytest.mark.parametrize("differs", ["endpoint", "attachment"])
async def test_a_record_that_is_not_what_was_coming_is_followed(rig, differs, autojump_clock):
    coming = Coming(rig)
    async with coming.begin():
        if differs == "endpoint":
            coming.endpoint = replace(coming.endpoint, mac=b"\2" * 6)
        else:
            coming.attachment = replace(coming.attachment, host_if="mhdeadbeef")
            rig.kernel.plug("mhdeadbeef")
        coming.record()
        await rig.reconciler.settled()
    assert rig.right()


async def test_on_a_busy_host_what_only_the_second_look_finds_is_no_difference(rig, autojump_clock):
    def meanwhile():
        rig.reconciler.changed(RED)
        if rig.compared:
            del rig.kernel.state.neigh[ROW]

    rig.before_each_dump(meanwhile)
    assert (await rig.reconciler.diff())["missing"] == []


@pytest.mark.parametrize(
    ("event", "told", "compared"),
    [
        (EventBufferOverrun(), ["others"], [1]),
        (KernelEvent("link", 2, "eth0"), ["others"], []),
        (KernelEvent("link", 2, "lan0"), ["others"], [0.02]),
        (KernelEvent("address", 2, "lan0"), ["others"], []),
        (KernelEvent("neighbour", 2, "eth0"), [], []),
        (KernelEvent("route", 2, "eth0"), [], [0.02]),
        (KernelEvent("neighbour", 2, ""), [], [0.02]),
        (KernelEvent("link", 2, "mo11111111"), [], [0.02]),
        (KernelEvent("link", 2, f"{names.CONTAINER_DEVICE}11111111"), [], []),
        (KernelEvent("neighbour", 2, "mo11111111", row=ROW), [], [0.02]),
        (KernelEvent("neighbour", 2, "mo11111111", entry=FdbNeighEvent()), [], [0.02]),
    ],
)
async def test_an_event_is_passed_on_or_compared_by_whose_device_it_is_about(
    rig, event, told, compared, autojump_clock
):
    rig.bridges.update({b"k" * 16: Bridge("lan1", b"\6" * 6), LAN: Bridge("lan0", b"\2" * 6)})
    rig.event(event)
    await trio.sleep(5)
    assert (rig.told, rig.compared) == (told, compared)
    rig.event()
    await trio.sleep(1)
    assert rig.compared == [*compared, 5.02]


async def test_events_without_end_put_a_comparison_off_for_a_second_at_most(rig, autojump_clock):
    for _ in range(70):
        rig.event()
        await trio.sleep(0.015)
    await trio.sleep(1)
    assert rig.compared == [1, 1.055]


async def test_a_comparison_is_followed_by_a_rest_of_four_times_its_cost(rig, autojump_clock):
    rig.used, rig.cost = 100.0, 1.0
    for _ in range(2):
        rig.event()
        await trio.sleep(3)
    assert rig.compared == [0.02, 4.02]


async def test_a_refusal_is_tried_again_after_waits_that_double_whatever_changes_meanwhile(
    rig, autojump_clock
):
    rig.kernel.apply = raising(refused(5))
    lose(rig, ROW)
    for _ in range(4):
        await trio.sleep(0.1)
        await rig.change(RED)
    await trio.sleep(65)
    assert (rig.compared, rig.repairs) == ([0.02, 0.52, 1.52, 3.52, 7.52, 15.52, 31.52, 61.52], [])


async def test_withheld_deletions_are_asked_about_once_a_second_without_a_dump(rig, autojump_clock):
    rig.allowed = False
    rig.world.release("db")
    await rig.change(BLUE)
    await trio.sleep(3.5)
    rig.allowed = True
    await rig.change(RED)
    await trio.sleep(10)
    assert (rig.compared, rig.right()) == ([4], True)


async def test_a_links_grace_counts_from_when_it_was_missed(rig, autojump_clock):
    del rig.kernel.state.links[names.veth(WEB)]
    await trio.sleep(31)
    assert [rig.reconciler.vanished(now) for now in (59, 60)] == [[], [WEB]]
    rig.world.attachments[WEB] = replace(rig.world.attachments[WEB], parent="eth1", parent_index=7)
    await trio.sleep(30)
    assert [*rig.reconciler.orphans()] == [WEB]
    rig.reconciler.changed(BLUE, WEB)
    assert rig.reconciler.orphans() == {}, "it may have been attached anew"


async def test_the_tunnel_is_there_before_what_needs_it_and_goes_after_that(rig, monkeypatch, autojump_clock):
    steps = Steps(monkeypatch)
    steps.watch("tunnel", rig.wireguard, "apply")
    steps.watch("devices", rig.kernel, "apply")
    steps.watch("no tunnel", rig.wireguard, "remove")
    async with Coming(rig, network=RED, ip="10.2.0.3").begin():
        assert (steps.take(), rig.tunnels.by) == (["tunnel", "devices"], "kernel")
    assert steps == ["devices", "no tunnel"]
    async with Coming(rig, network=RED, ip="10.2.0.3").begin():
        rig.kernel.apply = raising(refused(5))
    assert rig.wireguard.removed == 1, "its devices are still there"


async def test_a_tunnel_that_was_refused_or_changed_is_shown_and_put_right(rig, autojump_clock):
    assert (await rig.reconciler.diff())["missing"] == []
    rig.encrypted, rig.wireguard.refuses = True, KernelError("no")
    await rig.change()
    assert rig.tunnels.trouble is rig.wireguard.refuses
    rig.wireguard.refuses = None
    await trio.sleep(1)
    assert rig.tunnels.trouble is None
    rig.wireguard.seen = replace(rig.wireguard.seen, routes=frozenset(ROUTES) - {UNREACHABLE})
    (missing,) = (await rig.reconciler.diff())["missing"]
    await trio.sleep(30)
    assert rig.told == [[("route", missing.what)]]


async def test_the_kernels_thread_gets_a_copy_of_all_endpoints_unless_single_ones_changed(
    rig, monkeypatch, autojump_clock
):
    steps = Steps(monkeypatch)
    steps.watch("copy", View, "frozen")
    for what, copies in (((), 1), ((BLUE,), 1), ((BLUE, WEB), 0)):
        await rig.change(*what)
        assert steps.take() == ["copy"] * copies


async def test_who_waits_for_a_slow_kernel_sleeps(rig, monkeypatch, autojump_clock):
    await rig.change()
    Steps(monkeypatch).watch("turn", rig.reconciler, "in_kernel_thread", lambda *_: trio.Event().wait())
    with pytest.raises(trio.TooSlowError):
        await rig.change()


async def test_who_waits_for_a_change_is_not_let_go_by_the_end_of_the_one_before(rig, autojump_clock):
    async def slowly(work, *args):
        await trio.sleep(2)
        return work(*args)

    rig.reconciler.in_kernel_thread = slowly
    rig.reconciler.changed(RED)
    await trio.sleep(1)
    rig.reconciler.changed(BLUE, rig.world.endpoint("cache", BLUE, C, "10.1.0.130"))
    with trio.fail_after(10):
        await rig.reconciler.settled()
    assert (rig.right(), trio.current_time()) == (True, 4)


async def test_a_row_that_may_not_be_deleted_yet_is_shown_without_its_row_in_the_bridge(rig, autojump_clock):
    rig.allowed = False
    rig.kernel.state.fdb[FdbKey(names.vxlan(BLUE), b"\2" * 6, "self")] = FdbTarget(dst=bytes(4))
    await trio.sleep(2 * RECONCILE_S)
    assert len((await rig.reconciler.diff())["stale"]) == 1


async def test_on_a_busy_host_all_that_both_looks_find_differs(rig, autojump_clock):
    rig.kernel.state.fdb.clear()
    rig.kernel.plug("mhdeadbeef")
    at_rest = await rig.reconciler.diff()
    assert (len(at_rest["missing"]) > 1, len(at_rest["stale"])) == (True, 1)
    rig.before_each_dump(lambda: rig.reconciler.changed(RED))
    assert await rig.reconciler.diff() == at_rest


async def test_rows_and_routes_of_the_tunnel_that_are_missing_are_shown_together(rig, autojump_clock):
    rig.encrypted = True
    await rig.change()
    del rig.kernel.state.neigh[ROW]
    (row,) = (await rig.reconciler.diff())["missing"]
    rig.wireguard.seen = replace(rig.wireguard.seen, routes=frozenset(ROUTES) - {UNREACHABLE})
    first, second = (await rig.reconciler.diff())["missing"]
    assert (first, second.object) == (row, "route")


async def test_each_of_several_endpoints_that_come_gets_its_link_and_its_tunnel(rig, autojump_clock):
    one, other = Coming(rig), Coming(rig, "other", RED, "10.2.0.3")
    async with one.begin(), other.begin():
        assert {names.veth(one.id), names.veth(other.id)} <= rig.kernel.state.links.keys()
        assert (rig.reconciler.failures(), rig.tunnels.by) == ({}, "kernel")
    assert rig.right()


async def test_all_links_that_are_being_made_are_left_alone(rig, autojump_clock):
    with rig.reconciler.protecting("mh00000001"), rig.reconciler.protecting("mh00000002"):
        for last in "123":
            rig.kernel.plug(f"mh0000000{last}")
        await trio.sleep(31)
    assert [f"mh0000000{last}" in rig.kernel.state.links for last in "123"] == [True, True, False]


async def test_all_endpoints_without_a_link_have_vanished_but_those_whose_parent_went_too(
    rig, autojump_clock
):
    plain, on_card, orphan = (rig.world.endpoint(f"e{n}", BLUE, A, f"10.1.0.{n}") for n in (3, 4, 5))
    for id_, n in ((on_card, 1), (orphan, 2)):
        rig.world.attachments[id_] = replace(rig.world.attachments[id_], parent=f"eth{n}", parent_index=n)
    rig.kernel.devices = {1: "eth1"}
    rig.event(KernelEvent("link", 2, "eth2", gone=True))
    await trio.sleep(1)
    assert ({*rig.reconciler.vanished(31)}, [*rig.reconciler.orphans()]) == ({plain, on_card}, [orphan])


async def test_changes_of_several_networks_and_endpoints_are_applied_together(rig, autojump_clock):
    rig.kernel.plug(names.veth(rig.world.endpoint("app", RED, A, "10.2.0.2")))
    await rig.change()
    assert rig.right(), "a network that was not here before"
    for n, whole in enumerate(((), (BLUE,), (RED,), (BLUE, RED)), 3):
        for network, ip in ((BLUE, f"10.1.0.{n}"), (RED, f"10.2.0.{n}")):
            id_ = rig.world.endpoint(ip, network, C, ip)
            rig.reconciler.changed(network, None if network in whole else id_)
        await trio.sleep(1)
        assert rig.right()


async def test_a_comparison_tells_of_all_its_repairs(rig, autojump_clock):
    rows = {*rig.kernel.state.fdb}
    rig.kernel.state.fdb.clear()
    await trio.sleep(31)
    assert [{op.key for op in told} for told in rig.repairs] == [rows]


async def test_a_write_that_fails_as_a_whole_has_failed_in_each_part(rig, autojump_clock):
    rig.kernel.apply = raising(error := refused(5))
    await rig.change(BLUE, rig.world.endpoint("cache", BLUE, C, "10.1.0.130"))
    failures = rig.reconciler.failures()
    del rig.kernel.apply
    await trio.sleep(1)
    assert failures == dict.fromkeys(rig.kernel.log[-1], error)


async def test_a_dump_for_a_diff_may_leave_out_the_rows_that_any_network_expects(rig, autojump_clock):
    rig.kernel.plug(names.veth(rig.world.endpoint("app", RED, A, "10.2.0.2")))
    rig.world.endpoint("far", RED, C, "10.2.0.3")
    await rig.change()
    dump, rows = rig.kernel.dump, set()
    rig.kernel.dump = lambda mark, expected: rows.update(*(each.neigh for each in expected)) or dump(mark)
    await rig.reconciler.diff()
    assert rows == {*rig.kernel.state.neigh}
