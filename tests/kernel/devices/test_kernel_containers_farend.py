"""Endpoints' devices in containers, seen and deleted from outside."""

import errno
import threading

import pytest
from msgspec.structs import astuple

from meshd.core.plan import names
from meshd.system.kernel.devices import peer_device
from meshd.system.kernel.devices.containers import ContainerDevices
from tests.kernel.inplace import DELLINK, GETLINK, nic, refusal
from tests.kernel.layout import ALIAS, ENDPOINTS, MARK, NETWORK

NAME, GETNSID = "mue0e0e0e0", 90


def macvlan(box, n=0):
    alias = names.container_device_alias(MARK, NETWORK, ENDPOINTS[n])
    return f"link add lan{n} index {20 + n} link eth0 type macvlan\nlink set lan{n} alias {alias} netns {box.path}"


def pair(name, box, ifname, alias=ALIAS):
    return f"link add {name} up type veth peer name {ifname} netns {box.path}\nlink set {name} alias {alias}"


@pytest.fixture
def box(here):
    box = here.another()
    here.ip(nic("eth0", 5), macvlan(box))
    return box


@pytest.fixture
def devices(here):
    return ContainerDevices(here.link)


def test_ours_are_those_on_a_card_of_this_host_and_they_are_asked_for_each_time(here, box, devices):
    here.another().ip(nic("eth0", 5), macvlan(box, 1))
    assert devices.last_known_location(NAME) is None
    assert [seen.name for seen in devices.search()] == ["lan0"]
    assert (devices.found, devices.last_known_location(NAME)) == ({NAME: (0, 20)}, (0, 20))
    for change in ("link del lan0", "link add other index 20 type bridge"):
        box.ip(change)
        assert devices.last_known_location(NAME) is None
    assert (devices.delete(NAME), devices.found, here.link.sent) == (None, {}, [])


@pytest.mark.parametrize("deleted", [False, True])
def test_where_there_were_none_nobody_looks_until_one_is_made_or_deleted(here, devices, deleted):
    assert devices.search() == []
    box = here.another()
    here.ip(nic("eth0", 5), macvlan(box))
    assert devices.search() == []
    if deleted:
        assert (devices.delete(NAME), box.devices(), devices.found) == (None, {}, {})
    else:
        devices.note_device_created(NAME)
        assert [len(devices.search()), len(devices.search())] == [1, 1]


def test_a_new_device_is_found_after_a_search_at_which_it_was_in_no_namespace(here, devices):
    devices.note_device_created(NAME)
    assert devices.search() == []
    here.ip(nic("eth0", 5), macvlan(here.another()))
    assert len(devices.search()) == 1


@pytest.mark.usefixtures("box")
def test_deleting_a_known_device_reads_no_other(here, devices):
    devices.search()
    here.link.asked.clear()
    assert (devices.delete(NAME), len(here.link.asked)) == (None, 1)


@pytest.mark.usefixtures("box")
def test_a_refused_deletion_is_an_error_only_while_the_device_is_found(here, devices):
    here.link.refuse(DELLINK, errno.EPERM)
    assert devices.delete(NAME).errno == errno.EPERM
    here.link.refuse(GETLINK, errno.EINVAL, after=1)  # its namespace ends
    assert devices.delete(NAME) is None


@pytest.mark.usefixtures("box")
def test_a_namespace_that_cannot_be_read_does_not_hide_the_others(here, devices):
    here.ip(macvlan(here.another(), 1))
    here.link.refuse(GETLINK, errno.EACCES, times=1)
    assert [seen.name for seen in devices.search()] == ["lan1"]
    here.link.refuse(GETNSID, errno.EPERM, after=1)
    assert refusal(devices.search)[0] == errno.EPERM


def test_all_devices_of_a_container_are_found_though_pairs_are_missing_too(here, box, devices):
    here.ip(macvlan(box, 1))
    pairs = {f"mh{n}": 0 for n in range(50)}
    assert devices.ended(pairs | {NAME: 5, "mue1e1e1e1": 5}) == pairs.keys()
    assert devices.found == {NAME: (0, 20), "mue1e1e1e1": (0, 21)}


def test_a_hosts_end_is_found_by_namespace_name_and_mark(here, devices):
    box, other = here.another(), here.another()
    here.ip(
        pair("mh0", box, "eth0"),
        pair("mh1", box, "eth1"),
        pair("mh2", other, "eth0"),
        pair("mh3", box, "eth3", "theirs"),
    )
    with box.entered():
        pid = threading.get_native_id()
        assert [devices.ends_at(pid, name, "meshd:") for name in ("eth0", "eth1", "eth3")] == [
            ["mh0"],
            ["mh1"],
            [],
        ]
        here.link.refuse(GETLINK, errno.ENODEV, after=1)
        assert devices.ends_at(pid, "eth0", "meshd:") == []


def test_a_container_has_ended_where_its_device_or_its_namespace_is_gone(here, box, devices):
    here.ip(pair("mh0", box, "eth0"), pair("unasked", box, "eth1"), pair("mh3", box, "eth3"), nic("mh1", 30))
    ends = {"mh0": 0, "mh1": 0, "mh2": 0, NAME: 5, "mu11111111": 5, "mu22222222": 77}
    assert devices.ended(ends) == {"mh2", "mu11111111"}
    here.link.refuse(GETNSID, errno.EPERM)  # pairs need no look into all namespaces
    here.link.refuse(GETLINK, errno.EACCES, after=1, times=1)
    assert devices.ended({"mh0": 0, "mh2": 0}) == {"mh2"}
    here.link.refuse(GETLINK, errno.EINVAL, after=1)
    assert devices.ended({"mh0": 0, "mh1": 0, "mh3": 0}) == {"mh0", "mh3"}


def test_a_far_end_has_its_own_addresses_and_is_up_with_both_ends(here, box):
    here.ip(pair("mh0", box, "eth3"))
    box.ip("addr add 10.1.0.2/24 dev eth3", "addr add fd01::2/64 dev eth3", "addr add 10.2.0.2/24 dev lan0")
    here.link.restless = True
    assert astuple(peer_device.read_veth_container_end(here.link, "mh0"))[:3] == (
        "eth3",
        False,
        ("10.1.0.2", "fd01::2"),
    )
    box.ip("link set eth3 up", "link set lan0 up")
    assert peer_device.read_veth_container_end(here.link, "mh0").up
    here.ip("link set mh0 down")
    assert not peer_device.read_veth_container_end(here.link, "mh0").up
    assert astuple(peer_device.read_device_in_namespace(here.link, 0, 20))[:3] == (
        "lan0",
        True,
        ("10.2.0.2",),
    )
    assert [
        peer_device.read_veth_container_end(here.link, "gone"),
        peer_device.read_veth_container_end(here.link, "eth0"),
        peer_device.read_device_in_namespace(here.link, 0, 99),
    ] == [None] * 3


def test_a_container_whose_veth_was_renamed_has_not_ended(here, box, devices):
    id_ = b"r" * 16
    alias = names.ownership_alias("12345678", b"n" * 16, id_)
    here.ip(pair("renamed", box, "eth0"), f"link set renamed alias {alias}")
    assert devices.ended({names.veth(id_): 0}) == set()
