"""Judges flows among the cluster's running endpoints, for `policy test` and `trace`."""

import ipaddress
from collections.abc import Iterable, Sequence

import msgspec

from meshd.dns.server import Resolver
from meshd.errors import Conflict, NotFound
from meshd.model import Endpoint, Isolation, NetworkId
from meshd.networks import networks
from meshd.plan.firewall import isolates_ports
from meshd.policy import requests
from meshd.policy.examine import Outcome, Party, Scene, explain, imagined_note, selector_for
from meshd.policy.peers import Role, endpoint_peer
from meshd.policy.records import Policies
from meshd.policy.selectors import (
    ALL_PORTS,
    ICMP,
    TCP,
    UDP,
    Form,
    Ports,
    Selector,
    matches,
    parse_port,
    parse_selector,
    prefix_of,
)
from meshd.runtime.cluster import Cluster
from meshd.services.table import ServiceTable

BY_NAME = (Form.NAME, Form.NAME_OR_SERVICE)


class Judgement(msgspec.Struct, frozen=True):
    """The policy's verdict on the flows from one end to another.

    ``allowed`` is true only if all the flows are delivered. ``audit`` is true if some are delivered only
    because of audit mode. ``rules`` are the ids of the rules that allow at least one flow. ``remedy`` is the
    command that would allow the flow which ``reason`` describes.
    """

    allowed: bool
    reason: str
    network: str = ""
    audit: bool = False
    rules: list[str] = []
    remedy: str = ""


def scene_of(cluster: Cluster, network: NetworkId, endpoints: Iterable[Endpoint] | None = None) -> Scene:
    """Collect a network's policy, services and ``endpoints`` (by default all), for judging flows."""
    if endpoints is None:
        endpoints = (cluster.endpoints[id_] for id_ in cluster.endpoints.on(network))
    published = {each.name: each.published for each in cluster.part(ServiceTable).on(network).values()}
    policy = cluster.part(Policies).of(network)
    return Scene(cluster.networks[network], policy, [*endpoints], resolvers(cluster), published)


def resolvers(cluster: Cluster) -> list[bytes]:
    """Return the DNS servers that this host's containers may always query."""
    return [ipaddress.ip_address(each).packed for each in cluster.part(Resolver).redirected]


def judge(cluster: Cluster, source: str, destination: str, port: str, network: str) -> Judgement:
    """Answer `policy test`. ``port`` and ``network`` may be "". Raises BadRequest, NotFound, Conflict."""
    ends = parse_selector(source), parse_selector(destination)
    ports = parse_port(port) if port else ALL_PORTS
    among = [networks.resolve(cluster, network).id] if network else list(cluster.networks)
    scenes = {id_: scene_of(cluster, id_) for id_ in among}
    homes = [{id_ for id_ in among if _is_on(end, scenes[id_])} for end in ends]
    for end, home in zip(ends, homes, strict=True):
        if not home and end.form in BY_NAME:
            where = f" on network {network}" if network else ""
            raise NotFound(
                f"there is no endpoint or service {end.value}{where}", "meshctl endpoint ls lists them"
            )
    if all(homes) and not homes[0] & homes[1]:
        return Judgement(False, f"{source} and {destination} share no network, and networks are kept apart")
    found = set(among) if network else homes[0] & homes[1] or homes[0] | homes[1]
    if len(found) != 1:
        choices = " or ".join(sorted(f"--network {cluster.networks.shown(id_)}" for id_ in found))
        raise Conflict(
            f"the network of {source} and {destination} is not clear", f"add {choices or '--network'}"
        )
    (id_,) = found
    outcomes = scenes[id_].examine(*ends, ports)
    return _judgement(scenes[id_], cluster.networks.shown(id_) or "", outcomes, ends, ports)


