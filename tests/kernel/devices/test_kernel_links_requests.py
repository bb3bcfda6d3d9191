"""Which requests make, adjust and delete devices, and what follows where the kernel refuses one."""

import errno
import secrets
import struct

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.objects import BridgePortFlags, Link, VxlanDeviceSettings
from meshd.system.kernel.devices import linkdump, linkwrite, vxlans
from meshd.system.kernel.devices import links as module
from meshd.system.kernel.devices.containers import ContainerDevices
from meshd.system.kernel.devices.links import Links, VethPeerSpec
from meshd.system.kernel.netlink import frames
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.kernel.inplace import DELLINK, GETLINK, NEWLINK, kind_of, nic, refusal
from tests.kernel.layout import ALIAS, ENDPOINTS, MARK, NETWORK, ip

BRIDGE = Link("mo0", "bridge", ALIAS, 1400, mac=b"\2" * 6, localnet=True)
VXLAN = Link(
    "mv0",
    "vxlan",
    ALIAS,
    1400,
    b"\4" * 6,
    "mo0",
    BridgePortFlags(locked=True),
    VxlanDeviceSettings(7, ip("192.0.2.1"), 4789),
)
NEAR = Link("mh0", "veth", ALIAS, 1400, b"\6" * 6, "mo0", BridgePortFlags(hairpin=True), peer="mox0")
FAR = Link("mox0", "veth", ALIAS, 1400, b"\10" * 6, peer="mh0", narrow=True, localnet=True)
SHIM = Link("ms0", "macvlan", ALIAS, 1400, b"\12" * 6, parent="eth0", mode="private")


@pytest.fixture
def links(here):
    here.own_events = OwnEvents()
    here.own_events.has_listener = True
    here.sysctl("ipv6/conf/default/addr_gen_mode", 0)
    for knob in ("route_localnet", "arp_ignore"):  # a namespace begins with the machine's
        here.sysctl(f"ipv4/conf/default/{knob}", 0)
    return Links(here.link, here.own_events, ContainerDevices(here.link))


def seen(here):
    return {each.name: each for each in linkdump.read(here.link)}


def said(errors):
    return [error and error.what for error in errors]


def bridges(count):
    return [Link(f"mo{n}", "bridge", ALIAS, 1400) for n in range(count)]


def test_devices_of_all_kinds_are_made_in_any_order_read_as_wanted_and_then_left_alone(here, links):
    here.ip(nic("eth0", 5))
    wanted = [FAR, NEAR, VXLAN, SHIM, BRIDGE]
    assert links.ensure(wanted) == [None] * 5
    found, shown = seen(here), here.devices()
    for link in wanted:
        assert linkdump.to_link(found[link.name], shown[link.name].get("master"), "eth0") == replace(
            link, peer=None
        )
        assert shown[link.name]["inet6_addr_gen_mode"] == "none"
    assert (shown["mv0"]["linkinfo"]["info_data"]["df"], shown["ms0"]["link"]) == ("set", "eth0")
    here.link.sent.clear()
    assert (links.ensure(wanted), here.link.sent) == ([None] * 5, [])


def test_devices_of_a_second_network_are_made_behind_those_that_are_right(here, links):
    first = [BRIDGE, NEAR, FAR]
    second = [
        replace(BRIDGE, name="mo1"),
        replace(NEAR, name="mh1", master="mo1", peer="mox1"),
        replace(FAR, name="mox1", peer="mh1", up=False),
    ]
    assert links.ensure(first) + links.ensure(first + second) == [None] * 9
    assert linkdump.to_link(seen(here)["mox1"], None) == replace(second[2], peer=None)
    assert here.devices()["mh1"]["master"] == "mo1"


def test_making_a_device_never_changes_one_that_came_meanwhile(here):
    here.ip("link add mo0 type bridge")
    new, *_ = linkwrite.pack_create_and_configure(BRIDGE, 0, inet6=True)
    assert [error and error.errno for error in here.link.transact([new])] == [errno.EEXIST]


def test_loopback_addresses_are_routed_to_a_bridge_only_while_that_is_wanted(here, links):
    for on in (False, True, False):
        assert links.ensure([replace(BRIDGE, localnet=on)]) == [None]
        assert here.run("cat", "/proc/sys/net/ipv4/conf/mo0/route_localnet") == [str(int(on))]


