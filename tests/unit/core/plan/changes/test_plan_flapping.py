"""Over what, from when and for how long meshd gives in to another program."""

import copy

import msgspec
import pytest

from meshd.core.plan import elements
from meshd.core.plan.changes import kinds, ops
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.flapping import (
    FIGHT_BACKOFF_S,
    FIGHT_REPAIRS_PER_MIN,
    FIGHT_WINDOW_S,
    FlapDetector,
)
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import NeighKey
from tests.fake_kernel import FakeKernel
from tests.plan_world import blue_on_two_hosts, ip4

WHOLE = desired_kernel_state(blue_on_two_hosts().view())
ROW = NeighKey("mo11111111", ip4("10.1.0.66"))
PUT = ops.PutNeigh(ROW, WHOLE.neigh[ROW])
NAMED = ("neigh", "10.1.0.66 dev mo11111111")


def fought(times, every=1.0, todo=(PUT,), found=WHOLE):
    fights = FlapDetector()
    for n in range(times):
        fights.note(todo, found, n * every)
    return fights


def without(*devices):
    kernel = FakeKernel(copy.deepcopy(WHOLE))
    for device in devices:
        kernel.apply([ops.DelLink(device)])
    return kernel.state, diff(WHOLE, kernel.state, deletions=True)


@pytest.mark.parametrize(
    "times, every, going",
    [(4, 1.0, False), (5, 1.0, True), (5, 15.0, True), (100, 15.1, False)],
)
def test_five_repairs_in_a_minute_mark_an_object_as_flapping(times, every, going):
    assert bool(fought(times, every).contested) is going


def test_repair_with_two_operations_counts_as_one_flap():
    twice = (ops.DelNeigh(ROW), PUT)
    assert fought(FIGHT_REPAIRS_PER_MIN - 1, todo=twice).contested == {}
    assert fought(FIGHT_REPAIRS_PER_MIN, todo=twice).contested.keys() == {NAMED}


def test_only_the_flapping_objects_repair_is_postponed():
    fights = fought(FIGHT_REPAIRS_PER_MIN)
    now = FIGHT_REPAIRS_PER_MIN - 1.0
    other = ops.PutNeigh(NeighKey("mo11111111", ip4("10.1.0.67")), bytes(6))
    for op in (PUT, ops.DelNeigh(ROW)):
        assert fights.postponed_ops([op, other], WHOLE, now + 10) == {op: FIGHT_BACKOFF_S - 10}
    assert fights.postponed_ops([PUT, other], WHOLE, now + FIGHT_BACKOFF_S) == {}


def test_flapping_backoff_doubles_up_to_fifteen_minutes():
    fights, now, waits = fought(FIGHT_REPAIRS_PER_MIN), FIGHT_REPAIRS_PER_MIN - 1.0, []
    for _ in range(1100):
        waits.append(fights.postponed_ops([PUT], WHOLE, now)[PUT])
        now += waits[-1]
        fights.note([PUT], WHOLE, now)  # it was written and undone at once
    assert waits == [60, 120, 240, 480] + [900] * 1096


def test_flapping_state_resets_after_a_quiet_minute():
    fights = fought(FIGHT_REPAIRS_PER_MIN)
    over = FIGHT_REPAIRS_PER_MIN + FIGHT_BACKOFF_S + FIGHT_WINDOW_S
    fights.note([], WHOLE, over)
    assert fights.contested == {}
    fights.note([PUT], WHOLE, over)
    assert fights.contested == {}


@pytest.mark.parametrize(
    "lost, counted",
    [
        (("mo11111111",), {("link", "dev mo11111111")}),
        (("mv11111111",), {("link", "dev mv11111111")}),
        (("mo11111111", "mv11111111"), {("link", "dev mo11111111")}),
    ],
)
def test_entries_lost_with_their_device_do_not_count_as_flapping(lost, counted):
    found, todo = without(*lost)
    fights = fought(FIGHT_REPAIRS_PER_MIN, todo=todo, found=found)
    assert fights.contested.keys() == counted
    held = fights.postponed_ops(todo, found, FIGHT_REPAIRS_PER_MIN)
    assert {op.link.name for op in held if isinstance(op, ops.PutLink)} >= set(lost)
    assert held.keys() >= {op for op in todo if op.device in lost}


def device_repair(kind, device):
    if kind == "link":
        return ops.PutLink(WHOLE.links[device])
    return ops.PutAddr(next(each for each in WHOLE.addrs if each.dev == device))


@pytest.mark.parametrize(
    "kind, device, contested",
    [("link", "mo11111111", False), ("address", "mo11111111", False), ("link", "mv11111111", True)],
)
def test_device_repair_resets_the_flap_count_of_its_entries(kind, device, contested):
    fights = fought(FIGHT_REPAIRS_PER_MIN - 1)
    fights.note([device_repair(kind, device)], WHOLE, 10.0)
    fights.note([PUT], WHOLE, 11.0)
    assert (NAMED in fights.contested) is contested


