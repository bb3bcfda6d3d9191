"""What a dump takes for ours, for foreign, and for the kernel's own."""

import itertools

import pytest
import trio

from meshd.core.plan.changes.ops import DelRoute, PutAddr, PutFdb, PutNeigh, PutRoute
from meshd.core.plan.objects import (
    BROADCAST,
    Addr,
    FdbKey,
    FdbTarget,
    Finding,
    KernelDump,
    KernelObjects,
    NeighKey,
    Route,
)
from meshd.core.plan.reserved_numbers import ROUTE_PROTOCOL
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch
from tests.kernel.layout import (
    ALIAS,
    BRIDGE,
    MARK,
    VXLAN,
    differences,
    host_end,
    ip,
    kernel,
    mac,
    program,
)
from tests.kernel.scripted import several_buffers

OTHER_MARK = "deadbeef"
VETH = host_end(0).name


@pytest.fixture
def host(netns):
    """A host programmed in full."""
    assert netns.call(program, 0) == []
    with netns.call(Namespace) as namespace:
        netns.kernel = namespace
        yield netns


def dump(host, mark=MARK):
    return host.call(host.kernel.dump, mark, kernel(0).firewall)


def foreign(host):
    return {(finding.object, finding.what) for finding in dump(host).foreign}


def test_an_empty_namespace_holds_nothing(netns):
    with netns.call(Namespace) as namespace:
        assert netns.call(namespace.dump, MARK) == KernelDump(ours=KernelObjects(), devices={1: "lo"})


def test_all_that_was_programmed_is_ours_and_nothing_is_foreign(host):
    found = dump(host)
    assert differences(found.ours, kernel(0)) == []
    assert found.foreign == []


def test_rows_read_ahead_serve_one_dump_and_what_changes_meanwhile_is_told(host):
    key = next(key for key in kernel(0).fdb if key.where == "self")

    async def told():
        with host.kernel.watch() as watch:
            host.kernel.read_ahead()
            host.kernel._prefetch._thread.join()
            host.run("bridge", "fdb", "del", key.mac.hex(":"), "dev", key.dev, "self")
            with trio.fail_after(60):
                async for event in watch:
                    if event.what == "fdb" and event.gone:
                        return

    host.call(trio.run, told)
    assert key in dump(host).ours.fdb, "as it was read"
    assert key not in dump(host).ours.fdb, "the next dump reads anew"


def test_a_mac_that_moves_between_hosts_is_read_by_where_it_is(host):
    """The bridge keeps the marks of both kinds when a row is replaced; the dump must not be confused."""
    there, here = ("mv00010203", "mhe0e0e0e0")
    for device, how in ((there, ["extern_learn"]), (here, ["static"])):
        host.run("bridge", "fdb", "replace", mac(0).hex(":"), "dev", device, "master", *how)
        host.run("bridge", "fdb", "replace", mac(1).hex(":"), "dev", device, "master", *how)
    expected = kernel(0).fdb
    found = {key: target for key, target in dump(host).ours.fdb.items() if key.where == "master"}
    assert {key.dev for key in found} == {here}
    assert all(target.local for target in found.values())
    assert next(key for key in expected if key.dev == here) in found


def test_the_tunnel_of_encrypted_networks_is_looked_after_elsewhere(host):
    host.run("ip", "link", "add", "mw99999999", "type", "bridge")
    assert foreign(host) == {("link", "mw99999999")}
    host.run("ip", "link", "set", "mw99999999", "alias", f"meshd:{MARK}:{bytes(16).hex()}")
    assert foreign(host) == set()


