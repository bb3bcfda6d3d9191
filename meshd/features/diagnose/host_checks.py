"""Checks the hosts at a path's ends: their membership, records, devices and daemons. No I/O."""

from collections.abc import Iterator

from meshd import shell
from meshd.core.plan.tunnel import ENABLE_IPV6
from meshd.features.diagnose import causes
from meshd.features.diagnose.checks import follow
from meshd.features.diagnose.facts import NoAnswerReason, Path, Underlay
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    FaultLocation,
    Finding,
    PassedCheck,
)
from meshd.features.diagnose.legs import Way
from meshd.model import text_first

AWAY = ("left", "forgotten")
# The families of the chains that an IPv4 or IPv6 packet does not meet, by IP version.
OTHER_FAMILIES = {4: ("ip6", "ip6tables-legacy"), 6: ("ip", "iptables-legacy")}


def check_membership(path: Path) -> Iterator[Finding]:
    """Report hosts that are no longer members, since the other hosts drop their packets."""
    for end in (path.source, path.target):
        if end.host_state in AWAY:
            what = (
                f"{end.host_name} is no member of the cluster any more: "
                f"it {'was forgotten or expelled' if end.host_state == 'forgotten' else 'left'}"
            )
            reset = ", move /var/lib/meshd away and start meshd, then" * (end.host_state == "forgotten")
            yield Fault(Cause.MEMBER, what, end.host_name, f"on {end.host_name}{reset}: meshctl join TOKEN")


def check_devices(path: Path) -> Iterator[Finding]:
    """Check the bridges, the bridge ports on the path, and the tunnel."""
    for end in {end.host: end for end in (path.source, path.target) if end.host}.values():
        host = FaultLocation(end.host_name)
        devices = path.survey(end).devices
        bridge = devices.get("bridge")
        yield from causes.link_down(host, bridge, f"the bridge of {path.network}")
        roles = {f"port {each.id}": f"the port of {each.name}" for each in (path.source, path.target)}
        roles |= {"vxlan": f"the VXLAN device of {path.network}"} if path.tunnelled else {}
        for key, role in roles.items():
            yield from causes.bridge_port_faults(host, devices.get(key), bridge, role)
    yield from check_tunnel(path)


def check_tunnel(path: Path) -> Iterator[Finding]:
    """Check both hosts' ends of the tunnel."""
    if not path.tunnelled:
        return
    ends = (path.source, path.target)
    one, other = (path.underlays.get(end.host, Underlay()).vxlan_port for end in ends)
    if one and other and one != other:
        what = f"{ends[0].host_name} uses the VXLAN port {one}, and {ends[1].host_name} uses {other}"
        yield Fault(Cause.TUNNEL, what, "", "set the same [vxlan] port on all hosts, and restart meshd")
    for end in ends if path.wireguard_port else ():
        host = FaultLocation(end.host_name)
        device = path.survey(end).devices.get("tunnel")
        down = f"{host}'s end of the encrypted tunnel (WireGuard) is down"
        if device is not None and not device.ipv6:
            yield host.fault_with_shell_remedy(
                Cause.TUNNEL, f"{down}: IPv6 is disabled on {device.name}", ENABLE_IPV6
            )
        elif (trouble := path.of(end).tunnel) is not None:
            yield host.fault(Cause.TUNNEL, f"{down}: {trouble[0]}", hint=trouble[1])
        else:
            yield from causes.link_down(host, device, "the encrypted tunnel")


def check_records_match(path: Path) -> Iterator[Finding]:
    """Check that each host has the same record of the remote endpoint as that endpoint's host has."""
    if not path.target.host or path.source.host == path.target.host:
        return
    right = True
    for end, other in ((path.target, path.source), (path.source, path.target)):
        own, there = (path.of(each).versions.get(end.id) for each in (end, other))
        if not path.answered(other) or own is None or there == own:
            continue
        right = False
        knows = "does not know" if there is None else "has an old record of"
        ping = shell.meshctl("ping", end.host_name)
        remedy = f"look at what is between the hosts, on {other.host_name}: {ping}"
        yield Fault(Cause.RECORD, f"{other.host_name} {knows} {end.name}", other.host_name, remedy)
    if right and path.answered(path.source) and path.answered(path.target):
        yield PassedCheck(
            "record", "both hosts have the endpoints' current records", "", "the hosts' records"
        )


