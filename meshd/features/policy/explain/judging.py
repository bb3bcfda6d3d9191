"""Judges flows among the cluster's running endpoints, for `policy test` and `trace`."""

import contextlib
import ipaddress
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec
import trio

from meshd.core.plan.firewall import isolates_ports
from meshd.core.state import labels
from meshd.core.state.internet import host_addresses
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.rulings import Flow, PolicyVerdict
from meshd.errors import Conflict, NotFound, Unavailable
from meshd.features.dns.server import Resolver
from meshd.features.hosts import queries
from meshd.features.networks import networks
from meshd.features.policy.audit.otherpolicy import Flows, OtherPolicyVerdict
from meshd.features.policy.audit.suggest import Suggester
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.domains import replies
from meshd.features.policy.explain import kubecalls, kubeservices, published
from meshd.features.policy.explain.examine import (
    FlowEnd,
    FlowOutcome,
    PolicySnapshot,
    explain,
    short_id,
    unmatched_note,
)
from meshd.features.policy.explain.kubeservices import ServiceCall, Way
from meshd.features.policy.model import requests, spelling
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.model.peers import PeerRole, address_peer, endpoint_peer
from meshd.features.policy.model.records import Entry, Policies
from meshd.features.policy.model.selectors import (
    ALL_PORTS,
    DOMAIN_PREFIX,
    ICMP,
    OUTSIDE,
    TCP,
    UDP,
    Ports,
    Selector,
    SelectorKind,
    matches,
    parse_operator_selector,
    parse_port,
    parse_selector,
    prefix_of,
)
from meshd.features.policy.model.unmatched import (
    keyword_note,
    no_match_message,
    selector_mistake_hint,
    service_advice,
    unmatched_selectors,
)
from meshd.model import Endpoint, Isolation, NetworkId, Rule, text_first, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

BY_NAME = (SelectorKind.NAME, SelectorKind.NAME_OR_SERVICE)
COUNTED_MAX = 32  # the backends of a larger Service are judged only as a whole


class Judgement(msgspec.Struct, frozen=True):
    """The policy's verdict on the flows from one end to another.

    ``allowed`` is true only if all the flows are delivered. ``audit`` is true if some are delivered only
    because of audit mode. ``rules`` are the ids of the rules that allow at least one flow. ``remedy`` is the
    command that would allow the flow which ``reason`` describes. ``network_policies`` names the Kubernetes
    NetworkPolicy objects that allow the flows, or else those that deny one.
    """

    allowed: bool
    reason: str
    network: str = ""
    audit: bool = False
    rules: list[str] = []
    remedy: str = ""
    network_policies: list[str] = []


def snapshot_of(
    ctx: PolicyContext, network: NetworkId, endpoints: Iterable[Endpoint] | None = None
) -> PolicySnapshot:
    """Collect a network's policy, services and ``endpoints`` (by default all), for judging flows."""
    cluster = ctx.cluster
    if endpoints is None:
        endpoints = (cluster.endpoints[id_] for id_ in cluster.endpoints.on(network))
    ports = {each.name: each.published for each in ctx.service_table.on(network).values()}
    policy = ctx.policies.of(network)
    hosts = host_addresses(cluster.hosts.values())
    return PolicySnapshot(
        cluster.networks[network], policy, [*endpoints], resolvers(ctx.resolver), ports, hosts
    )


async def _fetch_resolved_names(
    ctx: PolicyContext, network: NetworkId, callers: Iterable[Endpoint], called: Selector
) -> Mapping[tuple[bytes, bytes], tuple[str, ...]]:
    """Ask the callers' hosts which names they have resolved to a single address. Raises Unavailable."""
    cluster = ctx.cluster
    if not ctx.policies.of(network).selectors.domains or not (ip := _single_address(called)):
        return {}
    if address_peer(cluster.networks[network], ip).role is not PeerRole.OUTSIDE:
        return {}
    hosts = {each.host for each in callers} & cluster.members.keys()
    answers, silent = await queries.ask_live(cluster, hosts, replies.QUERY, (network, ip))
    if silent:
        raise Unavailable(
            f"the verdict depends on DNS lookups, and {cluster.host_names(silent)} did not answer",
            "try again, or test the name instead of the address, as domain:NAME",
        )
    return {(own, ip): names for answer in answers.values() for own, names in answer}


