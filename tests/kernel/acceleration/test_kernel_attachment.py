"""Loading and attaching the programs: privileges, other programs' filters, and what remains after the daemon."""

import contextlib
import errno
import json
import os
import socket
import subprocess
import time
from unittest.mock import ANY

import pytest

from meshd.core.plan import barrier
from meshd.core.plan.reserved_numbers import ACCELERATION_PREFERENCE
from meshd.errors import KernelError
from meshd.features.acceleration import filters, libbpf, loader
from meshd.features.acceleration.filters import Seen
from meshd.features.acceleration.libbpf import Unsupported
from meshd.features.acceleration.maps import Address, Location
from meshd.system.kernel.firewall import tcfilters
from meshd.system.kernel.netlink.netlink import Netlink
from tests.kernel.acceleration.crafted import waiting
from tests.kernel.acceleration.overlay import PORT, VXLAN_PORT, load
from tests.kernel.iproute2 import ip_batch
from tests.kernel.onehost import WAIT_S

MAC = bytes.fromhex("020000000001")
OTHER_CLUSTER = 8472
U32 = "protocol all u32 match u32 0 0 classid 1:1"


@pytest.fixture
def maps():
    with contextlib.closing(load()) as loaded:
        yield loaded


class Device:
    def __init__(self, netns, link, maps):
        ip_batch(netns, "link add dev0 up type veth peer name peer0")
        self.netns, self.link, self.maps, self.index = netns, link, maps, link.index_of("dev0")

    def attach(self, cluster=VXLAN_PORT):
        filters.attach(self.link, self.index, self.maps.program("port"), cluster)

    def detach(self, cluster=VXLAN_PORT):
        filters.detach(self.link, self.index, cluster)

    def inspect(self, cluster=VXLAN_PORT):
        return filters.read_ingress_state(self.link, self.index, cluster)

    def tc(self, *commands):
        return self.netns.run("tc", "-batch", "-", input="\n".join(commands) + "\n").stdout

    def state(self):
        return self.tc("qdisc show dev dev0", "filter show dev dev0 ingress", "filter show dev dev0 egress")


@pytest.fixture
def device(netns, maps):
    with contextlib.closing(netns.call(Netlink)) as link:
        yield Device(netns, link, maps)


@pytest.mark.parametrize(
    ("others", "foreign"),
    [
        ([], False),
        (["qdisc add dev dev0 clsact"], False),
        (["qdisc add dev dev0 ingress"], True),
        (["qdisc add dev dev0 clsact", f"filter add dev dev0 egress {U32}"], False),
        (["qdisc add dev dev0 clsact", f"filter add dev dev0 ingress {U32}"], True),
        (["qdisc add dev dev0 ingress", f"filter add dev dev0 ingress {U32}"], True),
    ],
)
def test_detaching_restores_what_a_device_had(device, others, foreign):
    device.tc(*others)
    before = device.state()
    assert device.inspect() == Seen(attached=False, foreign=foreign, has_qdisc=ANY)
    device.attach()
    device.attach()
    assert device.inspect() == Seen(attached=True, foreign=foreign, has_qdisc=ANY)
    assert device.tc("filter show dev dev0 ingress").count(filters.NAME) == 1
    device.detach()
    assert device.state() == before


@pytest.mark.parametrize("hook", ["ingress", "egress"])
def test_the_qdisc_stays_for_a_filter_that_came_later(device, hook):
    device.attach()
    device.tc(f"filter add dev dev0 {hook} {U32}")
    preferences = [
        each["pref"] for each in device.netns.json("tc", "-j", "filter", "show", "dev", "dev0", "ingress")
    ]
    assert preferences[-1] == ACCELERATION_PREFERENCE
    device.detach()
    assert "u32" in device.tc(f"filter show dev dev0 {hook}")
    assert filters.NAME not in device.state()


def test_detaching_all_keeps_the_qdiscs_that_are_named(device):
    device.attach()
    filters.detach_all(device.link, VXLAN_PORT, keep_qdiscs_of={device.index})
    assert device.inspect() == Seen(attached=False, foreign=False, has_qdisc=True)


def test_the_policy_barrier_shares_the_qdisc(device):
    wanted = {barrier.FilterAttachPoint("dev0", hook, 1): barrier.PASS for hook in ("ingress", "egress")}
    index = {"dev0": device.index}
    device.attach()
    assert tcfilters.put(device.link, wanted, index) == {}
    assert device.inspect() == Seen(attached=True, foreign=False, has_qdisc=ANY)
    device.detach()
    assert tcfilters.read(device.link, index) == wanted


def test_two_clusters_share_a_device(device):
    device.attach()
    device.attach(OTHER_CLUSTER)
    assert device.inspect() == Seen(attached=True, foreign=False, has_qdisc=ANY)
    filters.detach_all(device.link, VXLAN_PORT)
    assert not device.inspect().attached
    assert device.inspect(OTHER_CLUSTER).attached