def judge_trace(
    cluster: Cluster, source: Endpoint, target: Endpoint | None, ip: str, port: int, *, udp: bool = False
) -> Judgement | None:
    """Judge the flow that `meshctl trace` probes, which is a ping if ``port`` is 0.

    Returns None if the source's network has no isolation.
    """
    if not cluster.part(Policies).of(source.network).isolations:
        return None
    scene = scene_of(cluster, source.network, None if target is None else [target])
    called = scene.parties(parse_selector(ip))
    own = next((each for each in source.ips if (len(each) == 16) == (":" in ip)), b"")
    caller = Party(source.name, endpoint_peer(source, own))
    ports = Ports(UDP if udp else TCP, port, port) if port else Ports(ICMP)
    outcomes = [outcome for each in called for outcome in scene.outcomes(caller, each, ports)]
    return _judgement(scene, cluster.networks.shown(source.network) or "", outcomes, (None, None), ports)


def unmatched(cluster: Cluster, isolations: Sequence[Isolation]) -> list[str]:
    """Return a note if the isolations of one command select no endpoint, as happens after a typing error."""
    network, selectors = isolations[0].network, {each.selector for each in isolations}
    if "*" in selectors or network not in cluster.networks:
        return []
    peers = [endpoint_peer(cluster.endpoints[id_]) for id_ in cluster.endpoints.on(network)]
    if any(matches(selector, peer) for selector in map(parse_selector, selectors) for peer in peers):
        return []
    shown, texts = cluster.networks.shown(network), " or ".join(sorted(selectors))
    return [f"no endpoint on {shown} matches {texts}, so this isolates only endpoints that start later"]


def _is_on(selector: Selector, scene: Scene) -> bool:
    """Return whether a selector refers to any of a network's endpoints, services, rules or subnets."""
    if selector.form is Form.PREFIX:
        prefix = prefix_of(selector)
        subnets = (ipaddress.ip_network(each.cidr) for each in scene.network.subnets)
        return any(prefix.network_address in each and prefix.broadcast_address in each for each in subnets)
    if selector.form not in (*BY_NAME, Form.LABELS):
        return False
    in_rules = Selector(Form.NAME if selector.form in BY_NAME else selector.form, selector.value)
    return (
        (selector.form is Form.NAME_OR_SERVICE and selector.value in scene.policy.services)
        or in_rules in scene.policy.selectors
        or any(matches(selector, endpoint_peer(endpoint)) for endpoint in scene.endpoints)
    )


def _judgement(
    scene: Scene, network: str, outcomes: list[Outcome], asked: Sequence[Selector | None], ports: Ports
) -> Judgement:
    """Combine the verdicts on sample flows into one judgement, which reports the flow that fares worst."""
    if isolates_ports(scene.network) and any(
        each.source.peer.role is each.destination.peer.role is Role.ENDPOINT for each in outcomes
    ):
        return Judgement(False, f"network {network} keeps its endpoints apart (isolate-ports)", network)
    worst = max(outcomes, key=lambda each: [*map(bool, each.verdict[:3])])
    verdict, reason, remedy = worst.verdict, explain(worst), ""
    if verdict.dropped and any(each.verdict.allowed for each in outcomes):
        reason += "; other flows between them are allowed"
    if note := imagined_note([worst]):
        reason += f" ({note})"
    # The suggested rule covers the whole address or port range that was asked about, not just the sample.
    ends = [
        str(end) if party.peer.role is Role.OUTSIDE and end else selector_for(party.peer, scene.policy)
        for party, end in zip(worst[:2], asked, strict=True)
    ]
    port = worst.ports if ports.protocol and ports.first == ports.last else ports
    if (verdict.dropped or verdict.audited) and all(ends):
        remedy = requests.allow_command(network, ends[0], ends[1], [str(port)] if port.protocol else [])
    rules = sorted({id_.hex() for each in outcomes for id_ in each.verdict.rules})
    return Judgement(
        verdict.allowed, reason, network, verdict.allowed and bool(verdict.audited), rules, remedy
    )
