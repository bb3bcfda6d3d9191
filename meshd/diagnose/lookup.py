"""Explains why a container cannot resolve a name."""

import msgspec

from meshd import shell
from meshd.diagnose import trace
from meshd.diagnose.facts import End, Step, Verdict
from meshd.diagnose.journey import DNS_PORT
from meshd.diagnose.trace import Lookup, TraceRequest
from meshd.dns.server import Resolver
from meshd.dns.zone import DOMAIN
from meshd.plan.names import NAME_PORT, NAME_SERVERS
from meshd.runtime.cluster import Cluster

RESULTS = {
    "unknown": "does not know the name",
    "failed": "answers with an error such as SERVFAIL or REFUSED",
    "refused": "refuses the query",
    "silent": "does not answer",
    "unreachable": "cannot be reached",
}


async def diagnose(cluster: Cluster, request: TraceRequest, lookup: Lookup) -> Verdict:
    """Diagnose a failed query to the resolver ``request.target``. Raises NotFound, Conflict."""
    source, resolver = (await trace.ends(cluster, request.source, request.target)).source, request.target
    symptom = f"{source.name} cannot resolve {lookup.name}"
    result = f"its resolver {resolver} {RESULTS[lookup.answer]}"
    faults: list[Step] = []
    relayed = source.host == cluster.me.hex() and not lookup.name.endswith(DOMAIN)
    upstream = cluster.part(Resolver).upstream_for(resolver) if relayed else ()
    if lookup.answer != "unknown":
        queries = msgspec.structs.replace(request, port=DNS_PORT, udp=True)
        target, to = End(f"its resolver {resolver}", resolver), [(each, NAME_PORT) for each in NAME_SERVERS]
        faults = await trace.translated_faults(cluster, queries, source, target, to, upstream)
    if faults:
        step = msgspec.structs.replace(faults[0], detail=f"{symptom}: {faults[0].detail}")
    elif lookup.direct == "answered":
        detail = f"{symptom}: {result}, while meshd's name server {NAME_SERVERS[0]} answers it"
        remedy = (
            f"put `nameserver {NAME_SERVERS[0]}` first in {source.name}'s /etc/resolv.conf (Docker: --dns); "
            "meshd redirects only queries for the host's own resolvers"
        )
        step = Step("name", "wrong", detail, source.host_name, remedy)
    elif lookup.answer == lookup.direct == "unknown":
        step = Step(
            "name", "wrong", f"{symptom}: {result}", source.host_name, "check the name and its DNS record"
        )
    else:
        detail = f"{symptom}; the cause is unknown: {result}"
        if resolver not in NAME_SERVERS:
            detail += f", and meshd's name server {NAME_SERVERS[0]} {RESULTS[lookup.direct]}"
        remedy = f"on {source.host_name}: meshctl doctor"
        if upstream:
            detail += (
                f"; meshd relays such names to {', '.join(upstream)}, so either that resolver fails, "
                "or the container's network may not reach it"
            )
            test = shell.command("dig", f"@{upstream[0]}", lookup.name)
            remedy = f"test that resolver from {source.host_name}: {test}"
        step = Step("name", "wrong", detail, source.host_name, remedy)
    return Verdict(False, step.detail, step.remedy, [step])