def check_kernel_objects(path: Path) -> Iterator[Finding]:
    """Report the devices, FDB entries and firewall rules of meshd that the path's hosts lack."""
    hosts = {end.host: end for end in (path.source, path.target) if end.host}
    for end in hosts.values():
        at = end.host_name
        closed_chains = path.of(end).closed_chains or {}
        rows = [row for row in path.of(end).rows if row not in closed_chains]
        if rows:
            remedy = f"find out who changes it, on {at}: meshctl diff; meshctl status"
            yield Fault(
                Cause.KERNEL, f"{at}'s kernel is not as it should be: {text_first(rows, 1)}", at, remedy
            )
        elif path.answered(end) and not path.of(end).rows:
            yield PassedCheck(
                "kernel",
                "devices, FDB entries and firewall rules are in place",
                at,
                "meshd's devices and entries",
            )


def check_blocking_chains(path: Path) -> Iterator[Finding]:
    """Report that meshd's accept rules are missing from another firewall, if that may stop the probes."""
    for end in {end.host: end for end in (path.source, path.target)}.values():
        came = [path.seen(end, flow).stages for flow in ("out_bare", "back_bare")]
        at = end.host_name
        stopped = path.reply is None or any("routed" in each and "leaves" not in each for each in came)
        if not stopped:
            continue
        for row, family in (path.of(end).closed_chains or {}).items():
            if family not in OTHER_FAMILIES[6 if ":" in path.source.ip else 4]:
                what = f"{at}'s kernel is not as it should be: {row}"
                remedy = f"on {at}, add the rules that this command prints: meshctl diff"
                yield Fault(Cause.KERNEL, what, at, remedy, certainty=Certainty.BESIDE)
                return


def check_checksum_offload(path: Path) -> Iterator[Finding]:
    """Report the hosts whose daemon has an alarm about wrong checksums of tunnel packets."""
    for end in (path.source, path.target) if path.tunnelled else ():
        if wrong := path.of(end).checksums:
            remedy = f"on {end.host_name}: meshctl status"
            yield Fault(Cause.CHECKSUMS, wrong, end.host_name, remedy, certainty=Certainty.BESIDE)


def check_daemons_answer(path: Path, *, works: bool = False) -> Iterator[Finding]:
    """Report hosts whose daemon did not answer. That is no fault if the path ``works``."""
    for way in (Way(path, "back"), Way(path, "out")):
        end = way.receiver
        other = way.sender
        found = path.facts.get(end.host)
        if not isinstance(found, NoAnswerReason) or (way.direction == "out" and end.host == other.host):
            continue
        if not works and other.host:
            yield from follow(way.connections(silent=True))
        why = found.why
        remedy = found.remedy
        route = path.survey(other).routes.get("control")
        if works and path.tunnelled and found.timed_out:
            port = path.gossip_port
            hosts = f"{other.host_name} and {end.host_name}"
            why = (
                f"{end.host_name} runs, but TCP port {port} does not answer: either it is blocked between "
                f"{hosts}, or meshd there is frozen and its listen queue is full"
            )
            remedy = f"open UDP and TCP port {port} between the hosts; to check meshd, "
            remedy += hung_daemon_advice(end.host_name)
        elif found.isolated:
            pass  # the notes below would blame the silent host
        elif route is not None and route.neighbour == "failed" and not route.gateway:
            why += (
                f"; {other.host_name} cannot even resolve its MAC, so it is off, its link is down, "
                "it no longer has that address, or the LAN drops ARP"
            )
        elif route is not None and route.kind == "unicast" and not found.host_runs:
            why += (
                f"; the cause is unknown: {other.host_name} sends the packets {causes.describe_route(route)}"
            )
        if not works and found.host_runs and path.reply is not None:
            why += (
                "; traffic does not need the daemon, so the cause is unknown: "
                f"{end.host_name} may not have learnt of a new endpoint, "
                "or a device or firewall there has changed"
            )
            remedy += "; meshd then repairs its devices (until then, meshctl doctor there lists broken ones)"
        fault = Fault(Cause.DAEMON, why, end.host_name, remedy, certainty=Certainty.UNASKED)
        yield fault.step("unknown") if works else fault


def hung_daemon_advice(host: str) -> str:
    """Return the advice for a host whose daemon may be frozen."""
    return f"on {host}: meshctl status; if that hangs, systemctl restart meshd"


def check_daemon_tcp(path: Path) -> Iterator[Finding]:
    """Check that each daemon can open a TCP connection to the other."""
    source = path.source
    target = path.target
    if source.host == target.host or not path.answered(target):
        return
    yield from follow(Way(path, "out").connections())
    yield from follow(Way(path, "back").connections())
    if path.relayed:
        port = f"TCP {path.gossip_port}"
        what = f"{source.host_name} cannot connect to {port} of {target.host_name}, although a third host can"
        remedy = f"open {port} in the firewalls on and between the two hosts"
        yield Fault(Cause.TUNNEL, what, "", remedy, certainty=Certainty.SILENCE, label=port)
