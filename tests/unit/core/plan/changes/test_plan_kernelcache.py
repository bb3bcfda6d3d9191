"""Change by change, the kernel comes out as if everything had been worked out at once."""

import copy
from collections.abc import KeysView

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.core.plan import elements, names
from meshd.core.plan.changes import ops
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.objects import Addr, FdbKey, FdbTarget, KernelObjects, NeighKey, Route
from meshd.model import HOST_NETNS, Attachment, Network, Subnet
from tests.fake_kernel import FakeKernel, refused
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
from tests.unit.core.plan.changes.cachebench import Bench, inspect, running


def test_desired_and_actual_fdb_entries_share_memory():
    bench = running()
    bench.compare()
    (part,) = bench.cache.desired.parts.values()
    assert bench.cache.have.fdb == part.kernel.fdb
    assert {*map(id, bench.cache.have.fdb)} == {*map(id, part.kernel.fdb)}


def test_device_renamed_back_is_not_counted_as_stale():
    bench = running()
    bench.kernel.state.neigh[NeighKey(names.bridge(BLUE), ip4("10.1.0.99"))] = bytes([2] * 6)
    bench.kernel.apply([ops.RenameLink(names.bridge(BLUE), "other")])
    bench.compare(deletions=False)
    assert bench.cache.counts() == {"missing": 0, "stale": 1}


def test_remote_endpoint_change_touches_only_its_fdb_and_neighbour_entries():
    bench = running()
    id_ = bench.world.endpoint("cache", BLUE, C, "10.1.0.130")
    todo = bench.change(endpoints={BLUE: {id_}})
    assert [type(op) for op in todo] == [
        ops.PutFdb,
        ops.PutFdb,
        ops.PutNeigh,
    ]
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    bench.world.release("cache")
    todo = bench.change(endpoints={BLUE: {id_}})
    assert [type(op) for op in todo] == [
        ops.DelNeigh,
        ops.DelFdb,
        ops.DelFdb,
    ]
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_long_failed_hosts_entries_are_deleted_when_allowed_and_restored_on_return():
    bench = running()
    whole = copy.deepcopy(bench.kernel.state)
    bench.world.aged = frozenset({B})
    bench.change(BLUE, deletions=False)
    assert bench.kernel.state == whole
    assert bench.cache.deletions_withheld
    assert bench.compare() == []  # no repair: it was still owed
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    assert not bench.kernel.state.neigh
    assert bench.cache.counts() == {"missing": 0, "stale": 0}
    bench.change(endpoints={BLUE: {id_of("db")}})  # its record is told anew meanwhile
    assert not bench.kernel.state.neigh
    bench.world.aged = frozenset()
    bench.change(BLUE)
    assert bench.kernel.state == whole


@pytest.mark.parametrize("device", ["mo11111111", "mv11111111", names.veth(id_of("web"))])
def test_renamed_device_is_renamed_back_and_keeps_its_entries(device):
    bench = running()
    bench.kernel.rename(device, "mine0")
    (finding,) = inspect(bench)["missing"]
    assert (finding.what, finding.why) == (f"dev {device}", "is named mine0")
    assert bench.compare() == [ops.RenameLink("mine0", device)]
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    assert bench.cache.have == bench.kernel.state
    assert bench.cache.local.vanished == {}


def test_devices_of_an_unknown_network_stay_firewalled_after_a_restart():
    """The tables are made anew at each start, with what is wanted alone."""
    bench = running()
    del bench.world.networks[BLUE]
    links, bench.kernel.state.firewall = bench.kernel.state.links, "another version's"
    bench.kernel.state.elements = {}
    bench = Bench(bench.world, bench.kernel)
    for _ in range(2):
        bench.compare()
        assert bench.kernel.state.links == links
        said = {element.set for element in bench.kernel.state.elements}
        assert said == {
            "bridges",
            "ways",
            "same",
            "internal",
            "vnis",
            "hosts4",
            "ports",
            "macs",
            "ips4",
            "targets4",
            "members4",
        }
    assert bench.compare() == []
    found = inspect(bench)
    assert [(sort, one.object) for sort in found for one in found[sort]] == [("missing", "network")]


