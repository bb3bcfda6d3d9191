"""Explains a failed DNS query to a resolver on the container's loopback interface.

Such a resolver, for example Docker's at 127.0.0.11, forwards the queries that it cannot answer. inside.py
traces the forwarded queries too, which shows the upstream resolver. NAT rules on the loopback interface are
never blamed, because Docker's resolver depends on some.
"""

from collections.abc import Iterator

import msgspec

from meshd.diagnose import causes, lookup, trace
from meshd.diagnose.causes import Place, Traffic
from meshd.diagnose.facts import Seen, Step, Survey, Verdict
from meshd.diagnose.trace import Lookup, TraceRequest
from meshd.dns.server import Resolver
from meshd.plan.names import DOCKER_RESOLVER as DOCKER
from meshd.plan.names import NAME_SERVERS
from meshd.runtime.cluster import Cluster

NOT_FORWARDED = "without --dns, Docker may send it from the host, or have no route on an internal network"


def is_local(resolver: str) -> bool:
    """Return whether a resolver's address is a loopback address."""
    return resolver.startswith("127.") or resolver == "::1"


async def diagnose(cluster: Cluster, request: TraceRequest, asked: Lookup) -> Verdict:
    """Diagnose a failed query to the loopback address ``request.target``. Raises NotFound, Conflict."""
    source, local = (await trace.ends(cluster, request.source, request.target)).source, request.target
    inside, place = request.inside.get(source.id, Survey()), Place.of(source)
    forwarded, answers = (inside.seen.get(flow, Seen()) for flow in ("forwarded", "answers"))
    upstream = forwarded.headers["sent"][1] if "sent" in forwarded.headers else ""
    resolver = f"Docker's resolver {local}" if local == DOCKER else f"its resolver {local}"
    remedy = f"put `nameserver {NAME_SERVERS[0]}` first in {place}'s /etc/resolv.conf"

    def wrong(step: Step) -> Verdict:
        step = msgspec.structs.replace(step, detail=f"{place} cannot resolve {asked.name}: {step.detail}")
        return Verdict(False, step.detail, step.remedy, [step])

    for fault in _dropped(place, inside, resolver, upstream):
        return wrong(fault)
    # meshd's proxy in a container turns a refusal by Docker's resolver into SERVFAIL.
    proxy = cluster.part(Resolver).proxy_of(bytes.fromhex(source.id)) if local == DOCKER else None
    if asked.answer == "refused" or (asked.answer == "failed" and proxy is not None and proxy.docker_refuses):
        detail = f"nothing listens at {resolver}"
        if local == DOCKER:
            detail += f": either dockerd is not running, or a program in {place} has flushed the NAT rules"
            remedy = f"on {place.host}, start Docker if it is stopped; otherwise restart the container"
        return wrong(Step("name", "wrong", detail, place.host, remedy))
    answered_by_meshd = upstream in (*NAME_SERVERS, *cluster.part(Resolver).redirected)
    if asked.direct == "answered" and not (answered_by_meshd and local == DOCKER):
        detail = f"{resolver} {lookup.RESULTS[asked.answer]}, while meshd's name server answers it; "
        if upstream:
            detail += f"{local} forwards the query to {upstream}"
            detail += "" if answers.stages else ", and no answer comes back"
        else:
            detail += f"no forwarded query was seen in {place}"
            detail += f" ({NOT_FORWARDED})" if local == DOCKER else ""
        if local == DOCKER:
            remedy = f"recreate the container with --dns {NAME_SERVERS[0]} as its first resolver"
        return wrong(Step("name", "wrong", detail, place.host, remedy))
    if not upstream:
        return await lookup.diagnose(cluster, msgspec.structs.replace(request, inside={}), asked)
    # meshctl keeps querying the forwarder, so the forwarded queries serve as the probes from here on.
    inside = msgspec.structs.replace(inside, seen={"out": forwarded, "in": answers})
    onward = msgspec.structs.replace(request, target=upstream, inside={source.id: inside})
    found = await lookup.diagnose(cluster, onward, asked)
    return msgspec.structs.replace(found, verdict=f"{found.verdict} ({local} forwards to {upstream})")


def _dropped(place: Place, inside: Survey, resolver: str, upstream: str) -> Iterator[Step]:
    """Report the container's firewall rules that drop a query or an answer, on either leg."""
    for flow, what, end, skipped in (
        ("out", f"its queries to {resolver}", "taken", "FORWARD"),
        ("forwarded", f"the queries that {resolver} forwards to {upstream}", "leaves", "INPUT"),
        ("answers", f"the answers from {upstream} to {resolver}", "taken", "OUTPUT"),
    ):
        seen = inside.seen.get(flow, Seen())
        yield from causes.dropped(place, seen, what, Traffic.dns())
        if seen.stages and end not in seen.stages:
            yield from causes.legacy(place, inside, what, Traffic.dns(), skipped)
