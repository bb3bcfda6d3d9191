"""Judges the evidence about one path: the checks of its two ends, and of each leg between them. No I/O.

A check reports a fault only if the evidence shows it. If none does, the outcome says that the cause is
unknown, where the probes were last seen, and what was ruled out.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from meshd import shell
from meshd.core.plan.tunnel import ENABLE_IPV6
from meshd.core.state.networks.encrypted import PADDED_TO
from meshd.features.diagnose import causes
from meshd.features.diagnose.checks import TRACE_AGAIN, follow, inside_container_fault, remote_trace_advice
from meshd.features.diagnose.facts import Device, End, NoAnswerReason, Path, Seen, Step, Underlay
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    FaultLocation,
    Finding,
    LastSeenLocation,
    PassedCheck,
    Summary,
    most_likely_fault,
)
from meshd.features.diagnose.legs import Way, legs_of
from meshd.model import text_first

AWAY = ("left", "forgotten")
PORTS_LISTED_MAX = 10
LOSS_REMEDY = "look for congestion, a rate limit or a faulty link between the two hosts"
# The families of the chains that an IPv4 or IPv6 packet does not meet, by IP version.
OTHER_FAMILIES = {4: ("ip6", "ip6tables-legacy"), 6: ("ip", "iptables-legacy")}


def check_container_path(path: Path) -> list[Finding]:
    """Run all checks on the path from a container."""
    found = [*_check_membership(path), *_nat_and_relay_findings(path), *_check_remote_site_mtu(path)]
    if path.reply is not None and path.reply.well:
        found += [
            *_silent_daemons(path, works=True),
            *_locate_partial_loss(path),
            *_check_traffic_shaping(path),
            *_check_application_responds(path),
        ]
    else:
        found += [
            each for end in dict.fromkeys((path.source, path.target)) for each in _check_interface(path, end)
        ]
        found += [
            *_check_source_address_port(path),
            *_check_records_match(path),
            *_check_devices(path),
            *_check_kernel_objects(path),
        ]
        found += [
            *_check_large_packet_loss(path),
            *_trace_probes(path),
            *_check_blocking_chains(path),
            *_check_target_port(path),
        ]
        found += [*_locate_partial_loss(path), *_check_checksum_offload(path)]
        found += [*_path_mtu(path), *_check_application_responds(path)] if path.reply is None else ()
        found += _silent_daemons(path)
        found += _lost_probes(path, found) if path.reply is None else ()
    return [*found, *_known_problem_findings(path, found)]


def outcome(path: Path, found: Sequence[Finding]) -> Iterator[Finding]:
    """Say whether the target answered. ``found`` has the findings so far."""
    reply = path.reply
    source = path.source
    target = path.target
    there = target.name + f" {path.service}" * bool(path.port)
    if reply is None:
        to = target.ip if ":" in target.ip else target.name  # a name would select IPv4
        yield no_probe_sent_step(
            source, to, *path.options, inconclusive=path.remote and most_likely_fault(found) is not None
        )
        yield Summary(f"nothing wrong was found up to {there}")
    elif reply.well:
        covers = " with a TCP handshake; no request was sent" if path.port and not path.udp else ""
        yield PassedCheck("reply", f"{target.name} answers {source.name}{covers}", source.host_name)
        yield Summary(f"{source.name} reaches {there}{_relay_suffix_text(path)}")
    elif _were_udp_probes_delivered(path):
        how = f"to check the socket and firewall in {target.name}, {remote_trace_advice(path, target)}"
        how *= target.id not in path.inside
        yield Step("reply", "unknown", f"{target.name} sends no answer", source.host_name, how)
        yield Summary(f"datagrams from {source.name} reach {there}, which does not answer them")
    else:
        what = f"{target.name} does not answer {source.name}"
        if reply.lossy:
            what = f"{target.name} answers only some packets"
            share = f"{reply.lost} of {reply.sent} pings ({reply.lost / reply.sent:.0%})"
            yield Summary("", prefix=f"{share} are lost: ")
        elif reply.answer == "answered":
            what = f"{target.name} answers small packets, and none of {path.mtu} bytes"
        symptom = Fault(Cause.REPLY, what, source.host_name, certainty=Certainty.SYMPTOM)
        yield symptom if most_likely_fault(found) else _unknown_cause_fault(path, symptom, found)


def check_host_path(path: Path, *, endpoint: bool) -> list[Finding]:
    """Run the checks of `meshctl ping` on the path between two hosts.

    ``endpoint`` is true if the user pinged an endpoint, which must then answer the host that it is on. If the
    user pinged a host, the path's endpoints only serve to test the tunnel, so the hosts' names are shown.
    """
    if not endpoint:
        source, target = (replace(end, name=end.host_name) for end in (path.source, path.target))
        path = replace(path, source=source, target=target)
    ways = (Way(path, "out"), Way(path, "back"))
    target = path.target
    if not (found := [*_check_membership(path)]):
        found += [*_nat_and_relay_findings(path), *_check_remote_site_mtu(path)]
        for way in ways if path.direct else ():
            found += follow(way.between_hosts(f"gossip_{way.direction}", path.gossip_port, "control"))
        found += _check_tunnel(path)
        for way in ways if path.tunnelled else ():
            found += follow(way.endpoint_to_endpoint_legs())
        found += [*_locate_partial_loss(path), *_path_mtu(path), *_check_daemon_tcp(path)]
        if not path.tunnelled and path.source.host != target.host:
            why = "not tried: no overlay has endpoints on both hosts"
            found.append(Step(f"UDP {path.vxlan_port}", "unknown", why))
        found += [*_check_interface(path, target), *_check_target_port(path)] if endpoint else []
        found += _silent_daemons(path)
        found += _missing_trace_warnings(path) or _lost_probes(path, found)
    if not endpoint:
        success = f"{path.source.name} and {target.name} reach each other{_relay_suffix_text(path)}"
        success += "" if path.tunnelled else " on the gossip port; no tunnel was tested"
    elif path.of(target).answer == "answered":
        success = f"{target.name} answers {target.host_name}"
    else:
        success = f"nothing wrong was found up to {target.name}"
        if not most_likely_fault(found):
            found.append(Step("reply", "unknown", f"{target.name} was not seen to answer", target.host_name))
    return [*found, *_known_problem_findings(path, found), Summary(success)]


def _known_problem_findings(path: Path, found: Sequence[Finding]) -> Iterator[Finding]:
    """Report the problems that the two daemons know of (known.py), if they can explain the best fault."""
    top = most_likely_fault(found)
    steps = dict.fromkeys((*path.of(path.source).obstacles, *path.of(path.target).obstacles))
    # Gossip finds its way around a wrong address as it does through NAT, so its probes show no fault.
    detour = any(step.step == Cause.RELAY for step in steps)
    for step in steps:
        known = Fault.reported(step, Certainty.REPORTED)
        if known.cause is Cause.RELAY or (detour and known.cause is Cause.ADDRESS):
            works = path.reply is not None and path.reply.well
            if not works and (top is None or top.cause not in (Cause.MEMBER, Cause.INTERFACE, Cause.PORT)):
                yield replace(known, certainty=Certainty.ROOT)
        elif top is None:  # probes may still pass for a host that was forgotten
            yield from [known.step("warn")] if known.cause is Cause.MEMBER else ()
        elif known.cause in (Cause.ADDRESS, Cause.MEMBER):
            # A wrong address also explains missing routes, unexpected MACs and rejected tunnel packets.
            if top.cause not in (Cause.MEMBER, Cause.INTERFACE, Cause.PORT):
                yield replace(known, certainty=Certainty.ROOT)
        elif top.certainty >= Certainty.SILENCE:
            yield known if step.state == "wrong" else step


def _check_membership(path: Path) -> Iterator[Finding]:
    """Report hosts that are no longer members, since the other hosts drop their packets."""
    for end in (path.source, path.target):
        if end.host_state in AWAY:
            what = (
                f"{end.host_name} is no member of the cluster any more: "
                f"it {'was forgotten or expelled' if end.host_state == 'forgotten' else 'left'}"
            )
            reset = ", move /var/lib/meshd away and start meshd, then" * (end.host_state == "forgotten")
            yield Fault(Cause.MEMBER, what, end.host_name, f"on {end.host_name}{reset}: meshctl join TOKEN")


def _nat_and_relay_findings(path: Path) -> Iterator[Finding]:
    """Say how the source's host reaches the target's, if NAT or a relay is involved."""
    if route := path.of(path.source).route:
        yield PassedCheck("path", route, path.source.host_name)


def _relay_suffix_text(path: Path) -> str:
    return f" through the relay {path.relay}" if path.relay else ""


def _check_interface(path: Path, end: End) -> Iterator[Finding]:
    found = path.of(end).interfaces.get(end.id)
    if found is None:
        return
    at = end.host_name
    place = FaultLocation.of(end)
    devices = path.survey(end).devices
    port = devices.get(f"port {end.id}")
    device = devices.get(f"interface {end.id}")
    called = f"{end.name}'s interface {found.name}"
    repair = partial(_interface_repair_fault, path, end, found.name)
    if not found.there:
        what = f"{end.name}'s interface is gone, and its container perhaps with it"
        detach = shell.meshctl("detach", path.network, "--endpoint", end.id[:12])
        remedy = f"on {at}, restart the container, or attach it again after: {detach}"
        yield Fault(Cause.INTERFACE, what, at, remedy)
    elif port is not None and not port.up:
        yield from causes.link_down(FaultLocation(at), port, f"the host's end of {end.name}'s veth pair")
    elif not found.up:  # going down also deleted the interface's routes and IPv6 addresses
        yield repair(f"{called} is down", "ip", "link", "set", found.name, "up")
    elif device is not None and ":" in end.ip and not device.ipv6:
        what = f"IPv6 is disabled on {called} (disable_ipv6), so it has lost its address {end.ip}"
        yield repair(what, "sysctl", "-w", f"net/ipv6/conf/{found.name}/disable_ipv6=0")
    elif end.ip not in found.ips:
        yield repair(f"{called} does not have its address {end.ip}")
    elif device is not None and path.routed and device.mac != end.mac:
        what = f"{called} has the MAC {device.mac} instead of {end.mac}, "
        what += "and meshd drops frames from other MACs"
        yield place.fault(Cause.INTERFACE, what, "ip", "link", "set", found.name, "address", end.mac)
    elif device is not None and path.routed and not device.arp:
        yield from causes.arp_off(place, device)
    elif device is not None and (narrow := _prefix_excluding_next_hop(path, end, device)):
        what = f"{called} has the address {narrow} instead of {path.address_of(end)}, so its subnet is wrong"
        yield repair(what, "ip", "address", "del", narrow, "dev", found.name)
    else:
        yield PassedCheck("interface", f"{found.name} is up with {end.ip}", at, "the containers' interfaces")


def _check_source_address_port(path: Path) -> Iterator[Finding]:
    """Report that the source container has no free port, or chooses a source address which does not work."""
    source = path.source
    target = path.target
    yield from causes.no_free_port(FaultLocation.of(source), path.container(source))
    if path.reply and path.reply.bad_source and (own := path.of(source).interfaces.get(source.id)):
        what = (
            f"{source.name}'s routes choose the source address {path.reply.bad_source} for {target.name}, "
            f"and only packets from its own address {source.ip} are answered"
        )
        way = (target.ip, "dev", own.name, "src", source.ip)
        yield FaultLocation.of(source).fault(Cause.ROUTE, what, "ip", "route", "replace", *way)


def _check_traffic_shaping(path: Path) -> Iterator[Finding]:
    """Point out the qdiscs that can make a working path slow."""
    for owner, device in path.devices():
        if device.root_qdisc not in causes.PLAIN_QDISCS:
            what = f"the tc qdisc {device.root_qdisc} on {owner}'s {device.name} "
            what += "may limit or delay the traffic"
            show = shell.command("tc", "-s", "qdisc", "show", "dev", device.name)
            yield Step("tc", "warn", what, remedy=f"if the path is slow, look at it on {owner}: {show}")


def _check_application_responds(path: Path) -> Iterator[Finding]:
    """Warn if the target's kernel completes TCP handshakes, but its application does not seem to run."""
    end = path.target
    inside = path.inside.get(path.target.id)
    remedy = f"resume or restart the application in {end.name}"
    if inside is not None and inside.unaccepted:
        what = (
            f"the application on {path.service} of {end.name} is frozen or overloaded: "
            f"it has accepted no connection for a second, with {inside.unaccepted} in its accept queue"
        )
        yield Step("application", "warn", what, end.host_name, remedy)
    elif inside is None and path.reply is not None and path.reply.ignored:
        what = (
            f"{end.name}'s kernel completes the handshake on {path.service}, but the application neither "
            "answers nor closes the connection: it may be frozen or overloaded"
        )
        remedy = f"to check its accept queue, {remote_trace_advice(path, end)}"
        yield Step("application", "warn", what, end.host_name, remedy)