FOREIGN = {
    ("fdb", f"02:00:00:00:00:77 dev {VXLAN} dst 192.0.2.9 self"): [
        f"bridge fdb add 02:00:00:00:00:77 dev {VXLAN} dst 192.0.2.9 self"
    ],
    ("fdb", f"00:00:00:00:00:00 dev {VXLAN} dst 192.0.2.9 self"): [
        f"bridge fdb append 00:00:00:00:00:00 dev {VXLAN} dst 192.0.2.9 self"
    ],
    ("fdb", f"02:00:00:00:00:77 dev {VXLAN} master"): [
        f"bridge fdb add 02:00:00:00:00:77 dev {VXLAN} master static"
    ],
    ("fdb", f"02:00:00:00:00:78 dev {VETH} master"): [
        f"bridge fdb add 02:00:00:00:00:78 dev {VETH} master permanent"
    ],
    ("neighbour", f"10.77.0.9 dev {BRIDGE} lladdr 02:00:00:00:00:77"): [
        f"ip neigh add 10.77.0.9 lladdr 02:00:00:00:00:77 dev {BRIDGE} nud permanent"
    ],
    ("address", f"10.99.0.1/24 dev {BRIDGE}"): [f"ip addr add 10.99.0.1/24 dev {BRIDGE}"],
    ("address", f"10.99.0.1/24 dev {VETH}"): [f"ip addr add 10.99.0.1/24 dev {VETH}"],
    ("link", "mo99999999"): ["ip link add mo99999999 type bridge"],
    ("link", "odd0"): [
        "ip link add odd0 type bridge",
        f"ip link set odd0 alias meshd:{OTHER_MARK}:000102030405060708090a0b0c0d0e0f",
    ],
}


def test_what_others_put_on_our_devices_is_foreign_and_not_ours(host):
    for command in itertools.chain(*FOREIGN.values()):
        host.run(*command.split())
    found = dump(host)
    assert sorted((f.object, f.what) for f in found.foreign) == sorted(FOREIGN)
    assert differences(found.ours, kernel(0)) == []


NOBODYS = [
    f"ip neigh add 10.77.0.9 lladdr 02:00:00:00:00:77 dev {BRIDGE} nud reachable",
    f"ip neigh add fd77::9 dev {BRIDGE} nud failed",
    "ip link add dummybr type bridge",
    "bridge fdb add 02:00:00:00:00:77 dev x0 self permanent",
    "bridge fdb add 02:00:00:00:00:78 dev x0 master static",
    "ip neigh add 10.5.5.5 lladdr 02:00:00:00:00:77 dev x1 nud permanent",
    "ip addr add 10.98.0.1/24 dev x1",
    "ip nexthop add id 7 via 192.0.2.9 fdb",
]


def test_what_the_kernel_learns_and_what_others_do_elsewhere_does_not_count(host):
    ip_batch(host, "link add br9 type bridge", "link add x0 type veth peer name x1", "link set x0 master br9")
    for command in NOBODYS:
        host.run(*command.split())
        found = dump(host)
        assert found.foreign == [], command
        assert differences(found.ours, kernel(0)) == [], command


def test_another_clusters_devices_are_foreign(host):
    found = dump(host, OTHER_MARK)
    assert found.ours.links == {}
    assert found.ours.fdb == {}
    assert {(f.object, f.what) for f in found.foreign} == {
        ("link", BRIDGE),
        ("link", VXLAN),
        ("link", VETH),
        ("link", "mpe0e0e0e0"),
    }


def test_a_row_taken_over_by_somebody_is_foreign_and_missing(host):
    host.run("bridge", "fdb", "del", mac(1).hex(":"), "dev", VXLAN, "self")
    host.run("bridge", "fdb", "add", mac(1).hex(":"), "dev", VXLAN, "self", "dst", "192.0.2.66")
    found = dump(host)
    assert [f.object for f in found.foreign] == ["fdb"]
    assert {key.where for key in found.ours.fdb if key.mac == mac(1)} == {"master"}


def test_a_second_address_for_a_mac_is_foreign(host):
    key = "01:00:5e:00:00:05"  # append does nothing for a unicast MAC
    host.run("bridge", "fdb", "append", key, "dev", VXLAN, "self", "dst", "192.0.2.2", "extern_learn")
    host.run("bridge", "fdb", "append", key, "dev", VXLAN, "self", "dst", "192.0.2.66", "extern_learn")
    found = dump(host)
    assert [f.why for f in found.foreign] == ["is a second destination for the same MAC"]
    assert len([k for k in found.ours.fdb if k.mac.hex(":") == key]) == 1


def test_an_address_taken_over_from_somebody_becomes_ours(host):
    (v4, v6) = sorted(kernel(0).addrs, key=lambda addr: len(addr.ip))
    ip_batch(host, f"addr replace 10.99.0.1/24 dev {BRIDGE}", f"addr replace fd99::1/64 dev {BRIDGE}")
    taken = [
        type(v4)(BRIDGE, b"\x0a\x63\x00\x01", 24),
        type(v6)(BRIDGE, b"\xfd\x99" + bytes(13) + b"\x01", 64),
    ]
    assert len(foreign(host)) == 2
    assert host.call(host.kernel.apply, [PutAddr(addr) for addr in taken]) == []
    assert set(taken) <= dump(host).ours.addrs.keys()
    assert foreign(host) == set()