def test_settings_that_a_port_has_from_the_hosts_defaults_do_not_count(here, links):
    here.sysctl("ipv4/conf/default/route_localnet", 1)
    here.sysctl("ipv4/conf/default/rp_filter", 2)
    links.ensure([BRIDGE, VXLAN])
    assert linkdump.to_link(seen(here)["mv0"], "mo0") == VXLAN


@pytest.mark.parametrize("local", ["192.0.2.1", "2001:db8::1"])
def test_only_what_differs_is_asked_for_before_a_device_is_settled(here, links, local):
    vxlan = replace(VXLAN, vxlan=VxlanDeviceSettings(7, ip(local), 4789), port=BridgePortFlags())
    links.ensure([BRIDGE, vxlan])
    for changed in (replace(vxlan, mtu=1300), replace(vxlan, mac=None)):
        assert (links.ensure([changed]), len(here.link.sent[-1])) == ([None], 2)
    assert linkdump.to_link(seen(here)["mv0"], "mo0") == vxlan


def test_a_port_of_another_bridge_is_moved_though_its_flags_are_right(here, links):
    links.ensure([*bridges(2), VXLAN])
    for master, mac in (("mo1", VXLAN.mac), ("mo0", b"\14" * 6), (None, VXLAN.mac)):
        assert links.ensure([replace(VXLAN, master=master, mac=mac)]) == [None]
        assert here.devices()["mv0"].get("master") == master


@pytest.mark.parametrize(
    ("has", "mtu", "kernel", "down", "told"),
    [
        (False, 1280, True, True, True),
        (False, 1279, True, False, False),
        (False, 0, True, False, False),
        (False, 1400, False, False, False),
        (True, 0, True, False, True),
        (True, 1279, True, False, False),
    ],
)
def test_ipv6_is_spoken_of_only_where_the_device_will_have_it(has, mtu, kernel, down, told):
    before = linkdump.LinkInfo(5, "mo0", ALIAS, "bridge", True, 1000, b"", 0, 0, -2, has, b"", {}, None)
    *first, settle, _ = linkwrite.pack_adjust_requests(
        Link("mo0", "bridge", ALIAS, mtu), before, 0, inet6=kernel
    )
    assert first == (
        [linkwrite.pack_change_request(linkwrite.mtu_attribute(mtu), 5, up=False)] if down else []
    )
    assert (linkwrite.NO_LINK_LOCAL in settle, linkwrite.mtu_attribute(mtu) in settle) == (told, mtu > 0)


@pytest.mark.parametrize(
    ("link", "mtu", "first"),
    [(BRIDGE, 1279, 1278), (BRIDGE, 1280, 1281), (BRIDGE, 0, 0), (VXLAN, 1400, 1400)],
)
def test_a_bridge_is_made_a_byte_off_without_crossing_the_least_mtu_of_ipv6(link, mtu, first):
    new, *_ = linkwrite.pack_create_and_configure(replace(link, mtu=mtu), 0, inet6=True)
    assert linkdump.parse(new).mtu == first


def test_where_lo_has_no_ipv6_no_device_is_told_of_it(here, monkeypatch):
    parse = linkdump.parse
    monkeypatch.setattr(linkdump, "parse", lambda *where: parse(*where)._replace(inet6=False))
    here.link.refuse(NEWLINK, errno.EAFNOSUPPORT, linkwrite.NO_LINK_LOCAL)
    wanted = [BRIDGE, NEAR, FAR, Link("mh1", "veth", ALIAS, 1400)]
    assert (
        Links(here.link, OwnEvents(), None).ensure(wanted, {"mh1": VethPeerSpec("mp1", b"", 1400)})
        == [None] * 4
    )


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EOPNOTSUPP, errno.ERANGE])
def test_a_vxlan_device_is_made_without_df_where_the_kernel_does_not_know_it(here, links, number):
    here.link.refuse(NEWLINK, number, frames.pack_attribute(29, b"\1"))
    assert links.ensure([BRIDGE, VXLAN]) == [None, None]
    made = here.devices()["mv0"]
    assert (made["master"], made["linkinfo"]["info_data"]["df"]) == ("mo0", "unset")


@pytest.mark.parametrize(
    ("link", "number"), [(BRIDGE, errno.EINVAL), (replace(VXLAN, master=None), errno.EEXIST)]
)
def test_after_other_refusals_nothing_is_tried_again_or_deleted(here, links, link, number):
    here.link.refuse(NEWLINK, number, times=1)
    (error,) = links.ensure([link])
    assert (error.errno, error.what, len(here.link.sent)) == (number, f"device {link.name}: no", 1)


