"""Ops, carried out in order; failures one by one; doing it twice is doing it once."""

import errno

import pytest

from meshd.config import NETLINK_BATCH
from meshd.core.plan.changes.kinds import format_object_name
from meshd.core.plan.changes.ops import (
    DelAddr,
    DelElement,
    DelFdb,
    DelLink,
    DelNeigh,
    PutAddr,
    PutElement,
    PutFdb,
    PutFdbNeighBatch,
    PutLink,
    PutNeigh,
    RemakeLink,
    RetargetFdb,
    SetFirewall,
)
from meshd.core.plan.elements import build_element
from meshd.core.plan.objects import Addr, FdbKey, FdbTarget, KernelObjects, NeighKey
from meshd.errors import KernelError
from meshd.system.kernel.apply import PACKED_ROWS, RUN_ROWS
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import wait_for_address_event
from tests.kernel.layout import (
    BRIDGE,
    FIREWALL,
    MARK,
    VXLAN,
    differences,
    host_end,
    ip,
    kernel,
    mac,
    program,
    put_all,
)
from tests.lab.labtools import long_except

WRONG_FAMILY = FdbTarget(dst=ip("2001:db8::1"))  # the VXLAN device refuses it
DST = FdbTarget(dst=ip("192.0.2.9"))


@pytest.fixture
def host(netns):
    assert netns.call(program, 0) == []
    with netns.call(Namespace) as namespace:
        netns.kernel = namespace
        yield netns


def apply(host, *ops):
    return [(op, error) for op, error in host.call(host.kernel.apply, ops)]


def ours(host):
    return host.call(host.kernel.dump, MARK, FIREWALL).ours


def delete_all(desired):
    return [
        SetFirewall(""),
        *map(DelNeigh, desired.neigh),
        *map(DelFdb, desired.fdb),
        *map(DelAddr, desired.addrs),
        *map(DelLink, desired.links),
    ]


def test_everything_can_be_put_twice_and_deleted_twice(host):
    desired = kernel(0)
    for _ in range(2):
        assert apply(host, *put_all(desired, veth=True)) == []
        assert differences(ours(host), desired) == []
    for _ in range(2):
        assert apply(host, *delete_all(desired)) == []
        assert ours(host) == KernelObjects()
    assert [link["ifname"] for link in host.json("ip", "-j", "link")] == ["lo"]


DAMAGE = {
    "a self row": ["bridge fdb del {remote} dev {vxlan} self"],
    "a master row": ["bridge fdb del {remote} dev {vxlan} master"],
    "a local row": ["bridge fdb del {local} dev {veth} master"],
    "a neighbour": ["ip neigh del 10.77.0.3 dev {bridge}"],
    "a v6 neighbour": ["ip neigh del fd77::3 dev {bridge}"],
    "an address": ["ip addr del 10.77.0.1/24 dev {bridge}"],
    "a v6 address": ["ip addr del fd77::1/64 dev {bridge}"],
    "the firewall": ["nft delete table inet meshd"],
    "the bridge": ["ip link del {bridge}"],
    "the vxlan device": ["ip link del {vxlan}"],
    "a self row without our mark": ["bridge fdb replace {remote} dev {vxlan} self dst 192.0.2.2"],
    "a self row with a nexthop": [
        "ip nexthop add id 5000 via 192.0.2.66 fdb",
        "ip nexthop add id 5001 group 5000 fdb",
        "bridge fdb del {remote} dev {vxlan} self",
        "bridge fdb add {remote} dev {vxlan} self nhid 5001 extern_learn",
    ],
    "a self row given an address": [
        "bridge fdb del {remote} dev {vxlan} self",
        "bridge fdb add {remote} dev {vxlan} self dst 192.0.2.66",
    ],
    "a master row moved": ["bridge fdb replace {remote} dev {veth} master static"],
    "a local row moved": ["bridge fdb replace {local} dev {vxlan} master static"],
    "a local row as the bridge's own": ["bridge fdb replace {local} dev {veth} master permanent"],
    "a neighbour changed": ["ip neigh replace 10.77.0.3 lladdr 02:00:00:00:00:66 dev {bridge} nud permanent"],
    "an address added again by hand": [
        "ip addr del 10.77.0.1/24 dev {bridge}",
        "ip addr add 10.77.0.1/24 dev {bridge}",
    ],
    "a self row and all neighbours": [
        "bridge fdb del {remote} dev {vxlan} self",
        "ip neigh flush dev {bridge} nud all",
    ],
}


