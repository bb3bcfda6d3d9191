"""Diagnoses a published port for clients outside the cluster, from whose addresses meshd cannot send.

The publishing host watches the client's own packets while the operator connects, and looks up the route back.
"""

from collections.abc import Iterator
from ipaddress import ip_address

import trio
from msgspec.structs import replace

from meshd import shell
from meshd.diagnose import causes, evidence, published, relay, services, trace
from meshd.diagnose.causes import Place, Traffic
from meshd.diagnose.facts import End, Facts, Seen, Silence, Step, Survey, Verdict
from meshd.diagnose.journey import TRACE_AGAIN
from meshd.diagnose.trace import Ends, TraceRequest
from meshd.errors import NotFound
from meshd.model import text_first, text_id
from meshd.plan.served import Served
from meshd.runtime.cluster import Cluster
from meshd.services import hostports

WATCH_S = 15  # less than evidence.WATCHED_S, after which a host discards its packet trace
PAUSE_S = 0.02  # between two readings of the host's drop counters


async def qualify(cluster: Cluster, request: TraceRequest, verdict: Verdict) -> Verdict:
    """Add to a successful trace of a published port that it holds for one source address only."""
    if not verdict.ok or request.udp or not request.port:
        return verdict
    found = await services.ends(cluster, request.source, request.target)
    address, source = found.target.ip, trace.sender(request, found.source)
    behind = [] if found.target.id else published.endpoints_at(cluster, source, address, request.port)
    if not behind or (member := published.member_at(cluster, address, source)) is None:
        return verdict
    tested = f" from the address {member[1]}; clients with other addresses were not tested"
    if request.reply is None:
        tested = "; no client's connection was tested"
    command = shell.meshctl("trace", "CLIENT_IP", address, "--port", request.port)
    remedy = f"to test a client outside the cluster: {command}"
    return replace(verdict, verdict=verdict.verdict + tested, remedy=verdict.remedy or remedy)


async def ends(cluster: Cluster, source: str, target: str) -> Ends | None:
    """Resolve a path from an address that is no endpoint's to a host's address. Return None for any other."""
    try:
        client, address = (ip_address(ip_address(each).packed) for each in (source, target))
    except ValueError:
        return None
    if client.version != address.version or await trace.knows(cluster, str(client)):
        return None
    hosts = [host for host in cluster.members if str(address) in published.addresses(cluster, host)]
    hosts = hosts or await hostports.hosts_with(cluster, cluster.part(Served), str(address))
    if len(hosts) != 1:
        return None
    there = End(str(address), str(address), host=text_id(hosts[0]), host_name=cluster.host_name(hosts[0]))
    return Ends(End(str(client), str(client)), there, False, 0, watch_s=WATCH_S)


async def diagnose(cluster: Cluster, request: TraceRequest, path: Ends) -> Verdict:
    """Diagnose an outside client's connections to a published TCP port. Raises NotFound."""
    client, target, port, place = path.source.ip, path.target, request.port, Place(path.target.host_name)
    if request.udp or not port:
        hint = "for a client outside the cluster, give a published TCP port with --port"
        raise NotFound(f"no endpoint {client!r}", hint)
    publisher, others = published.publisher_at(cluster, bytes.fromhex(target.host), target.ip, port)
    if publisher is None:
        listed = text_first(others, published.LISTED_MAX, str) or "none"
        what = f"meshd does not publish TCP port {port} at {target.ip} (published on {place}: {listed})"
        raise NotFound(what, "if another program serves it, trace from any container to the host's address")
    mapping = f"{place} forwards port {port} to port {publisher.port} of {publisher.name}"
    steps = [
        Step("from", "ok", f"{client}, which is not an endpoint"),
        Step("to", "ok", target.ip, place.host),
        Step("published", "ok", mapping, place.host),
    ]
    if publisher.service is not None and not publisher.endpoints:
        return _failed(steps, published.no_backend(cluster, publisher.service, port))
    facts = await _watch(cluster, path, port, publisher)
    symptom = f"{client} was not seen to connect to {target.ip} port {port}"
    unexplained = published.unexplained(cluster, publisher, steps[-1], facts, symptom, client)
    if isinstance(facts, Silence):
        return _failed(steps, unexplained)

    seen, answers = (facts.seen.get(flow, Seen()) for flow in ("out_bare", "back_bare"))
    survey, what = facts.survey or Survey(), f"connections from {client} to port {port}"
    route, misrouted = survey.routes.get("out"), [*_route_faults(place, survey)][:1]
    if route is not None and route.kind == "unicast" and not misrouted:
        steps.append(Step("route", "ok", f"the route back to {client} leads {causes.way(route)}", place.host))
    if not seen.stages and not seen.dropped:
        steps += [replace(step, state="warn") for step in misrouted]
        detail = (
            f"no connection attempt from {client} to port {port} reached {place}'s firewall in {WATCH_S} s: "
            "none was made, it is blocked before that point, or NAT gives the client another address"
        )
        remedy = "connect while the trace runs; if you did, check the firewalls and NAT in front of the host"
        return _failed(steps, Step("arrival", "wrong", detail, place.host, remedy))
    steps.append(Step("arrival", "ok", f"{what} arrive", place.host))
    if "leaves" in answers.stages and "acknowledged" in facts.seen and not (seen.dropped or answers.dropped):
        return Verdict(True, f"{client} reaches {target.ip} port {port}: it completed a handshake", "", steps)

    faults = [*published.denied(cluster, publisher, client)] if seen.dropped.endswith("_policy") else []
    faults += _firewall_faults(place, facts, what, client, port)
    if "routed" not in seen.stages and "TcpExtIPReversePathFilter" in survey.counters:
        faults += misrouted  # a looser rp_filter would not bring the answers back
    faults += published.host_faults(place, facts, what, port, published=True)
    if not faults and "leaves" in seen.stages:
        faults += await published.container_faults(
            cluster, publisher, target.ip, mapping, request, path.source
        )
    if answers.stages:
        faults += [*misrouted, *_unacknowledged(place, facts, symptom)]
    return _failed(steps, [*faults, unexplained][0])