def _were_udp_probes_delivered(path: Path) -> bool:
    """Return whether the target received the UDP probes, although it sent no reply.

    If its container was not inspected, it is enough that the probes reached the container's bridge port.
    """
    if not path.udp or path.reply is None or path.reply.answer != "silent" or not path.reply.other:
        return False
    if path.reply.full is False or path.reply.lossy or path.seen(path.target, "back_bare").stages:
        return False
    if (inside := path.inside.get(path.target.id)) is not None:
        answers = inside.seen.get("out", Seen()).stages
        return "taken" in inside.seen.get("in", Seen()).stages and bool(inside.listeners) and not answers
    return "port_out" in path.seen(path.target, "out_bare").stages


def _prefix_excluding_next_hop(path: Path, end: End, device: Device) -> str:
    """Return the device's "address/prefix" if the prefix is too long to include the next hop, or else "".

    The next hop is the other endpoint or, if the other end is no endpoint, the gateway.
    """
    other = path.target if end is path.source else path.source
    peer = other.ip if other.host else path.gateway
    if not path.address_of(end) or not peer or ip_address(peer) not in ip_network(path.subnet):
        return ""
    held = [each for each in device.addresses if each.startswith(f"{end.ip}/")]
    covered = any(ip_address(peer) in ip_network(each, strict=False) for each in held)
    return "" if covered else "".join(held[:1])


