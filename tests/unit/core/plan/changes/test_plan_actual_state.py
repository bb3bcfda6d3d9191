"""What the cache believes and counts after events, refusals and changes by other programs."""

import copy

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes import kinds, ops
from meshd.core.plan.changes.actual_state import ActualState
from meshd.core.plan.changes.rowevents import FdbNeighEvent, fdb_recreation_ops
from meshd.core.plan.desired import desired_kernel_state, desired_state_by_network
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import (
    Addr,
    FdbKey,
    FdbTarget,
    KernelDump,
    KernelObjects,
    Link,
    NeighKey,
)
from meshd.errors import KernelError
from meshd.model import HOST_NETNS, Attachment, Network, Subnet
from tests.fake_kernel import refused
from tests.plan_world import (
    BLUE,
    BRIDGE,
    LAN,
    OVERLAY,
    RED,
    A,
    B,
    C,
    World,
    blue_on_two_hosts,
    facts,
    id_of,
    ip4,
)
from tests.unit.core.plan.changes.cachebench import Bench, assert_settled, counts, inspect, running

BR, VXLAN, VETH = names.bridge(BLUE), names.vxlan(BLUE), names.veth(id_of("web"))
MAC = names.endpoint_mac(id_of("db"))
NEIGHBOUR, STRAY = NeighKey(BR, ip4("10.1.0.66")), NeighKey(BR, ip4("10.1.0.99"))
PUT = ops.PutNeigh(NEIGHBOUR, MAC)
ROW, MOVED = FdbKey(VXLAN, MAC, "master"), FdbKey(VETH, MAC, "master")
MACVLAN = Network("red", "macvlan", (Subnet("10.9.0.0/24", "10.9.0.1"),))


def changed(bench, *endpoints, network=BLUE, **more):
    return bench.change(endpoints={network: {*map(id_of, endpoints)}}, **more)


def attach(bench, name="second", ip="10.1.0.3", network=BLUE):
    bench.world.endpoint(name, network, A, ip)
    bench.plug(name)
    return changed(bench, name, network=network, deletions=False)


def attach_host(bench, network=BLUE, ip="10.1.0.9"):
    own, far = bench.world.endpoint("self", network, A, ip), names.host(network)
    bench.world.attachments[own] = Attachment(
        "boot", HOST_NETNS, "", far, names.veth(own), far, parent="eth0"
    )
    changed(bench, "self", network=network)


def attach_to_lan(bench, name, ip):
    bench.world.networks[RED] = MACVLAN
    id_ = bench.world.endpoint(name, RED, A, ip)
    device = names.container_device(id_)
    bench.world.attachments[id_] = Attachment(
        "boot", 7, "/ns", "eth0", device, device, parent="eth0", parent_index=2
    )
    bench.kernel.state.links[device] = desired_kernel_state(bench.world.view()).links[device]
    changed(bench, name, "nobody", network=RED)
    return device


# --- events about rows ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("rows", "repairs", "suffice"),
    [
        ({NEIGHBOUR: FdbNeighEvent(gone=True)}, [PUT], True),
        ({NEIGHBOUR: FdbNeighEvent(bytes(6))}, [PUT], True),
        ({NEIGHBOUR: FdbNeighEvent(MAC)}, [], True),
        ({STRAY: FdbNeighEvent()}, [], True),
        ({STRAY: FdbNeighEvent(MAC), MOVED: FdbNeighEvent()}, [], False),
        (
            {MOVED: FdbNeighEvent(FdbTarget(), bridge=BR)},
            fdb_recreation_ops(ops.PutFdb(ROW, FdbTarget())),
            True,
        ),
        ({MOVED: FdbNeighEvent(gone=True, bridge=BR)}, [], True),
    ],
)
def test_netlink_event_triggers_a_repair_or_full_reconcile_only_when_needed(rows, repairs, suffice):
    assert running().cache.handle_entry_events(rows, 0.0) == (repairs, suffice)


