"""Describes faults of routes, neighbour entries and devices, with the commands that fix them. No I/O.

The checks of a trace (see path.py) and of `meshctl doctor` (hostsurvey.py) share these functions.
"""

from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network

from meshd import shell
from meshd.core.plan import names
from meshd.features.diagnose.checks.legs import TrafficToAccept
from meshd.features.diagnose.facts import Device, Route, Survey
from meshd.features.diagnose.faults import Cause, Fault, FaultLocation

MAIN_TABLE = 254
ARP_IGNORE_ALL = 8
# Ordinary qdiscs. They drop some packets on any busy interface, but never block a flow completely.
QUEUES = ("fq_codel", "fq", "fq_pie", "cake", "mq", "pfifo_fast")
PLAIN_QDISCS = (*QUEUES, "noqueue", "noop", "")
# The link types whose carrier comes from a cable: a NIC, or a veth that stands in for one.
CABLED = ("", "veth")
EPHEMERAL_PORTS = 32768, 60999  # Linux's default ip_local_port_range


def no_free_port(place: FaultLocation, survey: Survey) -> Iterator[Fault]:
    """Report a container whose ephemeral ports are all in use."""
    if survey.exhausted_ports is None:
        return
    first, last = survey.exhausted_ports
    detail = (
        f"{place} has no free source port for a new connection: "
        f"all ephemeral ports from {first} to {last} (ip_local_port_range) are in use"
    )
    hint = "close the connections that are not needed (`ss -tuanp` lists them)"
    wider = min(first, EPHEMERAL_PORTS[0]), max(last, EPHEMERAL_PORTS[1])
    if wider == (first, last):
        yield place.fault(Cause.PORTS, detail, hint=hint)
    else:
        setting = f"net.ipv4.ip_local_port_range={wider[0]} {wider[1]}"
        yield place.fault(Cause.PORTS, detail, "sysctl", "-w", setting, hint=f"{hint}, or widen the range")


# --- routes and neighbours ----------------------------------------------------------------------------------


def no_route_faults(
    place: FaultLocation, route: Route | None, gateway: str = "", device: str = ""
) -> Iterator[Fault]:
    """Report a destination that has no route, or that a route or rule rejects.

    ``gateway`` and ``device`` are those of the default route that the namespace should have, if known.
    """
    if route is None or route.kind in ("unicast", "local", "refused"):
        return
    ip = _ip_command_prefix(route)
    to = route.destination
    if route.kind == "none":
        detail = f"{place} has no route to {to}"
        if route.subnet:
            yield place.fault(
                Cause.ROUTE, detail, *ip, "route", "add", route.subnet, "dev", route.subnet_device
            )
        elif gateway and device:
            command = ("route", "add", "default", "via", gateway, "dev", device)
            yield place.fault(Cause.ROUTE, f"{detail}: its default route is missing", *ip, *command)
        else:
            yield place.fault(Cause.ROUTE, detail, hint="add a route, or restore the default route")
    elif route.guards_encrypted:
        detail = f"{place} discards packets to {to}, because {route.prefix} belongs to an encrypted network"
        yield place.fault(Cause.ROUTE, detail, hint="attach the sender to that network")
    elif route.prefix:
        detail = (
            f"{place} discards packets to {to} by the route '{route.kind} "
            f"{_route_entry_text(route)}'{_selecting_rule_text(route)}"
        )
        yield place.fault(
            Cause.ROUTE, detail, *ip, "route", "del", route.kind, route.prefix, *_table_arguments(route)
        )
    else:
        detail = (
            f"{place} discards packets to {to} by the routing rule {route.rule} ({route.kind}; see ip rule)"
        )
        yield place.fault(Cause.ROUTE, detail, *ip, "rule", "del", "pref", route.rule, route.kind)


def rp_filter_fault(place: FaultLocation, device: str, what: str) -> Fault:
    """Report that rp_filter drops the packets ``what``, which arrive on ``device``."""
    detail = (
        f"{place}'s reverse path filter (rp_filter) drops {what}: they arrive on {device}, "
        "but the route back to their source does not use that interface"
    )
    setting = f"net/ipv4/conf/{device}/rp_filter=2"
    hint = "correct that route, or loosen the filter"
    return place.fault(Cause.RP_FILTER, detail, "sysctl", "-w", setting, hint=hint)


def bad_route_faults(place: FaultLocation, route: Route, survey: Survey) -> Iterator[Fault]:
    """Report a route that discards or captures the packets for another machine's address."""
    if route.kind != "local":
        uplink = survey.devices.get("uplink")
        yield from no_route_faults(place, route)
        yield from _captured_by_local_subnet(place, route, uplink, survey.devices.get("underlay"))
        yield from no_carrier_faults(place, uplink, route)
        yield from misrouting_faults(place, route)