def _interface_repair_fault(path: Path, end: End, device: str, detail: str, *first: str) -> Fault:
    """Report an interface that needs the command ``first``, and then its address and default route back."""
    commands = [shell.command(*first)] if first else []
    if address := path.address_of(end):
        nodad = ["nodad"] if ":" in address else []
        commands.append(shell.command("ip", "address", "replace", address, "dev", device, *nodad))
        # Adding the route may fail harmlessly: another network may provide the container's default route.
        route = shell.command("ip", "route", "add", "default", "via", path.gateway, "dev", device)
        commands += [f"({route} || true)"] if path.gateway else []
    hint = "" if first else "restore it"
    return FaultLocation.of(end).fault_with_shell_remedy(Cause.INTERFACE, detail, " && ".join(commands), hint)


def _check_devices(path: Path) -> Iterator[Finding]:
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
    yield from _check_tunnel(path)


def _check_tunnel(path: Path) -> Iterator[Finding]:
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


def _check_records_match(path: Path) -> Iterator[Finding]:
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


def _check_kernel_objects(path: Path) -> Iterator[Finding]:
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


def _check_blocking_chains(path: Path) -> Iterator[Finding]:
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


def _trace_probes(path: Path) -> Iterator[Finding]:
    """Follow the probes and their answers."""
    source = path.source
    target = path.target
    yield from follow(legs_of(path))
    if path.reply is not None and path.reply.answer == "unreachable" and source.id not in path.inside:
        what = f"{source.name} has no route to {target.ip}, or a router reports that it has none"
        yield Fault(Cause.ROUTE, what, source.host_name, f"look at the routes in {source.name}: ip route")


