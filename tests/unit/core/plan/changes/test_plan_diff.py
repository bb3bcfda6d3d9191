"""The difference of two kernels: carried out, it makes them equal; and in which order, and in which words."""

import copy

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.core.plan import names
from meshd.core.plan.changes import ops
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.findings import list_kernel_differences
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import (
    Addr,
    BridgePortFlags,
    FdbKey,
    FdbTarget,
    Finding,
    KernelDump,
    KernelObjects,
    Link,
    NeighKey,
    Route,
    VxlanDeviceSettings,
)
from tests.fake_kernel import FakeKernel
from tests.plan_world import BLUE, A, blue_on_two_hosts, id_of

BRIDGE, VXLAN = "mo11111111", "mv11111111"
VETH = "mh" + id_of("web").hex()[:8]


def wanted():
    return desired_kernel_state(blue_on_two_hosts().view())


def plugged(kernel=None):
    """A fresh namespace, but for the link that attach made."""
    fake = FakeKernel(kernel)
    if kernel is None:
        fake.plug(VETH)
    return fake


def kinds(todo):
    return [type(op).__name__ for op in todo]


def test_creation_order_is_firewall_devices_addresses_fdb_then_neighbours():
    todo = diff(wanted(), plugged().state, deletions=True)
    assert kinds(todo) == [
        "SetFirewall",  # before the devices that it guards
        "PutLink",  # bridge
        "PutLink",  # vxlan
        "PutLink",  # veth: adjusted
        "PutAddr",
        "PutFdb",  # self
        "PutFdb",  # master, local
        "PutFdb",  # master
        "PutNeigh",
    ]
    todo = todo[1:]
    assert [op.link.kind for op in todo[:3]] == ["bridge", "vxlan", "veth"]
    assert [op.key.where for op in todo[4:7]] == ["self", "master", "master"]


@pytest.mark.parametrize("deletions", [False, True])
def test_address_that_changes_its_prefix_stays_on_the_device_and_keeps_its_routes(deletions):
    v4, v6 = bytes([10, 1, 0, 1]), b"\xfd" + bytes(14) + b"\1"
    route = Route(BRIDGE, v6[:15] + b"\0", v6, 64, 255)

    def bridge(bits4, bits6):
        return KernelObjects(
            addrs=dict.fromkeys([Addr(BRIDGE, v4, bits4), Addr(BRIDGE, v6, bits6)]), routes={route: None}
        )

    assert diff(bridge(24, 64), bridge(32, 128), deletions=deletions) == [
        ops.DelAddr(Addr(BRIDGE, v6, 128)),
        ops.PutAddr(Addr(BRIDGE, v4, 24)),
        ops.PutAddr(Addr(BRIDGE, v6, 64)),
        ops.PutRoute(route),
        ops.DelAddr(Addr(BRIDGE, v4, 32)),
    ]


def test_lan_bridge_is_deleted_only_on_explicit_removal():
    """The host's own addresses may be on it."""
    have = KernelObjects()
    have.links["br0"] = Link("br0", "bridge", names.lan_bridge_alias("deadbeef", bytes(16)), mtu=1500)
    assert (
        diff(KernelObjects(), have, deletions=True)
        == diff(KernelObjects(), have, deletions=True, gone=KernelObjects())
        == []
    )
    assert diff(KernelObjects(), have, deletions=True, gone=have) == [ops.DelLink("br0")]


def test_stale_device_cleanup_keeps_all_lan_bridges():
    lan = names.lan_bridge_alias("deadbeef", bytes(16))
    marks = {"mo1": "", "br0": lan, "br1": lan, "mo2": ""}
    have = KernelObjects({name: Link(name, "bridge", mark, 0) for name, mark in marks.items()})
    assert diff(KernelObjects(), have, deletions=True) == [ops.DelLink("mo1"), ops.DelLink("mo2")]


def test_bridge_is_created_first_and_container_devices_are_skipped():
    inside = Link("a", "macvlan", "1", 0)
    made = [Link("d", "bridge", "", 0), Link("c", "vxlan", "", 0), Link("b", "macvlan", "", 0, parent="eth0")]
    want = KernelObjects({link.name: link for link in (Link("e", "veth", "", 0), inside, *made[::-1])})
    assert diff(want, KernelObjects({"a": inside}), deletions=True) == [*map(ops.PutLink, made)]


