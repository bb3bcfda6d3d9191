"""Other programs' devices on a parent are found in any namespace, and looking for them changes nothing."""

import os
import socket
from contextlib import closing

import pytest

from meshd.core.plan.host.parents import StackedDevice
from meshd.errors import Conflict, KernelError
from meshd.system.kernel.devices import nsids
from meshd.system.kernel.devices.lan import LanDeviceSpec
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch

pytestmark = pytest.mark.guest
ipvlan, vlan = pytest.mark.guest("ipvlan"), pytest.mark.guest("vlan")


class Host:
    """A host with the interface eth0, and another namespace that it has no id for."""

    def __init__(self, make_netns, named):
        self.ns, self.other, self.named = make_netns(), make_netns(), named
        self.ip("link add eth0 up type veth peer name wire")
        self.kernel = self.ns.call(Namespace)
        self.lan, self.close = self.kernel.lan, self.kernel.close
        self.index = self.ns.call(socket.if_nametoindex, "eth0")

    def ip(self, *lines):
        self.ns.run("ip", "-batch", "-", input="\n".join(lines))

    def add_theirs(self, kind, where):
        if where == "named":
            (self.named / "other").symlink_to(f"/run/netns/{self.other.name}")
        there = f"netns {self.other.name}" if where in ("named", "hidden") else ""
        self.ip(f"link add link eth0 name theirs {there} type {kind}")
        if where == "moved":
            self.ip(f"link set theirs netns {self.other.name}")

    def devices(self):
        found = (link for ns in (self.ns, self.other) for link in ns.json("ip", "-d", "-j", "link"))
        return [(link["ifname"], link.get("address"), link.get("linkinfo")) for link in found]

    def create(self, kind, mode):
        self.lan.make_container_device(LanDeviceSpec("mu1", kind, mode, "meshd:1", self.index, 1500, None))


@pytest.fixture
def host(make_netns, monkeypatch, tmp_path):
    monkeypatch.setattr(nsids, "NAMED", tmp_path)
    os.mkfifo(tmp_path / "no-namespace")
    with closing(Host(make_netns, tmp_path)) as made:
        yield made


def test_an_unused_interface_has_no_upper_device(host):
    ip_batch(
        host.other,
        f"link add eth0 index {host.index} type bridge",
        "link add link eth0 name unrelated type macvlan",
    )
    (host.named / "other").symlink_to(f"/run/netns/{host.other.name}")
    before = host.devices()
    assert (host.lan.dependent(host.index), host.lan.ipvlan_on(host.index)) == (None, None)
    assert host.devices() == before


@pytest.mark.parametrize(
    ("kind", "where"),
    [
        *(("macvlan", where) for where in ("here", "moved", "named", "hidden")),
        ("macvtap", "named"),
        ("vxlan id 5 dstport 4789 dev eth0", "here"),
        pytest.param("ipvlan", "hidden", marks=ipvlan),
        pytest.param("vlan id 5", "named", marks=vlan),
    ],
)
def test_a_device_that_would_be_deleted_with_an_interface_is_found(host, kind, where):
    host.add_theirs(kind, where)
    before = host.devices()
    found = host.lan.dependent(host.index)
    assert (found.kind, found.name) == (kind.split()[0], "" if where == "hidden" else "theirs")
    assert host.devices() == before


@ipvlan
@pytest.mark.parametrize(("mode", "where"), [("l2", "named"), ("l3", "here"), ("l3s", "moved")])
def test_the_mode_of_an_ipvlan_is_read_without_changing_it(host, mode, where):
    host.add_theirs(f"ipvlan mode {mode}", where)
    before = host.devices()
    assert host.lan.ipvlan_on(host.index) == StackedDevice(
        "ipvlan", "theirs", mode, elsewhere=where != "here"
    )
    assert host.devices() == before


@ipvlan
def test_an_ipvlan_out_of_sight_has_an_unknown_mode(host):
    host.add_theirs("ipvlan mode l2", "hidden")
    assert host.lan.ipvlan_on(host.index) == StackedDevice("ipvlan")


@ipvlan
def test_an_ipvlan_that_is_named_as_parent_shares_its_mode_with_the_new_one(host):
    host.add_theirs("ipvlan mode l3s", "here")
    assert host.lan.ipvlan_on(host.lan.parent("theirs").index).mode == "l3s"


@pytest.mark.parametrize(
    ("theirs", "ours", "hint"),
    [
        ("macvlan mode passthru", "macvlan bridge", "must be alone"),
        ("macvlan mode bridge", "macvlan passthru", "must be alone"),
        pytest.param("ipvlan", "macvlan bridge", "use -d ipvlan", marks=ipvlan),
        pytest.param("macvlan", "ipvlan l2", "use -d macvlan", marks=ipvlan),
    ],
)
def test_a_refusal_names_the_device_in_the_way(host, theirs, ours, hint):
    host.add_theirs(theirs, "named")
    with pytest.raises(KernelError, match=f"{theirs.split()[0]} theirs in another network") as refusal:
        host.create(*ours.split())
    assert hint in refusal.value.hint


def test_a_parent_is_found_by_its_alternative_names(host):
    host.ip(f"link property add dev eth0 altname enp3s0 altname {'e' * 127}")
    assert [host.lan.parent(name).name for name in ("enp3s0", "e" * 127)] == ["eth0", "eth0"]


@vlan
def test_a_vlan_is_found_by_its_id_under_any_name(host):
    host.ip(
        "link property add dev eth0 altname enp3s0",
        "link add link eth0 name storage type vlan id 10",
        "link add link eth0 name provider type vlan protocol 802.1ad id 11",
        "link add link wire name other type vlan id 12",
    )
    assert all(host.lan.parent(f"eth0.{number}").missing for number in (10, 11, 12))
    with pytest.raises(Conflict, match="exists on this host as storage"):
        host.lan.make_vlan("eth0.10", host.index, 10, "meshd:1")
    host.ip("link set storage name eth0.10")
    assert host.lan.parent("enp3s0.10").name == "eth0.10"
    host.ip(
        "link add br0 type bridge", "link set eth0 master br0", "link add link br0 name dmz type vlan id 13"
    )
    with pytest.raises(Conflict, match="would capture the frames of dmz"):
        host.lan.make_vlan("eth0.13", host.index, 13, "meshd:1")
    host.lan.make_vlan("eth0.11", host.index, 11, "meshd:1")


@vlan
def test_a_refused_vlan_has_a_hint(host):
    host.add_theirs("vlan id 10", "hidden")
    for lower, hint in (("eth0", "in another network namespace"), ("lo", "cannot carry VLANs")):
        with pytest.raises(KernelError) as refusal:
            host.lan.make_vlan(f"{lower}.10", host.lan.parent(lower).index, 10, "meshd:1")
        assert hint in refusal.value.hint
