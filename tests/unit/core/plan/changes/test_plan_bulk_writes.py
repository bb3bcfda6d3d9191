"""The rows of a large network that is new on this host are one op."""

import errno

import pytest

from meshd.core.plan import names
from meshd.core.plan.changes import diff, ops
from meshd.core.plan.objects import FdbKey, FdbTarget
from tests.fake_kernel import refused
from tests.plan_world import BLUE, A, B, blue_on_two_hosts, id_of
from tests.unit.core.plan.changes.cachebench import Bench, assert_settled, counts

VXLAN, WEB = names.vxlan(BLUE), names.veth(id_of("web"))


@pytest.fixture
def bench(monkeypatch):
    """Web is about to be this host's first endpoint on blue, whose FDB has five rows: just many."""
    monkeypatch.setattr(diff, "MANY_ROWS", 5)
    made = Bench(blue_on_two_hosts())
    made.world.endpoint("cache", BLUE, B, "10.1.0.67")
    made.plug("web")
    return made


def kinds_of_rows(todo):
    return {type(op) for op in todo} & {ops.PutFdbNeighBatch, ops.PutFdb, ops.PutNeigh}


def test_bulk_write_comes_last_and_orders_fdb_before_neighbour_entries(bench):
    *_, last = bench.change(BLUE)
    assert_settled(bench)
    rows = [getattr(op.key, "where", "neighbour") for op in ops.expand_batch_ops([last])]
    assert rows == 2 * ["self"] + 3 * ["master"] + 2 * ["neighbour"]


def test_small_network_writes_fdb_and_neighbour_entries_individually(bench):
    bench.world.release("cache")
    assert kinds_of_rows(bench.change(BLUE)) == {ops.PutFdb, ops.PutNeigh}


def test_existing_kernel_entries_are_not_written_again(bench):
    bench.change(BLUE)
    assert bench.change(BLUE) == []


def test_full_reconcile_writes_entries_individually(bench):
    bench.compare()
    assert kinds_of_rows(bench.kernel.log[-1]) == {ops.PutFdb, ops.PutNeigh}


def test_only_the_refused_entry_of_a_bulk_write_counts_as_missing(bench):
    row = ops.PutFdb(FdbKey(VXLAN, names.endpoint_mac(id_of("db")), "master"), FdbTarget())
    bench.kernel.refuse[row] = refused(errno.ENOMEM)
    assert kinds_of_rows(bench.change(BLUE)) == {ops.PutFdbNeighBatch}
    assert ([*bench.cache.failed], counts(bench), bench.cache.have) == ([row], (1, 0), bench.kernel.state)


def test_refused_bulk_entries_are_not_retried_by_an_incremental_update(bench):
    trial = Bench(bench.world)
    bench.kernel.refuse = dict.fromkeys(ops.expand_batch_ops(trial.change(BLUE)[-1:]), refused(errno.ENOMEM))
    bench.change(BLUE)
    assert bench.change(BLUE) == []


def test_bulk_written_fdb_entry_is_removed_with_its_port(bench):
    bench.world.endpoint("app", BLUE, A, "10.1.0.3")
    bench.plug("app")
    bench.change(BLUE)
    bench.world.release("web")
    bench.change(endpoints={BLUE: {id_of("web")}})
    assert WEB not in bench.kernel.state.links
    assert_settled(bench)


def test_bulk_write_skips_the_fdb_entry_of_a_missing_port(bench):
    want, have = Bench(bench.world), bench.kernel.state
    want.plug("web")
    want.compare()
    del have.links[WEB]
    todo = diff.diff(want.kernel.state, have, deletions=False, in_bulk=True)
    assert WEB not in {op.device for op in ops.expand_batch_ops(todo)}