def test_remote_endpoints_neighbour_entry_is_deleted_before_its_fdb_entries():
    full, left = wanted(), blue_on_two_hosts()
    left.release("db")
    todo = diff(desired_kernel_state(left.view()), full, deletions=True)
    assert kinds(todo) == ["DelNeigh", "DelFdb", "DelFdb"]
    assert [op.key.where for op in todo[1:3]] == ["master", "self"]


def test_kernel_additions_precede_deletions():
    other = blue_on_two_hosts()
    other.release("db")
    other.endpoint("cache", next(iter(other.networks)), bytes([0xC3]) * 16, "10.1.0.130")
    done = kinds(diff(desired_kernel_state(other.view()), wanted(), deletions=True))
    assert max(i for i, name in enumerate(done) if name.startswith("Put")) < min(
        i for i, name in enumerate(done) if name.startswith("Del")
    )


def test_entries_of_a_deleted_device_are_not_deleted_individually():
    assert kinds(diff(KernelObjects(), wanted(), deletions=True)) == [
        "DelLink",  # veth
        "DelLink",  # vxlan
        "DelLink",  # bridge
        "SetFirewall",  # after the devices that it guards
    ]


def test_firewall_elements_are_added_before_a_port_and_deleted_after_it():
    before, world = wanted(), blue_on_two_hosts()
    new = names.veth(world.endpoint("new", BLUE, A, "10.1.0.3"))
    after = desired_kernel_state(world.view())
    fake = plugged(copy.deepcopy(before))
    fake.plug(new)
    coming = diff(after, fake.state, deletions=True)
    assert [op.link.name for op in coming if isinstance(op, ops.PutLink)] == [new]
    assert kinds(coming)[-2:] == ["PutLink", "PutFdb"]
    assert set(kinds(coming)[:-2]) == {"PutElement"}
    going = diff(before, after, deletions=True)
    assert going[0] == ops.DelLink(new)
    assert set(kinds(going)[1:]) == {"DelElement"}


def test_stale_objects_are_kept_while_deletions_are_disabled():
    assert diff(KernelObjects(), wanted(), deletions=False) == []


def test_explicitly_removed_objects_are_deleted_even_with_deletions_disabled():
    full = wanted()
    gone = KernelObjects(links={VETH: full.links[VETH]})
    assert diff(KernelObjects(), full, deletions=False, gone=gone) == [ops.DelLink(VETH)]
    assert diff(full, full, deletions=False, gone=gone) == []


def test_fdb_entry_with_the_wrong_vtep_is_moved():
    full, had = wanted(), wanted()
    ((key, target),) = [(key, target) for key, target in full.fdb.items() if target.dst]
    had.fdb[key] = FdbTarget(dst=bytes([192, 0, 2, 9]))
    assert diff(full, had, deletions=True) == [ops.RetargetFdb(key, target)]


def test_missing_veth_is_not_created_and_gets_no_fdb_entry():
    todo = diff(wanted(), KernelObjects(), deletions=True)
    assert VETH not in {op.link.name for op in todo if isinstance(op, ops.PutLink)}
    assert VETH not in {op.key.dev for op in todo if isinstance(op, ops.PutFdb)}


def spoiled(name, **fields):
    kernel = wanted()
    kernel.links[name] = msgspec.structs.replace(kernel.links[name], **fields)
    return kernel


@pytest.mark.parametrize(
    ("name", "fields"),
    [
        (BRIDGE, {"mtu": 1500}),
        (BRIDGE, {"alias": ""}),
        (BRIDGE, {"up": False}),
        (VXLAN, {"port": BridgePortFlags()}),
        (VXLAN, {"port": None}),
        (VETH, {"mtu": 9000}),
    ],
)
def test_mutable_device_attribute_is_changed_in_place(name, fields):
    full = wanted()
    assert diff(full, spoiled(name, **fields), deletions=True) == [ops.PutLink(full.links[name])]


def test_veth_mac_address_is_not_reconciled():
    assert diff(wanted(), spoiled(VETH, mac=b"\x02\x00\x00\x00\x00\x09"), deletions=True) == []


@pytest.mark.parametrize(
    ("vxlan", "why"),
    [
        (VxlanDeviceSettings(7, bytes([192, 0, 2, 1]), 4789), "vni is 7, should be 5001"),
        (VxlanDeviceSettings(5001, bytes(15) + b"\x09", 4789), "local is ::9, should be 192.0.2.1"),
        (VxlanDeviceSettings(5001, bytes([192, 0, 2, 1]), 8472), "port is 8472, should be 4789"),
    ],
)
def test_immutable_vxlan_change_recreates_the_device_and_its_fdb_entries(vxlan, why):
    full = wanted()
    todo = diff(full, spoiled(VXLAN, vxlan=vxlan), deletions=True)
    assert kinds(todo) == ["RemakeLink", "PutFdb", "PutFdb"]
    assert todo[0].link == full.links[VXLAN]
    assert todo[0].why == why


