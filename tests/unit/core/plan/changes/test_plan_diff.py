"""The difference of two kernels: carried out, it makes them equal; and in which order, and in which words."""

import copy

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.core.plan import names
from meshd.core.plan.changes import ops
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.findings import findings
from meshd.core.plan.desired import desired
from meshd.core.plan.elements import element
from meshd.core.plan.objects import (
    BROADCAST,
    Addr,
    Dump,
    FdbKey,
    FdbTarget,
    Finding,
    Kernel,
    Link,
    NeighKey,
    Port,
    Route,
    Vxlan,
)
from tests.fake_kernel import FakeKernel
from tests.plan_world import BLUE, A, blue_on_two_hosts, id_of

BRIDGE, VXLAN = "mo11111111", "mv11111111"
VETH = "mh" + id_of("web").hex()[:8]


def wanted():
    return desired(blue_on_two_hosts().view())


def plugged(kernel=None):
    """A fresh namespace, but for the link that attach made."""
    fake = FakeKernel(kernel)
    if kernel is None:
        fake.plug(VETH)
    return fake


def kinds(todo):
    return [type(op).__name__ for op in todo]


def test_everything_is_made_from_the_bottom_up_and_neighbours_answer_last():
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


def test_an_operators_bridge_is_deleted_where_it_was_removed_here_and_never_for_want_of_a_record():
    """The host's own addresses may be on it."""
    have = Kernel()
    have.links["br0"] = Link("br0", "bridge", names.lan_bridge_alias("deadbeef", bytes(16)), mtu=1500)
    assert diff(Kernel(), have, deletions=True) == diff(Kernel(), have, deletions=True, gone=Kernel()) == []
    assert diff(Kernel(), have, deletions=True, gone=have) == [ops.DelLink("br0")]


def test_every_operators_bridge_stays_while_all_stale_devices_beside_them_go():
    lan = names.lan_bridge_alias("deadbeef", bytes(16))
    marks = {"mo1": "", "br0": lan, "br1": lan, "mo2": ""}
    have = Kernel({name: Link(name, "bridge", mark, 0) for name, mark in marks.items()})
    assert diff(Kernel(), have, deletions=True) == [ops.DelLink("mo1"), ops.DelLink("mo2")]


def test_devices_are_made_bridge_first_and_one_that_only_attach_makes_holds_up_no_other():
    inside = Link("a", "macvlan", "1", 0)
    made = [Link("d", "bridge", "", 0), Link("c", "vxlan", "", 0), Link("b", "macvlan", "", 0, parent="eth0")]
    want = Kernel({link.name: link for link in (Link("e", "veth", "", 0), inside, *made[::-1])})
    assert diff(want, Kernel({"a": inside}), deletions=True) == [*map(ops.PutLink, made)]


def test_a_remote_endpoint_is_removed_in_reverse():
    full, left = wanted(), blue_on_two_hosts()
    left.release("db")
    todo = diff(desired(left.view()), full, deletions=True)
    assert kinds(todo) == ["DelNeigh", "DelFdb", "DelFdb"]
    assert [op.key.where for op in todo[1:3]] == ["master", "self"]


def test_additions_come_before_deletions():
    other = blue_on_two_hosts()
    other.release("db")
    other.endpoint("cache", next(iter(other.networks)), bytes([0xC3]) * 16, "10.1.0.130")
    done = kinds(diff(desired(other.view()), wanted(), deletions=True))
    assert max(i for i, name in enumerate(done) if name.startswith("Put")) < min(
        i for i, name in enumerate(done) if name.startswith("Del")
    )


def test_a_device_takes_its_rows_along_so_they_are_not_deleted_one_by_one():
    assert kinds(diff(Kernel(), wanted(), deletions=True)) == [
        "DelLink",  # veth
        "DelLink",  # vxlan
        "DelLink",  # bridge
        "SetFirewall",  # after the devices that it guards
    ]


