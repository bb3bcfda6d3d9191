"""Several endpoints of several networks that change, vanish or are refused at once."""

import copy

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes import kinds, ops
from meshd.core.plan.changes.rowevents import FdbNeighEvent, fdb_recreation_ops
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import FdbKey, FdbTarget, Link
from meshd.model import HOST_NETNS, Subnet
from tests.plan_world import BLUE, BRIDGE, LAN, OVERLAY, RED, A, B, World, id_of
from tests.unit.core.plan.changes.cachebench import Bench, assert_settled, counts, inspect

NETWORKS = {BLUE: 1, RED: 2}


def ids(*numbers):
    """Return each network's endpoints of these numbers."""
    return {network: {id_of(f"{n}.{number}") for number in numbers} for network, n in NETWORKS.items()}


def every(*numbers):
    return sorted(set().union(*ids(*numbers).values()))


def record(bench, host, *numbers):
    for network, n in NETWORKS.items():
        for number in numbers:
            bench.world.endpoint(f"{n}.{number}", network, host, f"10.{n}.0.{number}")


def attach(bench, *numbers):
    record(bench, A, *numbers)
    for id_ in every(*numbers):
        bench.kernel.plug(names.veth(id_))
    return bench.change(endpoints=ids(*numbers))


def release(bench, *numbers):
    for id_ in every(*numbers):
        bench.world.release(bench.world.endpoints[id_].name)


@pytest.fixture
def bench():
    """Two overlays, each with the endpoints 2, 3 and 4 here, and 66 and 67 on another host."""
    made = Bench(World())
    for network, n in NETWORKS.items():
        subnets = (
            Subnet(f"10.{n}.0.0/24", f"10.{n}.0.1"),
            Subnet(f"10.{n}.1.0/24", ""),
            Subnet(f"10.{n}.2.0/24", ""),
        )
        made.world.networks[network] = replace(OVERLAY, subnets=subnets, vni=n)
    record(made, B, 66, 67)
    attach(made, 2, 3, 4)
    assert_settled(made)
    return made


def test_batched_attaches_and_detaches_reach_the_desired_kernel_state(bench):
    attach(bench, 5, 6)
    assert_settled(bench)
    for numbers in ((2, 3, 66), (4, 5, 6)):
        release(bench, *numbers)
        bench.change(endpoints=ids(*numbers))
        assert_settled(bench)


def test_reconcile_deletes_locally_removed_objects_even_with_deletions_disabled(bench):
    attach(bench, 5)
    bench.world.networks[LAN] = BRIDGE
    bench.compare()
    del bench.world.networks[LAN]
    release(bench, 2, 3)
    for id_ in every(4, 5):
        bench.world.endpoints[id_] = replace(bench.world.endpoints[id_], mac=b"\2" + id_[:5])
    bench.compare(deletions=False)
    assert bench.cache.have == bench.kernel.state == desired_kernel_state(bench.world.view())


def test_batch_detach_after_a_reconcile_removes_each_ports_fdb_entry(bench):
    bench.compare()
    release(bench, 2, 3)
    bench.change(endpoints=ids(2, 3))
    assert_settled(bench)


def test_each_vanished_device_is_tracked_without_a_finding_until_its_own_endpoint_is_attached_again(bench):
    bench.kernel.apply([ops.DelLink(names.veth(id_)) for id_ in every(2, 3, 4)])
    for network, n in NETWORKS.items():
        bench.kernel.rename(names.bridge(network), f"mine{n}")
    bench.compare(now=5.0)
    assert (bench.cache.local.vanished, counts(bench)) == (dict.fromkeys(every(2, 3, 4), 5.0), (0, 0))
    assert inspect(bench)["missing"] == []
    assert bench.change(BLUE, RED) == []
    attach(bench, 2, 3)
    assert sorted(bench.cache.local.vanished) == every(4)


def test_failed_operations_are_all_reported_and_do_not_block_other_endpoints(bench):
    record(bench, A, 5, 6)  # without their devices
    bench.change(endpoints=ids(5, 6))
    assert ["the kernel refused" in one.why for one in inspect(bench)["missing"]] == [True] * 8
    record(bench, B, 68)
    news = bench.world.view().narrow(every(68))
    todo = bench.cache.change(news, set(), ids(68), deletions=True)
    bench.cache.done(todo, bench.kernel.apply(todo))
    assert (len(todo), counts(bench)) == (6, (8, 0))
    release(bench, 5, 6)
    bench.change(endpoints=ids(5, 6))
    assert_settled(bench)