def test_two_renamed_devices_both_regain_their_names():
    bench = running()
    bench.kernel.rename("mo11111111", "mine0")
    bench.kernel.rename("mv11111111", "mine1")
    bench.compare()
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_lan_network_needs_only_the_devices_of_local_endpoints(driver):
    bench = running()
    bench.world.networks[RED] = Network("red", driver, (Subnet("10.9.0.0/24", "10.9.0.1"),))
    id_ = bench.world.endpoint("job", RED, A, "10.9.0.2")
    name = bench.world.attachments[id_].host_if
    bench.kernel.state.links[name] = desired_kernel_state(bench.world.view()).links[name]
    assert bench.change(RED, endpoints={RED: {id_}}) == [], (
        "attach made the device; nothing else is to be done"
    )
    away = bench.world.endpoint("away", RED, C, "10.9.0.3")
    assert bench.change(endpoints={RED: {away}}) == []
    bench.world.release("job")
    assert bench.change(endpoints={RED: {id_}}, deletions=False) == [ops.DelLink(name)]


def test_renamed_macvlan_device_is_renamed_back_not_treated_as_vanished():
    bench = running()
    bench.world.networks[RED] = Network("red", "macvlan", (Subnet("10.9.0.0/24", "10.9.0.1"),))
    id_ = bench.world.endpoint("job", RED, A, "10.9.0.2")
    name = names.container_device(id_)
    bench.world.attachments[id_] = Attachment("boot", 7, "/ns", "eth0", name, name)
    bench.kernel.state.links[name] = desired_kernel_state(bench.world.view()).links[name]
    bench.compare()
    bench.kernel.rename(name, "mine0")
    assert bench.compare() == [ops.RenameLink("mine0", name)]
    assert bench.cache.local.vanished == {}
    assert bench.cache.have == bench.kernel.state == desired_kernel_state(bench.world.view())


def test_remote_endpoint_of_a_locally_unused_network_needs_no_kernel_change():
    bench = running()
    bench.world.networks[RED] = OVERLAY
    id_ = bench.world.endpoint("far", RED, B, "10.1.0.5")
    assert bench.change(endpoints={RED: {id_}}) == []


def test_peer_address_change_updates_only_its_fdb_entry_and_firewall_element():
    bench = running()
    bench.world.hosts[B] = facts(ip4("198.51.100.2"))
    changes = bench.change(BLUE)
    row = FdbKey("mv11111111", names.endpoint_mac(id_of("db")), "self")
    new, old = (
        [elements.build_element(name, ip4(ip)) for name in ("members4", "hosts4")]
        for ip in ("198.51.100.2", "192.0.2.2")
    )
    assert {*changes[:2]} == {ops.PutElement(each, b"") for each in new}
    assert changes[2] == ops.RetargetFdb(row, FdbTarget(dst=ip4("198.51.100.2")))
    assert {*changes[3:]} == {ops.DelElement(each) for each in old}


def test_network_devices_exist_from_the_first_local_endpoint_to_the_last():
    bench = Bench(blue_on_two_hosts())
    bench.world.release("web")
    bench.compare()
    assert bench.kernel.state == KernelObjects()
    id_ = bench.world.endpoint("web", BLUE, A, "10.1.0.2")
    bench.plug("web")
    bench.change(endpoints={BLUE: {id_}}, deletions=False)
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    bench.world.release("web")
    bench.change(endpoints={BLUE: {id_}}, deletions=False)
    assert not bench.kernel.state.links
    assert not bench.kernel.state.fdb
    bench.compare(deletions=True)  # the tables wait
    assert bench.kernel.state == KernelObjects()


def test_removed_remote_endpoints_entries_stay_until_deletions_are_enabled():
    bench = running()
    before = copy.deepcopy(bench.kernel.state)
    bench.world.release("db")
    assert bench.change(endpoints={BLUE: {id_of("db")}}, deletions=False) == []
    assert bench.change(BLUE, deletions=False) == []
    assert bench.cache.deletions_withheld
    assert bench.compare(deletions=False) == []
    assert bench.kernel.state == before
    assert bench.cache.counts()["stale"] == 3
    bench.compare(deletions=True)
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    assert not bench.cache.deletions_withheld


