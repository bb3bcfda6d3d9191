"""Adds the network policy's verdict to the result of `meshctl trace`."""

import msgspec

from meshd.diagnose import services, trace
from meshd.diagnose.facts import Step, Verdict
from meshd.diagnose.trace import Ends, TraceRequest
from meshd.policy.context import PolicyContext
from meshd.policy.records import Policies
from meshd.policy.scenes import Judgement, judge_trace
from meshd.runtime.cluster import Cluster


async def ends(cluster: Cluster, source: str, target: str) -> Ends:
    """Resolve the source and target of a trace.

    If the network policy denies pings between them, the result's ``mtu`` is 0, so meshctl skips the MTU test.
    """
    found = await services.ends(cluster, source, target)
    ping = await _judge(cluster, found, 0)
    return msgspec.structs.replace(found, mtu=0) if ping is not None and ping.remedy else found


async def diagnose(cluster: Cluster, request: TraceRequest) -> Verdict:
    """Diagnose a path. If network policy denies the path, report only that. Raises NotFound, Conflict."""
    if not any(policy.isolations for policy in cluster.part(Policies).networks.values()):
        return await services.diagnose(cluster, request)
    found = await services.ends(cluster, request.source, request.target)
    judged = await _judge(cluster, found, request.port or found.port, udp=request.udp)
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


async def _judge(cluster: Cluster, found: Ends, port: int, *, udp: bool = False) -> Judgement | None:
    """Return the network policy's verdict on a path, or None if no policy applies to the path."""
    source, target = (cluster.endpoints.get(bytes.fromhex(end.id)) for end in (found.source, found.target))
    if source is None or not found.target.ip or (target is not None and target.network != source.network):
        return None
    if trace.same_container(cluster, found.source.id, found.target.id):
        return None  # the packets never leave the container
    return await judge_trace(cluster.part(PolicyContext), source, target, found.target.ip, port, udp=udp)
