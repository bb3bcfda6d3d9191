"""Acceleration changes nothing for containers if the host's NIC is a bridge, a VLAN device or a bond."""

import socket

import pytest

from tests.kernel.acceleration import crafted
from tests.kernel.acceleration.comparison import (
    DATA,
    FIRST_SOURCE_PORT,
    REPEATS,
    Case,
    Wrapper,
    compare_received,
    compare_streams,
    underlay_cases,
)
from tests.kernel.acceleration.crafted import Tap
from tests.kernel.acceleration.overlay import LOWERS, NIC, STACKED, read_exactly, wires
from tests.kernel.iproute2 import ip_batch

pytestmark = pytest.mark.long

FLOWS = 24  # enough that both links of a bond get some


def on_wires(*wanted):
    return pytest.mark.parametrize("overlay", wires(*wanted), indirect=True)


@on_wires(*STACKED)
@pytest.mark.parametrize("version", [4, 6])
def test_tcp_streams(overlay, version):
    compare_streams(overlay, version)


@on_wires(*STACKED)
def test_packets_from_the_underlay(overlay):
    cases = underlay_cases(overlay, 4)
    if overlay.wire == "bridge":  # br_netfilter trims and reassembles these before the program sees them
        cases |= {name: cases[name]._replace(fast=True) for name in ("padding", "outer fragments")}
    with Tap(overlay.first.netns, NIC) as sender:
        seen = compare_received(overlay, sender, 4, cases)
    assert seen["a plain packet"].datagrams == [DATA[:100]] * REPEATS


@on_wires("vlan", "vlan-in-band")
def test_a_vlan_device_gets_only_its_own_packets(overlay, driver):
    wrapper = Wrapper(overlay, 4)
    with Tap(overlay.first.netns, NIC) as sender, driver.watching(overlay.first, LOWERS[0]) as packets:
        compare_received(overlay, sender, 4, {"its own VLAN": Case([wrapper.wrap()], True, True)})
    assert {each.vlan_present for each in packets} == {overlay.wire == "vlan"}

    cases = {
        "another VLAN": Case([crafted.tagged(wrapper.wrap(), 5)], False, False),
        "a second tag": Case([crafted.tagged(crafted.tagged(wrapper.wrap(), 5), 7)], False, False),
        "no tag": Case([wrapper.wrap()], False, True),  # the parent shares the VLAN device's MAC
    }
    with Tap(overlay.first.netns, LOWERS[0]) as sender:
        compare_received(overlay, sender, 4, cases)


@pytest.mark.guest("vlan")
@on_wires("offloads")
def test_a_packet_for_a_vlan_device_on_the_nic_stays_with_the_kernel(overlay):
    ip_batch(overlay.second.netns, f"link add upper link {NIC} up type vlan id 5")
    cases = {"tagged": Case([crafted.tagged(Wrapper(overlay, 4).wrap(), 5)], False, True)}
    with Tap(overlay.first.netns, NIC) as sender:
        compare_received(overlay, sender, 4, cases)


@on_wires("backup-bond")
def test_a_bond_drops_packets_on_its_inactive_link(overlay, driver):
    for active, inactive in (LOWERS[::-1], LOWERS):
        for host in overlay.hosts:
            ip_batch(host.netns, f"link set {NIC} type bond active_slave {active}")
        for link in (active, inactive):
            case = Case([Wrapper(overlay, 4).wrap()], fast=link == active, delivered=link == active)
            with Tap(overlay.first.netns, link) as sender, driver.watching(overlay.second, link) as packets:
                compare_received(overlay, sender, 4, {link: case})
            assert packets


@on_wires("balancing-bond")
def test_a_bond_keeps_each_flow_on_one_link(overlay, driver):
    """The programs encapsulate the small segments, and the VXLAN device the others. Two links could reorder them."""
    sizes = [100] * REPEATS + [1300, 100, 5000, 100]
    overlay.restart("on")
    shares = set()
    for port in range(FIRST_SOURCE_PORT, FIRST_SOURCE_PORT + FLOWS):
        with (
            overlay.connection(4, socket.SOCK_STREAM, source_port=port) as (client, server),
            overlay.counting(overlay.first) as counted,
            driver.watching(overlay.first, LOWERS[0]) as packets,
        ):
            for size in sizes:
                client.sendall(DATA[:size])
                assert read_exactly(server, size) == DATA[:size]
        assert counted["encapsulated"]
        assert counted["redirected"]
        shares.add(len(packets))
    assert shares == {0, len(sizes)}
