"""After a comparison the cache keeps equal rows once, and still believes just what the dump said."""

import copy

import msgspec
import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.kernelcache import KernelCache
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import FdbKey, FdbTarget, NeighKey
from tests.plan_world import BLUE, blue_on_two_hosts, id_of, ip4

VIEW = blue_on_two_hosts().view()
BRIDGE, VXLAN, VETH = names.bridge(BLUE), names.vxlan(BLUE), names.veth(id_of("web"))
STRANGER = bytes.fromhex("020000000099")


def test_dumped_entries_are_freed_even_when_a_device_needs_repair():
    found, cache = desired_kernel_state(VIEW), KernelCache()
    found.links[BRIDGE] = msgspec.structs.replace(found.links[BRIDGE], mtu=1300)
    was, read = copy.deepcopy(found), (found.fdb, found.neigh)
    cache.compare(VIEW, found, 0.0, deletions=True)
    assert (cache.have, read) == (was, ({}, {}))


def lose_a_port(kernel):
    del kernel.links[VETH], kernel.fdb[FdbKey(VETH, names.endpoint_mac(id_of("web")), "master")]


def add_a_row(kernel):
    kernel.fdb[FdbKey(VXLAN, STRANGER, "master")] = FdbTarget()


def mislead_a_row(kernel):
    kernel.fdb[FdbKey(VXLAN, names.endpoint_mac(id_of("db")), "self")] = FdbTarget(dst=ip4("192.0.2.9"))


def add_a_neighbour(kernel):
    kernel.neigh[NeighKey(BRIDGE, ip4("10.1.0.99"))] = STRANGER


def mislead_a_neighbour(kernel):
    kernel.neigh[NeighKey(BRIDGE, ip4("10.1.0.66"))] = STRANGER


@pytest.mark.parametrize(
    "changes",
    [[lose_a_port], [lose_a_port, add_a_row], [mislead_a_row], [add_a_neighbour], [mislead_a_neighbour]],
)
def test_cache_keeps_differing_entries_as_dumped_even_while_flapping(changes):
    cache, there = KernelCache(), desired_kernel_state(VIEW)
    for change in changes:
        change(there)
    for _ in range(12):
        todo, _ = cache.compare(VIEW, copy.deepcopy(there), 0.0, deletions=False)
        assert cache.have == there
        cache.done(todo, ())
