"""Adds the policy's verdict to a trace."""

import msgspec

from meshd.diagnose import services
from meshd.diagnose.facts import Step, Verdict
from meshd.diagnose.trace import Ends, TraceRequest
from meshd.policy.records import Policies
from meshd.policy.scenes import Judgement, judge_trace
from meshd.runtime.cluster import Cluster


async def ends(cluster: Cluster, source: str, target: str) -> Ends:
    """Resolve a trace's two ends. If the policy denies pings, set ``mtu`` to 0, which skips the MTU test."""
    found = await services.ends(cluster, source, target)
    ping = _judge(cluster, found, 0)
    return msgspec.structs.replace(found, mtu=0) if ping is not None and ping.remedy else found


async def diagnose(cluster: Cluster, request: TraceRequest) -> Verdict:
    """Diagnose a path. If the policy denies it, nothing else is examined. Raises NotFound, Conflict."""
    if not any(policy.isolations for policy in cluster.part(Policies).networks.values()):
        return await services.diagnose(cluster, request)
    found = await services.ends(cluster, request.source, request.target)
    judged = _judge(cluster, found, request.port or found.port, udp=request.udp)
    if judged is None:
        return await services.diagnose(cluster, request)
    if judged.allowed:
        verdict = await services.diagnose(cluster, request)
        steps = [*verdict.steps[:2], Step("policy", "ok", judged.reason), *verdict.steps[2:]]
        return msgspec.structs.replace(verdict, steps=steps, remedy=verdict.remedy or judged.remedy)
    source, target = found.source, found.target
    what, remedy = f"the policy denies {judged.reason}", judged.remedy
    if target.id and request.reply is not None and request.reply.well:
        what, remedy = f"{target.name} answers although {what}", "meshctl doctor --all"
    steps = [
        Step("from", "ok", f"{source.name} ({source.ip}) on {judged.network}", source.host_name),
        Step(
            "to",
            "ok",
            target.ip if target.name == target.ip else f"{target.name} ({target.ip})",
            target.host_name,
        ),
        Step("policy", "wrong", what, remedy=remedy),
    ]
    return Verdict(False, what, remedy, steps)


def _judge(cluster: Cluster, found: Ends, port: int, *, udp: bool = False) -> Judgement | None:
    """Judge a path within one network, or to the outside. Return None if no policy applies."""
    source, target = (cluster.endpoints.get(bytes.fromhex(end.id)) for end in (found.source, found.target))
    if source is None or not found.target.ip or (target is not None and target.network != source.network):
        return None
    return judge_trace(cluster, source, target, found.target.ip, port, udp=udp)