def slight_loss_warnings(lost: int, sent: int) -> Iterator[Step]:
    """Warn of lost probes that are too few to be a fault."""
    if lost:
        what = f"packet loss: {lost} of {sent} probes ({lost / sent:.1%}) got no answer"
        yield Step("loss", "warn", what, remedy=LOSS_REMEDY)


def _locate_partial_loss(path: Path) -> Iterator[Finding]:
    """Find where packets are dropped on a path with partial loss."""
    if not path.lossy or (path.reply and path.reply.well):
        counts = (path.reply.lost, path.reply.sent) if path.reply else path.connections_lost
        yield from slight_loss_warnings(*counts) if counts else ()
        return
    ends = (path.source, path.target)
    losses = [
        f"the network from {sender.host_name} to {receiver.host_name} loses {lost} of {sent} tunnel packets"
        for sender, receiver, lost, sent in path.tunnel_losses()
    ]
    if path.connections_lost is not None:
        lost, sent = path.connections_lost
        losses.append(
            f"the network between {ends[0].host_name} and {ends[1].host_name} loses packets: "
            f"{lost} of {sent} connection attempts got no answer"
        )
    for end in ends:
        devices = path.survey(end).devices.items()
        used = [device for role, device in devices if path.tunnelled or role.startswith("port ")]
        yield from causes.tc_drop_faults(FaultLocation(end.host_name), used, "packets", partial=True)
        used = [*path.container(end).devices.values()]
        yield from causes.tc_drop_faults(FaultLocation.of(end), used, "packets", partial=True)
    yield from (Fault(Cause.LOSS, loss, "", LOSS_REMEDY, certainty=Certainty.SILENCE) for loss in losses)