def test_unwritten_entry_is_cached_when_a_netlink_event_shows_it_exists():
    bench = running()
    bench.kernel.state.neigh, bench.kernel.refuse = {STRAY: MAC}, {PUT: refused(105)}
    bench.compare(deletions=False)
    assert bench.cache.handle_entry_events({NEIGHBOUR: FdbNeighEvent(gone=True)}, 0.0) == ([], False)
    assert bench.cache.handle_entry_events(
        {NEIGHBOUR: FdbNeighEvent(MAC), STRAY: FdbNeighEvent(gone=True)}, 0.0
    ) == ([], True)
    assert (bench.cache.have.neigh, counts(bench)[1]) == ({NEIGHBOUR: MAC}, 0)


def test_event_repairs_and_reconcile_repairs_share_one_flapping_backoff():
    bench = running()
    for _ in range(4):
        bench.cache.record_entry_repairs([PUT], 0.0)
    bench.kernel.state.neigh.clear()
    assert bench.compare(now=1.0) == [PUT]
    bench.kernel.state.neigh.clear()
    assert bench.cache.handle_entry_events({NEIGHBOUR: FdbNeighEvent(gone=True)}, 2.0) == ([], True)
    assert counts(bench) == (1, 0)
    assert bench.compare(now=11.0) == []
    (finding,) = inspect(bench)["missing"]
    assert finding.why == f"not in the kernel; {kinds.FOUGHT_OVER}; retrying in 50 s"
    bench.compare(now=61.0)
    assert_settled(bench)


# --- the firewall -----------------------------------------------------------------------------


def test_firewall_tables_exist_from_the_first_network_to_the_last():
    bench = Bench(World())
    bench.compare()
    bench.world.networks[LAN] = BRIDGE
    bench.change(LAN)
    assert bench.kernel.state.firewall
    assert (bench.change(LAN), bench.cache.networks()) == ([], {LAN})
    del bench.world.networks[LAN]
    bench.change(LAN)
    assert bench.kernel.state == KernelObjects()
    assert (counts(bench), bench.cache.networks()) == ((0, 0), set())


@pytest.mark.parametrize("refusal", [[refused(1)], []], ids=["refused", "never tried"])
def test_attach_restores_missing_firewall_tables_for_all_networks(refusal):
    bench = running()
    bench.world.networks[LAN] = BRIDGE
    bench.change(LAN)
    bench.kernel.state.firewall, bench.kernel.state.elements = "", {}
    (op,), _ = bench.cache.compare(bench.world.view(), copy.deepcopy(bench.kernel.state), 0.0, deletions=True)
    for error in refusal:
        bench.cache.done([op], [(op, error)])
    attach(bench)
    assert_settled(bench)


def test_firewall_member_set_follows_host_joins_and_departures():
    bench = running()
    member = [build_element(name, ip4("192.0.2.7")) for name in ("hosts4", "members4")]
    bench.world.hosts[bytes(16)] = facts(ip4("192.0.2.7"))
    assert {*bench.change()} == {ops.PutElement(each, b"") for each in member}
    del bench.world.hosts[bytes(16)]
    assert {*bench.change()} == {ops.DelElement(each) for each in member}


def test_set_element_shared_by_two_networks_survives_removing_one():
    bench = running()
    bench.world.networks |= {RED: OVERLAY, LAN: BRIDGE}  # of one VNI, as after a partition
    bench.change(LAN)
    attach(bench, network=RED)
    bench.world.release("second")
    changed(bench, "second", network=RED)
    assert_settled(bench)


# --- comparisons ---------------------------------------------------------------------------------------------------
def test_startup_changes_do_not_count_as_repairs():
    bench = Bench(blue_on_two_hosts(), running().kernel)
    bench.kernel.state.neigh[STRAY] = MAC
    assert bench.compare() == []
    assert_settled(bench)


