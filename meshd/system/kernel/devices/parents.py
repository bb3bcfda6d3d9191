"""Reads the parent interface of a macvlan or ipvlan network. plan/host/parents.py decides if it is usable."""

import ipaddress
import shlex
import socket
from collections.abc import Collection, Sequence
from typing import Literal

from meshd import shell
from meshd.core.plan.host.parents import ParentInterface
from meshd.core.state.networks.lan import parse_vlan_name
from meshd.errors import Conflict, Unavailable
from meshd.system.kernel.devices import lanlinks, linkdump
from meshd.system.kernel.devices.bridging import nic_fields
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.rtnetlink import addresses, hostroutes

IFF_PROMISC = 0x100


def read_parent(link: netlink.Netlink, name: str | None) -> ParentInterface:
    """Read the named device or, if ``name`` is None, the device of the default route.

    Among several default routes, IPv4 is preferred to IPv6, and then the lowest metric wins. Raises
    KernelError, or Unavailable if there is no default route.
    """
    devices = {seen.ifindex: seen for seen in linkdump.read(link)}
    if name is None:
        index = _default_route_ifindex(link)
        if index not in devices:
            raise Unavailable(
                "this host has no default route from which to determine the LAN interface",
                "create the network with --parent, naming an interface that exists on every host",
                unchanged=True,
            )
    else:
        found = _find_device_by_name(devices.values(), name)
        if found is None:
            return ParentInterface(name, missing=True)
        index = found.ifindex
    seen = devices[index]
    held = [one for one in addresses.read(link) if one.ifindex == index and one.ip]
    return ParentInterface(
        **nic_fields(seen, devices.get(seen.master)),
        promiscuous=bool(seen.flags & IFF_PROMISC),
        addresses=tuple(_format_cidr(one) for one in held),
        stable=tuple(
            _format_cidr(one) for one in held if one.scope == addresses.SCOPE_GLOBAL and one.lasting
        ),
        solicits=_neighbour_solicitation_readiness(held),
    )


def _format_cidr(address: addresses.AddressInfo) -> str:
    return f"{ipaddress.ip_address(address.ip)}/{address.prefix}"


def _find_device_by_name(devices: Collection[linkdump.LinkInfo], name: str) -> linkdump.LinkInfo | None:
    """Find a device by name or alternative name. If eth0 is also called enp3s0, enp3s0.10 finds eth0.10."""
    if found := linkdump.find_by_name(devices, name):
        return found
    vlan = parse_vlan_name(name)
    lower = _find_device_by_name(devices, vlan[0]) if vlan else None
    found = _find_vlan_subinterface(devices, lower.ifindex, vlan[1]) if vlan and lower else None
    return found if found and parse_vlan_name(found.name) else None


def check_new_vlan(link: netlink.Netlink, name: str, parent: int, number: int) -> None:
    """Raise Conflict if VLAN ``number`` already has a device on ``parent`` or on its bridge or bond."""
    devices = linkdump.read(link)
    if other := _find_vlan_subinterface(devices, parent, number):
        what = f"parent {name} exists on this host as {other.name}"
        alias = shell.quote_command("ip", "link", "property", "add", "dev", other.name, "altname", name)
        raise Conflict(what, f"use --parent {shlex.quote(other.name)}, or: {alias}", unchanged=True)
    master = next((seen.master for seen in devices if seen.ifindex == parent), 0)
    if master and (other := _find_vlan_subinterface(devices, master, number)):
        what = f"{name} would capture the frames of {other.name}, the same VLAN on its bridge or bond"
        raise Conflict(what, f"use --parent {shlex.quote(other.name)}", unchanged=True)


def _find_vlan_subinterface(
    devices: Collection[linkdump.LinkInfo], lower: int, number: int
) -> linkdump.LinkInfo | None:
    on_lower = (seen for seen in devices if seen.peer == lower and not seen.elsewhere)
    return next((seen for seen in on_lower if lanlinks.vlan_id(seen) == number), None)


def _neighbour_solicitation_readiness(held: Sequence[addresses.AddressInfo]) -> Literal["yes", "soon", "no"]:
    """Return whether the kernel can send neighbour solicitations from a device with these addresses.

    The device needs a link-local address that has passed duplicate address detection. Without one, the kernel
    silently sends nothing (net/ipv6/ndisc.c, ndisc_send_ns). The answer is "soon" while the detection is
    running.
    """
    flags = [one.flags for one in held if len(one.ip) == 16 and one.scope == addresses.SCOPE_LINK]
    if any(not each & addresses.IFA_F_UNSURE for each in flags):
        return "yes"
    return "soon" if any(not each & addresses.IFA_F_DADFAILED for each in flags) else "no"


def _default_route_ifindex(link: netlink.Netlink) -> int:
    for family in (socket.AF_INET, socket.AF_INET6):
        routes = [route for route in hostroutes.read(link, family) if not route.prefix and route.devices]
        if routes:
            return min(routes, key=lambda route: route.metric).devices[0]
    return 0