def test_entries_pending_deletion_stop_being_stale_when_their_endpoint_returns():
    bench = running()
    there = bench.world.endpoints[id_of("db")]
    bench.world.release("db")
    bench.change(endpoints={BLUE: {id_of("db")}}, deletions=False)
    assert bench.cache.counts()["stale"] == 3
    bench.world.endpoints[id_of("db")] = there
    bench.change(endpoints={BLUE: {id_of("db")}}, deletions=False)
    assert bench.cache.counts() == {"missing": 0, "stale": 0}


def test_restart_with_lost_state_deletes_no_kernel_objects():
    state = running().kernel.state
    bench = Bench(World(), FakeKernel(state))
    before = copy.deepcopy(state)
    bench.compare(deletions=False)
    bench.change(BLUE, deletions=False)
    assert bench.kernel.state == before


def test_restart_with_intact_state_changes_no_kernel_objects():
    first = running()
    second = Bench(first.world, first.kernel)
    second.kernel.log.clear()
    assert second.compare(deletions=True) == []
    assert second.kernel.log == [[]]


@pytest.mark.parametrize("lose", ["network", "own host"])
def test_network_with_missing_records_keeps_its_kernel_state(lose):
    bench = running()
    before = copy.deepcopy(bench.kernel.state)
    if lose == "network":
        del bench.world.networks[BLUE]
    else:
        del bench.world.hosts[A]
    bench.change(BLUE)
    bench.compare()
    assert {name: getattr(bench.kernel.state, name) for name in ("links", "addrs", "fdb", "neigh")} == {
        name: getattr(before, name) for name in ("links", "addrs", "fdb", "neigh")
    }
    assert bench.cache.counts()["missing"] == 1


def test_external_damage_counts_as_a_repair_but_a_missed_update_does_not():
    bench = running()
    gone = NeighKey("mo11111111", ip4("10.1.0.66"))
    del bench.kernel.state.neigh[gone]
    bench.world.endpoint("cache", BLUE, C, "10.1.0.130")  # its ``changed`` got lost
    assert bench.compare() == [ops.PutNeigh(gone, names.endpoint_mac(id_of("db")))]
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_unexpected_neighbour_entry_with_our_mark_is_deleted():
    bench = running()
    key = NeighKey("mo11111111", ip4("10.1.0.99"))
    bench.kernel.state.neigh[key] = bytes(6)
    assert bench.compare() == [ops.DelNeigh(key)]


def test_refused_operation_is_reported_and_retried_only_by_a_full_reconcile():
    bench = Bench(blue_on_two_hosts())
    bench.plug("web")
    row = NeighKey("mo11111111", ip4("10.1.0.66"))
    op = ops.PutNeigh(row, names.endpoint_mac(id_of("db")))
    bench.kernel.refuse = {op: refused(105)}
    bench.compare()
    assert list(bench.cache.failed) == [op]
    assert bench.cache.counts() == {"missing": 1, "stale": 0}
    (finding,) = inspect(bench)["missing"]
    assert finding.why == "not in the kernel; the kernel refused: ENOBUFS"
    assert bench.change(BLUE) == []
    assert bench.compare() == []  # refused again: not a repair
    bench.kernel.refuse = {}
    assert bench.compare() == []
    assert bench.cache.failed == {}
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_vanished_veth_is_timestamped_until_it_is_recreated():
    bench = running()
    bench.kernel.state.links.pop(names.veth(id_of("web")))
    bench.compare(now=10.0)
    bench.compare(now=20.0)
    assert bench.cache.local.vanished == {id_of("web"): 10.0}
    assert bench.change(BLUE) == []
    bench.plug("web")
    bench.change(endpoints={BLUE: {id_of("web")}})  # attach says: the link is made anew
    assert bench.cache.local.vanished == {}
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_vanished_veth_is_forgotten_after_its_endpoints_release():
    bench = running()
    bench.kernel.state.links.pop(names.veth(id_of("web")))
    bench.compare()
    assert bench.cache.local.vanished
    bench.world.release("web")
    bench.change(endpoints={BLUE: {id_of("web")}})
    assert not bench.cache.local.vanished