@pytest.mark.parametrize(
    "damage",
    long_except(
        DAMAGE,
        "a self row",
        "a master row moved",
        "a v6 neighbour",
        "an address",
        "the firewall",
        "the bridge",
    ),
)
def test_what_somebody_breaks_shows_and_putting_everything_again_mends_it(host, damage):
    desired = kernel(0)
    words = {
        "remote": mac(1).hex(":"),
        "local": mac(0).hex(":"),
        "veth": host_end(0).name,
        "bridge": BRIDGE,
        "vxlan": VXLAN,
    }
    for command in DAMAGE[damage]:
        host.run(*command.format(**words).split())
    assert differences(ours(host), desired) != []
    assert apply(host, *put_all(desired, veth=True)) == []
    assert differences(ours(host), desired) == []


def kinds(*targets):
    return [PutFdb(FdbKey(VXLAN, mac(1), "self"), target) for target in targets]


@pytest.mark.parametrize("how", [PutFdb, RetargetFdb])
def test_a_self_row_that_is_replaced_by_its_like_is_never_absent(host, how):
    (put,) = kinds(DST)
    wait_for_address_event(host, "fd77::1")
    with host.call(lambda: host.kernel.watch(own=True)) as watch:
        assert apply(host, how(put.key, put.value)) == []
        watch._read()
        assert [(e.what, e.gone, e.mine) for e in watch._queue] == [("fdb", False, True)]
    assert ours(host).fdb[FdbKey(VXLAN, mac(1), "self")] == DST


def test_deleting_what_is_gone_is_a_success(host):
    missing = [
        DelFdb(FdbKey(VXLAN, b"\x02" * 6, "self")),
        DelFdb(FdbKey(VXLAN, b"\x02" * 6, "master")),
        DelFdb(FdbKey("nosuch0", b"\x02" * 6, "self")),
        DelNeigh(NeighKey(BRIDGE, ip("10.77.0.99"))),
        DelNeigh(NeighKey("nosuch0", ip("fd77::99"))),
        DelAddr(Addr(BRIDGE, ip("10.77.0.99"), 24)),
        DelAddr(Addr("nosuch0", ip("fd77::99"), 64)),
        DelLink("nosuch0"),
    ]
    assert apply(host, *missing) == []


def test_a_port_that_left_its_bridge_has_no_bridge_rows_to_delete(host):
    host.run("ip", "link", "set", VXLAN, "nomaster")
    assert apply(host, DelFdb(FdbKey(VXLAN, mac(1), "master"))) == []


def test_each_failure_names_its_object_and_the_rest_is_done(host):
    good = PutFdb(FdbKey(VXLAN, b"\x02\0\0\0\0\x31", "self"), DST)
    bad = [
        PutFdb(FdbKey("nosuch0", b"\x02\0\0\0\0\x32", "self"), DST),
        PutFdb(FdbKey(VXLAN, b"\x02\0\0\0\0\x33", "self"), WRONG_FAMILY),
        PutNeigh(NeighKey("nosuch0", ip("10.77.0.9")), mac(1)),
        PutAddr(Addr("nosuch0", ip("10.77.0.9"), 24)),
    ]
    failed = apply(host, *bad[:2], good, *bad[2:])
    assert sorted(op.named for op, _ in failed) == sorted(op.named for op in bad)
    for op, error in failed:
        assert error.what.startswith(format_object_name(op.named) + ": ")
        assert error.errno
    words = {format_object_name(op.named): error.words for op, error in failed}
    assert words["fdb 02:00:00:00:00:32 dev nosuch0 self"] == "device nosuch0 does not exist"
    assert ours(host).fdb[good.key] == DST


