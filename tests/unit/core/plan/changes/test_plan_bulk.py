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
    return {type(op) for op in todo} & {ops.PutRows, ops.PutFdb, ops.PutNeigh}


def test_many_rows_are_one_op_that_comes_after_their_devices_and_ends_with_the_neighbours(bench):
    *_, last = bench.change(BLUE)
    assert_settled(bench)
    rows = [getattr(op.key, "where", "neighbour") for op in ops.expand_bulk([last])]
    assert rows == 2 * ["self"] + 3 * ["master"] + 2 * ["neighbour"]


def test_fewer_rows_are_an_op_each(bench):
    bench.world.release("cache")
    assert kinds_of_rows(bench.change(BLUE)) == {ops.PutFdb, ops.PutNeigh}


def test_rows_that_are_there_are_not_written_again(bench):
    bench.change(BLUE)
    assert bench.change(BLUE) == []


def test_a_comparison_names_each_row(bench):
    bench.compare()
    assert kinds_of_rows(bench.kernel.log[-1]) == {ops.PutFdb, ops.PutNeigh}


def test_a_refused_row_is_missing_and_the_others_are_believed_to_be_there(bench):
    row = ops.PutFdb(FdbKey(VXLAN, names.endpoint_mac(id_of("db")), "master"), FdbTarget())
    bench.kernel.refuse[row] = refused(errno.ENOMEM)
    assert kinds_of_rows(bench.change(BLUE)) == {ops.PutRows}
    assert ([*bench.cache.failed], counts(bench), bench.cache.have) == ([row], (1, 0), bench.kernel.state)


def test_refused_rows_wait_for_the_next_comparison(bench):
    trial = Bench(bench.world)
    bench.kernel.refuse = dict.fromkeys(ops.expand_bulk(trial.change(BLUE)[-1:]), refused(errno.ENOMEM))
    bench.change(BLUE)
    assert bench.change(BLUE) == []


def test_a_local_row_that_came_in_bulk_goes_with_its_port(bench):
    bench.world.endpoint("app", BLUE, A, "10.1.0.3")
    bench.plug("app")
    bench.change(BLUE)
    bench.world.release("web")
    bench.change(endpoints={BLUE: {id_of("web")}})
    assert WEB not in bench.kernel.state.links
    assert_settled(bench)


def test_the_row_of_a_port_that_is_gone_is_not_written(bench):
    want, have = Bench(bench.world), bench.kernel.state
    want.plug("web")
    want.compare()
    del have.links[WEB]
    todo = diff.diff(want.kernel.state, have, deletions=False, in_bulk=True)
    assert WEB not in {op.device for op in ops.expand_bulk(todo)}
