"""Checks whether an interface can be the parent of a macvlan or ipvlan network, and produces warnings."""

import ipaddress
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from meshd import shell
from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.kerneloptions import OPTIONS
from meshd.core.state.families import has_ipv6
from meshd.core.state.networks.lan import is_ipvlan_l3, mode_of
from meshd.core.state.networks.request import option_value
from meshd.errors import Conflict, Unavailable
from meshd.model import Network

MODULES = {option.link_kind: f"CONFIG_{option.name}" for option in OPTIONS if option.link_kind}
FEATURES = {"macvlan": "macvlan", "ipvlan": "ipvlan", "vlan": "802.1Q VLAN devices"}
"""For each device kind, the kernel option that provides it (MODULES) and its display name (FEATURES)."""


class ParentInterface(Nic, frozen=True):
    """An interface that is to be the parent of endpoints."""

    up: bool = True
    promiscuous: bool = False
    addresses: tuple[str, ...] = ()  # as text, with prefix length
    stable: tuple[str, ...] = ()  # the interface's addresses that are neither link-local nor about to expire
    # Whether the kernel can send neighbour solicitations on the interface; "soon" if it has just come up.
    solicits: Literal["yes", "soon", "no"] = "yes"


class StackedDevice(NamedTuple):
    """A device that is stacked on an interface, possibly by another program."""

    kind: str
    name: str = ""  # empty if meshd cannot see the device's network namespace
    mode: str = ""  # the macvlan or ipvlan mode, if known
    elsewhere: bool = False  # the device is in another network namespace

    def __str__(self) -> str:
        if not self.name:
            return f"another program's {self.kind} in a network namespace that meshd cannot see"
        return f"{self.kind} {self.name}{' in another network namespace' if self.elsewhere else ''}"


class NetworkSharingParent(NamedTuple):
    """Another network that has endpoints on the same parent interface of this host."""

    name: str
    driver: str
    mode: str


class ParentRequest(NamedTuple):
    """A request to put an endpoint of a network on a parent interface."""

    network: Network
    parent: ParentInterface
    others: Sequence[NetworkSharingParent]
    occupied: bool  # the parent interface already has an endpoint of this network


def _other_mode(asked: ParentRequest) -> str:
    mine = (asked.network.driver, mode_of(asked.network))
    for other in asked.others:
        if (other.driver, other.mode) != mine or mine[1] == "passthru":
            return f"is used in {other.driver} mode {other.mode} by network {other.name}"
    return ""


def _describe_subnet_mismatch(asked: ParentRequest) -> str:
    """Describe a mismatch between the network's subnets and the parent's LAN, or return "".

    A family is not checked if the parent has no address of that family.
    """
    if option_value(asked.network.options, "check-subnet") == "no" or is_ipvlan_l3(asked.network):
        return ""
    held = [ipaddress.ip_interface(text) for text in asked.parent.addresses]
    for subnet in asked.network.subnets:
        prefix = ipaddress.ip_network(subnet.cidr)
        same = [mine for mine in held if mine.version == prefix.version and not mine.is_link_local]
        if same and not any(mine.network.overlaps(prefix) for mine in same):
            return f"is on a different LAN from {prefix}: it has {', '.join(map(str, same))}"
    return ""


def parent_problems(asked: ParentRequest) -> Iterator[tuple[str, str]]:
    """Yield each reason why the parent cannot carry the network, with a hint."""
    parent = asked.parent
    mtu = asked.network.mtu
    if parent.missing:
        hint = "`ip link` lists this host's interfaces; --parent names the same interface on all hosts"
        yield "does not exist on this host", hint
    if parent.loopback:
        yield "is the loopback device, which is not connected to a LAN", "specify a NIC with --parent"
    if not parent.ethernet:
        hint = "specify an Ethernet NIC with --parent, or use an overlay network"
        yield "is not an Ethernet interface", hint
    if parent.master:
        what = f"is a port of {parent.master_kind or 'device'} {parent.master}"
        yield what, "use the bridge or bond itself as the parent"
    if not parent.up:
        yield "is down", f"bring it up with: {shell.quote_command('ip', 'link', 'set', parent.name, 'up')}"
    if other := _other_mode(asked):
        yield other, "a parent interface supports only one mode: use the same mode, or another parent"
    if asked.occupied and mode_of(asked.network) == "passthru":
        what = "already has an endpoint in mode passthru, which allows only one"
        yield what, "use mode bridge, or one parent for each endpoint"
    if mtu > parent.mtu:
        what = f"has an MTU of {parent.mtu} bytes, less than the network's {mtu}"
        yield what, "raise the parent's MTU, or create the network with a smaller --mtu"
    if elsewhere := _describe_subnet_mismatch(asked):
        hint = "use the LAN's own subnet, or pass --opt check-subnet=no if the LAN carries both subnets"
        yield elsewhere, hint


def check_parent_usable(asked: ParentRequest) -> None:
    """Raise Conflict if the parent cannot carry the network."""
    for words, hint in parent_problems(asked):
        raise Conflict(f"parent {asked.parent.name} of network {asked.network.name} {words}", hint)


def ipvlan_mode_conflict(parent: str, mode: str, found: StackedDevice | None) -> tuple[str, str] | None:
    """Return an error and a hint if a new ipvlan could change the mode of the existing ipvlan ``found``."""
    if found is None or found.mode == mode:
        return None
    if not found.mode:
        what = f"parent {parent} carries {found}, which a new ipvlan could switch to mode {mode}"
        return what, "make that namespace visible with `ip netns attach NAME PID`, or use another --parent"
    what = f"parent {parent} carries {found} in mode {found.mode}, which a new ipvlan would switch to {mode}"
    return what, f"all ipvlans of a parent share one mode: use --mode {found.mode}, or another --parent"


def warnings(parent: ParentInterface, network: Network) -> list[str]:
    """Return one warning for each property of the parent that may cause problems."""
    told = []
    if parent.solicits != "yes" and has_ipv6(network):
        told.append(
            f"parent {parent.name} has no usable link-local address, so IPv6 duplicate address detection "
            "was skipped: an address may already be in use on the LAN"
        )
    if parent.wireless and network.driver == "macvlan":
        told.append(
            f"parent {parent.name} is wireless: access points drop frames from a MAC address that did not "
            "associate, so macvlan endpoints will probably be unreachable; ipvlan works"
        )
    if parent.promiscuous:
        told.append(
            f"parent {parent.name} is promiscuous: something on this host captures or bridges what "
            "endpoints send"
        )
    return told


def unsupported_device_error(kind: str) -> Unavailable:
    """Return the error for a device kind that the kernel does not support."""
    return Unavailable(
        f"this host's kernel has no {FEATURES[kind]} ({MODULES[kind]})",
        "use a kernel that has it" + (", or -d macvlan" if kind == "ipvlan" else ""),
        unchanged=True,
    )


def check_vlan_parent(carrier: ParentInterface, network: str, wanted: str) -> None:
    """Raise Conflict if the VLAN sub-interface ``wanted`` cannot be created on the NIC ``carrier``."""
    if carrier.missing:
        wrong = "does not exist on this host"
    elif carrier.loopback or not carrier.up:
        wrong = "is the loopback device" if carrier.loopback else "is down"
    else:
        return
    what = f"parent {wanted} of network {network} does not exist on this host and cannot be created"
    raise Conflict(f"{what}: {carrier.name} {wrong}", "see `ip link`")