def test_a_port_that_is_not_deleted_stays_guarded(host, monkeypatch):
    """Else whoever is behind it could pretend to be anybody, until the kernel lets it go."""
    veth = host_end(0).name
    guards = {build_element("ports", veth.encode()): b"", build_element("macs", veth.encode(), mac(0)): b""}
    other = build_element("members4", ip("192.0.2.7"))
    assert apply(host, *(PutElement(of, data) for of, data in guards.items()), PutElement(other, b"")) == []
    busy = KernelError(veth, errno=errno.EBUSY, words="busy")
    delete = [DelLink(veth), *map(DelElement, guards), DelElement(other), SetFirewall("")]
    with monkeypatch.context() as patch:
        patch.setattr(
            "meshd.system.kernel.devices.links.Links.delete", lambda links, names: [busy] * len(names)
        )
        failed = apply(host, *delete)
    assert [op for op, _ in failed] == [delete[0], *delete[1:3], delete[4]]
    assert {error.words for _, error in failed[1:]} == {"the object that it protects still exists"}
    found = ours(host).elements
    assert guards.keys() <= found.keys()
    assert other not in found
    assert apply(host, *delete) == []
    assert ours(host).firewall == ""


def test_more_rows_than_a_batch_are_all_written_and_all_deleted(host):
    count = 2 * NETLINK_BATCH + 7
    keys = [FdbKey(VXLAN, b"\x02\x07" + n.to_bytes(4, "big"), "self") for n in range(count)]
    before = ours(host).fdb
    assert apply(host, *(PutFdb(key, DST) for key in keys)) == []
    assert ours(host).fdb == before | dict.fromkeys(keys, DST)
    there = [FdbTarget(dst=ip(f"192.0.2.{n % 2 + 2}")) for n in range(count)]
    assert apply(host, *map(RetargetFdb, keys, there)) == []
    assert ours(host).fdb == before | dict(zip(keys, there, strict=True))
    assert apply(host, *map(DelFdb, keys)) == []
    assert ours(host).fdb == before


def test_among_more_rows_than_a_batch_each_failure_is_its_own_and_the_rest_is_done_in_order(host):
    """Also where some were there already."""
    count = 2 * NETLINK_BATCH + 7
    bad = {3, RUN_ROWS - 1, RUN_ROWS, count - 1}
    here, new, nowhere = (FdbTarget(dst=ip("192.0.2.2")), FdbTarget(dst=ip("192.0.2.3")), WRONG_FAMILY)
    keys = [FdbKey(VXLAN, b"\x02\x08" + n.to_bytes(4, "big"), "self") for n in range(count)]
    neighbours = [NeighKey(BRIDGE, bytes([10, 88]) + n.to_bytes(2, "big")) for n in range(count)]
    assert apply(host, PutFdb(keys[5], DST), PutNeigh(neighbours[5], mac(0))) == []
    before = ours(host)
    puts = [PutFdb(key, nowhere if n in bad else new if n % 2 else here) for n, key in enumerate(keys)]
    failed = apply(
        host, *puts, *(PutFdb(FdbKey(VXLAN, key.mac, "master"), FdbTarget()) for key in keys),
        *(PutNeigh(key, mac(1)) for key in neighbours),
    )  # fmt: skip
    assert [op for op, _ in failed] == [puts[n] for n in sorted(bad)]
    found = ours(host)
    assert {op.key: op.value for op in puts if op.value != nowhere}.items() <= found.fdb.items()
    assert len(found.fdb) == len(before.fdb) + 2 * count - len(bad) - 1
    assert dict.fromkeys(neighbours, mac(1)).items() <= found.neigh.items()