def test_a_finding_says_why(host):
    host.run("ip", "link", "add", "mo99999999", "type", "bridge")
    (finding,) = dump(host).foreign
    assert finding == Finding("link", "mo99999999", "is named like a meshd device but lacks meshd's mark")


# --- devices that iproute2 made, with our mark ---------------------------------------------------------------------
@pytest.fixture
def marked(netns, monkeypatch):
    """A bridge with a VXLAN device, and the host's own devices on an overlay and on a LAN."""
    several_buffers(monkeypatch)
    marks = "".join(f"link set {name} alias {ALIAS} up\n" for name in ("mo1", "mv1", "mox1", "ms1"))
    batch(netns, f"""
        link add mo1 type bridge
        link add mv1 master mo1 address 02:00:00:00:00:01 type vxlan id 5 dstport 4789 local 192.0.2.1
        link add card up type veth peer mox1
        link add ms1 link card type macvlan
        {marks}""")  # fmt: skip
    with netns.call(Namespace) as netns.kernel:
        yield netns


def batch(netns, lines, program="ip"):
    netns.run(program, "-batch", "-", input=lines)


def test_addresses_and_routes_are_ours_by_protocol_device_and_table(marked):
    batch(marked, f"link add mo2 type bridge\nlink set mo2 alias {ALIAS} up\n")
    v4, v6 = ip("10.0.0.1"), ip("fd00::1")
    addrs = [Addr("mo1", ip("fe80::1"), 64), Addr("mo1", v4, 32), Addr("mox1", v4, 24), Addr("ms1", v6, 128)]
    routes = [
        Route("mox1", ip("10.1.0.0"), v4, 16),
        Route("ms1", ip("10.0.0.2"), v4),
        Route("ms1", ip("fd00::2"), v6),
        Route("mo2", ip("10.2.0.0"), v4, 24, 7953),
        Route("mo1", ip("fd02::"), v6, 64, 7953),
    ]
    todo = [*map(PutAddr, [*addrs, Addr("mv1", v4, 32)]), *map(PutRoute, routes)]
    assert marked.call(marked.kernel.apply, todo) == []
    batch(marked, """
        address add 10.3.0.1/24 dev ms1
        address add fe80::2/64 dev ms1
        route add 10.4.0.0/24 dev ms1
        route add default dev ms1
        route add 10.5.0.0/24 nexthop dev ms1 nexthop dev mox1
        route add 10.6.0.0/24 dev mo1 proto 109
        route add 10.7.0.0/24 dev ms1 proto 109 table 7953
    """)  # fmt: skip
    found = dump(marked).ours
    assert (found.addrs.keys(), found.routes.keys()) == ({*addrs}, {*routes})
    assert foreign(marked) == {
        ("address", "10.0.0.1/32 dev mv1"), ("address", "10.3.0.1/24 dev ms1"), ("route", "10.4.0.0/24 dev ms1"),
    }  # fmt: skip
    assert marked.call(marked.kernel.apply, [*map(DelRoute, routes)]) == []
    assert dump(marked).ours.routes == {}


def test_where_the_kernel_tells_no_protocol_every_address_on_our_bridge_is_ours(marked, monkeypatch):
    batch(marked, "address add 10.0.0.1/24 dev mo1")
    monkeypatch.setattr("meshd.system.kernel.rtnetlink.addresses.IFA_PROTO", 999)
    assert [*dump(marked).ours.addrs] == [Addr("mo1", ip("10.0.0.1"), 24)]