def test_missing_veth_fails_once_and_is_configured_when_it_appears():
    bench = running()
    id_ = bench.world.endpoint("new", BLUE, A, "10.1.0.3")
    bench.change(BLUE)
    assert {type(op) for op in bench.cache.failed} == {ops.PutLink, ops.PutFdb}
    assert bench.change(BLUE) == []
    bench.plug("new")
    bench.change(endpoints={BLUE: {id_}})
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    assert bench.cache.failed == {}


def test_removing_an_endpoint_clears_its_failed_operations():
    bench = running()
    id_ = bench.world.endpoint("new", BLUE, A, "10.1.0.3")
    bench.change(endpoints={BLUE: {id_}})
    assert {type(op) for op in bench.cache.failed} == {ops.PutLink, ops.PutFdb}
    bench.world.release("new")
    bench.change(endpoints={BLUE: {id_}})
    assert bench.cache.counts() == {"missing": 0, "stale": 0}
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_attach_retries_the_failed_operations_of_its_network():
    bench = Bench(blue_on_two_hosts())
    bench.plug("web")
    vxlan = desired_kernel_state(bench.world.view()).links["mv11111111"]
    bench.kernel.refuse = {ops.PutLink(vxlan): refused(98)}
    bench.compare()
    assert ops.PutLink(vxlan) in bench.cache.failed
    assert bench.change(BLUE) == []
    bench.kernel.refuse = {}
    id_ = bench.world.endpoint("second", BLUE, A, "10.1.0.3")
    bench.plug("second")
    bench.change(endpoints={BLUE: {id_}})
    assert bench.cache.failed == {}
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_endpoint_on_an_unknown_host_is_reported_as_missing():
    bench = running()
    del bench.world.hosts[B]
    bench.compare()
    (finding,) = inspect(bench)["missing"]
    assert finding.object == "endpoint"
    assert "host unknown yet" in finding.why


@pytest.mark.parametrize("goes", [0, 1])
def test_remaining_endpoint_gets_the_entries_when_an_address_conflict_ends(goes):
    bench = running()
    rival = bench.world.endpoint("rival", BLUE, C, "10.1.0.66")
    bench.change(endpoints={BLUE: {rival}})
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    names_ = sorted(["db", "rival"], key=id_of)
    bench.world.release(names_[goes])
    bench.change(endpoints={BLUE: {id_of(names_[goes])}})
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    left = names.endpoint_mac(id_of(names_[1 - goes]))
    assert bench.kernel.state.neigh == {NeighKey("mo11111111", ip4("10.1.0.66")): left}


def test_recreated_network_keeps_remote_entries_while_deletions_are_disabled():
    bench = running()
    web = bench.world.endpoints[id_of("web")]
    bench.world.release("web")
    bench.change(endpoints={BLUE: {id_of("web")}}, deletions=False)
    assert not bench.kernel.state.links
    bench.world.endpoint("web", BLUE, A, *web.ips)
    bench.plug("web")
    bench.change(endpoints={BLUE: {id_of("web")}}, deletions=False)
    bench.world.release("db")
    bench.change(endpoints={BLUE: {id_of("db")}}, deletions=False)
    assert NeighKey("mo11111111", ip4("10.1.0.66")) in bench.kernel.state.neigh


