"""What an operator is told about forwarding."""

import pytest

from meshd.core.plan.host.forwarding import Device, ForwardingSettings, forwarding_alarms
from tests.support.alarms import texts_of

LEARNS = Device("eth0", False, 1, True, True)


@pytest.mark.parametrize("device", [None, LEARNS])
def test_no_warning_if_no_network_needs_forwarding(device):
    assert (
        texts_of(forwarding_alarms(ForwardingSettings(False, False, (device,) if device else ()), (), ()))
        == []
    )


def test_disabled_forwarding_gets_a_warning_and_command_per_family():
    v4, v6 = texts_of(
        forwarding_alarms(ForwardingSettings(False, False), ["red", "blue", "bridge"], ["blue"])
    )
    assert v4 == (
        "IPv4 is not forwarded on this host: endpoints of network blue and 2 more cannot reach external hosts; "
        "run: sysctl -w net/ipv4/ip_forward=1"
    )
    assert v6.endswith(
        "endpoints of network blue cannot reach external hosts; run: sysctl -w net/ipv6/conf/all/forwarding=1"
    )
    assert texts_of(forwarding_alarms(ForwardingSettings(True, True), ["red"], ["red"])) == []


def test_ipv6_remedy_sets_accept_ra_before_it_enables_forwarding():
    static = Device("eth1", False, 1, False, False)
    v4, line = texts_of(
        forwarding_alarms(ForwardingSettings(False, False, (LEARNS, static)), ["blue"], ["blue"])
    )
    assert v4.endswith("run: sysctl -w net/ipv4/ip_forward=1")
    assert line.endswith("run: sysctl -w net/ipv6/conf/eth0/accept_ra=2 net/ipv6/conf/all/forwarding=1")


@pytest.mark.parametrize(
    ("forwarding", "accept_ra", "ra_route", "autoconf", "told"),
    [
        (True, 1, True, True, True),
        (True, 1, True, False, True),
        (True, 1, False, True, True),  # the kernel dropped the route already
        (True, 1, False, False, False),  # nothing ever came from advertisements
        (True, 2, True, True, False),
        (True, 0, True, True, False),  # another program listens
        (False, 1, True, True, False),
    ],
)
def test_accept_ra_warning_appears_only_if_device_would_lose_its_route_or_address(
    forwarding, accept_ra, ra_route, autoconf, told
):
    device = Device("eth0", forwarding, accept_ra, ra_route, autoconf)
    lines = texts_of(forwarding_alarms(ForwardingSettings(True, True, (device,)), ["blue"], ["blue"]))
    assert bool(lines) == told
    assert all("run: sysctl -w net/ipv6/conf/eth0/accept_ra=2" in line for line in lines)


def test_accept_ra_warning_names_every_autoconfigured_device():
    def told(on):
        devices = tuple(Device(name, on, 1, True, True) for name in ("eth0", "eth1"))
        return texts_of(forwarding_alarms(ForwardingSettings(True, on, devices), (), ["red", "blue"]))

    assert [line.split()[0] for line in told(True)] == ["eth0", "eth1"]
    (line,) = told(False)
    assert "network blue and 1 more" in line
    assert "eth0/accept_ra=2 net/ipv6/conf/eth1/accept_ra=2" in line
