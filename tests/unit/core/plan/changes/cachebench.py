"""A kernel cache at work on a fake kernel."""

import copy

from meshd.core.plan import names
from meshd.core.plan.changes.kernelcache import KernelCache
from meshd.core.plan.desired import desired_kernel_state, desired_state_by_network
from tests.fake_kernel import FakeKernel
from tests.plan_world import (
    blue_on_two_hosts,
    id_of,
)


class Bench:
    """A world, a kernel, a kernel cache, and what the shell does between them."""

    def __init__(self, world, kernel=None):
        self.world, self.kernel, self.cache = world, kernel or FakeKernel(), KernelCache()

    def plug(self, *names_):
        for name in names_:
            self.kernel.plug(names.veth(id_of(name)))

    def change(self, *networks, endpoints=None, deletions=True):
        todo = self.cache.change(self.world.view(), set(networks), endpoints or {}, deletions=deletions)
        self.cache.done(todo, self.kernel.apply(todo))
        self.check_counts()
        return todo

    def check_counts(self):
        """What is counted with each change is what a walk over all would find."""
        parts = self.cache.desired.parts.items()
        assert self.cache.desired.omitted == {id_: len(part.omitted) for id_, part in parts if part.omitted}

    def compare(self, deletions=True, now=0.0):
        found = copy.deepcopy(self.kernel.state)
        todo, repairs = self.cache.compare(self.world.view(), found, now, deletions=deletions)
        self.cache.done(todo, self.kernel.apply(todo))
        self.check_counts()
        return repairs


def inspect(bench):
    view = bench.world.view()
    return bench.cache.inspect(view, desired_state_by_network(view), bench.kernel.dump(""))


def running():
    bench = Bench(blue_on_two_hosts())
    bench.plug("web")
    bench.compare()
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    return bench


def counts(bench):
    return bench.cache.counts()["missing"], bench.cache.counts()["stale"]


def assert_settled(bench):
    assert bench.cache.have == bench.kernel.state == desired_kernel_state(bench.world.view())
    assert (counts(bench), bench.cache.deletions_withheld) == ((0, 0), False)