def wrong_route_fault(place: FaultLocation, route: Route, why: str) -> Fault:
    """Report a wrong route. ``why`` is the end of the message, and says what is wrong with the route."""
    ip = _ip_command_prefix(route)
    to = route.destination
    leads = f"via {route.gateway} on {route.device}" if route.gateway else f"out of {route.device}"
    detail = (
        f"{place} routes packets for {to} {leads} (route "
        f"{_route_entry_text(route)}{_selecting_rule_text(route)}), {why}"
    )
    if route.rule:
        command = ("rule", "add", "pref", route.rule - 1, "to", route.subnet or to, "lookup", "main")
        return place.fault(Cause.ROUTE, detail, *ip, *command, hint="exempt these packets from that rule")
    if route.subnet and ip_network(route.prefix).prefixlen < ip_network(route.subnet).prefixlen:
        detail += f": the route to {route.subnet} is missing"
        return place.fault(Cause.ROUTE, detail, *ip, "route", "add", route.subnet, "dev", route.subnet_device)
    if route.prefix == route.subnet:
        return place.fault(
            Cause.ROUTE, detail, *ip, "route", "replace", route.subnet, "dev", route.subnet_device
        )
    if not ip_network(route.prefix).prefixlen:
        return place.fault(Cause.ROUTE, detail, hint="check the gateway, or correct the default route")
    via = ("via", route.gateway) if route.gateway else ()
    return place.fault(Cause.ROUTE, detail, *ip, "route", "del", route.prefix, *via, "dev", route.device)


def misrouting_faults(
    place: FaultLocation, route: Route | None, *, to_endpoint: bool = False
) -> Iterator[Fault]:
    """Report a route that bypasses the destination's own subnet, or whose gateway does not answer.

    ``to_endpoint`` says that the destination is an endpoint in another network namespace.
    """
    if route is None:
        return
    if route.kind == "local":
        to = route.destination
        device = route.subnet_device or route.device
        detail = f"{place} has the address {to} itself, on {device}, so packets to it never leave"
        # Any other address may be the host's own, or one that meshd or the runtime gave to the container.
        if to_endpoint and place.inside and device == "lo":
            yield place.fault(
                Cause.ROUTE, detail, *_ip_command_prefix(route), "address", "flush", "to", to, "dev", device
            )
        else:
            hint = "if another machine or container has that address too, give one of them another address"
            yield place.fault(Cause.ROUTE, detail, hint=hint)
    elif route.gateway and route.neighbour == "failed":
        yield wrong_route_fault(place, route, "and that gateway does not answer")
    elif route.kind == "unicast" and route.subnet and (route.gateway or route.device != route.subnet_device):
        yield wrong_route_fault(place, route, f"although the address is on {route.subnet_device}")


def subnet_overlap_faults(
    place: FaultLocation, route: Route, device: Device, subnet: str, network: str, *, also_equal: bool = False
) -> Iterator[Fault]:
    """Report that packets for ``subnet`` bypass ``device``, because another interface's subnet overlaps."""
    captured = route.kind == "unicast" and route.device == route.subnet_device != device.name
    # Equal subnets are normal in a container that has two interfaces on the same network.
    if captured and (also_equal or route.subnet != subnet):
        detail = (
            f"{place} routes packets for {route.destination} out of {route.device}, "
            f"whose subnet {route.subnet} overlaps {network}'s {subnet}"
        )
        command = (
            *_ip_command_prefix(route),
            "route",
            "replace",
            route.destination,
            "dev",
            device.name,
            *_table_arguments(route),
        )
        hint = f"give {route.device} another subnet, or route this address past it"
        yield place.fault(Cause.ROUTE, detail, *command, hint=hint)


def _captured_by_local_subnet(
    place: FaultLocation, route: Route, device: Device | None, underlay: Device | None
) -> Iterator[Fault]:
    """Report a local subnet, such as a Docker bridge's, that captures the packets for an outside address.

    ``device`` is the route's interface, and ``underlay`` is the host's interface to the other hosts.
    """
    if device is None or underlay is None or device.name == underlay.name or route.gateway:
        return
    if route.subnet_device == device.name and (route.neighbour == "failed" or not device.carrier):
        to = route.destination
        name = device.name
        silence = f"{to} does not answer {TrafficToAccept.neighbour_resolution(to).label} there"
        detail = (
            f"the likely cause is {place}'s route {_route_entry_text(route)} on {name}: "
            f"that subnet overlaps {to}, so "
            f"the packets go to {name} instead of {underlay.name}, "
            f"and {silence if device.carrier else f'{name} has no carrier'}"
        )
        hint = (
            f"give {name} another subnet, or delete it; "
            f"if {to} does belong on {name}, check that machine and its link instead"
        )
        yield place.fault(Cause.ROUTE, detail, hint=hint)


