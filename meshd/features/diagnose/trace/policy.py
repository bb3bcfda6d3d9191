"""The stage of a trace that asks each network policy whether it allows the flow (state/rulings.py)."""

from meshd.core.state.rulings import Flow, PolicyVerdict
from meshd.features.diagnose.facts import End, Step
from meshd.features.diagnose.faults import Cause, Fault, Finding
from meshd.features.diagnose.trace.targets import ResolvedTrace, same_container


async def policy_verdicts(trace: ResolvedTrace, port: int) -> list[PolicyVerdict]:
    """Return the verdicts of the policies that apply between a trace's ends. ``port`` is 0 for a ping."""
    cluster = trace.cluster
    ends = (trace.source, trace.target)
    source, target = (cluster.endpoints.get(bytes.fromhex(end.id)) for end in ends)
    if source is None or not trace.target.ip or (target is not None and target.network != source.network):
        return []
    if same_container(cluster, *(end.id for end in ends)):
        return []  # the packets never leave the container
    return await _evaluate_policies(
        trace, Flow(source, trace.source.ip, target, trace.target.ip, port, trace.request.udp)
    )


async def diagnose(trace: ResolvedTrace) -> list[Finding]:
    """Report the policies' verdicts on the traced flow."""
    reply = trace.request.reply
    found = list[Finding]()
    for each in await policy_verdicts(trace, trace.port):
        if each.allowed:
            found.append(Step("policy", "ok", each.reason, remedy=each.remedy))
        elif trace.target.id and reply is not None and reply.well:
            what = f"{trace.target.name} answers although the policy denies {each.reason}"
            found.append(Fault(Cause.POLICY, what, remedy="meshctl doctor --all"))
        else:
            found.append(_denial_fault(each))
    return found


async def client_denial_faults(trace: ResolvedTrace, client: str, server: End, port: int) -> list[Fault]:
    """Report the policies that keep the address ``client`` from the container behind a published port."""
    target = trace.cluster.endpoints.get(bytes.fromhex(server.id))
    found = await _evaluate_policies(trace, Flow(None, client, target, server.ip, port)) if target else []
    return [_denial_fault(each) for each in found if not each.allowed]


async def _evaluate_policies(trace: ResolvedTrace, flow: Flow) -> list[PolicyVerdict]:
    return [ruling for judge in trace.context.judges if (ruling := await judge(flow))]


def _denial_fault(ruling: PolicyVerdict) -> Fault:
    return Fault(Cause.POLICY, f"the policy denies {ruling.reason}", remedy=ruling.remedy)