def _check_large_packet_loss(path: Path) -> Iterator[Finding]:
    """Look for an MTU problem, if small probes were answered and full-size ones were not."""
    if path.reply is not None and path.reply.full is False:
        for end in (path.source, path.target):
            host = FaultLocation(end.host_name)
            devices = path.survey(end).devices
            inside = devices.get(f"interface {end.id}")
            yield from causes.wrong_mtu(FaultLocation.of(end), inside, path.mtu, path.network, exact=True)
            for role in (f"port {end.id}", *["vxlan"] * path.tunnelled):
                yield from causes.wrong_mtu(host, devices.get(role), path.mtu, path.network)
        yield from _compare_mtu(path)


def _path_mtu(path: Path) -> Iterator[Finding]:
    """Check the path MTU although no large probe has failed. A small MTU does not explain other losses."""
    # A smaller MTU is normal on the way to a home. `status` reports it if that path also drops fragments.
    for each in _compare_mtu(path, fragments=path.crosses_nat_or_relay):
        yield replace(each, certainty=Certainty.BESIDE) if isinstance(each, Fault) else each


def _compare_mtu(path: Path, *, fragments: bool = False) -> Iterator[Finding]:
    """Compare the path MTU with the size of the network's encapsulated packets.

    With ``fragments``, a path that is too narrow is no fault.
    """
    if not path.tunnelled:
        return
    needed = path.mtu + path.overhead
    for end in () if path.crosses_nat_or_relay else (path.source, path.target):
        underlay = path.survey(end).devices.get("underlay")
        yield from causes.wrong_mtu(FaultLocation(end.host_name), underlay, needed, path.network)
        route = path.survey(end).routes.get("tunnel")
        yield from causes.wrong_route_mtu(FaultLocation(end.host_name), route, needed, path.network)
    for end, other in ((path.source, path.target), (path.target, path.source)):
        measured = path.of(end).carried
        if not measured or (measured < needed and path.lossy):  # random loss makes the measurement too low
            continue
        way = f"the path from {end.host_name} to {other.host_name} carries {measured} bytes"
        if measured < needed and fragments:
            yield PassedCheck("mtu", f"{way}; larger packets need fragments", end.host_name, "the path MTU")
        elif measured < needed:
            # tbf drops packets that exceed its burst size. Other qdiscs drop some packets of any size.
            for host, uplink in _rate_limited_nics(path):
                yield from causes.tc_drop_faults(host, [uplink], "large packets")
            remedy = _smaller_mtu_advice(path, measured)
            remedy = remedy if path.crosses_nat_or_relay else f"raise the MTU of the path, or {remedy}"
            what = f"{way}, and {path.network} needs {needed}"
            for host, uplink in _rate_limited_nics(path)[:1]:
                what += (
                    "; the cause is either a small MTU, or the tc qdisc tbf on "
                    f"{host}'s {uplink.name}, which drops packets that are larger than its burst"
                )
                show = shell.command("tc", "-s", "qdisc", "show", "dev", uplink.name)
                remedy = f"on {host}, check that the burst exceeds {needed} bytes ({show}); if so, {remedy}"
            yield Fault(Cause.MTU, what, end.host_name, remedy)
        else:
            yield PassedCheck("mtu", way, end.host_name, "the path MTU")


def _check_remote_site_mtu(path: Path) -> Iterator[Step]:
    """Warn of a network whose MTU is too large for a host at another site, where it cannot be raised."""
    if nics := [
        (path.survey(end).device("underlay").mtu, end.host_name) for end in path.ends_with_small_mtu()
    ]:
        mtu, host = min(nics)
        what = (
            f"{path.network}'s MTU of {path.mtu} is too large for {host}, whose interface has MTU {mtu}: "
            "TCP is clamped to fit, but other large packets may be lost"
        )
        yield Step("mtu", "warn", what, host, f"if you need those, {_smaller_mtu_advice(path, mtu)}")