def route_bypasses_bridge(
    place: FaultLocation, route: Route | None, bridge: Device | None, subnet: str, network: str
) -> Iterator[Fault]:
    """Report that a host does not route the packets for one of its containers to that container's bridge."""
    # An attached host reaches the bridge through an endpoint of its own, whose address is rightly local.
    own_device = bridge and names.HOST + bridge.name.removeprefix(names.BRIDGE)
    if route is None or (route.kind == "local" and route.subnet_device == own_device):
        return
    yield from no_route_faults(place, route)
    yield from misrouting_faults(place, route)
    if bridge is not None and route.device != own_device:
        yield from subnet_overlap_faults(place, route, bridge, subnet, network, also_equal=True)


def describe_route(route: Route) -> str:
    """Describe a route for a message: its interface, its gateway, and the routing rule that selects it."""
    device = route.device or "an unknown interface"
    found = f"via {route.gateway} on {device}" if route.gateway else f"by {device}"
    return found + (f" (table {route.table}, which ip rule {route.rule} selects)" if route.rule else "")


def neighbour_mac_faults(place: FaultLocation, route: Route, name: str, mac: str) -> Iterator[Fault]:
    """Report a next hop whose neighbour entry differs from ``mac``. ``name`` names the next hop."""
    if mac and route.neighbour_mac not in ("", mac):
        hop = route.gateway or route.destination
        detail = (
            f"{place} has a wrong {route.neighbour} neighbour (ARP) entry: it sends packets for {hop} "
            f"to {route.neighbour_mac}, but {name} has the MAC {mac}"
        )
        yield stale_neighbour_fault(place, route, detail)


def stale_neighbour_fault(place: FaultLocation, route: Route, detail: str) -> Fault:
    """Report a wrong neighbour entry for a route's next hop."""
    hop = route.gateway or route.destination
    return place.fault(
        Cause.NEIGHBOUR, detail, *_ip_command_prefix(route), "neigh", "del", hop, "dev", route.device
    )


def _ip_command_prefix(route: Route) -> tuple[str, ...]:
    return ("ip", "-6") if ip_address(route.destination).version == 6 else ("ip",)


def _table_arguments(route: Route) -> tuple[object, ...]:
    return () if route.table == MAIN_TABLE else ("table", route.table)


def _route_entry_text(route: Route) -> str:
    return " ".join(
        map(str, ("default" if route.prefix.endswith("/0") else route.prefix, *_table_arguments(route)))
    )


def _selecting_rule_text(route: Route) -> str:
    return f", which ip rule {route.rule} selects" if route.rule else ""


# --- devices ------------------------------------------------------------------------------------------------


def link_down_faults(place: FaultLocation, device: Device | None, role: str) -> Iterator[Fault]:
    """Report a device that is down. ``role`` says what the device is for."""
    if device is not None and not device.up:
        yield place.fault(
            Cause.LINK, f"{place}'s {device.name} ({role}) is down", "ip", "link", "set", device.name, "up"
        )


def bridge_port_faults(
    place: FaultLocation, port: Device | None, bridge: Device | None, role: str
) -> Iterator[Fault]:
    """Report a bridge port that is down or not in the forwarding state."""
    if port is None or bridge is None:
        return
    if not port.up:
        yield from link_down_faults(place, port, role)
    elif port.carrier and bridge.up and port.port_state not in ("", "forwarding"):
        detail = f"the bridge port {port.name} on {place} ({role}) is in the state {port.port_state}"
        command = shell.quote_command("bridge", "link", "set", "dev", port.name, "state", "3")
        no_stp = shell.quote_command("ip", "link", "set", bridge.name, "type", "bridge", "stp_state", "0")
        yield place.fault_with_shell_remedy(Cause.BRIDGE, detail, f"{no_stp} && {command}")


def arp_disabled_faults(place: FaultLocation, device: Device | None) -> Iterator[Fault]:
    """Report an Ethernet interface on which ARP is turned off."""
    if device is not None and not device.arp and device.mac:
        detail = f"ARP is turned off on {place}'s {device.name} (NOARP)"
        yield place.fault(Cause.NEIGHBOUR, detail, "ip", "link", "set", device.name, "arp", "on")