def test_host_access_veth_pair_is_created_and_deleted_with_its_endpoint():
    world = blue_on_two_hosts()
    world.networks[BLUE] = msgspec.structs.replace(OVERLAY, host_access=True)
    bench = Bench(world)
    bench.plug("web")
    bench.compare()
    own = world.endpoint("self", BLUE, A, "10.1.0.9")
    far = names.host(BLUE)
    world.attachments[own] = Attachment("boot", HOST_NETNS, "", far, names.veth(own), far)
    bench.change(endpoints={BLUE: {own}})
    state = bench.kernel.state
    assert state == desired_kernel_state(world.view())
    assert {addr for addr in state.addrs if addr.dev == far} == {Addr(far, ip4("10.1.0.9"), 20)}
    assert {addr for addr in state.addrs if addr.dev != far} == {
        Addr(names.bridge(BLUE), ip4("10.1.0.1"), 32)
    }
    both = [name.encode() for name in (far, names.bridge(BLUE))]
    assert {elements.build_element("bridges", name) for name in both} <= state.elements.keys()
    assert {elements.build_element("same", a, b) for a in both for b in both} <= state.elements.keys()
    assert (
        elements.build_element("ports", names.veth(own).encode()) not in state.elements
    )  # it forwards what others send
    assert elements.build_element("own", names.veth(own).encode()) in state.elements
    del state.links[far], state.links[names.veth(own)]
    state.addrs = {addr: None for addr in state.addrs if addr.dev != far}
    state.fdb = {key: target for key, target in state.fdb.items() if key.dev != names.veth(own)}
    assert bench.compare()
    assert bench.cache.local.vanished == {}
    assert state == desired_kernel_state(world.view())
    world.release("self")
    bench.change(endpoints={BLUE: {own}}, deletions=False)
    assert not {far, names.veth(own)} & state.links.keys()
    world.release("web")
    bench.change(BLUE, deletions=True)
    assert state == desired_kernel_state(world.view())


def test_loopback_port_enables_route_localnet_on_bridge_and_host_access_device():
    world = blue_on_two_hosts()
    web = id_of("web")
    world.endpoints[web] = msgspec.structs.replace(world.endpoints[web], published=("127.0.0.1:8080:80/tcp",))
    assert desired_kernel_state(world.view()).links[names.bridge(BLUE)].localnet
    own, far = world.endpoint("self", BLUE, A, "10.1.0.9"), names.host(BLUE)
    world.attachments[own] = Attachment("boot", HOST_NETNS, "", far, names.veth(own), far)
    links = desired_kernel_state(world.view()).links
    assert {name for name, link in links.items() if link.localnet} == {far, names.bridge(BLUE)}


def test_host_access_device_gets_a_route_to_an_added_subnet():
    bench = running()
    own, far = bench.world.endpoint("self", BLUE, A, "10.1.0.9"), names.host(BLUE)
    bench.world.attachments[own] = Attachment("boot", HOST_NETNS, "", far, names.veth(own), far)
    bench.change(endpoints={BLUE: {own}})
    assert bench.kernel.state.routes == {}
    more = (
        Subnet("10.9.0.0/24", "10.9.0.1"),
        Subnet("fd09::/64", "fd09::1"),
    )  # the host has no v6 address there
    network = bench.world.networks[BLUE]
    bench.world.networks[BLUE] = msgspec.structs.replace(network, subnets=(*network.subnets, *more))
    bench.change(BLUE)
    assert bench.kernel.state.routes.keys() == {Route(far, ip4("10.9.0.0"), ip4("10.1.0.9"), 24)}
    plugged = bench.world.attachments[own]
    bench.world.release("self")
    bench.change(endpoints={BLUE: {own}})
    assert bench.kernel.state.routes == {}
    bench.world.attachments[bench.world.endpoint("self", BLUE, A, "10.1.0.9")] = plugged
    bench.change(endpoints={BLUE: {own}})
    assert bench.kernel.state == desired_kernel_state(bench.world.view()), (
        "a device made anew gets all that was on it"
    )


def test_new_hosts_first_endpoint_also_adds_the_host_to_the_firewall():
    bench = running()
    host = bytes([0xFF]) * len(B)
    bench.world.hosts[host] = facts(ip4("192.0.2.77"))
    bench.world.endpoint("new", BLUE, host, "10.1.0.77")
    todo = bench.change(endpoints={BLUE: {id_of("new")}})
    assert ops.PutElement(elements.build_element("members4", ip4("192.0.2.77")), b"") in todo
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


def test_stray_set_element_counts_as_stale_until_deletions_are_enabled():
    bench = running()
    stray = elements.build_element("vnis", b"\0\0\x07")
    bench.kernel.state.elements[stray] = b""
    bench.compare(deletions=False)
    assert bench.cache.deletions_withheld
    assert bench.cache.counts()["stale"] == 1
    bench.compare()
    assert stray not in bench.kernel.state.elements
    assert bench.cache.counts()["stale"] == 0