def test_rows_and_neighbours_are_foreign_unless_the_kernel_may_have_made_them(marked):
    batch(marked, """
        nexthop add id 1 via 192.0.2.9 fdb
        nexthop add id 2 group 1 fdb
        neigh add 10.0.0.1 dev mo1 lladdr 02:00:00:00:00:07 nud noarp
        neigh add fd00::1 dev ms1 lladdr 02:00:00:00:00:07 nud permanent extern_learn
        neigh add 10.0.0.2 dev mo1 lladdr 02:00:00:00:00:07 nud stale
        neigh add 10.0.0.3 dev mo1 lladdr 01:00:5e:00:00:07 nud noarp
        neigh add 10.0.0.4 dev mo1 lladdr 00:00:00:00:00:00 nud noarp
    """)  # fmt: skip
    rows = {
        "02:00:00:00:00:05 dev mox1 self": "",
        "02:00:00:00:00:02 dev mv1 master": "permanent",
        "02:00:00:00:00:03 dev mv1 nhid 2 self": "",
        "01:00:5e:00:00:04 dev mv1 dst 192.0.2.9 self": "",
    }
    lines = "".join(f"fdb add {row} {how}\n" for row, how in rows.items())
    batch(marked, lines + "fdb replace 02:00:00:00:00:01 dev mv1 master static\n", "bridge")
    assert foreign(marked) == {
        *(("fdb", row) for row in (*rows, "02:00:00:00:00:01 dev mv1 master")),
        *(
            ("neighbour", f"{where} lladdr 02:00:00:00:00:07")
            for where in ("10.0.0.1 dev mo1", "fd00::1 dev ms1")
        ),
    }


def test_what_is_on_an_operators_bridge_is_the_hosts_own_and_its_routes_are_not_read(netns, monkeypatch):
    batch(
        netns, f"link add br0 type bridge\nlink set br0 alias {ALIAS}:lan\naddress add 10.0.0.1/24 dev br0\n"
    )
    protocols = set()
    monkeypatch.setattr(
        "meshd.system.kernel.rtnetlink.hostroutes.read", lambda *_, protocol=0: protocols.add(protocol) or []
    )
    with netns.call(Namespace) as netns.kernel:
        found = dump(netns)
    assert ([*found.ours.links], found.ours.addrs, found.foreign) == (["br0"], {}, [])
    assert protocols == {ROUTE_PROTOCOL}


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"kind": "vlan", "alias": ALIAS}, None),
        ({"kind": "tun", "alias": ALIAS, "name": "mw00000000"}, None),
        ({"kind": "tun", "alias": ALIAS}, f"carries the mark {ALIAS}"),
        ({"kind": "tun", "name": "mw00000000"}, "is named like a meshd device but lacks meshd's mark"),
        ({"peer": 1}, None),
        ({"peer": 1, "nsid": 0}, "is named like a meshd device but lacks meshd's mark"),
        ({"peer": 1, "alias": "mine"}, "is named like a meshd device but lacks meshd's mark"),
    ],
)
def test_our_vlan_our_tunnel_and_the_other_end_of_our_pair_are_neither_compared_nor_foreign(
    netns, monkeypatch, fields, why
):
    read = linkdump.read

    def devices(link):
        ours = read(link)[0]._replace(name="mh1", kind="veth", alias=ALIAS)
        other = ours._replace(ifindex=99, name="mp00000000", alias="")
        return [ours, other._replace(**fields), other._replace(ifindex=100, alias="meshd:last")]

    monkeypatch.setattr(linkdump, "read", devices)
    with netns.call(Namespace) as netns.kernel:
        found = dump(netns)
    assert [*found.ours.links] == ["mh1"]
    *told, last = [one.why for one in found.foreign if one.object == "link"]
    assert (told, last) == ([why] if why else [], "carries the mark meshd:last")


def test_rows_that_are_as_expected_are_crossed_off_and_left_out_but_for_the_rows_for_all(marked):
    host, other = (FdbTarget(dst=ip(text)) for text in ("192.0.2.2", "192.0.2.3"))
    right, wrong = (FdbKey("mv1", mac(n), "self") for n in (0, 1))
    for_all = FdbKey("mv1", BROADCAST, "self", host.dst)
    v4, v6 = (NeighKey("mo1", ip(text)) for text in ("10.0.0.2", "fd00::2"))
    todo = [
        *(PutFdb(key, host) for key in (right, wrong, for_all)),
        PutNeigh(v4, mac(0)),
        PutNeigh(v6, mac(0)),
    ]
    assert marked.call(marked.kernel.apply, todo) == []
    expected = dump(marked).ours
    expected.fdb[wrong], expected.neigh[v6] = other, mac(1)
    found = marked.call(lambda: marked.kernel.dump(MARK, expected=[KernelObjects(), expected])).ours
    assert (found.fdb, found.neigh) == ({wrong: host, for_all: host}, {v6: mac(0)})
    assert (expected.fdb, expected.neigh) == ({wrong: other, for_all: host}, {v6: mac(1)})
