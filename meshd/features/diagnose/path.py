"""Judges the evidence about one path, by running all checks in order. No I/O.

The checks of the two ends are in container_checks.py and host_checks.py, those of partial loss in
loss_checks.py, and those of each leg between the ends in checks.py.

A check reports a fault only if the evidence shows it. If none does, the outcome says that the cause is
unknown, where the probes were last seen, and what was ruled out.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from meshd import shell
from meshd.features.diagnose import causes
from meshd.features.diagnose.checks import TRACE_AGAIN, follow, remote_trace_advice
from meshd.features.diagnose.container_checks import (
    check_application_responds,
    check_interface,
    check_source_address_port,
    check_target_port,
)
from meshd.features.diagnose.facts import End, Path, Seen, Step
from meshd.features.diagnose.faults import (
    Cause,
    Certainty,
    Fault,
    Finding,
    LastSeenLocation,
    PassedCheck,
    Summary,
    most_likely_fault,
)
from meshd.features.diagnose.host_checks import (
    check_blocking_chains,
    check_checksum_offload,
    check_daemon_tcp,
    check_daemons_answer,
    check_devices,
    check_kernel_objects,
    check_membership,
    check_records_match,
    check_tunnel,
)
from meshd.features.diagnose.legs import Way, legs_of
from meshd.features.diagnose.loss_checks import (
    check_large_packet_loss,
    check_path_mtu,
    check_remote_site_mtu,
    check_traffic_shaping,
    locate_partial_loss,
)


def check_container_path(path: Path) -> list[Finding]:
    """Run all checks on the path from a container."""
    found = [*check_membership(path), *_nat_and_relay_findings(path), *check_remote_site_mtu(path)]
    if path.reply is not None and path.reply.well:
        found += [
            *check_daemons_answer(path, works=True),
            *locate_partial_loss(path),
            *check_traffic_shaping(path),
            *check_application_responds(path),
        ]
    else:
        found += [
            each for end in dict.fromkeys((path.source, path.target)) for each in check_interface(path, end)
        ]
        found += [
            *check_source_address_port(path),
            *check_records_match(path),
            *check_devices(path),
            *check_kernel_objects(path),
        ]
        found += [
            *check_large_packet_loss(path),
            *_check_probe_legs(path),
            *check_blocking_chains(path),
            *check_target_port(path),
        ]
        found += [*locate_partial_loss(path), *check_checksum_offload(path)]
        found += [*check_path_mtu(path), *check_application_responds(path)] if path.reply is None else ()
        found += check_daemons_answer(path)
        found += _unexplained_loss_faults(path, found) if path.reply is None else ()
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
    if not (found := [*check_membership(path)]):
        found += [*_nat_and_relay_findings(path), *check_remote_site_mtu(path)]
        for way in ways if path.direct else ():
            found += follow(way.between_hosts(f"gossip_{way.direction}", path.gossip_port, "control"))
        found += check_tunnel(path)
        for way in ways if path.tunnelled else ():
            found += follow(way.endpoint_to_endpoint_legs())
        found += [*locate_partial_loss(path), *check_path_mtu(path), *check_daemon_tcp(path)]
        if not path.tunnelled and path.source.host != target.host:
            why = "not tried: no overlay has endpoints on both hosts"
            found.append(Step(f"UDP {path.vxlan_port}", "unknown", why))
        found += [*check_interface(path, target), *check_target_port(path)] if endpoint else []
        found += check_daemons_answer(path)
        found += _missing_trace_warnings(path) or _unexplained_loss_faults(path, found)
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


def _nat_and_relay_findings(path: Path) -> Iterator[Finding]:
    """Say how the source's host reaches the target's, if NAT or a relay is involved."""
    if route := path.of(path.source).route:
        yield PassedCheck("path", route, path.source.host_name)


def _relay_suffix_text(path: Path) -> str:
    return f" through the relay {path.relay}" if path.relay else ""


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


def _check_probe_legs(path: Path) -> Iterator[Finding]:
    """Follow the probes and their answers."""
    source = path.source
    target = path.target
    yield from follow(legs_of(path))
    if path.reply is not None and path.reply.answer == "unreachable" and source.id not in path.inside:
        what = f"{source.name} has no route to {target.ip}, or a router reports that it has none"
        yield Fault(Cause.ROUTE, what, source.host_name, f"look at the routes in {source.name}: ip route")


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


def _unexplained_loss_faults(path: Path, found: Sequence[Finding]) -> list[Fault]:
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
