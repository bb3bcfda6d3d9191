"""Checks the hosts at a path's ends: their membership, records, devices and daemons. No I/O."""

from collections.abc import Iterator

from meshd import shell
from meshd.core.plan.tunnel import ENABLE_IPV6
from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.checks.checks import check_legs
from meshd.features.diagnose.checks.legs import Way
from meshd.features.diagnose.facts import HostUnderlayInfo, NoAnswerReason, PathEvidence
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    FaultLocation,
    Finding,
    PassedCheck,
)
from meshd.model import text_first

AWAY = ("left", "forgotten")
# The families of the chains that an IPv4 or IPv6 packet does not meet, by IP version.
OTHER_FAMILIES = {4: ("ip6", "ip6tables-legacy"), 6: ("ip", "iptables-legacy")}


def check_membership(path: PathEvidence) -> Iterator[Finding]:
    """Report hosts that are no longer members, since the other hosts drop their packets."""
    for end in (path.source, path.target):
        if end.host_state not in AWAY:
            continue
        host = end.host_name
        if end.host_state == "forgotten":
            reason = "it was forgotten or expelled"
            remedy = f"on {host}, move /var/lib/meshd away and start meshd, then: meshctl join TOKEN"
        else:
            reason = "it left"
            remedy = f"on {host}: meshctl join TOKEN"
        yield Fault(Cause.MEMBER, f"{host} is no member of the cluster any more: {reason}", host, remedy)


def check_devices(path: PathEvidence) -> Iterator[Finding]:
    """Check the bridges, the bridge ports on the path, and the tunnel."""
    hosts = {end.host: end for end in (path.source, path.target) if end.host}
    for end in hosts.values():
        host = FaultLocation(end.host_name)
        devices = path.survey(end).devices
        bridge = devices.get("bridge")
        yield from causes.link_down_faults(host, bridge, f"the bridge of {path.network}")
        roles = {f"port {each.id}": f"the port of {each.name}" for each in (path.source, path.target)}
        if path.tunnelled:
            roles["vxlan"] = f"the VXLAN device of {path.network}"
        for key, role in roles.items():
            yield from causes.bridge_port_faults(host, devices.get(key), bridge, role)
    yield from check_tunnel(path)


def check_tunnel(path: PathEvidence) -> Iterator[Finding]:
    """Check both hosts' ends of the tunnel."""
    if not path.tunnelled:
        return
    source = path.source
    target = path.target
    source_port = path.underlays.get(source.host, HostUnderlayInfo()).vxlan_port
    target_port = path.underlays.get(target.host, HostUnderlayInfo()).vxlan_port
    if source_port and target_port and source_port != target_port:
        detail = (
            f"{source.host_name} uses the VXLAN port {source_port}, and {target.host_name} uses {target_port}"
        )
        yield Fault(Cause.TUNNEL, detail, "", "set the same [vxlan] port on all hosts, and restart meshd")
    if not path.wireguard_port:
        return
    for end in (source, target):
        host = FaultLocation(end.host_name)
        device = path.survey(end).devices.get("tunnel")
        down = f"{host}'s end of the encrypted tunnel (WireGuard) is down"
        if device is not None and not device.ipv6:
            yield host.fault_with_shell_remedy(
                Cause.TUNNEL, f"{down}: IPv6 is disabled on {device.name}", ENABLE_IPV6
            )
        elif (error := path.of(end).tunnel) is not None:
            reason, hint = error
            yield host.fault(Cause.TUNNEL, f"{down}: {reason}", hint=hint)
        else:
            yield from causes.link_down_faults(host, device, "the encrypted tunnel")


def check_records_match(path: PathEvidence) -> Iterator[Finding]:
    """Check that each host has the same record of the remote endpoint as that endpoint's host has."""
    if not path.target.host or path.source.host == path.target.host:
        return
    all_match = True
    for end, other in ((path.target, path.source), (path.source, path.target)):
        own_version = path.of(end).versions.get(end.id)
        peer_version = path.of(other).versions.get(end.id)
        if not path.answered(other) or own_version is None or peer_version == own_version:
            continue
        all_match = False
        knows = "does not know" if peer_version is None else "has an old record of"
        ping = shell.meshctl("ping", end.host_name)
        remedy = f"look at what is between the hosts, on {other.host_name}: {ping}"
        yield Fault(Cause.RECORD, f"{other.host_name} {knows} {end.name}", other.host_name, remedy)
    if all_match and path.answered(path.source) and path.answered(path.target):
        yield PassedCheck(
            "record", "both hosts have the endpoints' current records", "", "the hosts' records"
        )