def test_flapping_neighbour_entries_are_reported_and_not_repaired(bench):
    puts = [ops.PutNeigh(*row) for row in bench.kernel.state.neigh.items()]
    for _ in range(5):
        bench.cache.record_entry_repairs(puts, 0.0)
    bench.cache.record_entry_repairs([], 1.0)
    bench.kernel.state.neigh.clear()
    assert bench.cache.handle_entry_events({op.key: FdbNeighEvent(gone=True) for op in puts}, 1.0) == (
        [],
        True,
    )
    assert counts(bench) == (4, 0)
    bench.kernel.state.addrs.clear()
    assert [*map(type, bench.compare(now=2.0))] == [ops.PutAddr] * 2
    assert bench.cache.have.neigh == bench.kernel.state.neigh == {}
    assert [kinds.FOUGHT_OVER in one.why for one in inspect(bench)["missing"]] == [True] * 4


def test_fdb_entry_moved_to_another_port_is_repaired_in_each_network(bench):
    for network, (id_,) in ids(66).items():
        row = FdbKey(names.vxlan(network), names.endpoint_mac(id_), "master")
        event = {replace(row, dev="eth9"): FdbNeighEvent(bridge=names.bridge(network))}
        assert bench.cache.handle_entry_events(event, 0.0) == (
            fdb_recreation_ops(ops.PutFdb(row, FdbTarget())),
            True,
        )


def test_every_unprogrammed_endpoint_is_counted_and_reported(bench):
    del bench.world.hosts[B]
    bench.change(BLUE, RED)
    assert counts(bench) == (4, 0)
    assert [one.what.split()[1] for one in inspect(bench)["missing"]] == ["1.66", "1.67", "2.66", "2.67"]


def test_kernel_objects_of_unknown_networks_are_kept_and_not_stale(bench):
    for id_ in every(2):
        bench.world.attachments[id_] = replace(bench.world.attachments[id_], allow=("forwarding",))
    bench.compare()
    bench.world.networks.clear()
    assert (bench.change(BLUE, RED), inspect(bench)["stale"]) == ([], [])


def test_every_endpoint_that_lost_its_parent_interface_is_reported(bench):
    for id_ in every(2):
        bench.world.attachments[id_] = replace(bench.world.attachments[id_], parent="eth7", parent_index=999)
        del bench.kernel.state.links[names.veth(id_)]
    assert [one.why.startswith("its parent eth7 disappeared") for one in inspect(bench)["missing"]] == [
        True
    ] * 2


def test_deleted_host_access_devices_lose_their_cached_addresses_and_routes(bench):
    record(bench, A, 9)
    for id_ in every(9):
        bench.world.attachments[id_] = replace(bench.world.attachments[id_], netns_cookie=HOST_NETNS)
    bench.change(endpoints=ids(9))
    for devices in (
        [names.veth(id_of("1.9")), names.host(BLUE)],
        [*map(names.veth, every(9)), *map(names.host, NETWORKS)],
    ):
        todo = [*map(ops.DelLink, devices)]
        bench.kernel.apply(todo)
        bench.cache.done(todo, ())
        assert bench.cache.have == bench.kernel.state
        bench.compare()


def test_set_element_stays_while_another_network_needs_it(bench):
    bench.world.networks[LAN] = replace(OVERLAY, vni=2)
    bench.world.endpoint("twin", LAN, A, "10.1.0.9")
    bench.plug("twin")
    for network in (BLUE, RED, LAN):
        bench.change(network)
    bench.world.release("twin")
    bench.change(LAN)
    assert_settled(bench)


def test_only_container_devices_that_never_had_a_record_are_listed_as_unrecorded(bench):
    bench.kernel.plug("mhdeadbeef")
    bench.kernel.state.links["modeadbeef"] = Link("modeadbeef", "bridge", "", 1500)
    release(bench, 2)
    bench.cache.compare(bench.world.view(), copy.deepcopy(bench.kernel.state), 0.0, deletions=True)
    assert bench.cache.unrecorded_devices() == ["mhdeadbeef"]