def resolvers(resolver: Resolver) -> list[bytes]:
    """Return the DNS servers that this host's containers may always query."""
    return [ipaddress.ip_address(each).packed for each in resolver.redirected]


def judge(
    ctx: PolicyContext, source: str, destination: str, port: str, network: str, *, future: bool = False
) -> Judgement:
    """Answer `policy test`. ``port`` and ``network`` may be "". Raises BadRequest, NotFound, Conflict.

    Unless ``future`` is set, a name, service or label selector must match a running endpoint.
    """
    if isinstance(
        asked := _parse_test_arguments(ctx, source, destination, port, network, future=future), Judgement
    ):
        return asked
    id_, scene, ends, ports = asked
    return _summarize_outcomes(ctx.cluster, id_, scene, scene.examine(*ends, ports), ends, ports)


async def judge_with_lookups(
    ctx: PolicyContext, source: str, destination: str, port: str, network: str, *, future: bool = False
) -> Judgement:
    """Like ``judge``, but with callers' DNS lookups and the other policy. Also raises Unavailable."""
    if isinstance(
        asked := _parse_test_arguments(ctx, source, destination, port, network, future=future), Judgement
    ):
        return asked
    id_, scene, ends, ports = asked
    if ctx.other.covers(id_) and (call := await _service_call(ctx.cluster, id_, scene, ends, ports)):
        return (await judge_call(ctx, call, source))[0]
    service = (
        scene.policy.services.get(ends[0].value) if ends[0].form is SelectorKind.NAME_OR_SERVICE else None
    )
    meant = [ends[0], *([service.backends] if service else [])]
    callers = [
        each
        for each in scene.endpoints
        if any(matches(one, endpoint_peer(each, ip)) for one in meant for ip in each.ips)
    ]
    scene = scene._replace(resolved=await _fetch_resolved_names(ctx, id_, callers, ends[1]))
    own = _summarize_outcomes(ctx.cluster, id_, scene, scene.examine(*ends, ports), ends, ports)
    if not ctx.other.covers(id_):
        return await _judge_published_ports(ctx, own, scene, callers, _single_address(ends[1]), ports)
    found = _combine_policy_verdicts(
        own,
        await ctx.other.test(id_, _address_flows(scene, ends, ports)),
        f"{source} to {destination}, {ports}",
    )
    if not found.allowed:
        return found
    unknown = "the NetworkPolicy verdict is not known"
    address = _single_address(ends[1])
    if ctx.other.is_active() and (
        absent := unmatched_selectors(ends, scene.endpoints, scene.policy.services)
    ):
        hint = "meshd's own policy allows the flow; start the pod, and test again"
        raise NotFound(f"{unknown}, because {absent[0]} does not run", hint)
    if address and (pod := kubeservices.host_port_pod(ctx.cluster, id_, address, ports)):
        raise Conflict(f"{unknown}, because that is a hostPort of {pod}", "test it with meshctl trace")
    if (
        address
        and (peer := address_peer(scene.network, address)).role is PeerRole.OUTSIDE
        and not peer.internet
    ):
        note = "judged as an outside address, because kube-proxy's rules have no Service for it"
        return msgspec.structs.replace(found, reason=f"{found.reason} ({note})")
    return found


async def _judge_published_ports(
    ctx: PolicyContext,
    own: Judgement,
    scene: PolicySnapshot,
    callers: Sequence[Endpoint],
    ip: bytes,
    ports: Ports,
) -> Judgement:
    """Follow calls to an address that may have published ports, or say that they were not followed."""
    if not ip or (peer := address_peer(scene.network, ip)).role is not PeerRole.OUTSIDE:
        return own
    if arrivals := await published.published_port_calls(ctx, callers, ip, ports):
        return await _combine_published_verdicts(ctx, own, arrivals, ports)
    if not (callers and peer.internet) and published.may_meet_policy(ctx, ip, ports):
        note = (
            "judged as an outside address; if a host has it, the policy behind its published port applies too"
        )
        return msgspec.structs.replace(own, reason=f"{own.reason} ({note})")
    return own


