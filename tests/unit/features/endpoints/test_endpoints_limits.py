"""Limits of the kernel that are named before they bite."""

import socket

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.endpoints.limits import (
    BRIDGE_PORTS_MAX,
    NeighbourLimitWatch,
    check_bridge_port_limit,
    neighbour_limit_alarm,
    neighbours_needed,
)
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import Attachment, Endpoint
from meshd.system.kernel.host.neighlimits import NeighLimit
from tests.support.alarms import text_of
from tests.support.cluster import BOOT
from tests.support.world import World, attach

V4, V6 = socket.AF_INET, socket.AF_INET6


@pytest.mark.parametrize(
    ("driver", "room"), [("bridge", BRIDGE_PORTS_MAX), ("overlay", BRIDGE_PORTS_MAX - 1)]
)
async def test_a_bridge_without_a_free_port_refuses_the_next_endpoint_and_says_why(driver, room):
    (host,) = World().hosts
    network = await networks.create_network(host, NetworkRequest("blue", driver, ("10.1.0.0/20",)))
    for number in range(room - 1):
        id_ = number.to_bytes(16, "big")
        ips = (bytes((10, 1, 8 + number // 256, number % 256)),)
        host.endpoints[id_] = Endpoint(
            network.id, host.me, f"e{number}", 2048 + number, ips, bytes(6), "eth0"
        )
        host.attachments[id_] = Attachment(BOOT, 1000 + number, "", "eth0", f"mh{number}", f"mp{number}")
    await attach(host, AttachRequest("blue", Netns(7, BOOT)))
    links = len(host.kernel.links)
    with pytest.raises(Unavailable, match=rf"network blue has {room} endpoints .* Linux allows 1023"):
        await attach(host, AttachRequest("blue", Netns(8, BOOT)))
    assert len(host.kernel.links) == links
    await attach(host, AttachRequest("blue", Netns(7, BOOT)))  # what is there already is no new port


def test_a_network_that_is_the_lan_has_no_bridge_and_no_limit_of_ports():
    (host,) = World().hosts
    network = bytes(range(16))
    for number in range(BRIDGE_PORTS_MAX):
        id_ = number.to_bytes(16, "big")
        host.endpoints[id_] = Endpoint(network, host.me, f"e{number}", number, (bytes(4),), bytes(6), "eth0")
        host.attachments[id_] = Attachment(BOOT, 1000 + number, "", "eth0", f"mu{number}", f"mu{number}")
    for driver in ("macvlan", "ipvlan"):
        check_bridge_port_limit(host, network, "yard", driver)
    check_bridge_port_limit(host, b"o" * 16, "other", "bridge")
    with pytest.raises(Unavailable):
        check_bridge_port_limit(host, network, "yard", "bridge")


async def test_other_hosts_and_own_endpoints_count_as_neighbours_to_learn():
    host, other, _ = World(hosts=3).hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/24", "fd00:1::/64")))
    assert neighbours_needed(host) == {V4: 2, V6: 0}
    for cookie, here in enumerate((host, host, other), 1):
        await attach(here, AttachRequest("blue", Netns(cookie, BOOT)))
    assert neighbours_needed(host) == {V4: 4, V6: 2}
    host.hosts[other.me] = replace(host.hosts[other.me], vtep=bytes(16))
    assert neighbours_needed(host) == {V4: 3, V6: 3}


def test_a_small_table_is_named_with_the_setting_that_makes_it_larger():
    limits = {V4: NeighLimit(1024, 0), V6: NeighLimit(1024, 0)}
    assert text_of(neighbour_limit_alarm({V4: 819, V6: 0}, limits, limits)) == ""
    assert "820 hosts" in text_of(neighbour_limit_alarm({V4: 820, V6: 0}, limits, limits))
    assert "net.ipv6.neigh.default.gc_thresh3" in text_of(
        neighbour_limit_alarm({V4: 0, V6: 900}, limits, limits)
    )
    assert text_of(neighbour_limit_alarm({V4: 900}, {V4: NeighLimit(32768, 0)}, {})) == ""


def test_a_table_that_was_full_is_named_but_not_for_what_was_before_the_start():
    before = {V4: NeighLimit(1024, 5)}
    assert text_of(neighbour_limit_alarm({}, {V4: NeighLimit(1024, 5)}, before)) == ""
    assert "has overflowed 2 times" in text_of(neighbour_limit_alarm({}, {V4: NeighLimit(1024, 7)}, before))


def test_an_endpoint_without_an_attachment_has_no_port_and_the_reverse_no_neighbour(monkeypatch):
    monkeypatch.setattr("meshd.features.endpoints.limits.BRIDGE_PORTS_MAX", 1)
    (host,) = World().hosts
    host.endpoints[b"e" * 16] = Endpoint(b"n" * 16, host.me, "web", 2, (bytes(4),), bytes(6), "eth0")
    host.attachments[b"a" * 16] = Attachment(BOOT, 1, "", "eth0", "mh1", "mp1")
    check_bridge_port_limit(host, b"n" * 16, "blue", "bridge")
    assert neighbours_needed(host) == {V4: 0, V6: 0}


def test_tables_of_other_families_and_overflows_of_unknown_age_are_passed_over():
    limits = {socket.AF_BRIDGE: NeighLimit(0, 0), V4: NeighLimit(1000, 9)}
    assert text_of(neighbour_limit_alarm({V4: 799}, limits, {})) == ""
    assert "limit is 1000; raise net.ipv4.neigh.default.gc_thresh3" in text_of(
        neighbour_limit_alarm({V4: 800}, limits, {})
    )


async def test_an_overflow_is_reported_until_the_limit_is_raised(monkeypatch):
    (host,) = World().hosts
    watch, reported = NeighbourLimitWatch(host), []
    for limit in ((1024, 0), (1024, 3), (1024, 3), (32768, 5), (32768, 5), (32768, 6)):
        monkeypatch.setattr(
            host.kernel, "neighbour_limits", lambda now=limit: {V4: NeighLimit(*now)}, raising=False
        )
        await watch.check()
        reported.append("neighbours" in host.alarms)
    assert reported == [False, True, True, False, False, True]