# --- property ---------------------------------------------------------------------------------------------------
NETWORKS = {BLUE: OVERLAY, RED: msgspec.structs.replace(OVERLAY, broadcast=True), LAN: BRIDGE}
IPS = ["10.1.0.5", "10.1.0.6", "10.1.0.7"]
STEPS = st.one_of(
    st.tuples(
        st.just("endpoint"),
        st.sampled_from("abcd"),
        st.sampled_from(sorted(NETWORKS)),
        st.sampled_from([A, B, C]),
        st.sampled_from(IPS),
    ),
    st.tuples(st.just("release"), st.sampled_from(["a", "b", "c", "d", f"self{BLUE[0]}", f"self{RED[0]}"])),
    st.tuples(st.just("publish"), st.sampled_from("abcd"), st.booleans()),
    st.tuples(st.just("self"), st.sampled_from([BLUE, RED])),
    st.tuples(st.just("host"), st.sampled_from([B, C]), st.sampled_from([None, "192.0.2.8", "192.0.2.1"])),
    st.tuples(st.just("network"), st.sampled_from(sorted(NETWORKS)), st.booleans()),
    st.tuples(st.just("compare")),
)


def take(bench, step, networks, endpoints):
    """Do a step to the world and say which changes a daemon would announce."""
    world = bench.world
    match step:
        case ("endpoint", name, network, host, ip):
            if network == LAN and host != A:
                return
            if network not in world.networks:
                return  # what then stays as it is has a test of its own
            before = world.endpoints.get(id_of(name))
            if before is None and names.veth(id_of(name)) in bench.kernel.state.links:
                return  # its old link is still to be deleted, and no id is given twice
            if before is not None:
                endpoints.setdefault(before.network, set()).add(id_of(name))
            moved_in = before is None or before.network != network or before.host != A
            world.endpoint(name, network, host, ip)
            if host == A and moved_in:
                bench.plug(name)
            endpoints.setdefault(network, set()).add(id_of(name))
        case ("publish", name, there) if id_of(name) in world.endpoints:
            before = world.endpoints[id_of(name)]
            ports = (f"127.0.0.1:{ord(name)}:80/tcp",) if there else ()
            world.endpoints[id_of(name)] = msgspec.structs.replace(before, published=ports)
            endpoints.setdefault(before.network, set()).add(id_of(name))
        case ("self", network) if network in world.networks:  # the host's own endpoint there
            own, far = f"self{network[0]}", names.host(network)
            world.endpoint(own, network, A, f"10.1.0.{network[0]}")
            veth = names.veth(id_of(own))
            world.attachments[id_of(own)] = Attachment("boot", HOST_NETNS, "", far, veth, far)
            endpoints.setdefault(network, set()).add(id_of(own))
        case ("release", name):
            before = world.endpoints.get(id_of(name))
            world.release(name)
            if before is not None:
                endpoints.setdefault(before.network, set()).add(id_of(name))
        case ("host", host, vtep):
            world.hosts.pop(host, None)
            if vtep:
                world.hosts[host] = facts(ip4(vtep))
            networks |= set(NETWORKS)
        case ("network", network, there):
            in_use = any(endpoint.network == network for endpoint in world.endpoints.values())
            if there:
                world.networks[network] = NETWORKS[network]
            elif not in_use:
                world.networks.pop(network, None)
            networks.add(network)
    for name in [name for name, link in bench.kernel.state.links.items() if link.alias == ""]:
        if all(attachment.host_if != name for attachment in world.attachments.values()):
            del bench.kernel.state.links[name]  # gone again before anybody saw it: attach rolls back
            for key in [key for key in bench.kernel.state.fdb if key.dev == name]:
                del bench.kernel.state.fdb[key]


def compared(kernel):
    """What of a kernel is compared: ``narrow`` is only where it is wanted."""
    links = {name: msgspec.structs.replace(link, narrow=False) for name, link in kernel.links.items()}
    return msgspec.structs.replace(kernel, links=links)


