"""What a card is left to compute, read from real devices whose features are switched; what a device stands on."""

import ctypes
import errno
import ipaddress
import os
import resource
import socket
import struct
import types

import pytest
import trio

from meshd.core.plan.host.ownaddress import AddressCriteria
from meshd.features.hosts.checksums import OFFLOAD_PORT, send_checksum_probe
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.host import offload as module
from meshd.system.kernel.host.offload import CHECKSUMS, Device
from meshd.system.kernel.namespace import Namespace
from tests.ethtool import ETHTOOL_STXCSUM, switch
from tests.kernel.iproute2 import ip_batch

ETH_P_ALL, SOL_PACKET, PACKET_AUXDATA, TP_STATUS_CSUMNOTREADY = 3, 263, 8, 8


@pytest.fixture
def host(netns):
    netns.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "far0")
    netns.kernel = netns.call(Namespace)
    yield netns
    netns.kernel.close()


def test_a_device_whose_checksums_are_switched_off_computes_none(host):
    (on,) = host.call(host.kernel.offload, ["eth0"])
    assert (on.name, on.driver, on.computes) == ("eth0", "veth", True)
    assert "tx-udp_tnl-segmentation" in on.active
    host.call(switch, "eth0", ETHTOOL_STXCSUM, 0)
    (off,) = host.call(host.kernel.offload, ["eth0"])
    assert (off.computes, set(off.active) & set(CHECKSUMS)) == (False, set())
    host.call(switch, "eth0", ETHTOOL_STXCSUM, 1)
    assert host.call(host.kernel.offload, ["eth0"]) == [on]


def test_a_daemon_out_of_descriptors_reads_them_all_the_same_and_tries_no_way(host):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = os.dup(0)
    os.close(free)
    loopback = bytes((127, 0, 0, 1))

    async def tried():
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
        try:
            return host.kernel.offload(["eth0"]), await send_checksum_probe(loopback, loopback, offload=True)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    ((device,), answer) = trio.run(tried)
    assert (device.name, answer) == ("eth0", False)


@pytest.mark.parametrize("addresses", [("192.0.2.1", "192.0.2.2"), ("2001:db8::1", "2001:db8::2")])
def test_the_packet_that_is_compared_with_leaves_the_card_nothing_to_compute(make_netns, addresses):
    one, two = make_netns(), make_netns()
    one.run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth0", "netns", two.name)
    for each in (one, two):
        each.run("ip", "link", "set", "eth0", "up")
    for each, address in zip((one, two), addresses, strict=True):
        each.run("ip", "addr", "add", f"{address}/{64 if ':' in address else 24}", "dev", "eth0", "nodad")
    one.run("ping", "-c", "1", "-w", "25", addresses[1])  # a new IPv6 address can miss the first solicitation
    source, target = (ipaddress.ip_address(address).packed for address in addresses)
    with two.call(socket.socket, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)) as tap:
        tap.setsockopt(SOL_PACKET, PACKET_AUXDATA, 1)
        tap.settimeout(5)
        for offload in (True, False):
            assert one.call(trio.run, send_checksum_probe, source, target, offload)
            assert left_to_the_card(tap) == offload


def left_to_the_card(tap):
    """Whether the next UDP packet to the trial's port came with a checksum yet to be computed."""
    while True:
        data, ancillary, _, _ = tap.recvmsg(2048, 512)
        at = 34 if data[12:14] == b"\x08\0" else 54
        if data[at - 11 if at == 34 else 20] == socket.IPPROTO_UDP:
            assert struct.unpack_from(">H", data, at + 2) == (OFFLOAD_PORT,)
            (status,) = struct.unpack_from("=I", ancillary[0][2])
            return bool(status & TP_STATUS_CSUMNOTREADY)


def test_a_device_that_is_gone_is_left_out(host):
    assert [each.name for each in host.call(host.kernel.offload, ["gone", "eth0"])] == ["eth0"]


def test_what_is_no_checksum_does_not_count():
    assert not Device("eth0", "", ("tx-udp_tnl-segmentation",)).computes