def test_a_refused_step_deletes_a_new_device_and_never_one_that_was_there(here, links):
    old, new, good = bridges(3)
    links.ensure([replace(old, mac=b"\4" * 6)])
    here.link.refuse(NEWLINK, errno.EPERM, ALIAS.encode(), times=2)
    assert said(links.ensure([BRIDGE, new, good])) == ["device mo0: no", "device mo1: no", None]
    assert seen(here).keys() == {"lo", "mo0", "mo2"}


def test_a_new_device_that_cannot_be_set_up_is_deleted(here, links):
    here.link.refuse(NEWLINK, errno.EADDRINUSE, after=2)
    assert (said(links.ensure(bridges(1))), [*seen(here)]) == (["device mo0: no"], ["lo"])


def test_what_can_be_neither_made_nor_adjusted_is_said_and_nothing_is_sent(here, links):
    here.ip(nic("eth0", 5), nic("eth1", 6))
    links.ensure([*bridges(2), SHIM])
    here.link.sent.clear()
    here.link.kinds["mo1"] = "tun"
    refused = {
        FAR: "device mox0: does not exist",
        replace(NEAR, peer=None): "device mh0: does not exist",
        replace(NEAR, name="eth1"): "device eth1 was not changed: it exists without meshd's mark",
        replace(VXLAN, master="mo9"): "device mo9: does not exist",
        replace(BRIDGE, name="mo1"): "device mo1 must be recreated: kind is tun, should be bridge",
        replace(
            SHIM, parent="eth1"
        ): "device ms0 must be recreated: parent is another device, should be eth1",
        replace(
            SHIM, parent="eth9"
        ): "its parent eth9 is not on this host; the device will be recreated when the parent returns",
    }
    errors = links.ensure([*refused], {"eth1": VethPeerSpec("mp0", b"", 1400)})
    assert said(errors) == [*refused.values()]
    assert {error.errno for error in errors if "must be recreated" in error.what} == {errno.EEXIST}
    assert here.link.sent == []


@pytest.mark.parametrize("limit", ["NETLINK_BATCH", "NETLINK_BATCH_BYTES"])
@pytest.mark.parametrize(("room", "sends"), [(0.5, [3] * 5), (2, [6, 6, 3]), (2.9, [6, 6, 3])])
def test_a_send_holds_as_many_whole_devices_as_fit(here, links, monkeypatch, limit, room, sends):
    one = linkwrite.pack_create_and_configure(*bridges(1), 0, inet6=True)
    monkeypatch.setattr(module, limit, int(room * len(one if limit == "NETLINK_BATCH" else b"".join(one))))
    here.link.refuse(NEWLINK, errno.EPERM)
    links.ensure(bridges(5))
    assert [*map(len, here.link.sent)] == sends


def test_devices_are_deleted_in_groups_and_each_change_is_noted_as_ours(here, links, monkeypatch):
    monkeypatch.setattr(module, "LINKS_DELETED_TOGETHER", 2)
    monkeypatch.setattr(secrets, "randbits", lambda _: 0)  # group 0 has all other devices
    monkeypatch.setattr("meshd.system.kernel.netlink.own_events.ECHO_DEVICE_S", 3600)
    links.ensure(bridges(6))
    assert here.own_events.consume_device_event("mo0", *bridges(1))
    here.link.sent.clear()
    here.link.asked.clear()
    assert links.delete(["mo0", "gone", "mo1", "mo2", "mo4", "mo5"]) == [None] * 6
    assert [[*map(kind_of, batch)] for batch in here.link.sent] == [[NEWLINK, NEWLINK, DELLINK]] * 2 + [
        [DELLINK]
    ]
    assert (len(here.link.asked), [*seen(here)], here.own_events.is_deleting("mo0")) == (
        6,
        ["lo", "mo3"],
        True,
    )


def test_a_refused_deletion_names_its_device_and_one_that_went_meanwhile_is_none(here, links):
    links.ensure(bridges(3))
    alias = names.container_device_alias(MARK, NETWORK, ENDPOINTS[0])
    here.ip("link add lan0 link mo0 type macvlan", f"link set lan0 alias {alias} netns {here.another().path}")
    here.link.refuse(DELLINK, errno.EPERM, times=4)
    here.link.refuse(DELLINK, errno.ENODEV)
    assert said(links.delete(["lo", "mue0e0e0e0", "mo0", "mo1", "mo2"])) == [
        "device lo was not changed: it exists without meshd's mark", "the kernel refused: no",
        "device mo0: no", "device mo1: no", None,
    ]  # fmt: skip