@pytest.mark.parametrize("harm", ["wrong row", "device gone", "device gone and stray row"])
def test_full_reconcile_caches_the_entries_found_in_the_kernel(harm):
    bench = running()
    state = bench.kernel.state
    if harm == "wrong row":
        state.fdb[ROW] = FdbTarget(local=True)
    else:
        bench.kernel.apply([ops.DelLink(VETH)])
    if "stray" in harm:
        state.fdb[FdbKey(VXLAN, b"\2" * 6, "master")] = FdbTarget()
        state.neigh[STRAY] = MAC
    bench.cache.compare(bench.world.view(), copy.deepcopy(state), 0.0, deletions=False)
    assert bench.cache.have == state


def test_discarded_entry_tables_are_cleared_before_being_freed():
    bench = running()
    view = bench.world.view()
    found, dump, parts = (
        desired_kernel_state(view),
        KernelDump(desired_kernel_state(view)),
        desired_state_by_network(view),
    )
    dump.ours.neigh[STRAY] = MAC
    tables = [bench.cache.have.fdb, found.fdb, dump.ours.neigh, parts[BLUE].kernel.fdb]
    bench.cache.compare(view, found, 0.0, deletions=True)
    bench.cache.inspect(view, parts, dump)
    assert tables == [{}] * 4


def test_deferred_deletions_count_as_stale_until_their_device_is_removed():
    bench = running()
    bench.kernel.state.elements[build_element("vnis", b"\0\0\7")] = b""
    bench.kernel.state.neigh[STRAY] = MAC
    bench.kernel.state.fdb[FdbKey(VETH, b"\2" * 6, "master")] = FdbTarget(local=True)
    bench.compare(deletions=False)
    attach(bench)
    assert (counts(bench), bench.cache.deletions_withheld) == ((0, 3), True)
    for name, stale in (("web", 2), ("second", 0)):
        bench.world.release(name)
        changed(bench, name)
        assert counts(bench) == (0, stale)


def test_detach_deletes_its_veth_but_not_a_later_device_of_the_same_name():
    bench = running()
    attach(bench)
    bench.world.release("web")
    changed(bench, "web", deletions=False)
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    bench.compare(deletions=False)
    assert_settled(bench)
    bench.plug("web")
    assert bench.compare(deletions=False) == []


def test_disabled_deletions_keep_an_old_gateway_address_but_not_an_old_local_mac():
    bench = running()
    bench.world.endpoints[id_of("web")] = replace(bench.world.endpoints[id_of("web")], mac=b"\2" * 6)
    bench.world.networks[BLUE] = replace(OVERLAY, subnets=(Subnet("10.1.0.0/20", "10.1.0.254"),))
    bench.change(BLUE, deletions=False)
    want = desired_kernel_state(bench.world.view())
    want.addrs[Addr(BR, ip4("10.1.0.1"), 20)] = None
    assert bench.kernel.state == want


# --- devices -------------------------------------------------------------------------------------------------------
def test_deleted_host_device_takes_its_address_along_although_a_dump_names_no_peer():
    device, state = names.host(BLUE), ActualState()
    dumped = KernelObjects(links={device: Link(device, "veth", alias="", mtu=1450)})
    dumped.addrs[Addr(device, ip4("10.1.0.9"), 20)] = None
    state.replace(dumped, KernelObjects())
    state.drop_devices({device})
    assert state.kernel == state.unwanted == KernelObjects()


def test_failed_operation_keeps_cached_devices_except_an_unverified_veth():
    bench = running()
    links = dict(bench.cache.have.links)
    todo = [ops.DelLink(VXLAN), ops.PutLink(replace(links[BR], mtu=1)), ops.PutLink(links.pop(VETH))]
    bench.cache.done([*todo, ops.DelLink("unknown")], [(op, refused(1)) for op in todo])
    assert bench.change(BLUE) == []
    assert (bench.cache.have.links, counts(bench)) == (links, (3, 0))


