"""Hand-packed messages, read by others: pyroute2's decoder and iproute2."""

import ipaddress
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.ndmsg import ndmsg

from meshd.core.plan.objects import BROADCAST, Addr, FdbKey, FdbTarget, NeighKey
from meshd.core.plan.reserved_numbers import ROUTE_PROTOCOL
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses, bulk, fdbdump, neighbours

MACS = st.binary(min_size=6, max_size=6)
IPS = st.binary(min_size=4, max_size=4) | st.binary(min_size=16, max_size=16)
INDEX = {"a": 3, "b": 70_000}
KEYS = st.builds(FdbKey, st.sampled_from(sorted(INDEX)), MACS, st.sampled_from(["self", "master"]))
SAME = FdbTarget(dst=bytes([192, 0, 2, 1]))
TARGETS = st.builds(FdbTarget, dst=IPS) | st.just(FdbTarget(local=True))


def decode(message, kind=ndmsg):
    decoded = kind(message)
    decoded.decode()
    assert decoded["header"]["length"] == len(message)
    return decoded


def text(ip):
    return str(ipaddress.ip_address(ip))


@given(st.lists(st.tuples(KEYS, TARGETS), max_size=5), st.booleans())
def test_fdb_rows_read_as_they_were_meant(pairs, replace):
    for (key, target), message in zip(
        pairs, neighbours.pack_put_fdb(pairs, INDEX, replace=replace), strict=True
    ):
        row = decode(message)
        how = frames.REPLACE if replace or key.where == "master" else frames.EXCL
        assert row["header"]["type"] == 28
        assert row["header"]["flags"] == 0x1 | 0x400 | how
        assert (row["family"], row["ifindex"]) == (7, INDEX[key.dev])
        assert row.get_attr("NDA_LLADDR") == key.mac.hex(":")
        if key.where == "master":
            assert (row["state"], row["flags"]) == (0x40, 0x04 if target.local else 0x14)
            assert row.get_attr("NDA_DST") is None
        else:
            assert (row["state"], row["flags"]) == (0x80, 0x12)
            if target.dst is not None:
                assert target.dst in message  # pyroute2 reads NDA_DST of AF_BRIDGE as a MAC


@given(
    st.lists(st.tuples(KEYS, TARGETS), min_size=1, max_size=4)
    | st.lists(MACS.map(lambda mac: (FdbKey("b", mac, "self"), SAME)), min_size=1)
    | st.lists(
        st.builds(lambda mac, ip: (FdbKey("b", mac, "self"), FdbTarget(dst=ip)), MACS, IPS), min_size=1
    )
)
def test_fdb_rows_packed_by_columns_are_the_same_bytes_or_not_alike(pairs):
    keys, targets = zip(*pairs, strict=True)
    run = bulk.pack_put_fdb(keys, targets, INDEX)
    alike = len({(key.dev, key.where) for key in keys}) == 1 and BROADCAST not in {key.mac for key in keys}
    one_way = all(target == targets[0] for target in targets) or (
        keys[0].where == "self" and {len(target.dst or b"") for target in targets} in ({4}, {16})
    )
    assert (run is not None) is (alike and one_way)
    if run is not None:
        assert run.data == b"".join(neighbours.pack_put_fdb(pairs, INDEX))
        assert run.macs == [key.mac for key in keys]
        assert [*run.vteps] in ([target.dst for target in targets], [])
        assert run.vteps or one_way


@given(
    st.lists(
        st.tuples(st.builds(NeighKey, st.sampled_from(sorted(INDEX)), IPS), MACS), min_size=1, max_size=4
    )
    | st.lists(
        st.tuples(st.binary(min_size=16, max_size=16).map(lambda ip: NeighKey("a", ip)), MACS), min_size=1
    )
)
def test_neighbours_packed_by_columns_are_the_same_bytes_or_not_alike(pairs):
    keys, macs = zip(*pairs, strict=True)
    run = bulk.pack_put_neigh(keys, macs, INDEX)
    alike = len({(key.dev, len(key.ip)) for key in keys}) == 1
    assert (run is not None) is alike
    assert run is None or run.data == b"".join(neighbours.pack_put_neigh(pairs, INDEX))


@given(st.lists(KEYS, max_size=5))
def test_fdb_deletes_name_the_row_and_nothing_else(keys):
    for key, message in zip(keys, neighbours.pack_del_fdb(keys, INDEX), strict=True):
        row = decode(message)
        assert (row["header"]["type"], row["header"]["flags"]) == (29, 0x1)
        assert (row["family"], row["ifindex"]) == (7, INDEX[key.dev])
        assert row["flags"] == (0x04 if key.where == "master" else 0x02)
        assert [name for name, _ in row["attrs"]] == ["NDA_LLADDR"]
        assert row.get_attr("NDA_LLADDR") == key.mac.hex(":")