def test_vxlan_source_address_changes_in_place_without_fdb_writes():
    full = wanted()
    todo = diff(
        full, spoiled(VXLAN, vxlan=VxlanDeviceSettings(5001, bytes([192, 0, 2, 9]), 4789)), deletions=True
    )
    assert todo == [ops.PutLink(full.links[VXLAN])]


def test_port_reattached_to_its_bridge_gets_its_fdb_entry_again():
    todo = diff(wanted(), spoiled(VETH, master=None), deletions=True)
    assert kinds(todo) == ["PutLink", "PutFdb"]


def test_correcting_a_bridge_mac_rewrites_its_neighbour_entries():
    todo = diff(wanted(), spoiled(BRIDGE, mac=b"\x02\x00\x00\x00\x00\x09"), deletions=True)
    assert kinds(todo) == ["PutLink", "PutNeigh"]


@pytest.mark.parametrize("dev", [VXLAN, VETH])
def test_local_fdb_entry_is_recreated_when_its_mac_belongs_to_a_remote_endpoint(dev):
    full = wanted()
    (key,) = [key for key in full.fdb if key.where == "master" and key.dev == VXLAN]
    taken = copy.deepcopy(full)
    del taken.fdb[key]
    taken.fdb[FdbKey(dev, key.mac, "master")] = FdbTarget(local=True)
    local = ops.PutFdb(key, FdbTarget(local=True))
    assert diff(full, taken, deletions=False) == [local, ops.DelFdb(key), ops.PutFdb(key, full.fdb[key])]


def test_reattached_vxlan_port_needs_only_its_master_fdb_entries_rewritten():
    _, row = diff(wanted(), spoiled(VXLAN, master=None), deletions=True)
    assert row.key.where == "master"


def test_recreated_bridge_regains_its_ports_addresses_and_entries():
    have = spoiled(BRIDGE, kind="vxlan")
    have.addrs[Addr(BRIDGE, IPS[1], 24)] = None
    have.neigh[NeighKey(BRIDGE, IPS[1])] = MACS[1]
    have.fdb[FdbKey(VXLAN, MACS[1], "master")] = FdbTarget()
    todo = diff(wanted(), have, deletions=True)
    assert kinds(todo) == ["RemakeLink", "PutLink", "PutLink", "PutAddr", "PutFdb", "PutFdb", "PutNeigh"]


def test_bridge_deletion_leaves_only_self_fdb_entries_to_delete():
    have = wanted()
    gone = KernelObjects(links={BRIDGE: have.links[BRIDGE]}, fdb=have.fdb)
    (own,) = (key for key in have.fdb if key.where == "self")
    assert diff(KernelObjects(), have, deletions=False, gone=gone) == [ops.DelFdb(own), ops.DelLink(BRIDGE)]


def test_wrong_device_type_under_a_veths_name_is_left_untouched():
    have = spoiled(VETH, kind="bridge")
    have.fdb = {key: target for key, target in have.fdb.items() if key.dev != VETH}
    assert diff(wanted(), have, deletions=True) == []


@pytest.mark.parametrize(("parent", "todo"), [(None, []), ("eth0", ["PutLink"])])
def test_host_macvlan_is_adjusted_but_a_container_macvlan_is_not(parent, todo):
    want, have = (KernelObjects({"m": Link("m", "macvlan", "", mtu, parent=parent)}) for mtu in (1400, 1500))
    assert kinds(diff(want, have, deletions=True)) == todo


def test_only_the_first_device_with_matching_alias_and_kind_is_renamed_back():
    def devices(**marks):
        return KernelObjects({name: Link(name, "bridge", mark, 0) for name, mark in marks.items()})

    have = devices(mo1="1", d="1", c="2", b="2")
    have.links["a"] = Link("a", "vxlan", "2", 0)
    todo = diff(devices(mo1="1", mo2="2"), have, deletions=True)
    assert todo == [ops.RenameLink("b", "mo2"), *map(ops.DelLink, "acd")]
    assert "b" in have.links, "what was found is not changed"