async def _combine_published_verdicts(
    ctx: PolicyContext, leaving: Judgement, arrivals: Sequence[published.PublishedPortCall], ports: Ports
) -> Judgement:
    """Combine the verdict on calls to an outside address with those behind its published ports."""
    found = []
    for each in arrivals:
        source = parse_selector(text_ip(each.source)) if each.source else OUTSIDE
        scene = snapshot_of(ctx, each.network)
        ends = (source, parse_selector(text_ip(each.destination)))
        one = _summarize_outcomes(
            ctx.cluster, each.network, scene, scene.examine(*ends, each.ports), ends, each.ports
        )
        found.append(msgspec.structs.replace(one, reason=f"{one.reason} ({each.note})") if each.note else one)
        await trio.lowlevel.checkpoint()
    # A service's own ports on its LAN address need no rule for that address.
    width = ports.last - ports.first if ports.first else None
    if not arrivals or any(each.note or each.ports.last - each.ports.first != width for each in arrivals):
        found.append(leaving)
    return min(found, key=lambda each: (each.allowed, not each.audit))


def _single_address(end: Selector) -> bytes:
    return (
        prefix_of(end)[0].packed
        if end.form is SelectorKind.PREFIX and prefix_of(end).num_addresses == 1
        else b""
    )


async def _service_call(
    cluster: Cluster, network: NetworkId, scene: PolicySnapshot, ends: Sequence[Selector], ports: Ports
) -> ServiceCall | None:
    """Return the call, if the destination is a Kubernetes Service. Raises NotFound, Unavailable."""
    source, called = ends
    if called.form is SelectorKind.DOMAIN and (hint := service_advice(called.value)):
        raise NotFound(
            f"{called.value} is the name of a Kubernetes Service, which meshd does not resolve", hint
        )
    if not (address := _single_address(called)):
        return None
    # A gateway's address stands for the hosts, which call Services from their own endpoints.
    gateways = {ipaddress.ip_address(each.gateway).packed for each in scene.network.subnets}
    sources = [each.peer.ip for each in scene.matching_flow_ends(source) if each.peer.ip not in gateways]
    call = await kubeservices.find_service_call(cluster, network, sources, address, ports)
    if call and source.form is SelectorKind.PREFIX and not _single_address(source):
        return call._replace(source_range=str(prefix_of(source)))
    return call


async def judge_call(ctx: PolicyContext, call: ServiceCall, source: str) -> tuple[Judgement, str]:
    """Judge a call to a Kubernetes Service by both policies, and say how to allow it. Raises Unavailable."""
    cluster = ctx.cluster
    scene = snapshot_of(ctx, networks.by_id(ctx.cluster, call.network).id)
    if call.problem:
        network = cluster.networks.display_name(call.network) or ""
        return Judgement(False, f"{call.problem}; {call.remedy}", network), call.remedy
    parties = {
        text_ip(ip): FlowEnd(each.name, endpoint_peer(each, ip))
        for each in scene.endpoints
        for ip in each.ips
    }

    async def judge_ways(ways: Sequence[Way]) -> tuple[Judgement, str]:
        samples: dict[object, FlowOutcome] = {}  # callers and backends multiply, so keep one of each kind
        for way in ways:
            for each in kubecalls.own_policy_outcomes(scene, parties, call, way):
                samples.setdefault((each.verdict, each.source.peer.role, each.destination.peer.role), each)
            await trio.lowlevel.checkpoint()
        own = _summarize_outcomes(
            cluster, call.network, scene, [*samples.values()], (None, None), ways[0].ports
        )
        opinion = await ctx.other.test(call.network, kubecalls.network_policy_flows(call, ways))
        found = _combine_policy_verdicts(own, opinion, f"{source} to {call.backends(cluster)}")
        return found, "; and ".join(filter(None, (found.remedy, opinion.remedy if opinion else "")))

    found, remedy = await judge_ways(call.ways)
    backends = sorted({each.backend for each in call.ways})
    note = f"through {call.title}, which has {len(backends)} backend{'s' * (len(backends) > 1)}"
    if not found.allowed and 1 < len(backends) <= COUNTED_MAX:
        each, unknown = await queries.run_queries_concurrently(
            backends, lambda ip: judge_ways([way for way in call.ways if way.backend == ip])
        )
        denied = sorted(parties[ip].name if ip in parties else ip for ip in each if not each[ip][0].allowed)
        if len(denied) == len(backends):
            note += ", all denied"
        elif denied and not unknown:
            named = text_first(denied, kubeservices.NAMED_MAX)
            note += f"; only the calls to {len(denied)} of them are denied: {named}"
    if seen_as := sorted({each.seen_as for each in call.ways if each.seen_as not in ("", *each.sources)}):
        note += f"; NAT gives the caller the address {text_first(seen_as, kubeservices.NAMED_MAX)}"
    return msgspec.structs.replace(found, reason=f"{found.reason} ({note})"), remedy