def _failed(steps: list[Step], fault: Step) -> Verdict:
    return Verdict(False, fault.detail, fault.remedy, [*steps, fault])


async def _watch(cluster: Cluster, path: Ends, port: int, publisher: published.Publisher) -> Facts | Silence:
    """Have the publishing host trace the client's packets for WATCH_S, and survey the way back to it."""
    client, host = path.source, path.target.host
    family, hosts = len(ip_address(client.ip).packed), relay.Hosts(cluster, [host])
    servers = [trace.end_of(cluster, id_, family) for id_ in publisher.endpoints[: evidence.TRANSLATED_MAX]]
    to = tuple((end.ip, publisher.port) for end in servers if end.ip and (":" in end.ip) == (family == 16))
    watch = cluster.entropy(trace.WATCH_ID_BYTES).hex()
    inward = evidence.Question((client, path.target), "", watch, port, translated=to, handshake=True)
    network = text_id(cluster.endpoints[publisher.endpoints[0]].network)
    back = evidence.Question((replace(servers[0], host=host), client), network, watch)

    counted, deadline = Survey(), trio.current_time() + WATCH_S
    began = (await hosts.ask(evidence.BEGIN, inward, required=True)).get(host)
    # Each survey covers about a second, and the client's packets may come at any time.
    while began and trio.current_time() < deadline:
        for each in (await hosts.ask(evidence.EXAMINE, back)).values():
            legacy = tuple(dict.fromkeys(counted.legacy + each.legacy))
            counted = Survey(counters=counted.counters | each.counters, legacy=legacy)
        await trio.sleep(PAUSE_S)
    seen = (await hosts.ask(evidence.END, inward, required=True)).get(host)
    if not began or seen is None:
        return hosts.silent.get(host) or Silence("it cannot trace packets", TRACE_AGAIN)
    marks = evidence.with_marks(back, host, {"out_bare": seen.get("back_bare", Seen())}).marks
    survey = (await hosts.ask(evidence.EXAMINE, replace(back, watch="", marks=marks))).get(host)
    return Facts(
        seen=seen, survey=replace(survey or counted, counters=counted.counters, legacy=counted.legacy)
    )


def _firewall_faults(place: Place, facts: Facts, what: str, client: str, port: int) -> Iterator[Step]:
    """Name the rule that stops the client, with a command that exempts no other client from it."""
    seen, answers = (facts.seen.get(flow, Seen()) for flow in ("out_bare", "back_bare"))
    label, sender = f"TCP port {port} for {client}", Traffic.of("from", client)
    plain = Traffic(label, f"{sender.nft} tcp dport {port}", f"{sender.iptables} -p tcp --dport {port}")
    tracked = Traffic(
        label,
        f"meta l4proto tcp ct original {sender.nft} ct original proto-dst {port}",
        f"-p tcp -m conntrack --ctorigsrc {client} --ctorigdstport {port}",
    )
    yield from causes.changed(place, seen, what, plain)
    yield from causes.dropped(place, seen, what, tracked if "routed" in seen.stages else plain)
    yield from causes.dropped(place, answers, f"the answers to {what}", tracked)


def _route_faults(place: Place, survey: Survey) -> Iterator[Step]:
    """Report a route that discards or captures the answers to the client."""
    route, uplink = survey.routes.get("out"), survey.devices.get("uplink")
    if route is not None and route.kind != "local":  # the client may be the host itself
        yield from causes.no_route(place, route)
        yield from causes.captured_locally(place, route, uplink, survey.devices.get("underlay"))
        yield from causes.no_carrier(place, uplink, route)
        yield from causes.misrouted(place, route)


def _unacknowledged(place: Place, facts: Facts, symptom: str) -> Iterator[Step]:
    """Describe answers that leave the host, but that the client does not acknowledge."""
    answers, came = facts.seen["back_bare"], facts.seen["out_bare"].devices.get("arrives")
    if "leaves" not in answers.stages:
        return
    left = answers.devices.get("leaves")
    detail = f"{symptom}; the cause is unknown: the answers leave {place} by {left or 'several interfaces'}"
    if came and left and came != left:
        detail += f", although the connections arrive on {came}"
    remedy = f"check the route back to the client, and the firewalls between {place} and the client"
    yield Step("reply", "wrong", f"{detail}, and no acknowledgement was seen", place.host, remedy)
