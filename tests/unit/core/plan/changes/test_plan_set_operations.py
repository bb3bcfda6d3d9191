"""Arithmetic on kernels, with objects of every kind."""

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes import ops, set_operations
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import (
    Addr,
    FdbKey,
    FdbTarget,
    KernelObjects,
    Link,
    NeighKey,
    Route,
)
from tests.plan_world import MARK, ip4

IP, MAC = ip4("10.1.0.1"), b"\2\0\0\0\0\1"


def networks(*numbers, bridge="mo", port="mv", **more):
    """A bridge and its port for each number, with one object of each kind on them."""
    kernel = KernelObjects(**more)
    for n in numbers:
        br, vx, alias = f"{bridge}{n}", f"{port}{n}", names.ownership_alias(MARK, bytes([n]))
        kernel.links |= {br: Link(br, "bridge", alias, 1450), vx: Link(vx, "vxlan", alias, 1450, master=br)}
        kernel.addrs[Addr(br, IP, 24)] = kernel.routes[Route(br, IP, IP)] = None
        kernel.fdb |= {FdbKey(vx, MAC, "self"): FdbTarget(dst=IP), FdbKey(vx, MAC, "master"): FdbTarget()}
        kernel.neigh[NeighKey(br, IP)] = MAC
        kernel.elements[build_element("bridges", b"mo%d" % n)] = b""
    return kernel


def test_state_union_and_subtraction_leave_the_firewall_rules_unchanged():
    kernel = networks(1, firewall="a")
    set_operations.merge_into(kernel, networks(2, firewall="b"))
    assert kernel == networks(1, 2, firewall="a")
    set_operations.subtract_in_place(kernel, networks(1, 3, firewall="a"))
    assert kernel == networks(2, firewall="a")


@pytest.mark.parametrize(("text", "within", "outside"), [("b", "a", ""), ("", "", "a")])
def test_state_intersection_and_difference_compare_keys_and_keep_values(text, within, outside):
    kernel, other = networks(1, 2, firewall="a"), networks(2, 3, firewall=text)
    other.neigh = dict.fromkeys(other.neigh, bytes(6))
    assert set_operations.intersection(kernel, other) == networks(2, firewall=within)
    assert set_operations.difference(kernel, other) == networks(1, firewall=outside)


def test_firewall_tables_count_as_one_kernel_object():
    some = (networks(1), networks(1, firewall="ab"))
    assert [*map(set_operations.count_objects, some)] == [8, 9]


def test_kernel_objects_of_a_network_are_selected_by_device_alias():
    assert set_operations.objects_of_network(networks(1, 2, firewall="a"), MARK, b"\2") == networks(2)
    assert set_operations.objects_of_network(networks(1, 2), "deadbeef", b"\2") == KernelObjects()


@pytest.mark.parametrize(
    ("before", "op", "after"),
    [
        (networks(1), ops.RenameLink("mo1", "br1"), networks(1, bridge="br")),
        (networks(1), ops.RenameLink("mv1", "vx1"), networks(1, port="vx")),
        (networks(1), ops.PutLink(networks(1).links["mv1"]), networks(1)),
        (networks(1), ops.RemakeLink(networks(1).links["mv1"], ""), replace(networks(1), fdb={})),
        (networks(1), ops.DelNeigh(NeighKey("mo1", IP)), replace(networks(1), neigh={})),
        (networks(1, firewall="a"), ops.SetFirewall(""), replace(networks(1), elements={})),
        (KernelObjects(), ops.PutAddr(Addr("mo1", IP, 24)), KernelObjects(addrs=networks(1).addrs)),
    ],
)
def test_operation_changes_the_cached_state_as_it_would_the_kernel(before, op, after):
    set_operations.simulate_op(before, op)
    assert before == after


def test_deleting_a_bridge_removes_master_but_not_self_fdb_entries():
    kernel = networks(1, 2)
    left = networks(
        2,
        links={"mv1": kernel.links["mv1"]},
        fdb={FdbKey("mv1", MAC, "self"): FdbTarget(dst=IP)},
        elements=networks(1).elements,
    )
    set_operations.simulate_op(kernel, ops.DelLink("mo1"))
    assert kernel == left


def test_gradual_clearing_empties_only_fdb_and_neighbour_entries():
    kernel = networks(1, 2)
    set_operations.clear_gradually(kernel)
    assert kernel == replace(networks(1, 2), fdb={}, neigh={})
