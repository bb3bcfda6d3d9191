"""A NIC's driver gets the same offload fields from the programs as from the VXLAN device."""

import socket

import pytest

from tests.kernel.acceleration.comparison import DATA, REPEATS
from tests.kernel.acceleration.crafted import ETH_BYTES
from tests.kernel.acceleration.driver import Checksum
from tests.kernel.acceleration.overlay import SILENT_PORT, STACKED, open_socket, read_exactly, wires

WIRES = [
    pytest.param("offloads", marks=pytest.mark.ci),
    "offloads without br_netfilter",
    "no-offloads",
    "virtio_net",
    "e1000",
    *wires(*STACKED),
]
KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}

pytestmark = pytest.mark.long
on_all_wires = pytest.mark.parametrize("overlay", WIRES, indirect=True)
in_both_versions = pytest.mark.parametrize("version", [4, 6])


def sent_fields(overlay, driver, mode, version, protocol, size):
    """Write to an open connection. Return the fields of the packets that leave, and the paths that they took."""
    overlay.restart(mode)
    with overlay.connection(version, KINDS[protocol]) as (client, server):

        def write():
            client.sendall(DATA[:size])
            assert read_exactly(server, size) == DATA[:size]
            overlay.settle()

        for _ in range(REPEATS):
            write()
        with driver.watching(overlay.first) as packets, overlay.counting(overlay.first) as counted:
            write()
    assert packets
    return [defined_fields(each) for each in packets], counted


def defined_fields(packet):
    """Return a packet's fields by name, without those that have no meaning in its state."""
    fields = packet._asdict()
    del fields["head"]
    # On Linux 6.12 the programs leave this 0. No driver can rely on it: see the last test.
    assert fields.pop("mac_len") in (0, ETH_BYTES)
    if packet.ip_summed != Checksum.PARTIAL:
        del fields["csum_start"], fields["csum_offset"]
    return fields


@pytest.mark.parametrize("protocol", KINDS)
@pytest.mark.parametrize("size", [101, 1100])
@on_all_wires
@in_both_versions
def test_encapsulated_packets(overlay, driver, version, protocol, size):
    expected, _ = sent_fields(overlay, driver, "off", version, protocol, size)
    found, counted = sent_fields(overlay, driver, "on", version, protocol, size)
    assert counted["encapsulated"]
    assert found == expected
    if overlay.wire == "offloads":
        assert (found[0]["ip_summed"], found[0]["encapsulation"]) == (Checksum.PARTIAL, 1)


@on_all_wires
@in_both_versions
def test_segments_that_the_nic_has_to_split(overlay, driver, version):
    expected, _ = sent_fields(overlay, driver, "off", version, "tcp", 4000)
    found, counted = sent_fields(overlay, driver, "on", version, "tcp", 4000)
    assert counted["redirected"]
    assert found == expected
    if overlay.wire == "offloads":
        assert found[0]["gso_size"]


@pytest.mark.parametrize("protocol", KINDS)
@on_all_wires
@in_both_versions
def test_packets_whose_checksum_the_container_has_computed(overlay, driver, version, protocol):
    overlay.client.netns.run("ethtool", "-K", "eth0", "tx", "off")
    try:
        expected, _ = sent_fields(overlay, driver, "off", version, protocol, 700)
        found, counted = sent_fields(overlay, driver, "on", version, protocol, 700)
    finally:
        overlay.client.netns.run("ethtool", "-K", "eth0", "tx", "on")
    assert counted["redirected"], "only the VXLAN device can tell the NIC to compute the tunnel's checksum"
    assert found == expected


@pytest.mark.parametrize("overlay", ["offloads"], indirect=True)
def test_the_hosts_own_packets_have_no_mac_len(overlay, driver):
    with (
        driver.watching(overlay.first) as packets,
        open_socket(overlay.first.netns, socket.AF_INET) as sender,
    ):
        sender.sendto(DATA[:700], (overlay.second.address, SILENT_PORT))
    assert packets[0].mac_len == 0
