"""Explains why a container cannot resolve a name."""

import msgspec

from meshd import shell
from meshd.diagnose import causes, trace
from meshd.diagnose.facts import End, Seen, Step, Survey, Verdict
from meshd.diagnose.journey import DNS_PORT
from meshd.diagnose.trace import Lookup, TraceRequest
from meshd.dns import outage
from meshd.dns.server import ALARM, Resolver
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
    server, here, inner = (
        cluster.part(Resolver),
        source.host == cluster.me.hex(),
        lookup.name.endswith(DOMAIN),
    )

    def wrong(detail: str, remedy: str) -> Verdict:
        return Verdict(False, detail, remedy, [Step("name", "wrong", detail, source.host_name, remedy)])

    for alarm in cluster.alarms.active() if here and (inner or resolver in NAME_SERVERS) else ():
        if alarm.kind is ALARM:
            advice = alarm.advice or "meshctl doctor"
            return wrong(f"{symptom}, as {alarm.summary}", f"on {source.host_name}, {advice}")
    if here and not inner and lookup.direct == "unknown" and not server.relays_for(source.ip):
        return wrong(
            f"{symptom}: {source.name} is only on internal networks, where only cluster names resolve",
            f"check the name; for outside names, attach {source.name} to a network that is not internal",
        )
    upstream = server.upstream_for(resolver) if here and not inner else ()
    faults: list[Step] = []
    if lookup.answer != "unknown":
        queries = msgspec.structs.replace(request, port=DNS_PORT, udp=True)
        target, to = End(f"its resolver {resolver}", resolver), [(each, NAME_PORT) for each in NAME_SERVERS]
        faults = await trace.translated_faults(cluster, queries, source, target, to, upstream)
        # Any other resolver may be the VPN's own, whose queries belong in the tunnel.
        if not faults and resolver in (*NAME_SERVERS, *server.redirected):
            faults = _diverted(source, request.inside.get(source.id, Survey()))
    # A resolver that is silent about one name may only be waiting for that domain's name servers.
    if faults and not (faults[0].step == "resolver" and await outage.any_answers(upstream)):
        step = msgspec.structs.replace(faults[0], detail=f"{symptom}: {faults[0].detail}")
        return Verdict(False, step.detail, step.remedy, [step])
    if lookup.direct == "answered":
        remedy = (
            f"put `nameserver {NAME_SERVERS[0]}` first in {source.name}'s /etc/resolv.conf (Docker: --dns)"
        )
        if resolver not in server.redirected:
            remedy += "; meshd redirects only queries for the host's own resolvers"
        return wrong(f"{symptom}: {result}, while meshd's name server {NAME_SERVERS[0]} answers it", remedy)
    if lookup.answer == lookup.direct == "unknown":
        family = "IPv6" if ":" in source.ip else "IPv4"
        return wrong(
            f"{symptom}: {result}, or has no {family} address for it", "check the name and its DNS record"
        )
    detail = f"{symptom}; the cause is unknown: {result}"
    if resolver not in NAME_SERVERS:
        detail += f", and meshd's name server {NAME_SERVERS[0]} {RESULTS[lookup.direct]}"
    test = shell.command("dig", f"@{upstream[0] if upstream else resolver}", lookup.name)
    remedy = f"test that resolver on {source.host_name}: {test}"
    if not upstream:
        return wrong(detail, remedy)
    detail += f"; meshd relays such names to {', '.join(upstream)}, "
    if faults or await outage.any_answers(upstream):
        detail += (
            "which answers other queries: the name's domain may be broken, "
            "or the container's network may not reach that resolver"
        )
    else:
        detail += "which fails other queries too"
    return wrong(detail, remedy)


def _diverted(source: End, inside: Survey) -> list[Step]:
    """Report a routing rule, such as a VPN client's, that sends unanswered queries out of another device."""
    route, device = inside.routes.get("out"), inside.devices.get("interface")
    if route is None or device is None or inside.seen.get("in", Seen()).stages:
        return []
    if not route.rule or route.kind != "unicast" or route.device == device.name:
        return []
    why = f"although meshd answers the queries to that resolver on {device.name}"
    return [causes.wrong_route(causes.Place.of(source), route, why)]
