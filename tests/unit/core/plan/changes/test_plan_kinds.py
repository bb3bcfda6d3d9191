"""What objects and the ops on them are called, and which device they are on."""

import pytest

from meshd.core.plan.changes import kinds, ops
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import BROADCAST, Addr, FdbKey, FdbTarget, Link, NeighKey, Route
from tests.plan_world import ip4

IP, SOURCE, MAC = ip4("10.1.0.0"), ip4("10.2.0.1"), b"\2\0\0\0\0\1"


@pytest.mark.parametrize(
    ("op", "text", "device"),
    [
        (ops.PutLink(Link("mo1", "bridge", "", 0)), "link dev mo1", "mo1"),
        (ops.RenameLink("mine0", "mo1"), "link dev mo1", "mo1"),
        (ops.DelLink("mo1"), "link dev mo1", "mo1"),
        (ops.PutAddr(Addr("mo1", IP, 24)), "addr 10.1.0.0/24 dev mo1", "mo1"),
        (ops.DelAddr(Addr("mo1", bytes(16), 64)), "addr ::/64 dev mo1", "mo1"),
        (ops.PutRoute(Route("ms1", IP, SOURCE)), "route 10.1.0.0 dev ms1 src 10.2.0.1", "ms1"),
        (ops.DelRoute(Route("mo1", IP, SOURCE, 24, 7)), "route 10.1.0.0/24 dev mo1 table 7 src 10.2.0.1", "mo1"),
        (ops.PutFdb(FdbKey("mv1", MAC, "master"), FdbTarget()), "fdb 02:00:00:00:00:01 dev mv1 master", "mv1"),
        (ops.DelFdb(FdbKey("mv1", BROADCAST, "self", IP)), "fdb 00:00:00:00:00:00 dev mv1 dst 10.1.0.0 self", "mv1"),
        (ops.PutNeigh(NeighKey("mo1", IP), MAC), "neigh 10.1.0.0 dev mo1", "mo1"),
        (ops.DelNeigh(NeighKey("mo1", IP)), "neigh 10.1.0.0 dev mo1", "mo1"),
        (ops.SetFirewall(""), "nft tables inet meshd and bridge meshd", ""),
        (ops.PutElement(build_element("ports", b"mh1"), b""), 'nft element bridge meshd m_ports { "mh1" }', "mh1"),
        (ops.DelElement(build_element("members4", IP)), "nft element inet meshd m_members4 { 10.1.0.0 }", ""),
    ],
)  # fmt: skip
def test_kernel_operation_names_its_object_and_device(op, text, device):
    assert (kinds.format_object_name(op.named), op.device) == (text, device)
    assert isinstance(op, ops.Delete) == type(op).__name__.startswith("Del")


def test_custom_vxlan_port_changes_only_the_displayed_table_names():
    assert (
        kinds.format_object_name(kinds.FIREWALL, "meshd-8472")
        == "nft tables inet meshd-8472 and bridge meshd-8472"
    )
    assert kinds.format_object_name(("link", "dev meshd0"), "meshd-8472") == "link dev meshd0"


def test_firewall_operation_is_printed_as_a_size_summary():
    op = ops.SetFirewall("table", ((build_element("members4", IP), b""),))
    assert repr(op) == "SetFirewall(5 characters, 1 elements)"
