"""Judges the evidence about one path, by running all checks in order. No I/O.

The checks of the two ends are in container_checks.py and host_checks.py, those of partial loss in
loss_checks.py, and those of each leg between the ends in checks.py.

A check reports a fault only if the evidence shows it. If none does, the verdict says that the cause is
unknown, where the probes were last seen, and what was ruled out.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from meshd import shell
from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.checks.checks import TRACE_AGAIN, check_legs, guest_advice, remote_trace_advice
from meshd.features.diagnose.checks.container_checks import (
    check_application_responds,
    check_interface,
    check_source_address_port,
    check_target_port,
)
from meshd.features.diagnose.checks.host_checks import (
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
from meshd.features.diagnose.checks.legs import Way, legs_of
from meshd.features.diagnose.checks.loss_checks import (
    check_large_packet_loss,
    check_path_mtu,
    check_remote_site_mtu,
    check_traffic_shaping,
    locate_partial_loss,
)
from meshd.features.diagnose.facts import End, PathEvidence, Seen, Step
from meshd.features.diagnose.faults import (
    AcceleratingHosts,
    Cause,
    Certainty,
    Fault,
    Finding,
    LastSeenLocation,
    PassedCheck,
    VerdictSummary,
    most_likely_fault,
)


def check_container_path(path: PathEvidence) -> list[Finding]:
    """Run all checks on the path from a container."""
    findings = [*check_membership(path), *_nat_and_relay_findings(path), *check_remote_site_mtu(path)]
    if path.reply is not None and path.reply.well:
        findings += check_daemons_answer(path, works=True)
        findings += locate_partial_loss(path)
        findings += check_traffic_shaping(path)
        findings += check_application_responds(path)
    else:
        for end in dict.fromkeys((path.source, path.target)):
            findings += check_interface(path, end)
        findings += check_source_address_port(path)
        findings += check_records_match(path)
        findings += check_devices(path)
        findings += check_kernel_objects(path)
        findings += check_large_packet_loss(path)
        findings += _check_probe_legs(path)
        findings += check_blocking_chains(path)
        findings += check_target_port(path)
        findings += locate_partial_loss(path)
        findings += check_checksum_offload(path)
        if path.reply is None:
            findings += check_path_mtu(path)
            findings += check_application_responds(path)
        findings += check_daemons_answer(path)
        if path.reply is None:
            findings += _unexplained_loss_faults(path, findings)
    return [*findings, *_known_problem_findings(path, findings), *_accelerating_hosts(path)]


def _accelerating_hosts(path: PathEvidence) -> Iterator[Finding]:
    """Name the hosts that accelerate the path, unless the probes have failed on the ordinary path too."""
    if path.reply is None or path.reply.lossy or not path.tunnelled or path.wireguard_port:
        return
    if path.reply.well or "port_out" in path.seen(path.source, "back_bare").stages:
        ends = (path.source, path.target)
        if names := [end.host_name for end in ends if path.of(end).accelerates is not False]:
            yield AcceleratingHosts(names)


def reply_findings(path: PathEvidence, findings: Sequence[Finding]) -> Iterator[Finding]:
    """Say whether the target answered. ``findings`` are those of the earlier checks."""
    reply = path.reply
    source = path.source
    target = path.target
    destination = f"{target.name} {path.service}" if path.port else target.name
    if reply is None:
        target_argument = target.ip if ":" in target.ip else target.name  # a name would select IPv4
        yield no_probe_sent_step(
            source,
            target_argument,
            *path.options,
            inconclusive=path.remote and most_likely_fault(findings) is not None,
        )
        yield VerdictSummary(f"nothing wrong was found up to {destination}")
    elif reply.well:
        caveat = " with a TCP handshake; no request was sent" if path.port and not path.udp else ""
        yield PassedCheck("reply", f"{target.name} answers {source.name}{caveat}", source.host_name)
        yield VerdictSummary(f"{source.name} reaches {destination}{_relay_suffix_text(path)}")
    elif _were_udp_probes_delivered(path):
        remedy = ""
        if target.id not in path.inside:
            remedy = f"to check the socket and firewall in {target.name}, {remote_trace_advice(path, target)}"
        yield Step("reply", "unknown", f"{target.name} sends no answer", source.host_name, remedy)
        yield VerdictSummary(f"datagrams from {source.name} reach {destination}, which does not answer them")
    else:
        detail = f"{target.name} does not answer {source.name}"
        if reply.lossy:
            detail = f"{target.name} answers only some packets"
            share = f"{reply.lost} of {reply.sent} pings ({reply.lost / reply.sent:.0%})"
            yield VerdictSummary("", prefix=f"{share} are lost: ")
        elif reply.answer == "answered":
            detail = f"{target.name} answers small packets, and none of {path.mtu} bytes"
        symptom = Fault(Cause.REPLY, detail, source.host_name, certainty=Certainty.SYMPTOM)
        yield symptom if most_likely_fault(findings) else _unknown_cause_fault(path, symptom, findings)


def check_host_path(path: PathEvidence, *, endpoint: bool) -> list[Finding]:
    """Run the checks of `meshctl ping` on the path between two hosts.

    ``endpoint`` is true if the user pinged an endpoint, which must then answer the host that it is on. If the
    user pinged a host, the path's endpoints only serve to test the tunnel, so the hosts' names are shown.
    """
    if not endpoint:
        source = replace(path.source, name=path.source.host_name)
        target = replace(path.target, name=path.target.host_name)
        path = replace(path, source=source, target=target)
    ways = (Way(path, "out"), Way(path, "back"))
    target = path.target
    findings = [*check_membership(path)]
    if not findings:
        findings += [*_nat_and_relay_findings(path), *check_remote_site_mtu(path)]
        if path.direct:
            for way in ways:
                findings += check_legs(
                    way.underlay_legs(f"gossip_{way.direction}", path.gossip_port, "control")
                )
        findings += check_tunnel(path)
        if path.tunnelled:
            for way in ways:
                findings += check_legs(way.endpoint_to_endpoint_legs())
        findings += [*locate_partial_loss(path), *check_path_mtu(path), *check_daemon_tcp(path)]
        if not path.tunnelled and path.source.host != target.host:
            detail = "not tried: no overlay has endpoints on both hosts"
            findings.append(Step(f"UDP {path.vxlan_port}", "unknown", detail))
        if endpoint:
            findings += [*check_interface(path, target), *check_target_port(path)]
        findings += check_daemons_answer(path)
        findings += _missing_trace_warnings(path) or _unexplained_loss_faults(path, findings)
    if not endpoint:
        success = f"{path.source.name} and {target.name} reach each other{_relay_suffix_text(path)}"
        if not path.tunnelled:
            success += " on the gossip port; no tunnel was tested"
    elif path.of(target).answer == "answered":
        success = f"{target.name} answers {target.host_name}"
    else:
        success = f"nothing wrong was found up to {target.name}"
        if not most_likely_fault(findings):
            findings.append(
                Step("reply", "unknown", f"{target.name} was not seen to answer", target.host_name)
            )
    return [*findings, *_known_problem_findings(path, findings), VerdictSummary(success)]


def _known_problem_findings(path: PathEvidence, findings: Sequence[Finding]) -> Iterator[Finding]:
    """Report the problems that the two daemons know of (known.py), if they can explain the best fault."""
    best = most_likely_fault(findings)
    steps = dict.fromkeys((*path.of(path.source).obstacles, *path.of(path.target).obstacles))
    # Gossip finds its way around a wrong address as it does through NAT, so its probes show no fault.
    detour = any(step.step == Cause.RELAY for step in steps)
    for step in steps:
        problem = Fault.reported(step, Certainty.REPORTED)
        if problem.cause is Cause.RELAY or (detour and problem.cause is Cause.ADDRESS):
            works = path.reply is not None and path.reply.well
            if not works and (best is None or best.cause not in (Cause.MEMBER, Cause.INTERFACE, Cause.PORT)):
                yield replace(problem, certainty=Certainty.ROOT)
        elif best is None:  # probes may still pass for a host that was forgotten
            if problem.cause is Cause.MEMBER:
                yield problem.step("warn")
        elif problem.cause in (Cause.ADDRESS, Cause.MEMBER):
            # A wrong address also explains missing routes, unexpected MACs and rejected tunnel packets.
            if best.cause not in (Cause.MEMBER, Cause.INTERFACE, Cause.PORT):
                yield replace(problem, certainty=Certainty.ROOT)
        elif best.certainty >= Certainty.SILENCE:
            yield problem if step.state == "wrong" else step


def _nat_and_relay_findings(path: PathEvidence) -> Iterator[Finding]:
    """Say how the source's host reaches the target's, if NAT or a relay is involved."""
    if route := path.of(path.source).route:
        yield PassedCheck("path", route, path.source.host_name)


def _relay_suffix_text(path: PathEvidence) -> str:
    if path.relay:
        return f" through the relay {path.relay}"
    return " on a direct path" if path.of(path.source).punched else ""


def _were_udp_probes_delivered(path: PathEvidence) -> bool:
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


def _check_probe_legs(path: PathEvidence) -> Iterator[Finding]:
    """Follow the probes and their answers."""
    source = path.source
    target = path.target
    yield from check_legs(legs_of(path))
    if path.reply is not None and path.reply.answer == "unreachable" and source.id not in path.inside:
        detail = f"{source.name} has no route to {target.ip}, or a router reports that it has none"
        yield Fault(Cause.ROUTE, detail, source.host_name, f"look at the routes in {source.name}: ip route")


def no_probe_sent_step(source: End, *arguments: object, inconclusive: bool = False) -> Step:
    """Report that the source sent no probe. ``arguments`` follow FROM in the command that sends one."""
    if source.is_guest:
        detail = "not tried: meshd cannot send from inside a virtual machine"
        return Step("reply", "unknown", detail, source.host_name, f"for a proof, call it from {source.name}")
    remedy = f"for a proof, as root on {source.host_name}: {shell.meshctl('trace', source.name, *arguments)}"
    if inconclusive:
        detail = f"no probe was sent from {source.name} itself, so this trace may have missed the cause"
        return Step("reply", "warn", detail, source.host_name, remedy)
    return Step("reply", "unknown", "not tried: it takes root on that host", source.host_name, remedy)


def _missing_trace_warnings(path: PathEvidence) -> list[Step]:
    """Return a warning for each host of a ping that answered, but whose packet trace is missing."""
    if path.source.host == path.target.host:
        return []
    ends = (path.source, path.target)
    detail = "delivered no packet trace, so the UDP ports were not tested"
    missing = [end.host_name for end in ends if path.answered(end) and not path.watched(end)]
    return [Step("untested", "warn", f"{host} {detail}", host, TRACE_AGAIN) for host in missing]


def _unexplained_loss_faults(path: PathEvidence, findings: Sequence[Finding]) -> list[Fault]:
    """Return a fault if the daemons' probes disappeared, and no check has named the cause."""
    lost = most_likely_fault(findings) is None and any(
        isinstance(each, LastSeenLocation) for each in findings
    )
    symptom = Fault(Cause.PROBES, "the probes are lost", certainty=Certainty.SYMPTOM)
    return [_unknown_cause_fault(path, symptom, findings)] if lost else []