def test_repeatedly_flushed_firewall_is_reported_but_always_restored():
    flushed = msgspec.structs.replace(WHOLE, firewall="", elements={})
    todo = diff(WHOLE, flushed, deletions=True)
    assert [type(op) for op in todo] == [ops.SetFirewall]
    times = 20 * FIGHT_REPAIRS_PER_MIN
    fights = fought(times, todo=todo, found=flushed)
    assert [*fights.contested] == [kinds.FIREWALL]
    assert fights.postponed_ops(todo, flushed, times) == {}
    fights.note([], flushed, times + FIGHT_WINDOW_S)
    assert fights.contested == {}, "a minute after the last time"


def test_flapping_nftables_set_elements_are_always_repaired():
    lost, foreign = (
        elements.build_element("bridges", b"mo11111111"),
        elements.build_element("bridges", b"eth0"),
    )
    found = copy.deepcopy(WHOLE)
    del found.elements[lost]
    found.elements[foreign] = b""
    todo = diff(WHOLE, found, deletions=True)
    assert {*todo} == {ops.PutElement(lost, b""), ops.DelElement(foreign)}
    fights = fought(20 * FIGHT_REPAIRS_PER_MIN, todo=todo, found=found)
    assert fights.contested.keys() == {op.named for op in todo}
    assert fights.postponed_ops(todo, found, 20.0 * FIGHT_REPAIRS_PER_MIN) == {}


def test_set_elements_flap_independently_of_their_device():
    found, _ = without("mo11111111")
    lost = elements.build_element("bridges", b"mo11111111")
    del found.elements[lost]
    todo = diff(WHOLE, found, deletions=True)
    fights = fought(FIGHT_REPAIRS_PER_MIN, todo=todo, found=found)
    assert {key for key in fights.contested if key[0] == "nft"} == {
        ("nft", 'element inet meshd m_bridges { "mo11111111" }')
    }
    only_device = FlapDetector()
    for n in range(FIGHT_REPAIRS_PER_MIN):
        only_device.note([op for op in todo if isinstance(op, ops.PutLink)], found, n)
    held = only_device.postponed_ops(todo, found, FIGHT_REPAIRS_PER_MIN)
    assert held
    assert ops.PutElement(lost, b"") not in held


@pytest.mark.long
def test_flap_detector_memory_stays_bounded_during_mass_flushes():
    todo = [ops.PutNeigh(NeighKey("mo11111111", n.to_bytes(4, "big")), bytes(6)) for n in range(20_000)]
    fights = fought(FIGHT_REPAIRS_PER_MIN, todo=todo)
    assert len(fights._times) == len(fights.contested) == 1024
    fights.note([], WHOLE, 1000.0)
    assert fights._times == fights.contested == {}


def test_flapping_object_is_identified_by_a_readable_name():
    assert list(fought(FIGHT_REPAIRS_PER_MIN).contested) == [NAMED]


BRIDGE, VXLAN = WHOLE.links["mo11111111"], WHOLE.links["mv11111111"]


@pytest.mark.parametrize(
    ("todo", "counted"),
    [
        ([ops.PutLink(BRIDGE), ops.PutLink(VXLAN), PUT], 2),
        ([ops.RemakeLink(BRIDGE, ""), ops.PutLink(VXLAN), PUT], 1),
        ([ops.RemakeLink(BRIDGE, ""), ops.RemakeLink(VXLAN, ""), PUT], 2),
    ],
)
def test_port_does_not_count_as_flapping_if_it_only_lost_its_bridge(todo, counted):
    assert [*fought(5, todo=todo).postponed_ops(todo, WHOLE, 5.0)] == todo[:counted]


def test_port_of_a_flapping_bridge_still_gets_its_self_fdb_entries():
    found, todo = without(BRIDGE.name)
    (row,) = (ops.PutFdb(key, target) for key, target in WHOLE.fdb.items() if key.where == "self")
    held = fought(5, todo=todo, found=found).postponed_ops([*todo, row], found, 5.0)
    assert (ops.PutLink(VXLAN) in held, row in held) == (True, False)


def test_each_flapping_bridge_postpones_the_repair_of_its_ports():
    bridges = [ops.PutLink(msgspec.structs.replace(BRIDGE, name=name)) for name in ("mo1", "mo2")]
    ports = [ops.PutLink(msgspec.structs.replace(VXLAN, name=f"mv{n}", master=f"mo{n}")) for n in (1, 2)]
    fights = fought(5, todo=bridges + ports)
    fights.note([], WHOLE, 5.0)
    assert [*fights.contested] == [op.named for op in bridges]
    assert [*fights.postponed_ops(bridges + ports, WHOLE, 5.0)] == bridges + ports