@pytest.mark.parametrize("how", ["renamed", "written beside a refusal"])
def test_deleted_ports_fdb_entry_is_removed_from_the_cache(how):
    bench = running()
    attach(bench)
    if how == "renamed":
        bench.kernel.rename(VETH, "mine0")
    else:
        bench.kernel.state.fdb, bench.kernel.state.neigh, bench.kernel.refuse = {}, {}, {PUT: refused(105)}
    bench.compare()
    bench.world.release("web")
    changed(bench, "web")
    assert bench.cache.have == bench.kernel.state


def test_failed_operation_is_retried_only_by_an_attach_to_its_network():
    bench = running()
    bench.kernel.state.neigh, bench.kernel.refuse = {}, {PUT: KernelError("row", errno=105, words="ENOBUFS")}
    bench.world.networks[LAN] = BRIDGE
    bench.compare()
    attach(bench, "other", "172.20.0.2", LAN)
    bench.world.release("other")
    changed(bench, "other", network=LAN)
    assert [one.why for one in inspect(bench)["missing"]] == [
        "not in the kernel; the kernel refused: ENOBUFS"
    ]
    assert PUT in attach(bench)


def test_unchanged_endpoint_record_causes_no_kernel_operation():
    bench = running()
    attach(bench)
    assert changed(bench, "web", "second", "db") == []


def test_only_a_recorded_endpoints_deleted_veth_counts_as_vanished():
    bench = running()
    attach(bench)
    bench.world.endpoint("lost", RED, A, "10.9.0.2")
    del bench.world.endpoints[id_of("lost")]
    bench.kernel.apply([ops.DelLink(VETH)])
    bench.kernel.rename(BR, "mine0")
    bench.compare(now=5.0)
    assert (bench.cache.local.vanished, counts(bench)[0]) == ({id_of("web"): 5.0}, 0)
    bench.world.release("web")
    changed(bench, "web")
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_endpoint_that_lost_its_parent_interface_is_orphaned_until_reattached():
    bench = Bench(World())
    del bench.kernel.state.links[attach_to_lan(bench, "job", "10.9.0.2")]
    for devices, orphans in (({2: "eth0"}, []), (None, [id_of("job")])):
        bench.cache.compare(bench.world.view(), KernelObjects(), 0.0, deletions=True, devices=devices)
        assert [*bench.cache.local.orphans] == orphans
    assert [one.why for one in inspect(bench)["missing"]] == [*bench.cache.local.orphans.values()]
    attach_to_lan(bench, "job", "10.9.0.2")
    assert bench.cache.local.orphans == {}
    assert_settled(bench)


def test_host_access_routes_follow_lan_endpoints_even_with_deletions_disabled():
    bench = Bench(World())
    attach_to_lan(bench, "one", "10.9.0.2")
    attach_host(bench, RED, "10.9.0.9")
    own = bench.world.endpoints[id_of("self")]
    bench.world.endpoints[id_of("self")] = replace(own, ips=(*own.ips, b"\xfd" * 16))
    attach_to_lan(bench, "two", "10.9.0.3")
    assert_settled(bench)
    bench.world.release("one")
    bench.world.endpoints[id_of("self")] = replace(
        bench.world.endpoints[id_of("self")], ips=(ip4("10.9.0.8"),)
    )
    changed(bench, "one", "self", network=RED, deletions=False)
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


@pytest.mark.parametrize("host", [False, True])
def test_route_localnet_is_enabled_only_while_a_port_is_published(host):
    bench = running()
    if host:
        attach_host(bench)
    for ports in (("127.0.0.1:80:80/tcp",), ()):
        bench.world.endpoints[id_of("web")] = replace(bench.world.endpoints[id_of("web")], published=ports)
        for name in ("web", "self"):
            changed(bench, name)
            assert_settled(bench)


