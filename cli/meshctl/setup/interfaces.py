"""Reads this host's interfaces, addresses and routes with pyroute2."""

import ipaddress
import os
import socket
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from meshctl.errors import Failed

DUMP_TRIES = 10  # how often a netlink dump is tried; a container that starts or stops interrupts it
SCOPE_LINK, RTN_UNICAST = 253, 1  # linux/rtnetlink.h
# The mask of the IPv6 address flags temporary, deprecated and tentative. It must not be applied to IPv4
# addresses, for which 0x01 means "secondary".
IFA_F_UNSTABLE = 0x61
LAN_ADDRESS_PROTOCOL = 110  # marks a service's LAN address, as in meshd/config.py


class Interface(NamedTuple):
    """A network interface."""

    name: str
    kind: str  # the link kind, such as "bridge", or "" for a physical NIC
    master: int  # the ifindex of its bridge or bond, or 0
    altnames: tuple[str, ...] = ()


class Address(NamedTuple):
    """An IP address and the ifindex of its interface."""

    at: ipaddress.IPv4Interface | ipaddress.IPv6Interface
    ifindex: int
    stable: bool  # false if the address is temporary, deprecated or tentative


@contextmanager
def open_host_network() -> Iterator["HostNetworkReader"]:
    """Open the current network namespace for reading. The kernel's errors are raised as Failed."""
    if sys.modules.get("ssl") is None:
        sys.modules.pop("ssl", None)  # __main__.py blocks ssl to save time, but pyroute2 needs it
    # Imported late: the import takes longer than most commands, and only init and join need it.
    import pyroute2

    try:
        with pyroute2.IPRoute(groups=0) as ip:
            yield HostNetworkReader(ip)
    except pyroute2.NetlinkError as error:
        what = f"this host's interfaces cannot be read: {error.args[1]}"
        raise Failed(what, "try again", unchanged=True) from None


class HostNetworkReader:
    """Reads interfaces, addresses and routes through a pyroute2.IPRoute."""

    def __init__(self, ip: Any) -> None:
        self._ip = ip

    def interfaces(self) -> dict[int, Interface]:
        """Return all interfaces by ifindex."""
        return {
            link["index"]: Interface(
                os.fsdecode(link.get("ifname")),
                link.get(("linkinfo", "kind")) or "",
                link.get("master") or 0,
                tuple(name for each in link.get_attrs("IFLA_PROP_LIST") for _, name in each["attrs"]),
            )
            for link in _dump_with_retries(self._ip.get_links)
        }

    def addresses(self) -> list[Address]:
        """Return all IP addresses except those with link scope, and the LAN addresses of services."""
        return [
            Address(
                ipaddress.ip_interface(f"{each.get('local') or each.get('address')}/{each['prefixlen']}"),
                each["index"],
                each["family"] == socket.AF_INET or not each["flags"] & IFA_F_UNSTABLE,
            )
            for each in _dump_with_retries(self._ip.get_addr)
            if each["family"] in (socket.AF_INET, socket.AF_INET6)
            and each["scope"] != SCOPE_LINK
            and each.get("proto") != LAN_ADDRESS_PROTOCOL
        ]

    def source(self, destination: str, index: int = 0) -> str | None:
        """Return the source address that the kernel would use for ``destination``, without sending a packet.

        ``index`` restricts the lookup to one interface. Returns None if there is no route, or if the
        destination is this host.
        """
        from pyroute2 import NetlinkError

        try:
            (route,) = self._ip.route("get", dst=destination, oif=index)
        except NetlinkError:
            return None
        return route.get("prefsrc") if route["type"] == RTN_UNICAST else None


def _dump_with_retries(read: Callable[[], Iterable[Any]]) -> list[Any]:
    from pyroute2 import NetlinkDumpInterrupted

    for _ in range(DUMP_TRIES - 1):
        with suppress(NetlinkDumpInterrupted):
            return list(read())
    return list(read())