def test_a_bridge_stands_on_its_card_and_not_on_containers_ports(host):
    ip_batch(host, "link add br0 type bridge", "link add card type ifb")
    for port in ("card", "eth0"):
        host.run("ip", "link", "set", port, "master", "br0")
    host.run("ip", "addr", "add", "192.0.2.10/24", "dev", "br0")
    assert host.call(host.kernel.underlay, AddressCriteria("192.0.2.10"), "6d657368").nics == ("br0", "card")
    host.run("ip", "addr", "add", "192.0.2.11/24", "dev", "eth0")
    assert host.call(host.kernel.underlay, AddressCriteria("192.0.2.11"), "6d657368").nics == ("eth0",)


def test_below_a_device_are_its_ports_and_its_parent_in_this_namespace():
    def device(index, name, kind="", master=0, peer=0, nsid=linkdump.NOT_ELSEWHERE):
        return linkdump.LinkInfo(
            index, name, "", kind, True, 1500, b"", master, peer, nsid, True, b"", {}, None
        )

    seen = [
        device(1, "unrelated"),
        device(2, "br0", "bridge"),
        device(3, "bond0.7", "vlan", master=2, peer=4),
        device(4, "bond0", "bond"),
        device(5, "eth0", master=4, peer=5),
        device(6, "mh0", "veth", master=2, peer=1),
        device(7, "mv0", "vxlan", master=2),
        device(8, "guest", "macvlan", peer=1, nsid=0),
    ]
    assert module.with_lower_devices(seen, [2]) == ["br0", "bond0.7", "bond0", "eth0"]
    assert module.with_lower_devices(seen, [99, 8, 6]) == ["guest", "mh0"]


@pytest.fixture
def ethtool(monkeypatch):
    """What cards answer, by name and command: no virtual device has a maker's address."""
    answers = {}

    def ioctl(_sock, request, ifreq):
        name, at = struct.unpack_from("16sP", ifreq)
        name = name.rstrip(b"\0").decode()
        command = "present" if request == 0x8927 else ctypes.c_uint32.from_address(at).value
        if (name, command) not in answers:
            raise OSError(errno.EOPNOTSUPP, "no")
        if command == "present":
            return bytes(18) + answers[name, command] + bytes(16)
        return ctypes.memmove(at + 4, answers[name, command], len(answers[name, command]))

    monkeypatch.setattr(module, "fcntl", types.SimpleNamespace(ioctl=ioctl))
    return answers


@pytest.mark.parametrize(
    ("feature", "computes"),
    [
        ("tx-checksum-ip-generic", True),
        ("tx-checksum-ipv4", True),
        ("tx-checksum-ipv6", True),
        ("tx-udp_tnl-csum-segmentation", False),
    ],
)
def test_the_last_of_many_features_is_read_also_of_a_card_that_names_no_driver(ethtool, feature, computes):
    called = ["tx-udp_tnl-segmentation", *["other"] * 31, feature]
    ethtool["eth0", 0x37] = struct.pack("=12xI", 33)
    ethtool["eth0", 0x1B] = bytes(8) + b"".join(name.encode().ljust(32, b"\0") for name in called)
    ethtool["eth0", 0x3A] = struct.pack("=4x8I", 3, 3, 2, 1, 0, 0, 1, 0)
    (found,) = module.read(0, ["gone", "eth0"])
    assert (found, found.computes) == (Device("eth0", "", (feature,)), computes)


def test_the_first_makers_address_goes_before_the_present_one_of_the_first_device(ethtool, monkeypatch):
    for name, mac in {"bond0": bytes(6), "eth0": b"\0maker", "eth1": b"second"}.items():
        ethtool[name, 0x20] = struct.pack("=I", 6) + mac
    ethtool |= {("br0", "present"): b"bridge", ("lo", "present"): bytes(6)}
    assert module.address(["br0", "bond0", "eth0", "eth1"]) == b"\0maker"
    assert [module.address(["br0", "bond0"]), module.address(["lo", "br0"])] == [b"bridge", b""]

    def exhausted(*_):
        raise OSError(errno.EMFILE, "no")

    monkeypatch.setattr(socket, "socket", exhausted)
    assert module.address(["br0"]) == b""


def test_a_first_device_that_is_gone_does_not_hide_a_makers_address(ethtool):
    ethtool["eth0", 0x20] = struct.pack("=I", 6) + b"\0maker"
    assert module.address(["gone", "eth0"]) == b"\0maker"
