"""Checks the containers at a path's ends: their interfaces, ports and applications. No I/O."""

from collections.abc import Iterator
from functools import partial
from ipaddress import ip_address, ip_network

from meshd import shell
from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.checks.checks import guest_advice, inside_container_fault, remote_trace_advice
from meshd.features.diagnose.facts import Device, End, PathEvidence, Step
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    FaultLocation,
    Finding,
    PassedCheck,
)
from meshd.model import text_first

PORTS_LISTED_MAX = 10


def check_interface(path: PathEvidence, end: End) -> Iterator[Finding]:
    """Check that a container's interface exists, is up, and has its address and MAC."""
    interface = path.of(end).interfaces.get(end.id)
    if interface is None:
        return
    host = end.host_name
    place = FaultLocation.of(end)
    devices = path.survey(end).devices
    port = devices.get(f"port {end.id}")
    device = devices.get(f"interface {end.id}")
    subject = f"{end.name}'s interface {interface.name}"
    repair = partial(_interface_repair_fault, path, end, interface.name)
    if not interface.there:
        detail = f"{end.name}'s interface is gone, and its container perhaps with it"
        detach = shell.meshctl("detach", path.network, "--endpoint", end.id[:12])
        remedy = f"on {host}, restart the container, or attach it again after: {detach}"
        yield Fault(Cause.INTERFACE, detail, host, remedy)
    elif port is not None and not port.up:
        yield from causes.link_down_faults(
            FaultLocation(host), port, f"the host's end of {end.name}'s veth pair"
        )
    elif not interface.up:  # going down also deleted the interface's routes and IPv6 addresses
        yield repair(f"{subject} is down", "ip", "link", "set", interface.name, "up")
    elif device is not None and ":" in end.ip and not device.ipv6:
        detail = f"IPv6 is disabled on {subject} (disable_ipv6), so it has lost its address {end.ip}"
        yield repair(detail, "sysctl", "-w", f"net/ipv6/conf/{interface.name}/disable_ipv6=0")
    elif end.ip not in interface.ips:
        yield repair(f"{subject} does not have its address {end.ip}")
    elif device is not None and path.routed and device.mac != end.mac:
        detail = f"{subject} has the MAC {device.mac} instead of {end.mac}, "
        detail += "and meshd drops frames from other MACs"
        yield place.fault(Cause.INTERFACE, detail, "ip", "link", "set", interface.name, "address", end.mac)
    elif device is not None and path.routed and not device.arp:
        yield from causes.arp_disabled_faults(place, device)
    elif device is not None and (wrong_address := _prefix_excluding_next_hop(path, end, device)):
        detail = (
            f"{subject} has the address {wrong_address} instead of {path.address_of(end)}, "
            "so its subnet is wrong"
        )
        yield repair(detail, "ip", "address", "del", wrong_address, "dev", interface.name)
    else:
        yield PassedCheck(
            "interface", f"{interface.name} is up with {end.ip}", host, "the containers' interfaces"
        )


def check_source_address_port(path: PathEvidence) -> Iterator[Finding]:
    """Report that the source container has no free port, or chooses a source address which does not work."""
    source = path.source
    target = path.target
    yield from causes.no_free_port(FaultLocation.of(source), path.container(source))
    if path.reply and path.reply.bad_source and (interface := path.of(source).interfaces.get(source.id)):
        detail = (
            f"{source.name}'s routes choose the source address {path.reply.bad_source} for {target.name}, "
            f"and only packets from its own address {source.ip} are answered"
        )
        if path.routed and path.address_of(End("", path.reply.bad_source)):
            detail += f" unless the network is created with --opt vip={path.reply.bad_source}"
        route = (target.ip, "dev", interface.name, "src", source.ip)
        yield FaultLocation.of(source).fault(Cause.ROUTE, detail, "ip", "route", "replace", *route)


def check_application_responds(path: PathEvidence) -> Iterator[Finding]:
    """Warn if the target's kernel completes TCP handshakes, but its application does not seem to run."""
    end = path.target
    inside = path.inside.get(path.target.id)
    remedy = f"resume or restart the application in {end.name}"
    if inside is not None and inside.unaccepted:
        detail = (
            f"the application on {path.service} of {end.name} is frozen or overloaded: "
            f"it has accepted no connection for a second, with {inside.unaccepted} in its accept queue"
        )
        yield Step("application", "warn", detail, end.host_name, remedy)
    elif inside is None and path.reply is not None and path.reply.ignored:
        detail = (
            f"{end.name}'s kernel completes the handshake on {path.service}, but the application neither "
            "answers nor closes the connection: it may be frozen or overloaded"
        )
        remedy = f"to check its accept queue, {remote_trace_advice(path, end)}"
        yield Step("application", "warn", detail, end.host_name, remedy)


def _prefix_excluding_next_hop(path: PathEvidence, end: End, device: Device) -> str:
    """Return the device's "address/prefix" if the prefix is too long to include the next hop, or else "".

    The next hop is the other endpoint or, if the other end is no endpoint, the gateway.
    """
    other = path.target if end is path.source else path.source
    peer = other.ip if other.host else path.gateway
    if not path.address_of(end) or not peer or ip_address(peer) not in ip_network(path.subnet):
        return ""
    addresses = [each for each in device.addresses if each.startswith(f"{end.ip}/")]
    covered = any(ip_address(peer) in ip_network(each, strict=False) for each in addresses)
    if covered or not addresses:
        return ""
    return addresses[0]


