"""A dump that compares rows with those expected while it reads them."""

import copy

from meshd.core.plan.changes.findings import list_kernel_differences
from meshd.core.plan.changes.ops import DelFdb, PutFdb, PutNeigh, RetargetFdb
from meshd.core.plan.objects import BROADCAST, FdbKey, FdbTarget
from meshd.system.kernel.namespace import Namespace
from tests.kernel.layout import MARK, kernel, program

ELSEWHERE = FdbTarget(dst=bytes([192, 0, 2, 99]))
STRANGER = bytes.fromhex("020000000099")


def test_only_rows_that_differ_are_left_on_either_side_and_the_findings_are_the_same(netns):
    assert netns.call(program, 0) == []
    whole = kernel(0)
    moved, neighbour = next(key for key in whole.fdb if key.where == "self"), next(iter(whole.neigh))
    deleted, stale = FdbKey(moved.dev, moved.mac, "master"), FdbKey(moved.dev, STRANGER, "self")
    for_all = FdbKey(moved.dev, BROADCAST, "self", ELSEWHERE.dst)
    whole.fdb[for_all] = ELSEWHERE
    left = copy.deepcopy(whole)
    changes = [
        RetargetFdb(moved, ELSEWHERE),
        DelFdb(deleted),
        PutFdb(stale, ELSEWHERE),
        PutNeigh(neighbour, STRANGER),
    ]
    with netns.call(Namespace) as namespace:
        assert netns.call(namespace.apply, [*changes, PutFdb(for_all, ELSEWHERE)]) == []
        netns.run(
            *f"bridge fdb append {BROADCAST.hex(':')} dev {moved.dev} dst 192.0.2.99 port 9 extern_learn".split()
        )
        short = netns.call(lambda: namespace.dump(MARK, whole.firewall, expected=[left]))
        full = netns.call(namespace.dump, MARK, whole.firewall)
    assert (left.fdb.keys(), left.neigh.keys()) == ({moved, deleted, for_all}, {neighbour})
    assert (short.ours.fdb.keys(), short.ours.neigh) == ({moved, stale, for_all}, {neighbour: STRANGER})
    found = list_kernel_differences(left, short)
    assert found == list_kernel_differences(whole, full)
    assert {kind: len(some) for kind, some in found.items()} == {"missing": 3, "stale": 1, "foreign": 1}