def test_a_port_is_guarded_before_it_is_plugged_in_and_until_it_is_gone():
    before, world = wanted(), blue_on_two_hosts()
    new = names.veth(world.endpoint("new", BLUE, A, "10.1.0.3"))
    after = desired(world.view())
    fake = plugged(copy.deepcopy(before))
    fake.plug(new)
    coming = diff(after, fake.state, deletions=True)
    assert [op.link.name for op in coming if isinstance(op, ops.PutLink)] == [new]
    assert kinds(coming)[-2:] == ["PutLink", "PutFdb"]
    assert set(kinds(coming)[:-2]) == {"PutElement"}
    going = diff(before, after, deletions=True)
    assert going[0] == ops.DelLink(new)
    assert set(kinds(going)[1:]) == {"DelElement"}


def test_nothing_is_deleted_without_permission():
    assert diff(Kernel(), wanted(), deletions=False) == []


def test_without_permission_only_what_is_named_as_gone_goes():
    full = wanted()
    gone = Kernel(links={VETH: full.links[VETH]})
    assert diff(Kernel(), full, deletions=False, gone=gone) == [ops.DelLink(VETH)]
    assert diff(full, full, deletions=False, gone=gone) == []


def of_an_earlier_version():
    """The same kernel, with a nexthop and a group in place of the other host's address."""
    had = wanted()
    had.nexthops = dict.fromkeys((7, 107))
    had.fdb = {key: FdbTarget(nhid=107) if target.dst else target for key, target in had.fdb.items()}
    return had


def test_rows_that_name_an_earlier_versions_nexthop_get_the_address_and_their_frames_a_way_meanwhile():
    full, had = wanted(), of_an_earlier_version()
    ((key, target),) = [(key, target) for key, target in full.fdb.items() if target.dst]
    meanwhile = FdbKey(VXLAN, BROADCAST, "self", target.dst)
    turned = [
        ops.PutFdb(meanwhile, target),
        ops.DelFdb(key),
        ops.PutFdb(key, target),
        ops.DelFdb(meanwhile),
    ]
    assert diff(full, had, deletions=False) == turned
    assert diff(full, had, deletions=True) == [*turned, ops.DelNexthop(107), ops.DelNexthop(7)]
    full.fdb[meanwhile] = had.fdb[meanwhile] = target  # a network that carries broadcast has it for good
    assert diff(full, had, deletions=False) == turned[1:3]


