"""Warns if a network needs IP forwarding but it is off, or if turning it on breaks IPv6's default route.

The daemon turns forwarding on once (transit.py), so these problems arise from later changes to the host.

A forwarding host ignores router advertisements unless accept_ra is 2. Turning forwarding on also deletes the
default routes learnt from them (net/ipv6/addrconf.c; Documentation/networking/ip-sysctl.rst).
"""

from collections.abc import Iterable

import msgspec

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.host.transit import FOR_MESHD
from meshd.model import text_first

NOT_FORWARDING = AlarmKind("not-forwarding")
IGNORES_ADVERTISEMENTS = AlarmKind("router-advertisements")

ACCEPT_UNLESS_FORWARDING = 1
"""The value of accept_ra that accepts router advertisements only while forwarding is off (2: always)."""


class Device(msgspec.Struct, frozen=True):
    """The IPv6 settings of an interface that meshd did not create."""

    name: str
    forwarding: bool
    accept_ra: int  # accept router advertisements: 0 never, 1 unless forwarding, 2 always
    ra_route: bool  # has a default route from a router advertisement
    autoconf: bool  # the interface has an address with a limited lifetime, as from SLAAC


class ForwardingSettings(msgspec.Struct, frozen=True):
    """The kernel's forwarding settings."""

    v4: bool  # from net.ipv4.conf.all
    v6: bool  # from net.ipv6.conf.all
    devices: tuple[Device, ...] = ()
    limited: frozenset[int] = frozenset()  # the IP versions that meshd's table limits (transit.py)


def forwarding_alarms(
    seen: ForwardingSettings, v4_networks: Iterable[str], v6_networks: Iterable[str]
) -> list[Alarm]:
    """Return one alarm per problem, including the command that fixes it.

    ``v4_networks`` and ``v6_networks`` name the local networks that need external access. Each is iterated
    only if forwarding is off for its family.
    """
    alarms = []
    for version, on, switch, networks in (
        (4, seen.v4, "net/ipv4/ip_forward", v4_networks),
        (6, seen.v6, "net/ipv6/conf/all/forwarding", v6_networks),
    ):
        # Restore the value that meshd had set, which does not make the host a router.
        family = f"IPv{version}"
        knob = f"{switch}={FOR_MESHD if version in seen.limited else 1}"
        if not on and (names := sorted(networks)):
            # The suggested command sets accept_ra=2 first. Otherwise enabling forwarding would delete the
            # IPv6 default route.
            first = [
                _accept_ra_sysctl(device)
                for device in seen.devices
                if family == "IPv6" and forwarding_would_break_ra(device)
            ]
            summary = (
                f"{family} is not forwarded on this host: endpoints of network {text_first(names, 1)} cannot "
                "reach external hosts"
            )
            alarms.append(NOT_FORWARDING(summary, remedy=shell.quote_command("sysctl", "-w", *first, knob)))
    alarms += [
        IGNORES_ADVERTISEMENTS(
            f"{device.name} ignores router advertisements because this host forwards IPv6: the default "
            "route or addresses that it learned from them have expired or will expire",
            remedy=shell.quote_command("sysctl", "-w", _accept_ra_sysctl(device)),
        )
        for device in seen.devices
        if device.forwarding and forwarding_would_break_ra(device)
    ]
    return alarms


def forwarding_would_break_ra(device: Device) -> bool:
    """Return whether an interface needs router advertisements, but would ignore them with forwarding on."""
    return device.accept_ra == ACCEPT_UNLESS_FORWARDING and (device.ra_route or device.autoconf)


def _accept_ra_sysctl(device: Device) -> str:
    """Return the sysctl setting accept_ra=2, written with slashes because interface names may have dots."""
    return f"net/ipv6/conf/{device.name}/accept_ra=2"