def _combine_policy_verdicts(own: Judgement, opinion: OtherPolicyVerdict | None, flow: str) -> Judgement:
    """Add the other policy's opinion to meshd's own verdict. ``flow`` describes what was judged."""
    if opinion is None:
        return own
    if not (allowed := own.allowed and opinion.allowed):
        reasons = [each.reason for each in (own, opinion) if not each.allowed]
    elif own.rules or own.audit or not opinion.policies:
        reasons = [own.reason, opinion.reason]
    else:  # meshd's own reason would say that neither end is isolated
        reasons = [f"{flow}: {opinion.reason}"]
    return msgspec.structs.replace(
        own,
        allowed=allowed,
        reason="; ".join(reasons),
        audit=own.audit and allowed,
        remedy=own.remedy if opinion.allowed or not own.allowed else "",
        network_policies=[*opinion.policies],
    )


def _address_flows(scene: PolicySnapshot, ends: Sequence[Selector], ports: Ports) -> list[Flows]:
    """Spell out the flows between two selectors as addresses, with a service's backends in its place."""

    def addresses(end: Selector) -> Iterator[tuple[str, Ports]]:
        for party in scene.matching_flow_ends(end):
            service = scene.policy.services.get(party.service) if end is ends[1] else None
            target = service.targets.get((ports.protocol, ports.first)) if service else None
            if party.peer.ip:
                yield text_ip(party.peer.ip), Ports(ports.protocol, target, target) if target else ports
        if end.form is SelectorKind.PREFIX:
            yield str(prefix_of(end)), ports

    sources = [ip for ip, _ in addresses(ends[0])]
    called = [*addresses(ends[1])]
    return [
        Flows(sources, [ip for ip, its in called if its == each], each)
        for each in dict.fromkeys(its for _, its in called)
    ]


def _parse_test_arguments(
    ctx: PolicyContext, source: str, destination: str, port: str, network: str, *, future: bool
) -> tuple[NetworkId, PolicySnapshot, tuple[Selector, Selector], Ports] | Judgement:
    """Parse the arguments of `policy test`, and find their network. Without one, return the verdict."""
    cluster = ctx.cluster
    ends = parse_operator_selector(source), parse_operator_selector(destination)
    requests.check_source_selector(ends[0])
    ports = parse_port(port) if port else ALL_PORTS
    among = [networks.resolve(cluster, network).id] if network else list(cluster.networks)
    scenes = {id_: snapshot_of(ctx, id_) for id_ in among}
    ends = _resolve_node_selector(ends[0], scenes.values()), _resolve_node_selector(ends[1], scenes.values())
    homes = [{id_ for id_ in among if _is_selector_on_network(end, scenes[id_])} for end in ends]
    for end, home in zip(ends, homes, strict=True):
        if not home and end.form in BY_NAME and not future:
            where = f" on network {network}" if network else ""
            raise NotFound(
                f"there is no endpoint or service {end.value}{where}{selector_mistake_hint(end)}",
                "meshctl endpoint ls lists them",
            )
    if all(homes) and not homes[0] & homes[1]:
        return Judgement(False, f"{source} and {destination} share no network, and networks are kept apart")
    found = set(among) if network else homes[0] & homes[1] or homes[0] | homes[1]
    if len(found) != 1:
        choices = " or ".join(sorted(f"--network {cluster.networks.display_name(id_)}" for id_ in found))
        raise Conflict(
            f"cannot tell which network {source} and {destination} are on", f"add {choices or '--network'}"
        )
    (id_,) = found
    if not future and (
        absent := unmatched_selectors(ends, scenes[id_].endpoints, scenes[id_].policy.services)
    ):
        raise NotFound(
            no_match_message(cluster.networks.display_name(id_) or "", absent)
            + selector_mistake_hint(absent[0]),
            "to test an endpoint that is not running, add --future",
        )
    return id_, scenes[id_], ends, ports


