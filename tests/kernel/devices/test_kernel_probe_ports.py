"""Probes leave from the source ports that a VXLAN device uses for containers' traffic."""

import socket

import pytest

from meshd.errors import KernelError
from meshd.features.monitor import frames
from meshd.model import Address
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch

TARGET = Address("127.0.0.1", 61441)


def ports_of_probes(device):
    with Namespace() as kernel, socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.settimeout(10)
        receiver.bind(tuple(TARGET))
        for _ in range(3):
            frames.send(TARGET.host, TARGET, 1, b"nonce", kernel.vxlan_source_ports(device))
        return {receiver.recvfrom(100)[1][1] for _ in range(3)}


def test_probes_take_turns_among_the_devices_free_ports(netns):
    ip_batch(netns, "link set lo up", "link add mv0 type vxlan id 1 dstport 4789 srcport 61440 61444")
    assert netns.call(ports_of_probes, "mv0") == {61440, 61442, 61443}


@pytest.mark.parametrize("option", ["", "srcport 61441 61442"], ids=["no range", "no free port"])
def test_probes_fall_back_to_ephemeral_ports(netns, option):
    ip_batch(netns, "link set lo up", f"link add mv0 type vxlan id 1 dstport 4789 {option}")
    assert all(32768 <= port <= 60999 for port in netns.call(ports_of_probes, "mv0"))


@pytest.mark.parametrize("device", ["lo", "missing"])
def test_only_a_vxlan_device_has_source_ports(netns, device):
    with netns.call(Namespace) as kernel, pytest.raises(KernelError):
        netns.call(kernel.vxlan_source_ports, device)
