"""What an event about one row leads to."""

import pytest

from meshd.core.plan import names
from meshd.core.plan.changes import ops
from meshd.core.plan.changes.rowevents import (
    FdbNeighEvent,
    delete_op_for_entry,
    desired_put_op,
    displaced_fdb_entry,
    put_op_for_entry,
    repair_ops,
)
from meshd.core.plan.desired import desired_state_by_network
from meshd.core.plan.objects import FdbKey, FdbTarget, KernelObjects, NeighKey
from tests.plan_world import BLUE, blue_on_two_hosts, id_of, ip4

BRIDGE, VXLAN, VETH = names.bridge(BLUE), names.vxlan(BLUE), names.veth(id_of("web"))
REMOTE, LOCAL = (names.endpoint_mac(id_of(name)) for name in ("db", "web"))
NEIGHBOUR = NeighKey(BRIDGE, ip4("10.1.0.66"))
FAR, NEAR = FdbKey(VXLAN, REMOTE, "master"), FdbKey(VETH, LOCAL, "master")


@pytest.fixture
def parts():
    return desired_state_by_network(blue_on_two_hosts().view()).values()


def test_desired_fdb_or_neighbour_entry_is_found_by_key(parts):
    assert desired_put_op(parts, NEIGHBOUR) == ops.PutNeigh(NEIGHBOUR, REMOTE)
    assert desired_put_op(parts, FAR) == ops.PutFdb(FAR, FdbTarget())
    assert desired_put_op(parts, NEAR) == ops.PutFdb(NEAR, FdbTarget(local=True))
    assert desired_put_op(parts, NeighKey(BRIDGE, ip4("10.1.0.99"))) is None
    assert put_op_for_entry(KernelObjects(), FAR) is None


@pytest.mark.parametrize(
    ("key", "bridge", "row"),
    [
        (FdbKey(VETH, REMOTE, "master"), BRIDGE, FAR),
        (FdbKey("eth9", REMOTE, "master"), BRIDGE, FAR),
        (FdbKey(BRIDGE, REMOTE, "master"), BRIDGE, FAR),
        (FdbKey(VXLAN, LOCAL, "master"), BRIDGE, NEAR),
        (FAR, BRIDGE, None),  # on its port
        (FdbKey("eth9", REMOTE, "master"), "mo99999999", None),  # another bridge's
        (FdbKey("eth9", b"\2" * 6, "master"), BRIDGE, None),
        (FdbKey(VXLAN, LOCAL, "self"), "", None),
        (FdbKey(VXLAN, LOCAL, "self"), BRIDGE, None),
        (NEIGHBOUR, "", None),
    ],
)
def test_mac_seen_on_another_bridge_port_identifies_the_displaced_fdb_entry(parts, key, bridge, row):
    assert displaced_fdb_entry(parts, key, bridge) == row


def test_altered_remote_bridge_fdb_entry_is_deleted_and_recreated():
    put = ops.PutFdb(FAR, FdbTarget())
    assert repair_ops(put, FdbNeighEvent()) == [ops.PutFdb(FAR, FdbTarget(local=True)), ops.DelFdb(FAR), put]
    assert repair_ops(put, FdbNeighEvent(gone=True)) == [put]
    for other in (
        ops.PutFdb(NEAR, FdbTarget(local=True)),
        ops.PutFdb(FdbKey(VXLAN, REMOTE, "self"), FdbTarget(dst=bytes(4))),
        ops.PutNeigh(NEIGHBOUR, REMOTE),
    ):
        assert repair_ops(other, FdbNeighEvent()) == [other]


def test_entry_operations_carry_the_key_and_new_value():
    assert ops.PutNeigh(NEIGHBOUR, REMOTE).value == REMOTE
    assert ops.PutFdb(FAR, FdbTarget()).value == FdbTarget()
    assert (delete_op_for_entry(FAR), delete_op_for_entry(NEIGHBOUR)) == (
        ops.DelFdb(FAR),
        ops.DelNeigh(NEIGHBOUR),
    )