def test_rows_in_bulk_are_written_over_what_is_there_and_each_failure_is_its_own(host):
    macs = [b"\x02\x09" + n.to_bytes(4, "big") for n in range(2 * PACKED_ROWS + 7)]
    fdb, neigh = {}, {}
    for n, one in enumerate(macs):
        fdb[FdbKey(VXLAN, one, "master")] = FdbTarget()
        fdb[FdbKey(VXLAN, one, "self")] = FdbTarget(dst=ip(f"192.0.2.{2 + (n == 100)}"))
        neigh[NeighKey(BRIDGE, bytes([10, 88]) + n.to_bytes(2, "big"))] = one
    before = ours(host)
    assert apply(host, PutFdb(FdbKey(VXLAN, macs[5], "self"), DST)) == []
    nowhere = PutFdb(FdbKey(VXLAN, macs[-2], "self"), WRONG_FAMILY)
    on_nothing = PutNeigh(NeighKey("mo-gone", ip("10.88.9.9")), macs[0])
    failed = apply(
        host, PutFdbNeighBatch(fdb | {nowhere.key: nowhere.value}, neigh | {on_nothing.key: on_nothing.value})
    )
    assert [(op, error.errno) for op, error in failed] == [
        (nowhere, errno.EAFNOSUPPORT),
        (on_nothing, errno.ENODEV),
    ]
    del fdb[nowhere.key]
    found = ours(host)
    assert (found.fdb, found.neigh) == (before.fdb | fdb, before.neigh | neigh)


def test_ops_on_a_device_made_in_the_same_call_find_it(host):
    desired = kernel(0)
    again = [
        RemakeLink(desired.links[VXLAN], "for the test"),
        *(PutFdb(key, target) for key, target in desired.fdb.items() if key.dev == VXLAN),
    ]
    index = host.json("ip", "-j", "link", "show", VXLAN)[0]["ifindex"]
    assert apply(host, *again) == []
    assert host.json("ip", "-j", "link", "show", VXLAN)[0]["ifindex"] != index
    assert differences(ours(host), desired) == []


def test_neighbours_survive_a_bridge_that_loses_its_carrier(host):
    assert apply(host, RemakeLink(kernel(0).links[VXLAN], "for the test")) == []
    assert ours(host).neigh == kernel(0).neigh


def test_a_bridge_that_somebody_deleted_gets_its_ports_back(host):
    """The ports survive without a master; their rows on the bridge are gone."""
    host.run("ip", "link", "del", BRIDGE)
    desired = kernel(0)
    assert ours(host).links[VXLAN].master is None
    assert apply(host, *(PutLink(link) for link in desired.links.values())) == []
    assert {link.master for link in ours(host).links.values() if link.kind != "bridge"} == {BRIDGE}


def test_nothing_to_do_is_nothing_done(host):
    assert apply(host) == []


def test_every_op_can_be_named():
    key, row = NeighKey("mo1", ip("fd77::1")), FdbKey("mv1", bytes(6), "self")
    named = {
        PutLink(host_end(0)): "link dev mhe0e0e0e0",
        RemakeLink(host_end(0), ""): "link dev mhe0e0e0e0",
        DelLink("mh1"): "link dev mh1",
        PutAddr(Addr("mo1", ip("10.0.0.1"), 24)): "addr 10.0.0.1/24 dev mo1",
        DelFdb(row): "fdb 00:00:00:00:00:00 dev mv1 self",
        DelNeigh(key): "neigh fd77::1 dev mo1",
        SetFirewall(""): "nft tables inet meshd and bridge meshd",
    }
    assert {op: format_object_name(op.named) for op in named} == named


def test_a_link_that_cannot_be_made_fails_alone(host):
    ((op, error),) = apply(host, DelLink("lo"), PutAddr(Addr(BRIDGE, ip("10.77.0.9"), 24)))
    assert op == DelLink("lo")
    assert error.errno == errno.EEXIST
    assert Addr(BRIDGE, ip("10.77.0.9"), 24) in ours(host).addrs