def test_all_rows_of_all_hosts_leave_their_nexthops_which_stay_while_any_row_names_one():
    rows = {FdbKey(VXLAN, mac, "self"): FdbTarget(dst=IPS[n // 2]) for n, mac in enumerate(MACS)}
    had = Kernel(fdb=dict.fromkeys(rows, FdbTarget(nhid=7)), nexthops={7: None})
    todo = diff(Kernel(fdb=rows), had, deletions=False)
    assert [op for op in todo if op.key in rows] == [
        op for key in rows for op in (ops.DelFdb(key), ops.PutFdb(key, rows[key]))
    ]
    first, *_ = rows
    gone = Kernel(fdb={first: had.fdb[first]}, nexthops=had.nexthops)
    assert diff(Kernel(), had, deletions=False, gone=gone) == [ops.DelFdb(first)]


def test_a_nexthop_that_a_row_left_as_it_is_uses_is_not_deleted():
    had = of_an_earlier_version()
    kept = Kernel(fdb=had.fdb, links=had.links)
    assert ops.DelNexthop not in map(type, diff(kept, had, deletions=True))


def test_a_row_that_leads_to_another_host_is_moved():
    full, had = wanted(), wanted()
    ((key, target),) = [(key, target) for key, target in full.fdb.items() if target.dst]
    had.fdb[key] = FdbTarget(dst=bytes([192, 0, 2, 9]))
    assert diff(full, had, deletions=True) == [ops.MoveFdb(key, target)]


def test_a_missing_veth_is_not_made_and_its_row_waits_for_it():
    todo = diff(wanted(), Kernel(), deletions=True)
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
        (VXLAN, {"port": Port()}),
        (VXLAN, {"port": None}),
        (VETH, {"mtu": 9000}),
    ],
)
def test_what_the_kernel_can_change_is_changed_in_place(name, fields):
    full = wanted()
    assert diff(full, spoiled(name, **fields), deletions=True) == [ops.PutLink(full.links[name])]


def test_a_veths_mac_is_nobodys_business():
    assert diff(wanted(), spoiled(VETH, mac=b"\x02\x00\x00\x00\x00\x09"), deletions=True) == []


@pytest.mark.parametrize(
    ("vxlan", "why"),
    [
        (Vxlan(7, bytes([192, 0, 2, 1]), 4789), "vni is 7, should be 5001"),
        (Vxlan(5001, bytes(15) + b"\x09", 4789), "local is ::9, should be 192.0.2.1"),
        (Vxlan(5001, bytes([192, 0, 2, 1]), 8472), "port is 8472, should be 4789"),
    ],
)
def test_what_the_kernel_cannot_change_is_made_anew_with_all_that_was_on_it(vxlan, why):
    full = wanted()
    todo = diff(full, spoiled(VXLAN, vxlan=vxlan), deletions=True)
    assert kinds(todo) == ["RemakeLink", "PutFdb", "PutFdb"]
    assert todo[0].link == full.links[VXLAN]
    assert todo[0].why == why


def test_a_vxlan_devices_own_address_is_changed_in_place_and_costs_no_row():
    full = wanted()
    todo = diff(full, spoiled(VXLAN, vxlan=Vxlan(5001, bytes([192, 0, 2, 9]), 4789)), deletions=True)
    assert todo == [ops.PutLink(full.links[VXLAN])]


def test_a_port_that_left_its_bridge_gets_its_bridge_rows_again():
    todo = diff(wanted(), spoiled(VETH, master=None), deletions=True)
    assert kinds(todo) == ["PutLink", "PutFdb"]


def test_a_bridge_with_another_mac_gets_its_neighbours_again():
    todo = diff(wanted(), spoiled(BRIDGE, mac=b"\x02\x00\x00\x00\x00\x09"), deletions=True)
    assert kinds(todo) == ["PutLink", "PutNeigh"]


@pytest.mark.parametrize("dev", [VXLAN, VETH])
def test_a_bridges_row_that_is_the_bridges_own_or_a_local_endpoints_is_made_anew_for_a_remote_one(dev):
    full = wanted()
    (key,) = [key for key in full.fdb if key.where == "master" and key.dev == VXLAN]
    taken = copy.deepcopy(full)
    del taken.fdb[key]
    taken.fdb[FdbKey(dev, key.mac, "master")] = FdbTarget(local=True)
    local = ops.PutFdb(key, FdbTarget(local=True))
    assert diff(full, taken, deletions=False) == [local, ops.DelFdb(key), ops.PutFdb(key, full.fdb[key])]


def test_a_port_that_left_its_bridge_keeps_its_own_rows():
    _, row = diff(wanted(), spoiled(VXLAN, master=None), deletions=True)
    assert row.key.where == "master"


def test_a_bridge_that_is_made_anew_gets_its_ports_and_rows_again_and_takes_stale_ones_along():
    have = spoiled(BRIDGE, kind="vxlan")
    have.addrs[Addr(BRIDGE, IPS[1], 24)] = None
    have.neigh[NeighKey(BRIDGE, IPS[1])] = MACS[1]
    have.fdb[FdbKey(VXLAN, MACS[1], "master")] = FdbTarget()
    todo = diff(wanted(), have, deletions=True)
    assert kinds(todo) == ["RemakeLink", "PutLink", "PutLink", "PutAddr", "PutFdb", "PutFdb", "PutNeigh"]


def test_a_port_whose_bridge_goes_has_only_its_own_rows_to_delete():
    have = wanted()
    gone = Kernel(links={BRIDGE: have.links[BRIDGE]}, fdb=have.fdb)
    (own,) = (key for key in have.fdb if key.where == "self")
    assert diff(Kernel(), have, deletions=False, gone=gone) == [ops.DelFdb(own), ops.DelLink(BRIDGE)]


def test_a_device_of_another_kind_in_a_veths_place_is_left_and_gets_no_row():
    have = spoiled(VETH, kind="bridge")
    have.fdb = {key: target for key, target in have.fdb.items() if key.dev != VETH}
    assert diff(wanted(), have, deletions=True) == []


@pytest.mark.parametrize(("parent", "todo"), [(None, []), ("eth0", ["PutLink"])])
def test_a_macvlan_is_adjusted_only_where_it_is_the_hosts_own(parent, todo):
    want, have = (Kernel({"m": Link("m", "macvlan", "", mtu, parent=parent)}) for mtu in (1400, 1500))
    assert kinds(diff(want, have, deletions=True)) == todo


def test_only_the_first_device_with_the_mark_and_kind_of_an_absent_one_is_renamed():
    def devices(**marks):
        return Kernel({name: Link(name, "bridge", mark, 0) for name, mark in marks.items()})

    have = devices(mo1="1", d="1", c="2", b="2")
    have.links["a"] = Link("a", "vxlan", "2", 0)
    todo = diff(devices(mo1="1", mo2="2"), have, deletions=True)
    assert todo == [ops.RenameLink("b", "mo2"), *map(ops.DelLink, "acd")]
    assert "b" in have.links, "what was found is not changed"


def test_a_route_comes_after_its_source_address_and_goes_before_it():
    want, have = (
        Kernel(addrs={Addr("m", ip, 32): None}, routes={Route("m", IPS[0], ip): None}) for ip in IPS[1:]
    )
    assert kinds(diff(want, have, deletions=True)) == ["PutAddr", "PutRoute", "DelRoute", "DelAddr"]


@pytest.mark.parametrize(
    ("where", "target", "dev", "there"),
    [
        ("master", FdbTarget(), VETH, FdbTarget()),
        ("master", FdbTarget(local=True), VETH, FdbTarget(local=True)),
        ("self", FdbTarget(dst=bytes(4)), VETH, FdbTarget(local=True)),
        ("self", FdbTarget(dst=bytes(4)), VXLAN, FdbTarget()),
        ("self", FdbTarget(nhid=7), VXLAN, FdbTarget(dst=bytes(4))),
    ],
)
def test_any_other_row_is_neither_made_anew_nor_moved(where, target, dev, there):
    key = FdbKey(VXLAN, MACS[1], where)
    have = Kernel(fdb={FdbKey(dev, MACS[1], "self" if dev == VXLAN else "master"): there})
    assert diff(Kernel(fdb={key: target}), have, deletions=False) == [ops.PutFdb(key, target)]


def test_tables_that_are_made_anew_take_stale_elements_along():
    want = Kernel(firewall="new", elements={ELEMENTS[1]: b"1", ELEMENTS[0]: b"0"})
    todo = diff(want, Kernel(firewall="old", elements={ELEMENTS[2]: b""}), deletions=True)
    assert todo == [ops.SetFirewall("new", ((ELEMENTS[0], b"0"), (ELEMENTS[1], b"1")))]


def test_nexthops_go_once_the_rows_that_name_them_go_or_their_device_does():
    had = of_an_earlier_version()
    rows = {key: target for key, target in had.fdb.items() if target.nhid}
    for also, count in (({}, 0), ({"fdb": rows}, 2), ({"links": {VXLAN: had.links[VXLAN]}}, 2)):
        todo = diff(Kernel(), had, deletions=False, gone=Kernel(nexthops=had.nexthops, **also))
        assert kinds(todo).count("DelNexthop") == count


# --- property: carried out on a strict kernel, the difference leaves none --------------------------------------
MACS = [bytes([2, 0, 0, 0, 0, n]) for n in range(3)]
IPS = [bytes([10, 0, 0, n]) for n in range(3)]
GROUPS = [(n, 100 + n) for n in range(2)]


ELEMENTS = [element("everywhere4", b"\x06", bytes((0, n))) for n in range(3)]


@st.composite
def kernels(draw, right=False):
    """A consistent kernel of two networks. ``right``: as desired ones are; else anything a stranger can do."""
    kernel = Kernel(firewall=draw(st.sampled_from(["", "table a", "table b"])))
    if kernel.firewall:
        kernel.elements = draw(st.dictionaries(st.sampled_from(ELEMENTS), st.sampled_from((b"1", b"2"))))
    for single, group in draw(st.lists(st.sampled_from(GROUPS), unique=True)) if not right else ():
        kernel.nexthops |= dict.fromkeys((single, group))
    groups = sorted(id_ for id_ in kernel.nexthops if id_ >= GROUPS[0][1])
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
            port=Port(neigh_suppress=draw(st.booleans())),
            vxlan=Vxlan(vni, IPS[0], 4789),
        )
        if draw(st.booleans()):
            kernel.links[veth] = Link(veth, "veth", net, mtu, master=draw(masters), port=Port())
        if draw(st.booleans()):
            shim, parents = f"ms{net}", st.just("eth0") if right else st.sampled_from(["eth0", "eth1"])
            kernel.links[shim] = Link(shim, "macvlan", net, mtu, parent=draw(parents), mode="bridge")
            kernel.addrs[Addr(shim, IPS[0], 32)] = None
            kernel.routes |= {Route(shim, ip, IPS[0]): None for ip in draw(st.sets(st.sampled_from(IPS)))}
        kernel.addrs |= {Addr(bridge, ip, 24): None for ip in draw(st.sets(st.sampled_from(IPS)))}
        for key_mac in draw(st.sets(st.sampled_from(MACS))):
            plain = FdbTarget(dst=draw(st.sampled_from(IPS)))
            grouped = FdbTarget(nhid=draw(st.sampled_from(groups))) if groups else plain
            kernel.fdb[FdbKey(vxlan, key_mac, "self")] = draw(st.sampled_from([plain, grouped]))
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
def test_the_ops_reach_the_desired_state_and_delete_only_if_allowed(want, have):
    reachable = without_missing_veths(want, have)
    fake = FakeKernel(copy.deepcopy(have))
    assert fake.apply(diff(want, have, deletions=True)) == []
    assert fake.state == reachable
    assert diff(want, fake.state, deletions=True) == []

    fake = FakeKernel(copy.deepcopy(have))
    assert fake.apply(diff(want, have, deletions=False)) == []
    assert fake.state.nexthops == have.nexthops
    for name in ("links", "fdb", "neigh", "elements"):
        before, after, wish = (getattr(kernel, name) for kernel in (have, fake.state, reachable))
        assert {key: after.get(key) for key in wish} == wish
        assert after.keys() <= before.keys() | wish.keys()
    assert fake.state.links.keys() == have.links.keys() | reachable.links.keys()
    assert fake.state.addrs.keys() >= reachable.addrs.keys()
    assert fake.state.routes.keys() >= reachable.routes.keys()
    assert diff(want, fake.state, deletions=False) == []