def test_a_device_is_down_for_its_new_name_only_where_the_kernel_demands_it(here, links):
    links.ensure(bridges(2))
    index = seen(here)["mo0"].ifindex
    assert [links.rename(old, "mo1").errno for old in ("gone", "mo0")] == [errno.ENODEV, errno.EEXIST]
    assert "mark" not in links.rename("mo0", "mo1").what, "that one is ours too"
    here.link.refuse(NEWLINK, errno.EPERM, times=1)
    here.link.refuse(NEWLINK, errno.EBUSY, b"mo7", times=3)
    assert [links.rename("mo0", "mo7").errno for _ in range(2)] == [errno.EPERM, errno.EBUSY]
    assert links.rename("mo0", "mo7") is None
    changes = [struct.unpack_from("=iII", each, 20) for each in here.link.sent[-1]]
    assert (changes, seen(here)["mo7"].up) == ([(index, 0, 1), (index, 0, 0), (index, 1, 1)], True)


def test_only_devices_that_may_be_missing_cost_a_request(here, links):
    here.ip(nic("eth0", 5))
    here.link.asked.clear()
    assert links.indices(["gone", "lo", "eth0", "eth0"], {"lo", "gone"}) == {"lo": 1, "eth0": 5}
    assert here.link.asked == [linkdump.pack_get_request("gone"), linkdump.pack_get_request("eth0")]
    here.link.refuse(GETLINK, errno.ENOBUFS)
    assert refusal(links.indices, ["eth0"]) == (errno.ENOBUFS, "device eth0: no")


def test_a_port_passes_only_while_it_forwards_and_the_device_above_runs(here, links):
    here.ip("link set lo up")  # it runs at once, where a bridge waits for a work queue
    links.ensure([BRIDGE, VXLAN, NEAR])
    assert [links.passes("mv0", above) for above in ("lo", "mox0", "gone")] == [True, False, False]
    here.ip("link set mv0 down")
    assert [links.passes(port, "lo") for port in ("mv0", "mox0", "gone")] == [False, True, True]


def test_a_port_of_a_bond_has_no_flags_of_a_bridges():
    info = frames.pack_attribute(
        18, frames.pack_attribute(4, b"bond\0") + frames.pack_attribute(5, frames.pack_attribute(1, b"\3"))
    )
    message = linkwrite.pack_change_request(info + frames.pack_attribute(20, b"meshd2:\xff\0"), 5)
    found = linkdump.parse(message)
    assert (found.port, found.alias, linkdump.has_meshd_alias(found)) == (None, "meshd2:\ufffd", False)


def test_only_a_macvlan_or_ipvlan_with_an_endpoints_mark_is_its_device(here):
    alias = names.container_device_alias(MARK, NETWORK, ENDPOINTS[0])
    marked = seen(here)["lo"]._replace(alias=alias)
    found = [linkdump.to_container_device(marked._replace(kind=kind), MARK) for kind in ("ipvlan", "veth")]
    assert found == [Link("mue0e0e0e0", "ipvlan", alias, 0), None]
    assert linkdump.to_link(marked._replace(kind="ipvlan", data={1: b"\2\0"}), None).mode == "l3s"


def test_a_strangers_vxlan_device_is_told_once_and_has_its_port_in_its_families(here, links):
    links.ensure([BRIDGE, VXLAN])
    here.ip(
        "link add other type vxlan id 10 dstport 4790",
        "link add vx6 type vxlan id 8 dstport 4790 remote 2001:db8::9",
        "link add both type vxlan external dstport 4790",
        "link add vx4 type vxlan id 9 dstport 4791",
    )
    here.link.restless, here.link.kinds = True, {"other": "geneve"}
    asked = [(4790, 4), (4790, 6), (4791, 4)]
    assert [
        (one.name, [one.uses_udp_port(*each) for each in asked])
        for one in vxlans.read_foreign_vxlans(here.link, MARK)
    ] == [
        ("both", [True, True, False]),
        ("vx4", [False, False, True]),
        ("vx6", [False, True, False]),
    ]


def test_devices_are_read_each_once_while_containers_come_and_go(here):
    here.link.restless = True
    (lo,) = linkdump.read(here.link)
    assert (lo.name, linkdump.to_link(lo, None)) == ("lo", None)