def _smaller_mtu_advice(path: Path, limit: int) -> str:
    """Advise a network MTU whose packets fit into ``limit`` bytes, and into the measured path MTUs."""
    measured = (path.of(end).carried or limit for end in (path.source, path.target))
    excess = path.mtu + path.overhead - min(limit, *measured)
    excess += -excess % PADDED_TO if path.wireguard_port else 0
    return f"recreate the network with --mtu {path.mtu - excess}"


def _rate_limited_nics(path: Path) -> list[tuple[FaultLocation, Device]]:
    """Return (host, NIC) for each host that has a tbf qdisc on its NIC to the other hosts."""
    uplinks = [(end, path.survey(end).devices.get("underlay")) for end in (path.source, path.target)]
    return [
        (FaultLocation(end.host_name), each) for end, each in uplinks if each and each.root_qdisc == "tbf"
    ]


def _check_checksum_offload(path: Path) -> Iterator[Finding]:
    for end in (path.source, path.target) if path.tunnelled else ():
        if wrong := path.of(end).checksums:
            remedy = f"on {end.host_name}: meshctl status"
            yield Fault(Cause.CHECKSUMS, wrong, end.host_name, remedy, certainty=Certainty.BESIDE)


def _check_target_port(path: Path) -> Iterator[Finding]:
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
    everywhere = {end.ip, "*", "::" if ":" in end.ip else "0.0.0.0"}
    listens = everywhere.intersection(listeners or ()) or path.of(end).answer == "answered"
    if path.port and answer == "refused" and end.id and reply is not None and not (reached or path.looped):
        return  # the probes never reached the target, so the refusal came from elsewhere
    if path.port and answer == "refused" and end.id and listens:
        what = (
            f"a service listens on {path.service} of {end.name}, but a firewall or NAT rule in {end.name} "
            f"rejects {'the connections' if path.looped else path.source.name}"
        )
        what += "" if path.routed else ", or a firewall on the LAN does"
        yield inside_container_fault(path, end, what)
    elif path.port and answer == "refused" and not end.id:
        what = (
            f"{end.ip} refuses connections to {path.service}: no service listens there, "
            "a firewall rejects them, or a NAT rule forwards them to a closed port"
        )
        remedy = f"on the machine at {end.ip}, check the listeners and rules: ss -ltn; nft list ruleset"
        yield Fault(Cause.PORT, what, remedy=remedy, certainty=Certainty.SYMPTOM)
    elif path.port and answer == "refused":
        what = f"nothing listens on {path.service} of {end.name}"
        remedy = f"start the service in {end.name}, on {end.ip} or on all addresses, and not on 127.0.0.1"
        if listeners:
            what += f" at {end.ip}: the service listens only on {', '.join(listeners)}"
        elif ports := inside.open_ports(end.ip):
            what += f", which {describe_open_ports(ports)}"
        elif listeners is None:
            what = (
                f"connections to {path.service} of {end.name} are refused, and {end.name} was not inspected: "
                "the service may be stopped, or listen only on another port or address such as 127.0.0.1, "
                "or a firewall or NAT rule may reject or redirect them"
            )
            how = remote_trace_advice(path, end)
            if path.original:
                how = f"as root on {end.host_name}: {path.original}"
            remedy = f"look inside {end.name} {how}; if nothing listens, {remedy}"
        yield Fault(Cause.PORT, what, end.host_name, remedy)
    elif reply is None and answer in ("silent", "unreachable"):
        remedy = f"look at the firewall and routes in {end.name}, "
        remedy += f"and at {end.host_name}'s output and input chains"
        route = survey.routes.get(f"to {end.id}")
        bridge = survey.devices.get("bridge")
        yield from causes.route_bypasses_bridge(
            FaultLocation(end.host_name), route, bridge, path.subnet, path.network
        )
        devices = [survey.devices.get(f"port {end.id}"), bridge]
        what = f"{end.name} does not answer its own host"
        if path.port and answer == "silent":
            what += f": a firewall in {end.name} or on {end.host_name} may drop {path.service}"
            what += ", or its backlog may be full"
        if suspects := causes.possible_packet_droppers((end.host_name, device) for device in devices):
            what += f"; suspected: {', '.join(suspects)}"
        yield Fault(Cause.ANSWER, what, end.host_name, remedy)
    elif path.of(end).answer == "answered":
        yield PassedCheck("answer", f"{end.name} answers its own host", end.host_name)