def _unknown_cause_fault(path: PathEvidence, symptom: Fault, findings: Sequence[Finding]) -> Fault:
    """Describe a failure of unknown cause: where the probes were last seen, and what is ruled out."""
    last_seen = next((each for each in findings if isinstance(each, LastSeenLocation)), LastSeenLocation(""))
    suspects = causes.possible_packet_droppers(path.devices())
    if (
        symptom.cause is Cause.REPLY
        and not suspects
        and (overlap := path.route_overlap_on_host(last_seen.host))
    ):
        detail = f"{symptom.detail}: {last_seen.detail}; the likely cause is that {overlap.detail}"
        return replace(Fault.reported(overlap), detail=detail)
    ruled_out = dict.fromkeys(
        each.rules_out for each in findings if isinstance(each, PassedCheck) and each.rules_out
    )
    detail = f"{symptom.detail}; the cause is unknown"
    if last_seen.detail:
        detail += f": {last_seen.detail}"
    if suspects:
        detail += f"; suspected: {', '.join(suspects)}"
    if ruled_out:
        detail += f"; ruled out: {', '.join(ruled_out)}"
    remedy = last_seen.remedy or _next_step_advice(path)
    if path.target.is_guest:
        remedy = f"{guest_advice(path.target)}; {remedy}"
    return replace(symptom, detail=detail, host=last_seen.host, remedy=remedy)


def _next_step_advice(path: PathEvidence) -> str:
    """Advise how to go on if the cause is unknown: inspect the first suspected device, or else capture."""
    for owner, device in path.devices():
        if causes.possible_packet_droppers([(owner, device)]):
            name = shell.quote_command(device.name)
            filters = "; ".join(f"tc filter show dev {name} {way}" for way in ("ingress", "egress"))
            show = f"tc -s qdisc show dev {name}; {filters}; ip link show {name}"
            return f"look for what diverts the packets on {owner}'s {device.name}: {show}"
    ends = [end for end in (path.source, path.target) if end.id]
    captures = " and ".join(f"on {end.host_name} with `meshctl capture {end.id[:12]}`" for end in ends)
    return f"see how far the packets get, {captures or 'with tcpdump on both hosts'}"