@settings(max_examples=2 * settings().max_examples)
@given(st.lists(st.tuples(STEPS, st.booleans()), min_size=5, max_size=40))
def test_random_incremental_updates_match_a_full_recomputation(steps):
    world = World()
    world.networks.update(NETWORKS)
    bench = Bench(world)
    bench.compare()
    networks, endpoints = set(), {}
    for step, flush in [*steps, (("none",), True)]:
        take(bench, step, networks, endpoints)
        if flush:
            bench.change(*networks, endpoints=endpoints)
            networks, endpoints = set(), {}
            assert bench.cache.failed == {}
            assert compared(bench.kernel.state) == compared(desired_kernel_state(world.view()))
            if step[0] == "compare":
                assert bench.compare() == []  # the kernel cache was right about everything
    assert bench.compare() == []
    assert compared(bench.kernel.state) == compared(desired_kernel_state(world.view()))
    assert all(
        target != FdbTarget() or key.where == "master" for key, target in bench.kernel.state.fdb.items()
    )


class Counted(dict):
    """A mapping that counts what is read of it. Iterating counts every entry."""

    def __init__(self, *args):
        super().__init__(*args)
        self.visited = 0

    def __getitem__(self, key):
        self.visited += 1
        return super().__getitem__(key)

    def get(self, key, default=None):
        self.visited += 1
        return super().get(key, default)

    def __iter__(self):
        self.visited += len(self)
        return super().__iter__()

    def items(self):
        self.visited += len(self)
        return super().items()

    def values(self):
        self.visited += len(self)
        return super().values()

    def keys(self):
        return KeysView(self)  # counts as iterating does, where it is iterated over

    def copy(self):
        self.visited += len(self)
        return Counted(self)