# --- for people ------------------------------------------------------------------------------------------------
def test_equal_kernels_have_nothing_to_say():
    assert findings(wanted(), Dump(wanted())) == {"missing": [], "stale": [], "foreign": []}


def found(have, want=None, refused=None):
    return findings(want or wanted(), Dump(have, [Finding("fdb", "x", "not marked")]), refused)


def test_an_operators_bridge_without_a_record_comes_with_the_command_that_takes_it_back():
    have = wanted()
    have.links["br0"] = Link("br0", "bridge", names.lan_bridge_alias("deadbeef", bytes(16)), mtu=1500)
    (stale,) = found(have)["stale"]
    assert (stale.object, stale.what) == ("link", "dev br0")
    assert stale.why.endswith("to restore it, run: meshctl bridge create br0")


def test_a_finding_names_the_row_as_bridge_and_ip_do():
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


def test_a_vanished_veth_says_why_it_may_be_so():
    have = wanted()
    del have.links[VETH]
    (finding,) = found(have)["missing"]
    assert finding.what == f"dev {VETH}"
    assert "namespace or the device was deleted" in finding.why


def test_a_refused_op_is_shown_with_the_kernels_words():
    have = wanted()
    del have.links[VXLAN]
    result = found(have, refused={("link", f"dev {VXLAN}"): "the kernel refused: Address already in use"})
    assert result["missing"][0].why == "not in the kernel; the kernel refused: Address already in use"


def test_everything_unexplained_is_stale():
    everything = wanted()
    result = findings(Kernel(), Dump(everything))
    assert result["missing"] == []
    assert len(result["stale"]) == 3 + 1 + 3 + 1 + 1
