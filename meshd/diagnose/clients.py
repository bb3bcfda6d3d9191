"""Diagnoses a published port for clients outside the cluster, from whose addresses meshd cannot send."""

import msgspec

from meshd import shell
from meshd.diagnose import published, services, trace
from meshd.diagnose.facts import Verdict
from meshd.diagnose.trace import TraceRequest
from meshd.runtime.cluster import Cluster


async def qualify(cluster: Cluster, request: TraceRequest, verdict: Verdict) -> Verdict:
    """Add to a successful trace of a published port that it holds for one source address only."""
    if not verdict.ok or request.udp or not request.port:
        return verdict
    ends = await services.ends(cluster, request.source, request.target)
    address, source = ends.target.ip, trace.sender(request, ends.source)
    behind = [] if ends.target.id else published.endpoints_at(cluster, source, address, request.port)
    if not behind or (member := published.member_at(cluster, address, source)) is None:
        return verdict
    tested = f" from the address {member[1]}; clients with other addresses were not tested"
    if request.reply is None:
        tested = "; no client's connection was tested"
    server = trace.end_of(cluster, behind[0])
    command = shell.meshctl("trace", server.id[:12], "CLIENT_IP")
    remedy = f"to test the way to another client, as root on {server.host_name}: {command}"
    return msgspec.structs.replace(verdict, verdict=verdict.verdict + tested, remedy=verdict.remedy or remedy)