async def judge_flow(ctx: PolicyContext, flow: Flow) -> PolicyVerdict | None:
    """Judge the flow that `meshctl trace` probes.

    Returns None if the network has no isolation, if the target is a service without backends, or if the
    verdict depends on a host that does not answer.
    """
    source = flow.source
    target = flow.target
    ip = flow.target_ip
    if (end := source or target) is None or not ctx.policies.of(end.network).isolations:
        return None
    if source is None:
        found = judge(ctx, flow.source_ip, ip, str(flow.port), end.network.hex())
        return PolicyVerdict(found.allowed, found.reason, found.remedy)
    scene = snapshot_of(ctx, source.network, None if target is None else [target])
    with contextlib.suppress(Unavailable):  # the trace itself reports a host that does not answer
        scene = scene._replace(
            resolved=await _fetch_resolved_names(ctx, source.network, [source], parse_selector(ip))
        )
    called = scene.parties(parse_selector(ip))
    if any(each.imagined for each in called):
        return None
    own = next((each for each in source.ips if (len(each) == 16) == (":" in ip)), b"")
    caller = FlowEnd(source.name, endpoint_peer(source, own))
    ports = Ports(UDP if flow.udp else TCP, flow.port, flow.port) if flow.port else Ports(ICMP)
    outcomes = [outcome for each in called for outcome in scene.outcomes(caller, each, ports)]
    found = _summarize_outcomes(ctx.cluster, source.network, scene, outcomes, (None, None), ports)
    try:
        arrivals = await published.published_port_calls(ctx, [source], ipaddress.ip_address(ip).packed, ports)
    except Unavailable:
        return None
    # The trace follows the other calls to the host that publishes the port, and asks again there.
    found = await _combine_published_verdicts(ctx, found, [each for each in arrivals if not each.note], ports)
    return PolicyVerdict(found.allowed, found.reason, found.remedy)


def unmatched_selector_notes(tables: Tables, policies: Policies, entries: Sequence[Entry]) -> list[str]:
    """Return a note for each selector in the rule or the isolations of one command that matches nothing."""
    first = entries[0]
    network = entries[0].network
    if network not in tables.networks:
        return []
    shown = tables.networks.display_name(network) or ""
    services = policies.of(network).services
    endpoints = [tables.endpoints[id_] for id_ in tables.endpoints.on(network)]
    if isinstance(first, Rule):
        ends = [*map(parse_selector, (first.source, first.destination))]
        return keyword_note(ends, endpoints, services) + [
            f"{no_match_message(shown, [each])}, so this allows only endpoints "
            f"that start later{selector_mistake_hint(each)}"
            for each in unmatched_selectors(ends, endpoints, services)
        ]
    # The isolation of a service has two selectors, and it is enough that one of them matches.
    selectors = sorted({parse_selector(each.selector) for each in entries if isinstance(each, Isolation)})
    if unmatched_selectors(selectors, endpoints, {}) != selectors:
        return []
    later = "so this isolates only endpoints that start later"
    return [f"{no_match_message(shown, selectors)}, {later}{selector_mistake_hint(selectors[0])}"]


def _resolve_node_selector(selector: Selector, scenes: Collection[PolicySnapshot]) -> Selector:
    """Return a node's first address on the pod network if the selector is its name, and nothing else's."""
    if selector.form is not SelectorKind.NAME_OR_SERVICE or any(
        _is_selector_on_network(selector, each) for each in scenes
    ):
        return selector
    endpoints = (each for scene in scenes if is_kubernetes(scene.network) for each in scene.endpoints)
    ips = [each.ips[0] for each in endpoints if each.name.lower() == selector.value]
    return parse_selector(text_ip(ips[0])) if len(ips) == 1 else selector


def _is_selector_on_network(selector: Selector, scene: PolicySnapshot) -> bool:
    """Return whether a selector refers to any of a network's endpoints, services, rules or subnets."""
    if selector.form is SelectorKind.PREFIX:
        prefix = prefix_of(selector)
        subnets = (ipaddress.ip_network(each.cidr) for each in scene.network.subnets)
        return any(prefix.network_address in each and prefix.broadcast_address in each for each in subnets)
    if selector.form not in (*BY_NAME, SelectorKind.LABELS):
        return False
    in_rules = Selector(SelectorKind.NAME if selector.form in BY_NAME else selector.form, selector.value)
    return (
        (selector.form is SelectorKind.NAME_OR_SERVICE and selector.value in scene.policy.services)
        or in_rules in scene.policy.selectors
        or any(matches(selector, endpoint_peer(endpoint)) for endpoint in scene.endpoints)
    )