def cost_of_one(size):
    """Ops and visited endpoints and rows when one remote endpoint comes and goes among ``size``."""
    bench = running()
    for number in range(size):
        bench.world.endpoint(f"many{number}", BLUE, B, bytes((10, 1, 1 + number // 250, 1 + number % 250)))
    bench.compare()
    bench.world.endpoints = endpoints = Counted(bench.world.endpoints)
    have, part = bench.cache.have, bench.cache.desired.parts[BLUE]
    have.fdb, have.neigh = Counted(have.fdb), Counted(have.neigh)
    part.kernel.fdb, part.kernel.neigh = Counted(part.kernel.fdb), Counted(part.kernel.neigh)
    part.claims, part.remote = Counted(part.claims), Counted(part.remote)
    counted = (endpoints, have.fdb, have.neigh, part.kernel.fdb, part.kernel.neigh, part.claims, part.remote)
    costs = []
    for there in (True, False):
        id_ = id_of("one")
        if there:
            bench.world.endpoint("one", BLUE, C, "10.1.15.1")
        else:
            bench.world.release("one")
        for mapping in counted:
            mapping.visited = 0
        view = bench.world.view().narrow({id_})
        todo = bench.cache.change(view, set(), {BLUE: {id_}}, deletions=True)
        bench.cache.done(todo, bench.kernel.apply(todo))
        bench.cache.counts()
        costs.append((len(todo), [mapping.visited for mapping in counted]))
    return costs


def test_remote_endpoint_update_cost_is_independent_of_network_size():
    few, many = cost_of_one(10), cost_of_one(2000)
    assert few == many
    assert [ops_ for ops_, _ in many] == [3, 3]  # two FDB rows, a neighbour
    assert all(sum(visited) < 100 for _, visited in many)


def test_veth_recreated_between_updates_is_fully_reconfigured():
    bench = running()
    bench.world.release("web")
    bench.world.endpoint("web", BLUE, A, "10.1.0.2")  # by the same address it is the same endpoint again
    bench.plug("web")
    for key in [key for key in bench.kernel.state.fdb if key.dev == names.veth(id_of("web"))]:
        del bench.kernel.state.fdb[key]
    bench.change(endpoints={BLUE: {id_of("web")}})
    assert bench.kernel.state == desired_kernel_state(bench.world.view())


@pytest.mark.parametrize("here", [A, C])
def test_only_one_of_two_new_endpoints_with_the_same_address_is_programmed(here):
    for first, second in (("x", "y"), ("y", "x")):
        bench = running()
        bench.world.endpoint(first, BLUE, here, "10.1.0.9")
        bench.world.endpoint(second, BLUE, B, "10.1.0.9")
        if here == A:
            bench.plug(first)
        bench.change(endpoints={BLUE: {id_of(first), id_of(second)}})
        assert bench.kernel.state == desired_kernel_state(bench.world.view())


def cost_of_one_here(remotes, locals_):
    """Ops and visited endpoints and rows when one more local endpoint comes and goes, and which devices there are."""
    bench = running()
    for number in range(remotes):
        bench.world.endpoint(f"many{number}", BLUE, B, bytes((10, 1, 1 + number // 250, 1 + number % 250)))
    for number in range(locals_):
        bench.world.endpoint(f"local{number}", BLUE, A, bytes((10, 1, 12 + number // 250, 1 + number % 250)))
        bench.plug(f"local{number}")
    bench.compare()
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    have, part = bench.cache.have, bench.cache.desired.parts[BLUE]
    for kernel in (have, part.kernel):
        for of in ("links", "fdb", "neigh", "elements"):
            setattr(kernel, of, Counted(getattr(kernel, of)))
    part.claims, part.remote, part.local_objects = map(
        Counted, (part.claims, part.remote, part.local_objects)
    )
    part.local, bench.cache.local.attachments = Counted(part.local), Counted(bench.cache.local.attachments)
    kernels_ = [
        getattr(kernel, of) for kernel in (have, part.kernel) for of in ("links", "fdb", "neigh", "elements")
    ]
    bench.world.endpoints = Counted(bench.world.endpoints)
    bench.world.attachments = Counted(bench.world.attachments)
    counted = [
        *kernels_,
        part.claims,
        part.remote,
        part.local_objects,
        part.local,
        bench.cache.local.attachments,
    ]
    counted += [bench.world.endpoints, bench.world.attachments]
    costs = []
    for there in (True, False):
        id_ = id_of("one")
        if there:
            bench.world.endpoint("one", BLUE, A, "10.1.15.1")
            bench.plug("one")
        else:
            bench.world.release("one")
        for mapping in counted:
            mapping.visited = 0
        view = bench.world.view().narrow({id_})
        todo = bench.cache.change(view, set(), {BLUE: {id_}}, deletions=True)
        bench.cache.done(todo, bench.kernel.apply(todo))
        costs.append((len(todo), [m.visited for m in counted]))
        assert bench.cache.desired.parts[BLUE] is part, "the network was not worked out anew"
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
    return costs


def test_local_endpoint_update_cost_is_independent_of_endpoint_count():
    few = cost_of_one_here(10, 10)
    assert few == cost_of_one_here(1500, 10) == cost_of_one_here(10, 300)
    assert all(sum(visited) < 150 for _, visited in few)


def test_update_cost_is_independent_of_endpoints_on_unknown_hosts():
    visited = []
    for size in (10, 2000):
        bench, unknown = running(), b"?" * 16
        many = {
            bench.world.endpoint(f"m{n}", BLUE, unknown, bytes((10, 1, 1 + n // 250, n % 250)))
            for n in range(size)
        }
        bench.change(endpoints={BLUE: many})
        part = bench.cache.desired.parts[BLUE]
        part.omitted = Counted(part.omitted)
        bench.change(endpoints={BLUE: {bench.world.endpoint("one", BLUE, B, "10.1.15.1")}})
        visited.append(part.omitted.visited)
    assert visited[0] == visited[1] < 10


def test_partial_snapshot_suffices_to_resolve_an_address_conflict():
    bench = running()
    bench.world.endpoint("rival", BLUE, C, "10.1.0.66")  # db's address: who keeps it depends on all
    id_ = id_of("rival")
    todo = bench.cache.change(bench.world.view().narrow({id_}), set(), {BLUE: {id_}}, deletions=True)
    bench.cache.done(todo, bench.kernel.apply(todo))
    assert bench.kernel.state == desired_kernel_state(bench.world.view())