def describe_open_ports(ports: list[int]) -> str:
    """Describe a container's open ports, as the predicate of a sentence."""
    return f"listens only on port{'s' * (len(ports) > 1)} {text_first(ports, PORTS_LISTED_MAX, str)}"


def _silent_daemons(path: Path, *, works: bool = False) -> Iterator[Finding]:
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


def no_probe_sent_step(source: End, *arguments: object, inconclusive: bool = False) -> Step:
    """Report that the source sent no probe. ``arguments`` follow FROM in the command that sends one."""
    how = f"for a proof, as root on {source.host_name}: {shell.meshctl('trace', source.name, *arguments)}"
    if inconclusive:
        what = f"no probe was sent from {source.name} itself, so this trace may have missed the cause"
        return Step("reply", "warn", what, source.host_name, how)
    return Step("reply", "unknown", "not tried: it takes root on that host", source.host_name, how)


def _missing_trace_warnings(path: Path) -> list[Step]:
    """Return a warning for each host of a ping that answered, but whose packet trace is missing."""
    ends = (path.source, path.target) if path.source.host != path.target.host else ()
    what = "delivered no packet trace, so the UDP ports were not tested"
    missing = [end.host_name for end in ends if path.answered(end) and not path.watched(end)]
    return [Step("untested", "warn", f"{host} {what}", host, TRACE_AGAIN) for host in missing]


def _lost_probes(path: Path, found: Sequence[Finding]) -> list[Fault]:
    """Return a fault if the daemons' probes disappeared, and no check has named the cause."""
    lost = most_likely_fault(found) is None and any(isinstance(each, LastSeenLocation) for each in found)
    symptom = Fault(Cause.PROBES, "the probes are lost", certainty=Certainty.SYMPTOM)
    return [_unknown_cause_fault(path, symptom, found)] if lost else []


def _unknown_cause_fault(path: Path, symptom: Fault, found: Sequence[Finding]) -> Fault:
    """Describe a failure of unknown cause: where the probes were last seen, and what is ruled out."""
    lost = next((each for each in found if isinstance(each, LastSeenLocation)), LastSeenLocation(""))
    suspects = causes.possible_packet_droppers(path.devices())
    if symptom.cause is Cause.REPLY and not suspects and (overlap := path.route_overlap_on_host(lost.host)):
        detail = f"{symptom.detail}: {lost.detail}; the likely cause is that {overlap.detail}"
        return replace(Fault.reported(overlap), detail=detail)
    ruled_out = dict.fromkeys(
        each.rules_out for each in found if isinstance(each, PassedCheck) and each.rules_out
    )
    detail = f"{symptom.detail}; the cause is unknown" + (f": {lost.detail}" if lost.detail else "")
    detail += f"; suspected: {', '.join(suspects)}" if suspects else ""
    detail += f"; ruled out: {', '.join(ruled_out)}" if ruled_out else ""
    return replace(symptom, detail=detail, host=lost.host, remedy=lost.remedy or _next_step_advice(path))


def _next_step_advice(path: Path) -> str:
    """Advise how to go on if the cause is unknown: inspect the first suspected device, or else capture."""
    for owner, device in path.devices():
        if causes.possible_packet_droppers([(owner, device)]):
            name = shell.command(device.name)
            filters = "; ".join(f"tc filter show dev {name} {way}" for way in ("ingress", "egress"))
            show = f"tc -s qdisc show dev {name}; {filters}; ip link show {name}"
            return f"look for what diverts the packets on {owner}'s {device.name}: {show}"
    ends = [end for end in (path.source, path.target) if end.id]
    captures = " and ".join(f"on {end.host_name} with `meshctl capture {end.id[:12]}`" for end in ends)
    return f"see how far the packets get, {captures or 'with tcpdump on both hosts'}"


def _check_daemon_tcp(path: Path) -> Iterator[Finding]:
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