# --- when one endpoint's rows suffice ------------------------------------------------------------------------------
def test_irrelevant_remote_endpoint_triggers_no_full_recomputation(monkeypatch):
    bench = Bench(World())
    attach_to_lan(bench, "job", "10.9.0.2")
    bench.world.networks[BLUE] = OVERLAY
    monkeypatch.delattr("meshd.core.plan.view.View.whole")
    for network in (BLUE, RED):
        bench.world.endpoint("far", network, B, "10.9.0.5")
        assert changed(bench, "far", network=network) == []


@pytest.mark.parametrize(("records", "key"), [("networks", BLUE), ("hosts", A)])
def test_endpoint_update_waits_for_missing_network_or_host_records(records, key):
    bench = running()
    record = getattr(bench.world, records).pop(key)
    bench.world.endpoint("new", BLUE, C, "10.1.0.130")
    assert changed(bench, "new", deletions=False) == []
    assert counts(bench)[0] == 1
    getattr(bench.world, records)[key] = record
    changed(bench, "new")
    assert (bench.kernel.state, counts(bench)) == (desired_kernel_state(bench.world.view()), (0, 0))


@pytest.mark.parametrize(("name", "network"), [("db", RED), ("web", BLUE)])
def test_endpoint_moved_to_another_network_or_host_loses_its_old_entries(name, network):
    bench = running()
    attach(bench)
    bench.world.endpoint(name, network, C, "10.1.0.130")
    changed(bench, name)
    assert_settled(bench)


def test_detaching_the_last_local_endpoint_removes_the_network_devices():
    bench = running()
    attach(bench)
    attach_host(bench)
    for name in ("self", "web", "second"):
        bench.world.release(name)
        changed(bench, name)
        assert bench.kernel.state.addrs == desired_kernel_state(bench.world.view()).addrs
        row = FdbKey(names.veth(id_of(name)), names.endpoint_mac(id_of(name)), "master")
        assert bench.cache.handle_entry_events({row: FdbNeighEvent(gone=True)}, 0.0) == ([], True), (
            "it is not wanted any more"
        )
    assert_settled(bench)


def test_temporarily_unknown_network_keeps_its_firewall_elements():
    bench = running()
    del bench.world.networks[BLUE]
    assert bench.change(BLUE) == []


def test_unknown_network_counts_as_missing_even_without_kernel_objects():
    bench = Bench(blue_on_two_hosts())
    del bench.world.networks[BLUE]
    bench.change(BLUE)
    assert counts(bench)[0] > len(bench.cache.failed)


@pytest.mark.parametrize(("network", "ip"), [(BLUE, "10.1.0.3"), (LAN, "172.20.0.2")])
def test_first_local_endpoint_is_programmed_in_a_mixed_update_batch(network, ip):
    bench = Bench(World())
    bench.world.networks |= {BLUE: OVERLAY, LAN: BRIDGE}
    bench.compare()
    bench.world.endpoint("first", network, A, ip)
    bench.plug("first")
    changed(bench, "first", "nobody", network=network)
    assert_settled(bench)


def test_endpoint_moved_to_another_host_does_not_keep_the_local_network_up():
    bench = running()
    attach(bench)
    bench.world.endpoint("web", BLUE, bytes(16), "10.1.0.2")  # to a host that is not known yet
    changed(bench, "web")
    bench.world.release("second")
    changed(bench, "second")
    assert bench.kernel.state == KernelObjects()


def test_existing_firewall_element_of_a_new_member_is_not_rewritten():
    bench = running()
    for name in ("hosts4", "members4"):
        bench.kernel.state.elements[build_element(name, ip4("192.0.2.7"))] = b""
    bench.compare(deletions=False)
    bench.world.hosts[bytes(16)] = facts(ip4("192.0.2.7"))
    assert (bench.change(), counts(bench)) == ([], (0, 0))