@pytest.mark.parametrize("kind", [U32, f"protocol all handle {VXLAN_PORT} bpf bytecode '1,6 0 0 0'"])
def test_another_programs_filter_in_the_same_place_is_left_alone(device, kind):
    device.tc(
        "qdisc add dev dev0 clsact", f"filter add dev dev0 ingress pref {ACCELERATION_PREFERENCE} {kind}"
    )
    before = device.state()
    with pytest.raises(KernelError, match="the tc filter for acceleration"):
        device.attach()
    device.detach()
    assert device.state() == before


def test_a_device_that_has_vanished_is_no_error(device):
    ip_batch(device.netns, "link del dev0")
    device.attach()
    device.detach()
    assert device.inspect() == Seen(attached=False, foreign=False, has_qdisc=ANY)


def open_descriptors():
    return len(os.listdir("/proc/self/fd"))


def test_endpoints_need_no_file_descriptors():
    before = open_descriptors()
    with contextlib.closing(load()) as maps:
        loaded = open_descriptors()
        entries = {Address(1, number.to_bytes(4, "big")): Location(number, MAC) for number in range(1, 2000)}
        assert maps.update(entries) == {}
        assert open_descriptors() == loaded
    assert open_descriptors() == before


def test_an_endpoint_that_does_not_fit_is_refused_whole(maps):
    entries = {
        Address(1, number.to_bytes(4, "big")): Location(number, MAC) for number in range(1, (1 << 14) + 2)
    }
    first, *_, last = entries
    refused = maps.update(entries)
    assert {address: error.errno for address, error in refused.items()} == {last: errno.E2BIG}
    assert last not in maps.entries
    assert maps.update({first: None, last: entries[last]}) == {}


_UNPRIVILEGED = """
import json, socket, sys
from meshd.features.acceleration import filters, loader
from meshd.features.acceleration.libbpf import Unsupported
from meshd.features.acceleration.maps import Address, Location, Maps, Underlay
from meshd.system.kernel.netlink.netlink import Netlink

maps, device = Maps(json.loads(sys.argv[1])), socket.if_nametoindex("dev0")
filters.attach(Netlink(), device, maps.program("port"), 4789)
maps.set_underlay(Underlay(device, bytes(4), 4789))
print(maps.update({Address(1, bytes(4)): Location(device, bytes(6))}), maps.counters()["redirected"])
try:
    loader.load()
except Unsupported as error:
    print(error.what)
"""


def test_only_loading_needs_more_than_cap_net_admin(device, unprivileged):
    fds = loader.load()
    try:
        command = unprivileged("-c", _UNPRIVILEGED, json.dumps(fds))
        output = device.netns.run(*command, pass_fds=[*fds.values()]).stdout
    finally:
        for fd in fds.values():
            os.close(fd)
    assert output.splitlines() == ["{} 0", "this process may not load BPF programs"]
    assert device.inspect().attached


@pytest.mark.parametrize(
    ("btf", "reason"), [(None, "no BTF type information"), (b"\0bpf_skb_load_bytes\0", "query conntrack")]
)
@pytest.mark.usefixtures("maps")
def test_a_kernel_without_a_needed_feature_is_named(monkeypatch, tmp_path, btf, reason):
    if btf:
        (tmp_path / "vmlinux").write_bytes(btf)
    monkeypatch.setattr(loader, "KERNEL_TYPES", tmp_path)
    with pytest.raises(Unsupported, match=reason):
        loader.load()


def test_a_missing_libbpf_is_named(monkeypatch):
    monkeypatch.setattr(libbpf, "LIBRARY", "libbpf.so.999")
    with pytest.raises(Unsupported, match="is not installed"):
        libbpf.load_libbpf.__wrapped__()


@pytest.mark.usefixtures("maps")
def test_the_verifiers_objection_is_reported(monkeypatch, tmp_path):
    proprietary = loader.OBJECT.read_bytes().replace(b"Dual BSD/GPL\0", b"Proprietary.\0")
    (tmp_path / "programs.o").write_bytes(proprietary)
    monkeypatch.setattr(loader, "OBJECT", tmp_path / "programs.o")
    with pytest.raises(Unsupported, match=r"the kernel refused the BPF programs: .*GPL"):
        loader.load()


@pytest.mark.long
def test_leftover_filters_do_nothing_after_their_process_is_killed(overlay):
    """A drop rule in the forward hook stands for an isolation by an earlier version of meshd."""
    host = overlay.second
    overlay.restart("on")
    with (
        overlay.connection(4, socket.SOCK_DGRAM) as (client, server),
        host.chain(f"type filter hook forward priority 0; udp dport {PORT} drop"),
        subprocess.Popen(["sleep", "600"], pass_fds=[*host.maps._fds.values()]) as daemon,
    ):
        try:
            host.maps.close()
            client.send(b"passes")
            assert server.recv(9) == b"passes"
        finally:
            daemon.kill()
        daemon.wait()
        deadline, arrived = time.monotonic() + WAIT_S, True
        while arrived:  # a kernel worker empties the array of programs
            assert time.monotonic() < deadline
            client.send(b"?")
            overlay.settle()
            arrived = waiting(server)
    assert filters.NAME in host.netns.run("tc", "filter", "show", "dev", overlay.vxlan, "ingress").stdout