def test_route_is_added_after_its_source_address_and_deleted_before_it():
    want, have = (
        KernelObjects(addrs={Addr("m", ip, 32): None}, routes={Route("m", IPS[0], ip): None})
        for ip in IPS[1:]
    )
    assert kinds(diff(want, have, deletions=True)) == ["PutAddr", "PutRoute", "DelRoute", "DelAddr"]


@pytest.mark.parametrize(
    ("where", "target", "dev", "there"),
    [
        ("master", FdbTarget(), VETH, FdbTarget()),
        ("master", FdbTarget(local=True), VETH, FdbTarget(local=True)),
        ("self", FdbTarget(dst=bytes(4)), VETH, FdbTarget(local=True)),
        ("self", FdbTarget(dst=bytes(4)), VXLAN, FdbTarget()),
    ],
)
def test_ordinary_fdb_change_needs_only_a_single_write(where, target, dev, there):
    key = FdbKey(VXLAN, MACS[1], where)
    have = KernelObjects(fdb={FdbKey(dev, MACS[1], "self" if dev == VXLAN else "master"): there})
    assert diff(KernelObjects(fdb={key: target}), have, deletions=False) == [ops.PutFdb(key, target)]


def test_recreated_firewall_tables_need_no_stale_element_deletions():
    want = KernelObjects(firewall="new", elements={ELEMENTS[1]: b"1", ELEMENTS[0]: b"0"})
    todo = diff(want, KernelObjects(firewall="old", elements={ELEMENTS[2]: b""}), deletions=True)
    assert todo == [ops.SetFirewall("new", ((ELEMENTS[0], b"0"), (ELEMENTS[1], b"1")))]


# --- property: carried out on a strict kernel, the difference leaves none --------------------------------------
MACS = [bytes([2, 0, 0, 0, 0, n]) for n in range(3)]
IPS = [bytes([10, 0, 0, n]) for n in range(3)]


ELEMENTS = [build_element("everywhere4", b"\x06", bytes((0, n))) for n in range(3)]


@st.composite
def kernels(draw, right=False):
    """A consistent kernel of two networks. ``right``: as desired ones are; else anything a stranger can do."""
    kernel = KernelObjects(firewall=draw(st.sampled_from(["", "table a", "table b"])))
    if kernel.firewall:
        kernel.elements = draw(st.dictionaries(st.sampled_from(ELEMENTS), st.sampled_from((b"1", b"2"))))
    for net in draw(st.lists(st.sampled_from("12"), unique=True)):
        bridge, vxlan, veth = f"mo{net}", f"mv{net}", f"mh{net}"
        mac, mtu = draw(st.sampled_from(MACS)), draw(st.sampled_from([1400, 1500]))
        kernel.links[bridge] = Link(bridge, "bridge", net, mtu, mac=mac)
        masters = st.just(bridge) if right else st.sampled_from([bridge, None, *list(kernel.links)[:1]])
        vni = draw(st.sampled_from([1, 2]))
        kernel.links[vxlan] = Link(
            vxlan,
            "vxlan",
            net,
            mtu,
            mac=mac,
            master=draw(masters),
            port=BridgePortFlags(neigh_suppress=draw(st.booleans())),
            vxlan=VxlanDeviceSettings(vni, IPS[0], 4789),
        )
        if draw(st.booleans()):
            kernel.links[veth] = Link(veth, "veth", net, mtu, master=draw(masters), port=BridgePortFlags())
        if draw(st.booleans()):
            shim, parents = f"ms{net}", st.just("eth0") if right else st.sampled_from(["eth0", "eth1"])
            kernel.links[shim] = Link(shim, "macvlan", net, mtu, parent=draw(parents), mode="bridge")
            kernel.addrs[Addr(shim, IPS[0], 32)] = None
            kernel.routes |= {Route(shim, ip, IPS[0]): None for ip in draw(st.sets(st.sampled_from(IPS)))}
        kernel.addrs |= {Addr(bridge, ip, 24): None for ip in draw(st.sets(st.sampled_from(IPS)))}
        for key_mac in draw(st.sets(st.sampled_from(MACS))):
            plain = FdbTarget(dst=draw(st.sampled_from(IPS)))
            kernel.fdb[FdbKey(vxlan, key_mac, "self")] = plain
            for port in (vxlan, veth):
                if port in kernel.links and kernel.links[port].master and draw(st.booleans()):
                    kernel.fdb[FdbKey(port, key_mac, "master")] = FdbTarget(local=port == veth)
        for ip in draw(st.sets(st.sampled_from(IPS))):
            kernel.neigh[NeighKey(bridge, ip)] = draw(st.sampled_from(MACS))
    return kernel