def _summarize_outcomes(
    tables: Tables,
    id_: NetworkId,
    scene: PolicySnapshot,
    outcomes: list[FlowOutcome],
    asked: Sequence[Selector | None],
    ports: Ports,
) -> Judgement:
    """Combine the verdicts on sample flows into one judgement, which reports the flow that fares worst."""
    network = tables.networks.display_name(id_) or ""
    if isolates_ports(scene.network) and any(
        each.source.peer.role is each.destination.peer.role is PeerRole.ENDPOINT for each in outcomes
    ):
        return Judgement(False, f"network {network} keeps its endpoints apart (isolate-ports)", network)
    worst = max(outcomes, key=lambda each: [*map(bool, each.verdict[:3])])
    verdict = worst.verdict
    reason = explain(worst)
    remedy = ""
    if verdict.dropped or verdict.audited:
        reason += _describe_near_miss(
            scene.policy, worst, [tables.endpoints[each] for each in tables.endpoints.on(id_)]
        )
    if verdict.dropped and any(each.verdict.allowed for each in outcomes):
        reason += "; other flows between them are allowed"
    by_name = any(scene.policy.rules[each].destination.startswith(DOMAIN_PREFIX) for each in verdict.rules)
    if verdict.rules and worst.destination.name.startswith(DOMAIN_PREFIX) and not by_name:
        reason += ", if the name has a public address"
    if note := unmatched_note([worst]):
        reason += f" ({note})"
    # The suggested rule covers the whole address or port range that was asked about, not just the sample.
    known = (endpoint_peer(tables.endpoints[each]) for each in tables.endpoints.on(id_))
    suggester = Suggester(scene.policy, known if verdict.dropped or verdict.audited else ())
    chosen = suggester.caller(worst.source.peer), suggester.called(worst.destination.peer, *worst.ports[:2])
    ends = [
        spelling.selector_text(end) if party.peer.role is PeerRole.OUTSIDE and end else selector
        for party, end, selector in zip(worst[:2], asked, chosen, strict=True)
    ]
    port = worst.ports if ports.protocol and ports.first == ports.last else ports
    if (verdict.dropped or verdict.audited) and all(ends):
        remedy = requests.allow_command(network, ends[0], ends[1], [str(port)] if port.protocol else [])
    rules = sorted({rule.hex() for each in outcomes for rule in each.verdict.rules})
    return Judgement(
        verdict.allowed, reason, network, verdict.allowed and bool(verdict.audited), rules, remedy
    )


def _describe_near_miss(policy: Policy, denied: FlowOutcome, endpoints: Sequence[Endpoint]) -> str:
    """Describe a rule that would allow a denied flow but for one selector, or return "" if there is none.

    The selector must resemble the endpoint's labels or name, or else match no endpoint at all.
    """
    source, destination, ports, _ = denied
    sides = (destination, source, policy.permits_from, 1), (source, destination, policy.permits_to, 0)
    misses = [
        (
            labels.mistyped(selector.value.split(","), party.peer.names + party.peer.labels),
            selector,
            party.name,
            permit,
        )
        for party, other, permits, side in sides
        for matched in policy.selectors.matching(other.peer)
        for permit in permits(matched)
        if party.peer.role is PeerRole.ENDPOINT
        and (selector := permit[:2][side]).form in (SelectorKind.NAME, SelectorKind.LABELS)
        and selector.value not in policy.services
        and permit.ports.covers(ports.protocol, ports.first)
    ]
    used = (
        {each for endpoint in endpoints for each in policy.selectors.matching(endpoint_peer(endpoint))}
        if misses
        else set()
    )
    for similar, selector, name, permit in sorted(
        misses, key=lambda each: (not each[0], each[1] in used, each)
    ):
        if similar or selector not in used:
            rule = short_id(min(policy.permits[permit]))
            why = (
                f"it selects {selector.value}"
                if selector in used
                else f"{selector.value} matches no endpoint"
            )
            prefix = "" if selector.form is SelectorKind.LABELS else "the name "
            has = f", and {name} has {prefix}{','.join(similar)}"
            in_docker = any(each.name == name and each.ifname == labels.DOCKER_IFNAME for each in endpoints)
            if in_docker and not similar and selector.form is SelectorKind.LABELS:
                options = labels.docker_options(selector.value.split(","))
                why += (
                    f"; if {name} should match, recreate it with {options} (Docker labels need that prefix)"
                )
            return f"; rule {rule} would, but {why}{has if similar else ''}"
    return ""
