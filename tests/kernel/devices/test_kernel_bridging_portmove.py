"""The single rules of a card's way into a bridge and out of it: order, whose a thing is, and refusals."""

import errno
import sys
import types

import pytest
from msgspec.structs import replace

from meshd import config
from meshd.core.plan.host.bridges import DeviceConfiguration, Nic, NicMoveRequest
from meshd.system.kernel.devices import bridging, configuration, portmove
from tests.kernel.inplace import (
    DELADDR,
    DELROUTE,
    GETLINK,
    NEWADDR,
    NEWLINK,
    NEWNEIGH,
    NEWROUTE,
    kind_of,
    nic,
    refusal,
)
from tests.kernel.layout import ip

MAC = bytes.fromhex("020000000005")
MOVE = NicMoveRequest("eth0", "br0", MAC, 5)
NEIGHBOUR = "neigh add 10.1.0.{} lladdr 02:00:00:00:00:40 dev eth0 nud stale"


def held(*addresses, on="eth0"):
    return "\n".join(f"addr add {each} dev {on} noprefixroute" for each in addresses)


@pytest.fixture
def host(here):
    here.ip(nic("eth0", 5, "address 02:00:00:00:00:05"), "link add br0 index 9 txqueuelen 500 type bridge")
    return bridging.LanBridgeManager(here.link)