def _interface_repair_fault(path: PathEvidence, end: End, device: str, detail: str, *first: str) -> Fault:
    """Report an interface that needs the command ``first``, and then its address and default route back."""
    commands = [shell.quote_command(*first)] if first else []
    if address := path.address_of(end):
        nodad = ["nodad"] if ":" in address else []
        commands.append(shell.quote_command("ip", "address", "replace", address, "dev", device, *nodad))
        # Adding the route may fail harmlessly: another network may provide the container's default route.
        route = shell.quote_command(
            "ip", "route", "add", "default", "via", path.gateway_of(end), "dev", device
        )
        if path.gateway:
            commands.append(f"({route} || true)")
    hint = "" if first else "restore it"
    return FaultLocation.of(end).fault_with_shell_remedy(Cause.INTERFACE, detail, " && ".join(commands), hint)


def check_target_port(path: PathEvidence) -> Iterator[Finding]:
    """Judge the target's answer to the source's probes or, if there were none, to its own host's probe."""
    end = path.target
    reply = path.reply
    answer = path.of(end).answer if reply is None else reply.answer
    if path.onward or path.translated:
        return
    inside = path.inside.get(path.source.id if path.looped else end.id, path.sockets)
    listeners = inside.listeners
    if listeners is None and inside.listening is not None:
        listeners = tuple(address for address, port in inside.listening if port == path.port)
    survey = path.survey(end)
    reached = "port_out" in path.seen(end, "out_bare").stages or f"port {end.id}" not in survey.devices
    reachable_addresses = {end.ip, "*", "::" if ":" in end.ip else "0.0.0.0"}
    listens = reachable_addresses.intersection(listeners or ()) or path.of(end).answer == "answered"
    if path.port and answer == "refused" and end.id and reply is not None and not (reached or path.looped):
        return  # the probes never reached the target, so the refusal came from elsewhere
    if path.port and answer == "refused" and end.id and listens:
        detail = (
            f"a service listens on {path.service} of {end.name}, but a firewall or NAT rule in {end.name} "
            f"rejects {'the connections' if path.looped else path.source.name}"
        )
        if not path.routed:
            detail += ", or a firewall on the LAN does"
        yield inside_container_fault(path, end, detail)
    elif path.port and answer == "refused" and not end.id:
        detail = (
            f"{end.ip} refuses connections to {path.service}: no service listens there, "
            "a firewall rejects them, or a NAT rule forwards them to a closed port"
        )
        remedy = f"on the machine at {end.ip}, check the listeners and rules: ss -ltn; nft list ruleset"
        yield Fault(Cause.PORT, detail, remedy=remedy, certainty=Certainty.SYMPTOM)
    elif path.port and answer == "refused":
        detail = f"nothing listens on {path.service} of {end.name}"
        remedy = f"start the service in {end.name}, on {end.ip} or on all addresses, and not on 127.0.0.1"
        if listeners:
            detail += f" at {end.ip}: the service listens only on {', '.join(listeners)}"
        elif ports := inside.listening_ports(end.ip):
            detail += f", which {describe_open_ports(ports)}"
        elif listeners is None:
            detail = (
                f"connections to {path.service} of {end.name} are refused, and {end.name} was not inspected: "
                "the service may be stopped, or listen only on another port or address such as 127.0.0.1, "
                "or a firewall or NAT rule may reject or redirect them"
            )
            advice = remote_trace_advice(path, end)
            if path.original:
                advice = f"as root on {end.host_name}: {path.original}"
            where = end.name if end.is_guest else f"{end.name} {advice}"
            remedy = f"look inside {where}; if nothing listens, {remedy}"
        yield Fault(Cause.PORT, detail, end.host_name, remedy)
    elif reply is None and answer in ("silent", "unreachable"):
        remedy = f"look at the firewall and routes in {end.name}, "
        remedy += f"and at {end.host_name}'s output and input chains"
        route = survey.routes.get(f"to {end.id}")
        bridge = survey.devices.get("bridge")
        yield from causes.route_bypasses_bridge(
            FaultLocation(end.host_name), route, bridge, path.subnet, path.network
        )
        # A guest's bridge always has a tc filter, which is meshd's own.
        devices = [survey.devices.get(f"port {end.id}"), None if end.is_guest else bridge]
        detail = f"{end.name} does not answer its own host"
        if end.is_guest:
            remedy = f"{guest_advice(end)}; {remedy}"
        if path.port and answer == "silent":
            detail += f": a firewall in {end.name} or on {end.host_name} may drop {path.service}"
            detail += ", or its backlog may be full"
        if suspects := causes.possible_packet_droppers((end.host_name, device) for device in devices):
            detail += f"; suspected: {', '.join(suspects)}"
        yield Fault(Cause.ANSWER, detail, end.host_name, remedy)
    elif path.of(end).answer == "answered":
        yield PassedCheck("answer", f"{end.name} answers its own host", end.host_name)


def describe_open_ports(ports: list[int]) -> str:
    """Describe a container's open ports, as the predicate of a sentence."""
    noun = "ports" if len(ports) > 1 else "port"
    return f"listens only on {noun} {text_first(ports, PORTS_LISTED_MAX, str)}"