@given(st.lists(st.tuples(st.builds(NeighKey, st.sampled_from(sorted(INDEX)), IPS), MACS), max_size=5))
def test_neighbours_read_as_they_were_meant(pairs):
    for (key, mac), message in zip(pairs, neighbours.pack_put_neigh(pairs, INDEX), strict=True):
        row = decode(message)
        assert (row["header"]["type"], row["header"]["flags"]) == (28, 0x1 | 0x400 | 0x100)
        assert (row["family"], row["ifindex"]) == ({4: 2, 16: 10}[len(key.ip)], INDEX[key.dev])
        assert (row["state"], row["flags"]) == (0x80, 0x10)
        assert row.get_attr("NDA_DST") == text(key.ip)
        assert row.get_attr("NDA_LLADDR") == mac.hex(":")
    for (key, _), message in zip(
        pairs, neighbours.pack_del_neigh([key for key, _ in pairs], INDEX), strict=True
    ):
        row = decode(message)
        assert row["header"]["type"] == 29
        assert row.get_attr("NDA_DST") == text(key.ip)


@given(st.builds(Addr, st.just("b"), IPS, st.integers(0, 128)))
def test_addresses_read_as_they_were_meant(addr):
    (message,) = addresses.pack_put([addr], INDEX)
    read = decode(message, ifaddrmsg)
    assert read["header"]["flags"] == 0x1 | 0x400 | 0x100
    assert (read["header"]["type"], read["index"], read["prefixlen"]) == (20, INDEX["b"], addr.prefix)
    assert read.get_attr("IFA_LOCAL") == read.get_attr("IFA_ADDRESS") == text(addr.ip)
    assert read.get_attr("IFA_FLAGS") == (0x02 if len(addr.ip) == 16 else None)
    (seen,) = addresses.parse([message])
    assert (seen.ip, seen.prefix, seen.protocol) == (addr.ip, addr.prefix, ROUTE_PROTOCOL)


@given(st.lists(st.tuples(KEYS, TARGETS), max_size=20))
def test_what_is_packed_is_what_is_parsed(pairs):
    read = list(neighbours.parse(b"".join(neighbours.pack_put_fdb(pairs, INDEX))))
    assert [row.mac for row in read] == [key.mac for key, _ in pairs]
    for row, (key, target) in zip(read, pairs, strict=True):
        assert (row.dst or None) == (target.dst if key.where == "self" else None)
    only = list(neighbours.parse(b"".join(neighbours.pack_put_fdb(pairs, INDEX)), {INDEX["b"]}))
    assert [row.mac for row in only] == [key.mac for key, _ in pairs if key.dev == "b"]


def dumped(mac, ifindex, marks, where, age, last):
    """Pack a row as the kernel lists it."""
    ages = frames.pack_attribute(3, age.to_bytes(16, "big"))
    body = neighbours.NDMSG.pack(neighbours.AF_BRIDGE, ifindex, *marks, 0) + frames.pack_attribute(
        neighbours.NDA_LLADDR, mac
    )
    return frames.pack_request(neighbours.RTM_NEWNEIGH, 0, body + frames.pack_attribute(*where) + ages + last)


MARKS = st.tuples(st.sampled_from([0, 0x40, 0x80]), st.sampled_from([0x02, 0x12, 0x10]))
WHERE = st.sampled_from(
    [
        (neighbours.NDA_MASTER, b"\x01\0\0\0"),
        (neighbours.NDA_NH_ID, b"\x07\0\0\0"),
        *((neighbours.NDA_DST, bytes([192, 0, 2, n])) for n in range(3)),
        *((neighbours.NDA_DST, b"\xfd" + bytes(14) + bytes([n])) for n in range(3)),
    ]
)
SOME_MACS = st.integers(0, 5).map(lambda n: bytes([2 * bool(n), 0, 0, 0, 0, n]))
LAST = st.sampled_from([b"", b"", frames.pack_attribute(5, b"\x02\0")])  # NDA_VLAN


@given(
    st.lists(
        st.builds(dumped, SOME_MACS, st.integers(1, 3), MARKS, WHERE, st.integers(0, 9), LAST), max_size=20
    )
)
def test_a_row_known_by_its_bytes_says_the_same_as_one_that_is_parsed(messages):
    devices = {1: ("mv1", "vxlan"), 2: ("mh1", "veth")}
    parsed = [row for message in messages for row in neighbours.parse(message, devices)]
    found = list(fdbdump.parse_fdb_entries([b"".join(messages[:9]), b"".join(messages[9:])], devices))
    assert [(key, target) for key, target, _ in found] == [
        (
            neighbours.fdb_key(row, devices[row.ifindex][0]),
            neighbours.fdb_target(row, devices[row.ifindex][1]),
        )
        for row in parsed
    ]
    assert [row._replace(mac=b"") for _, _, row in found] == [row._replace(mac=b"") for row in parsed]