def arp_ignore_faults(place: FaultLocation, device: Device | None, survey: Survey) -> Iterator[Fault]:
    """Report an interface that answers no ARP request. ``survey`` has its namespace's settings."""
    everywhere = survey.settings.get("net.ipv4.conf.all.arp_ignore", 0)
    yield from arp_disabled_faults(place, device)
    if device is not None and max(device.arp_ignore, everywhere) == ARP_IGNORE_ALL:
        detail = f"{place} answers no ARP requests on {device.name}: arp_ignore is {ARP_IGNORE_ALL}"
        settings = (f"net/ipv4/conf/{name}/arp_ignore=0" for name in ("all", device.name))
        yield place.fault(Cause.NEIGHBOUR, detail, "sysctl", "-w", *settings)


def no_carrier_faults(
    place: FaultLocation, device: Device | None, route: Route | None = None
) -> Iterator[Fault]:
    """Report an interface whose link is down. ``route`` is the route that leads the probes to it, if any."""
    if device is None or device.carrier:
        return
    hint = f"start the VPN or connect the lower interfaces that {device.name} depends on"
    if device.kind in CABLED:
        hint = "check the cable and the switch port"
    if route is None or route.kind != "unicast":
        yield place.fault(Cause.LINK, f"{place}'s {device.name} has no carrier", hint=hint)
        return
    found = wrong_route_fault(place, route, f"but {device.name} has no carrier")
    if route.rule:
        yield place.fault_with_shell_remedy(
            Cause.LINK, found.detail, found.command, f"{hint}, or bypass that rule for this address"
        )
    else:
        yield place.fault(Cause.LINK, found.detail, hint=hint)


def possible_packet_droppers(devices: Iterable[tuple[object, Device | None]]) -> list[str]:
    """List the XDP programs, tc filters and unusual qdiscs on the devices, which can lose packets unseen."""
    found = []
    for owner, device in devices:
        if device is not None:
            present = {
                "the XDP program": device.xdp,
                "a tc filter": device.filters,
                f"the tc qdisc {device.root_qdisc}": device.root_qdisc not in PLAIN_QDISCS,
            }
            found += [f"{what} on {owner}'s {device.name}" for what, there in present.items() if there]
    return [*dict.fromkeys(found)]


def tc_drop_faults(
    place: FaultLocation, devices: Iterable[Device | None], what: str, *, partial: bool = False
) -> Iterator[Fault]:
    """Report a tc qdisc or filter that dropped packets while the probes were sent.

    Set ``partial`` if only some of the probes were lost. Only then are ordinary qdiscs such as fq_codel
    reported too.
    """
    for device in filter(None, devices):
        for qdisc in (each for each in device.dropping if partial or each.kind not in QUEUES):
            by = f"qdisc {qdisc.kind}" if qdisc.parent == "root" else f"a filter of qdisc {qdisc.kind}"
            detail = (
                f"traffic control (tc) on {place}'s {device.name} drops {what}: "
                f"{by} dropped {qdisc.drops} meanwhile"
            )
            if qdisc.kind == "tbf" and (place.inside or device.name.startswith(names.VETH)):
                # meshd installs such a qdisc if the runtime asks for a bandwidth limit.
                hint = "raise the container's bandwidth limit, or send less traffic"
                yield place.fault(Cause.TC, detail, hint=hint)
            else:
                yield place.fault(Cause.TC, detail, "tc", "qdisc", "del", "dev", device.name, qdisc.parent)


def wrong_mtu_faults(
    place: FaultLocation, device: Device | None, mtu: int, network: str, *, exact: bool = False
) -> Iterator[Fault]:
    """Report a device whose MTU is smaller than ``mtu``. With ``exact``, report a larger MTU too."""
    if device is not None and (device.mtu < mtu or (exact and device.mtu > mtu)):
        detail = (
            f"{place}'s {device.name} has MTU {device.mtu}, but {network} needs {mtu}: large packets are lost"
        )
        yield place.fault(Cause.MTU, detail, "ip", "link", "set", device.name, "mtu", mtu)


def wrong_route_mtu(place: FaultLocation, route: Route | None, mtu: int, network: str) -> Iterator[Fault]:
    """Report a route whose own MTU is below the ``mtu`` that a network needs."""
    if route is not None and 0 < route.mtu < mtu:
        detail = (
            f"{place}'s route {_route_entry_text(route)} sets MTU {route.mtu}, but {network} needs {mtu}: "
            "large packets are lost"
        )
        via = ("via", route.gateway) if route.gateway else ()
        entry = (route.prefix, *via, "dev", route.device, *_table_arguments(route))
        yield place.fault(
            Cause.MTU, detail, *_ip_command_prefix(route), "route", "replace", *entry, "mtu", mtu
        )