def check_kernel_objects(path: PathEvidence) -> Iterator[Finding]:
    """Report the devices, FDB entries and firewall rules of meshd that the path's hosts lack."""
    hosts = {end.host: end for end in (path.source, path.target) if end.host}
    for end in hosts.values():
        host = end.host_name
        closed_chains = path.of(end).closed_chains or {}
        rows = [row for row in path.of(end).rows if row not in closed_chains]
        if rows:
            remedy = f"find out who changes it, on {host}: meshctl diff; meshctl status"
            yield Fault(
                Cause.KERNEL, f"{host}'s kernel is not as it should be: {text_first(rows, 1)}", host, remedy
            )
        elif path.answered(end) and not path.of(end).rows:
            yield PassedCheck(
                "kernel",
                "devices, FDB entries and firewall rules are in place",
                host,
                "meshd's devices and entries",
            )


def check_blocking_chains(path: PathEvidence) -> Iterator[Finding]:
    """Report that meshd's accept rules are missing from another firewall, if that may stop the probes."""
    hosts = {end.host: end for end in (path.source, path.target)}
    for end in hosts.values():
        stages = [path.seen(end, flow).stages for flow in ("out_bare", "back_bare")]
        host = end.host_name
        stopped = path.reply is None or any("routed" in each and "leaves" not in each for each in stages)
        if not stopped:
            continue
        for row, family in (path.of(end).closed_chains or {}).items():
            if family not in OTHER_FAMILIES[6 if ":" in path.source.ip else 4]:
                detail = f"{host}'s kernel is not as it should be: {row}"
                remedy = f"on {host}, add the rules that this command prints: meshctl diff"
                yield Fault(Cause.KERNEL, detail, host, remedy, certainty=Certainty.BESIDE)
                return


def check_checksum_offload(path: PathEvidence) -> Iterator[Finding]:
    """Report the hosts whose daemon has an alarm about wrong checksums of tunnel packets."""
    if not path.tunnelled:
        return
    for end in (path.source, path.target):
        if alarm := path.of(end).checksums:
            remedy = f"on {end.host_name}: meshctl status"
            yield Fault(Cause.CHECKSUMS, alarm, end.host_name, remedy, certainty=Certainty.BESIDE)


def check_daemons_answer(path: PathEvidence, *, works: bool = False) -> Iterator[Finding]:
    """Report hosts whose daemon did not answer. That is no fault if the path ``works``."""
    for way in (Way(path, "back"), Way(path, "out")):
        end = way.receiver
        other = way.sender
        silence = path.facts.get(end.host)
        if not isinstance(silence, NoAnswerReason) or (way.direction == "out" and end.host == other.host):
            continue
        if not works and other.host:
            yield from check_legs(way.daemon_tcp_legs(silent=True))
        detail = silence.why
        remedy = silence.remedy
        route = path.survey(other).routes.get("control")
        if works and path.tunnelled and silence.timed_out:
            port = path.gossip_port
            hosts = f"{other.host_name} and {end.host_name}"
            detail = (
                f"{end.host_name} runs, but TCP port {port} does not answer: either it is blocked between "
                f"{hosts}, or meshd there is frozen and its listen queue is full"
            )
            remedy = f"open UDP and TCP port {port} between the hosts; to check meshd, "
            remedy += hung_daemon_advice(end.host_name)
        elif silence.isolated:
            pass  # the notes below would blame the silent host
        elif route is not None and route.neighbour == "failed" and not route.gateway:
            detail += (
                f"; {other.host_name} cannot even resolve its MAC, so it is off, its link is down, "
                "it no longer has that address, or the LAN drops ARP"
            )
        elif route is not None and route.kind == "unicast" and not silence.host_runs:
            detail += (
                f"; the cause is unknown: {other.host_name} sends the packets {causes.describe_route(route)}"
            )
        if not works and silence.host_runs and path.reply is not None:
            detail += (
                "; traffic does not need the daemon, so the cause is unknown: "
                f"{end.host_name} may not have learnt of a new endpoint, "
                "or a device or firewall there has changed"
            )
            remedy += "; meshd then repairs its devices (until then, meshctl doctor there lists broken ones)"
        fault = Fault(Cause.DAEMON, detail, end.host_name, remedy, certainty=Certainty.UNASKED)
        yield fault.step("unknown") if works else fault


def hung_daemon_advice(host: str) -> str:
    """Return the advice for a host whose daemon may be frozen."""
    return f"on {host}: meshctl status; if that hangs, systemctl restart meshd"


def check_daemon_tcp(path: PathEvidence) -> Iterator[Finding]:
    """Check that each daemon can open a TCP connection to the other."""
    source = path.source
    target = path.target
    if source.host == target.host or not path.answered(target):
        return
    yield from check_legs(Way(path, "out").daemon_tcp_legs())
    yield from check_legs(Way(path, "back").daemon_tcp_legs())
    if path.relayed:
        port = f"TCP {path.gossip_port}"
        detail = (
            f"{source.host_name} cannot connect to {port} of {target.host_name}, although a third host can"
        )
        remedy = f"open {port} in the firewalls on and between the two hosts"
        yield Fault(Cause.TUNNEL, detail, "", remedy, certainty=Certainty.SILENCE, label=port)