@pytest.mark.parametrize("host", [bytes([192, 0, 2, 1]), b"\xfd" + bytes(14) + b"\1"])
def test_a_row_for_all_is_told_by_its_host_also_behind_others_that_lead_there(host):
    macs = (b"\2\0\0\0\0\1", b"\2\0\0\0\0\2", BROADCAST)
    listed = b"".join(dumped(mac, 1, (0x80, 0x12), (neighbours.NDA_DST, host), 7, b"") for mac in macs)
    keys = [key for key, _, _ in fdbdump.parse_fdb_entries([listed], {1: ("mv1", "vxlan")})]
    assert [key.to for key in keys] == [b"", b"", host]


@given(st.binary(max_size=200))
def test_rubbish_ends_a_walk_and_never_raises(data):
    assert sum(1 for _ in neighbours.parse(data)) <= len(data)
    assert sum(1 for _ in frames.split_messages(data)) <= len(data)
    frames.parse_attributes(data, 0, len(data))


@pytest.fixture
def link(vxlan_bridge):
    opened = vxlan_bridge.call(netlink.Netlink)
    yield opened
    opened.close()


def test_iproute2_shows_the_rows_with_our_marks(link, vxlan_bridge):
    index = {seen["ifname"]: seen["ifindex"] for seen in vxlan_bridge.json("ip", "-j", "link")}
    remote, local = (bytes((2, 0, 0, 0, 0, n)) for n in (1, 2))
    fdb = [
        (FdbKey("vx0", remote, "self"), FdbTarget(dst=bytes((192, 0, 2, 3)))),
        (FdbKey("vx0", remote, "master"), FdbTarget()),
        (FdbKey("v0", local, "master"), FdbTarget(local=True)),
    ]
    neigh = [
        (NeighKey("br0", bytes((10, 9, 0, 1))), remote),
        (NeighKey("br0", ipaddress.ip_address("fd00::5").packed), remote),
    ]
    messages = [*neighbours.pack_put_fdb(fdb, index), *neighbours.pack_put_neigh(neigh, index)]
    assert link.transact(messages) == [None] * len(messages)

    # With CONFIG_BRIDGE_VLAN_FILTERING the bridge lists each entry again for its default VLAN.
    shown = [entry for entry in vxlan_bridge.json("bridge", "-d", "-j", "fdb", "show") if "vlan" not in entry]

    def row(mac, device, *, bridge):
        (found,) = [
            r
            for r in shown
            if r["mac"] == mac.hex(":") and r["ifname"] == device and ("master" in r) == bridge
        ]
        return found

    assert row(remote, "vx0", bridge=False)["dst"] == "192.0.2.3"
    assert set(row(remote, "vx0", bridge=False)["flags"]) == {"self", "extern_learn"}
    assert row(remote, "vx0", bridge=True)["flags"] == ["extern_learn"]
    assert row(local, "v0", bridge=True)["state"] == "static"
    assert row(local, "v0", bridge=True)["flags"] == []
    shown_neighbours = {
        n["dst"]: n for n in vxlan_bridge.json("ip", "-j", "neigh", "show", "nud", "all", "dev", "br0")
    }
    for ip in ("10.9.0.1", "fd00::5"):
        assert shown_neighbours[ip]["lladdr"] == remote.hex(":")
        assert shown_neighbours[ip]["state"] == ["PERMANENT"]
        assert "extern_learn" in shown_neighbours[ip]


def test_rows_for_all_are_added_and_deleted_host_by_host(link, vxlan_bridge):
    index = {"vx0": link.index_of("vx0")}
    keys = [FdbKey("vx0", BROADCAST, "self", bytes([192, 0, 2, n])) for n in (1, 2, 3)]
    messages = neighbours.pack_put_fdb([(key, FdbTarget(dst=key.to)) for key in keys], index, replace=True)
    assert link.transact(messages + neighbours.pack_del_fdb(keys[1:2], index)) == [None] * 4
    shown = vxlan_bridge.json("bridge", "-j", "fdb")
    assert sorted(row["dst"] for row in shown if "dst" in row) == ["192.0.2.1", "192.0.2.3"]