@pytest.fixture
def clock(here, monkeypatch):
    """Time passes by sleeping alone. fd01::1 works once ``works_at`` has come; a look at it is noted among the batches."""
    clock = types.SimpleNamespace(now=0.0, works_at=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda seconds: setattr(clock, "now", clock.now + seconds)

    def local_v6(_link, index):
        here.link.sent.append(f"look at {index}")
        return {ip(f"fd01::{n}") for n in (1, 2, 3) if n > 1 or clock.now >= clock.works_at}

    monkeypatch.setattr(portmove, "time", clock)
    monkeypatch.setattr(configuration, "usable_ipv6_addresses", local_v6)
    return clock


def batches(here):
    told = [each if isinstance(each, str) else [*map(kind_of, each)] for each in here.link.sent]
    here.link.sent.clear()
    return told


@pytest.mark.usefixtures("clock")
def test_an_address_is_put_before_it_is_taken_and_one_of_ipv6_only_once_it_works(here, host):
    here.ip(held("10.1.0.1", "fd01::1 nodad"), NEIGHBOUR.format(4))
    host.join(MOVE)
    lengths = [int.from_bytes(each[-4:], sys.byteorder) for each in here.link.sent[0][2:4]]
    assert lengths == [501, 500], "a changed queue starts the bridge"
    moved = [NEWADDR, NEWADDR, DELADDR, NEWNEIGH]
    assert batches(here) == [[NEWLINK] * 4 + moved, "look at 9", [DELADDR]]
    assert (
        host.read_nic_basics("br0").up,
        host.read_nic_basics("br0").mac,
        host.read_nic_basics("eth0").master,
    ) == (True, MAC, "br0")
    here.ip(NEIGHBOUR.format(4).replace("eth0", "br0").replace("add 10", "replace 10"))
    here.link.refuse(NEWNEIGH, errno.ENOBUFS)  # of no consequence
    assert host.leave(replace(MOVE, mac=b"\2" * 6)) == []
    assert batches(here) == [moved, "look at 5", [DELADDR, NEWLINK, NEWLINK]]
    assert (
        host.read_nic_basics("br0").up,
        host.read_nic_basics("br0").mac,
        host.read_nic_basics("eth0").master,
    ) == (True, b"\2" * 6, "")


@pytest.mark.parametrize(("works_at", "waited"), [(0, 0), (0.05, 0.05), (9, 0.2)])
def test_an_ipv6_address_is_waited_for_a_fifth_of_a_second_at_most(here, host, clock, works_at, waited):
    here.ip(held("fd01::2 nodad", "fd01::1 nodad", "fd01::3 nodad"))
    clock.works_at = works_at
    host.join(MOVE)
    assert clock.now == pytest.approx(waited, abs=0.002)


@pytest.mark.parametrize(("room", "told"), [(3, 0), (6, 2)])
def test_neighbours_are_told_as_far_as_the_batch_has_room(here, host, monkeypatch, room, told):
    here.ip(*map(NEIGHBOUR.format, (1, 2, 3)))
    monkeypatch.setattr(config, "NETLINK_BATCH", room)
    host.join(MOVE)
    assert batches(here) == [[NEWLINK] * 4 + [NEWNEIGH] * told]


@pytest.mark.parametrize(
    ("count", "size", "fits"), [(248, 0, True), (249, 0, False), (2, 32476, True), (2, 32480, False)]
)
def test_a_move_fits_while_its_messages_and_bytes_are_one_batch(count, size, fits):
    assert (
        portmove.fits_in_one_batch(
            [configuration.ConfigItem(NEWADDR, (2, 24, 0, 0, 5), ((3, bytes(size)),))] * count
        )
        == fits
    )


@pytest.mark.usefixtures("clock")
def test_a_refused_move_is_undone_in_the_same_order_and_the_bridge_keeps_its_own(here, host):
    here.ip(held("10.1.0.1", "fd01::1 nodad"), held("10.2.0.1", "10.2.0.2", on="br0"))
    here.link.refuse(NEWADDR, errno.ENOMEM, times=1)
    assert refusal(host.join, MOVE) == (
        errno.ENOMEM,
        "eth0 could not become a port: address 10.1.0.1/32 on br0: no; the change was rolled back",
    )
    assert batches(here)[1:] == [[NEWADDR, NEWADDR], "look at 5", [DELADDR, NEWLINK]]
    assert here.addresses() == {"eth0": ["10.1.0.1/32", "fd01::1/128"], "br0": ["10.2.0.1/32", "10.2.0.2/32"]}
    assert host.read_nic_basics("eth0").master == ""


@pytest.mark.parametrize("number", [errno.ENOENT, errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV])
def test_a_card_that_keeps_an_address_is_no_port(here, host, number):
    here.ip(held("10.1.0.1", "fe80::1 nodad"))
    here.link.refuse(DELADDR, number, times=2)
    assert (
        refusal(host.join, MOVE)[1]
        == "eth0 could not become a port: eth0 still has address 10.1.0.1/32; the change was rolled back"
    )


@pytest.mark.parametrize("number", [errno.ENOMEM, errno.EEXIST])
def test_what_cannot_be_put_back_is_named(here, host, number):
    here.ip(held(*(f"10.1.0.{n}" for n in range(1, 7))))
    here.link.refuse(NEWLINK, errno.EPERM, times=1)
    here.link.refuse(NEWADDR, number)
    five = ", ".join(f"address 10.1.0.{n}/32" for n in range(1, 6))
    assert refusal(host.join, MOVE) == (
        errno.EPERM,
        f"eth0 could not become a port (MAC of br0: no), and is now missing {five} and 1 more",
    )


def test_a_card_that_cannot_be_taken_out_again_is_not_said_to_be_as_it_was(here, host):
    here.link.refuse(NEWLINK, errno.EPERM, after=2)
    assert (
        "(br0's queue: no), and is now missing eth0 as a standalone interface" in refusal(host.join, MOVE)[1]
    )


@pytest.mark.usefixtures("clock")
def test_a_route_that_stays_behind_a_link_local_address_is_noticed(here, host):
    here.ip(held("fe80::1 nodad"), "route add 10.4.0.0/16 dev eth0")
    here.link.refuse(DELADDR, errno.ENOENT, times=1)
    here.link.refuse(DELROUTE, errno.ESRCH, times=1)
    assert "eth0 still has route 10.4.0.0/16 table 254;" in refusal(host.join, MOVE)[1]


def test_the_first_refusal_on_the_way_back_is_named(here, host):
    here.ip(held("10.1.0.1"))
    here.link.refuse(NEWLINK, errno.EPERM)
    here.link.refuse(NEWADDR, errno.ENOMEM)
    here.link.refuse(DELADDR, errno.EPERM)
    assert "missing address 10.1.0.1/32 on eth0: no" in refusal(host.join, MOVE)[1]


def test_a_card_leaves_a_bridge_that_has_another_name_by_now(here, host):
    here.ip("link set br0 name br1", "link set eth0 master br1")
    assert (host.leave(MOVE), host.read_nic_basics("eth0").master) == ([], "")


def test_leaving_goes_on_after_refusals_and_returns_them_all(here, host):
    here.ip(held("10.1.0.1", on="br0"), "link set eth0 master br0")
    here.link.refuse(NEWADDR, errno.ENOMEM)
    here.link.refuse(NEWLINK, errno.EPERM, MAC)
    assert [error.what for error in host.leave(MOVE)] == ["address 10.1.0.1/32 on eth0: no", "MAC of br0: no"]
    assert host.read_nic_basics("eth0").master == ""


def test_a_missing_device_is_named_and_an_unplugged_card_has_left(here, host):
    for move in (replace(MOVE, nic="gone"), replace(MOVE, bridge="gone")):
        assert refusal(host.join, move) == (errno.ENODEV, "device gone does not exist")
    assert host.leave(replace(MOVE, nic="gone")) == []
    for after in (0, 1):
        here.link.refuse(GETLINK, errno.ENOBUFS, times=1, after=after)
        assert refusal(host.join, MOVE)[0] == errno.ENOBUFS
    assert here.link.sent == []


@pytest.mark.parametrize(("others", "taken"), [((), (1, 2, 3, 5, 6)), ((3, 2), (1, 6))])
def test_a_card_takes_what_it_alone_brought_and_the_last_one_also_what_came_later(here, host, others, taken):
    here.ip(held(*(f"10.1.0.{n}" for n in range(1, 7)), on="br0"))
    things = configuration.read(here.link, 9)
    mine, before, theirs = (
        configuration.pack_for_storage(things[n - 1] for n in some) for some in ((1, 2, 6), (6, 4), others)
    )
    assert host.leave(replace(MOVE, configuration=mine, before=before, others=theirs)) == []
    assert here.addresses()["eth0"] == [f"10.1.0.{n}/32" for n in taken]


@pytest.mark.parametrize("restore", [False, True])
@pytest.mark.parametrize(("way", "target"), [("join", "br0"), ("leave", "eth0")])
def test_what_was_lost_comes_back_if_asked_also_to_a_card_that_was_plugged_in_anew(
    here, host, way, target, restore
):
    leases = (
        f"10.1.0.{n} valid_lft {s} preferred_lft {s}" for n, s in ((1, 9000), (2, 9000), (3, 9000), (4, 600))
    )
    here.ip(held(*leases), nic("eth1", 6), "route add 10.4.0.0/16 nexthop dev eth0 nexthop dev eth1")
    move = replace(MOVE, configuration=host.device_configuration(5).packed, elapsed_s=600, restore=restore)
    here.ip("link del eth0", nic("eth0", 7), held("10.1.0.1"), held("10.1.0.2", on="br0"))
    assert not getattr(host, way)(move)
    expires = {each["local"]: "dynamic" in each for each in here.devices("addr")[target]["addr_info"]}
    assert expires == {"10.1.0.1": False, "10.1.0.2": False} | ({"10.1.0.3": True} if restore else {})
    ways = ["10.4.0.0/16", f"nexthop dev {target} weight 1", "nexthop dev eth1 weight 1"]
    assert here.ip("route") == (ways if restore else [])


def test_a_configuration_is_summed_up(here, host, monkeypatch):
    here.ip(held("10.1.0.1 valid_lft 900 preferred_lft 900", "fe80::1"), "route add ::/0 dev eth0 proto ra")
    found = host.device_configuration(5)
    assert found == DeviceConfiguration(found.packed, 2, True, ("10.1.0.1",), True)
    assert [thing.kind for thing in configuration.unpack_from_storage(found.packed)] == [
        NEWADDR,
        NEWADDR,
        NEWROUTE,
    ]
    monkeypatch.setattr(config, "NETLINK_BATCH", 9)
    assert not host.device_configuration(5).fits


def test_a_card_is_described_whole(here, host, monkeypatch, tmp_path):
    monkeypatch.setattr(bridging, "SYSFS", tmp_path)
    (tmp_path / "eth0/phy80211").mkdir(parents=True)
    here.ip("link set eth0 master br0 mtu 1400 alias uplink")
    whole = Nic("eth0", False, 5, "veth", "uplink", True, True, False, True, True, "br0", "bridge", 1400, MAC)
    assert (host.read_nic_basics("eth0"), host.nic("eth0")) == (whole, replace(whole, accept_ra=True))
    here.ip("link set far5 down")
    assert host.read_nic_basics("eth0") == replace(whole, carrier=False)
    assert host.read_nic_basics("lo") == Nic(
        "lo", index=1, loopback=True, ethernet=False, mtu=65536, mac=bytes(6)
    )


def test_above_a_card_are_the_macvlans_and_ipvlans_that_stand_on_it(here, host):
    here.ip(
        *(f"link add top{n} link eth0 type macvlan" for n in range(5)),
        "link add beside link br0 type macvlan",
    )
    here.another().ip(nic("eth0", 5), f"link add guest link eth0 netns {here.path} type macvlan")
    here.link.kinds = {"top1": "macvtap", "top2": "ipvlan", "top3": "ipvtap", "top4": "vlan"}
    assert sorted(upper.name for upper in host.macvlans_and_ipvlans(host.nic("eth0").index)) == [
        "top0",
        "top1",
        "top2",
        "top3",
    ]


def test_a_card_that_forwards_hears_routers_only_if_told_to(here, host):
    for forwarding, accept_ra, hears in (
        (0, 0, False),
        (0, 1, True),
        (0, 2, True),
        (1, 1, False),
        (1, 2, True),
    ):
        here.sysctl("ipv6/conf/eth0/forwarding", forwarding)
        here.sysctl("ipv6/conf/eth0/accept_ra", accept_ra)
        assert host.nic("eth0").accept_ra == hears
    here.ip("link set eth0 mtu 1000")
    assert not host.nic("eth0").accept_ra, "it has no IPv6"