def without_missing_veths(want, have):
    """What can be had: a veth that is not there cannot be made."""
    missing = {name for name, link in want.links.items() if link.kind == "veth" and name not in have.links}
    return msgspec.structs.replace(
        want,
        links={name: link for name, link in want.links.items() if name not in missing},
        fdb={key: target for key, target in want.fdb.items() if key.dev not in missing},
    )


@settings(max_examples=2 * settings().max_examples)
@given(kernels(right=True), kernels())
def test_applying_the_diff_reaches_the_desired_state_and_deletes_only_if_allowed(want, have):
    reachable = without_missing_veths(want, have)
    fake = FakeKernel(copy.deepcopy(have))
    assert fake.apply(diff(want, have, deletions=True)) == []
    assert fake.state == reachable
    assert diff(want, fake.state, deletions=True) == []

    fake = FakeKernel(copy.deepcopy(have))
    assert fake.apply(diff(want, have, deletions=False)) == []
    for name in ("links", "fdb", "neigh", "elements"):
        before, after, wish = (getattr(kernel, name) for kernel in (have, fake.state, reachable))
        assert {key: after.get(key) for key in wish} == wish
        assert after.keys() <= before.keys() | wish.keys()
    assert fake.state.links.keys() == have.links.keys() | reachable.links.keys()
    assert fake.state.addrs.keys() >= reachable.addrs.keys()
    assert fake.state.routes.keys() >= reachable.routes.keys()
    assert diff(want, fake.state, deletions=False) == []


# --- for people ------------------------------------------------------------------------------------------------
def test_kernel_in_the_desired_state_has_no_findings():
    assert list_kernel_differences(wanted(), KernelDump(wanted())) == {
        "missing": [],
        "stale": [],
        "foreign": [],
    }


def found(have, want=None, refused=None):
    return list_kernel_differences(
        want or wanted(), KernelDump(have, [Finding("fdb", "x", "not marked")]), refused
    )


def test_unrecorded_lan_bridge_is_reported_with_the_restore_command():
    have = wanted()
    have.links["br0"] = Link("br0", "bridge", names.lan_bridge_alias("deadbeef", bytes(16)), mtu=1500)
    (stale,) = found(have)["stale"]
    assert (stale.object, stale.what) == ("link", "dev br0")
    assert stale.why.endswith("to restore it, run: meshctl bridge create br0")


def test_findings_describe_entries_in_iproute2_syntax():
    have = wanted()
    key, row = next(iter(have.neigh)), next(key for key in have.fdb if key.where == "self")
    del have.neigh[key]
    have.fdb[row] = FdbTarget(dst=bytes([192, 0, 2, 9]))
    have.addrs[Addr(BRIDGE, bytes([10, 1, 0, 9]), 20)] = None
    result = found(have)
    assert result["missing"] == [
        Finding("fdb", f"{row.mac.hex(':')} dev {VXLAN} self", "is dst 192.0.2.9, should be dst 192.0.2.2"),
        Finding("neigh", f"10.1.0.66 dev {BRIDGE}", "not in the kernel"),
    ]
    assert result["stale"] == [
        Finding("addr", f"10.1.0.9/20 dev {BRIDGE}", "it belongs to no known network or endpoint")
    ]
    assert result["foreign"] == [Finding("fdb", "x", "not marked")]


def test_a_finding_says_which_field_of_a_device_is_wrong():
    (finding,) = found(spoiled(BRIDGE, mtu=1500))["missing"]
    assert (finding.object, finding.what) == ("link", f"dev {BRIDGE}")
    assert finding.why == "mtu is 1500, should be 1450"


def test_refused_operation_is_reported_with_the_kernel_error():
    have = wanted()
    del have.links[VXLAN]
    result = found(have, refused={("link", f"dev {VXLAN}"): "the kernel refused: Address already in use"})
    assert result["missing"][0].why == "not in the kernel; the kernel refused: Address already in use"


def test_all_objects_outside_the_desired_state_are_reported_as_stale():
    everything = wanted()
    result = list_kernel_differences(KernelObjects(), KernelDump(everything))
    assert result["missing"] == []
    assert len(result["stale"]) == 3 + 1 + 3 + 1 + 1