@pytest.mark.parametrize(("ip", "family"), [(b"\1" * 4, 2), (b"\1" * 16, 10)])
def test_a_request_for_one_row_names_it_in_either_family(ip, family):
    mac = b"\2" * 6
    messages = [
        *neighbours.pack_del_fdb([FdbKey("a", BROADCAST, "self", ip)], INDEX),
        *neighbours.pack_del_neigh([NeighKey("a", ip)], INDEX),
    ]
    assert [*neighbours.parse(b"".join(neighbours.pack_get_fdb(3, [mac]) + messages))] == [
        neighbours.NeighbourOrFdbEntry(29, 7, 3, 0, 0x02, BROADCAST, ip, None, 0),
        neighbours.NeighbourOrFdbEntry(29, family, 3, 0, 0, b"", ip, None, 0),
    ]


def test_a_row_is_packed_the_same_whatever_comes_before_it():
    keys = [FdbKey(dev, b"\2" * 6, where) for dev in "ab" for where in ("self", "master")]
    keys.append(FdbKey("a", BROADCAST, "self", SAME.dst))
    targets = (SAME, FdbTarget(dst=bytes(4)), FdbTarget(), FdbTarget(local=True))
    for first, second in itertools.permutations(itertools.product(keys, targets), 2):
        alone = neighbours.pack_put_fdb([first], INDEX) + neighbours.pack_put_fdb([second], INDEX)
        assert neighbours.pack_put_fdb([first, second], INDEX) == alone
        alone_deleted = neighbours.pack_del_fdb(first[:1], INDEX) + neighbours.pack_del_fdb(second[:1], INDEX)
        assert neighbours.pack_del_fdb([first[0], second[0]], INDEX) == alone_deleted
        run = bulk.pack_put_fdb(*zip(first, second, strict=True), INDEX)
        assert run is None or run.data == b"".join(alone)


@pytest.mark.parametrize(
    ("kind", "master", "state", "flags", "target"),
    [
        ("vxlan", 0, 0x80, 0x12, SAME),
        ("vxlan", 0, 0x80, 0x02, None),
        ("vxlan", 9, 0x40, 0x10, FdbTarget()),
        ("vxlan", 9, 0x80, 0x10, FdbTarget(local=True)),
        ("vxlan", 9, 0x40, 0, None),
        ("veth", 9, 0x40, 0, FdbTarget(local=True)),
        ("veth", 9, 0x40, 0x10, FdbTarget(local=True)),
        ("veth", 9, 0x02, 0x10, FdbTarget()),
        ("veth", 9, 0x80, 0, None),
        ("veth", 0, 0x40, 0x12, None),
        ("bridge", 9, 0x40, 0x10, None),
    ],
)
def test_which_mark_makes_a_row_ours_depends_on_its_device(kind, master, state, flags, target):
    row = neighbours.NeighbourOrFdbEntry(28, 7, 3, state, flags, BROADCAST, SAME.dst, None, master)
    assert neighbours.fdb_target(row, kind) == target
    assert neighbours.fdb_key(row, "a") == FdbKey(
        "a", BROADCAST, *(["master"] if master else ["self", SAME.dst])
    )


def test_a_neighbour_is_ours_where_it_is_permanent_and_marked():
    some = (
        neighbours.NeighbourOrFdbEntry(28, 2, 3, *marks, b"mac", None, None, 0)
        for marks in ((0x80, 0x10), (0x80, 0x80), (0x40, 0x10))
    )
    assert [*map(neighbours.neigh_mac, some)] == [b"mac", None, None]


def test_a_message_or_an_attribute_without_a_length_ends_the_walk():
    row = dumped(b"\2" * 6, 1, (0x80, 0x12), (neighbours.NDA_DST, SAME.dst), 7, bytes(4))
    chunk = row + bytes(64) + row
    assert (
        len([*neighbours.parse(chunk)])
        == len([*fdbdump.parse_fdb_entries([chunk], {1: ("mv1", "vxlan")})])
        == 1
    )


@pytest.mark.parametrize(("flags", "parsed"), [(0x12, 1), (0x02, 3)])
def test_of_alike_rows_one_is_parsed_where_they_are_ours_and_each_where_not(flags, parsed):
    macs = [bytes([2, n] * 3) for n in range(3)]
    chunk = b"".join(
        dumped(mac, 1, (0x80, flags), (neighbours.NDA_DST, SAME.dst), mac[1], b"") for mac in macs
    )
    found = [*fdbdump.parse_fdb_entries([chunk], {1: ("mv1", "vxlan")})]
    assert [key.mac for key, _, _ in found] == macs
    assert len({row for _, _, row in found}) == parsed


def test_rows_that_end_in_something_else_than_their_age_are_not_taken_for_alike():
    pairs = [(FdbKey("a", b"\2" * 6, "self"), FdbTarget(dst=n.to_bytes(16))) for n in (1, 2)]
    assert [
        found[:2]
        for found in fdbdump.parse_fdb_entries(neighbours.pack_put_fdb(pairs, INDEX), {3: ("a", "vxlan")})
    ] == pairs
