"""Resolves the two arguments of a trace, once, into the ``ResolvedTrace`` that all later stages work on."""

import json
import time
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from operator import attrgetter
from typing import NamedTuple

import trio
from msgspec.structs import replace

from meshd import shell
from meshd.core.plan.desired import BRIDGED_DRIVERS
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.firewall_elements import isolates_ports
from meshd.core.state import compose
from meshd.core.state.labels import Labels
from meshd.core.state.lookup import ID_PREFIX_MIN_CHARS
from meshd.core.state.networks import vips
from meshd.core.state.networks.lan import user_options
from meshd.core.swim.members import State
from meshd.errors import Conflict, NotFound
from meshd.features.diagnose.checks.host_checks import AWAY
from meshd.features.diagnose.context import TraceContext
from meshd.features.diagnose.facts import End, Seen, Step, Survey
from meshd.features.diagnose.faults import Cause, Fault
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.diagnose.trace import absent
from meshd.features.dns.zone import network_contains_ip
from meshd.features.policy.nftables.groups import is_multicast_or_broadcast
from meshd.features.services import lancheck
from meshd.features.services.model import lanholders, spec
from meshd.features.services.model.table import Backend
from meshd.features.services.ports import hostports
from meshd.model import (
    UNKNOWN_NETNS,
    Endpoint,
    EndpointId,
    HostId,
    Network,
    NetworkId,
    Service,
    text_first,
    text_ip,
)
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.events import EventBus
from meshd.system.agent.tables import Tables

SEARCHED_AT_ONCE = 5000  # endpoints searched before yielding to the event loop; this takes 2 ms


class ResolvedTrace(NamedTuple):
    """A request with its resolved ends."""

    context: TraceContext
    request: TraceRequest
    source: End
    target: End
    network: NetworkId | None = None  # the source's network; None for a client outside the cluster
    barred: Fault | None = None  # why the networks' settings rule the path out
    namesakes: Sequence[EndpointId] = ()  # the endpoints, on all networks, that the target's text means
    service: Service | None = None  # the service that the target is
    backends: Sequence[Backend] = ()  # that service's backends, the inactive ones first

    @property
    def cluster(self) -> Cluster:
        """The cluster of the host that runs the trace."""
        return self.context.cluster

    @property
    def backend_tcp_port_map(self) -> dict[int, int]:
        """The backends' port for each of the service's TCP ports."""
        ports = spec.expand_port_maps(self.service.ports) if self.service else ()
        return {each.port: each.target for each in ports if each.protocol == "tcp"}

    @property
    def port(self) -> int:
        """The traced port: the requested one, or a service's first TCP port, or 0 for a ping."""
        return self.request.port or next(iter(self.backend_tcp_port_map), 0)

    @property
    def family(self) -> int:
        """The length in bytes of the traced addresses."""
        return 16 if ":" in self.target.ip else 4

    @property
    def to_group(self) -> bool:
        """Whether the target is a multicast address, or a broadcast address of the source's network."""
        network = self.cluster.networks.get(self.network or b"")
        ip = parse_packed_address(self.target.ip)
        return bool(network and ip and is_multicast_or_broadcast(network, ip))

    @property
    def sender(self) -> End:
        """The source, with the address from which its container sent the probes."""
        sent = self.request.inside.get(self.source.id, Survey()).seen.get("out", Seen()).headers.get("sent")
        return replace(self.source, ip=sent[0]) if sent and parse_packed_address(sent[0]) else self.source

    @property
    def command(self) -> str:
        """The command that repeats this trace to a TCP port, on any host."""
        source = self.source.id[:12] or self.request.source
        return shell.meshctl("trace", source, self.request.target, "--port", self.port)


async def resolve_trace_request(
    context: TraceContext, request: TraceRequest, *, any_replica: bool = False
) -> ResolvedTrace:
    """Resolve both ends. Raises NotFound, Conflict.

    If a name is ambiguous, prefer endpoints that share a network, then local ones. With ``any_replica``, a
    name that several endpoints on the source's network share means the first of them.
    """
    cluster = context.cluster
    text = request.target
    ip = parse_packed_address(request.target)
    endpoints = context.cluster.endpoints
    sources = await endpoints_named(cluster, request.source)
    namesakes = await endpoints_named(cluster, text)
    if ip is None:  # as in DNS, no name leads to a second copy
        namesakes = [id_ for id_ in namesakes if not cluster.data_locations.elsewhere(endpoints[id_])]
    # Endpoints may be removed during each await.
    networks = frozenset(endpoints[id_].network for id_ in namesakes).union(_services_named(context, text))
    sources = await absent.sources_in_intended_project(
        context, request, _existing_endpoint_ids(cluster, sources), networks
    )
    sources = _existing_endpoint_ids(cluster, sources)
    if ip is None and sources:
        await _check_not_stopped(context, text, sources, _existing_endpoint_ids(cluster, namesakes))
    sources = _existing_endpoint_ids(cluster, sources)
    namesakes = _existing_endpoint_ids(cluster, namesakes)
    if not sources:
        return await _resolve_external_source(context, request)
    if service := _resolve_service_target(context, request, sources, namesakes):
        return service
    shared = {endpoints[id_].network for id_ in sources} & {endpoints[id_].network for id_ in namesakes}
    sources = [id_ for id_ in sources if endpoints[id_].network in shared] or sources
    targets = [id_ for id_ in namesakes if endpoints[id_].network in shared] or namesakes
    source_id = _choose_source_endpoint(cluster, request.source, sources, ip)
    source = endpoints[source_id]
    project = compose.identity_from_labels(source.labels).project
    _, targets = compose.resolve_short_name(project, {}, _labels_by_endpoint(cluster, targets))
    _, namesakes = compose.resolve_short_name(project, {}, _labels_by_endpoint(cluster, namesakes))
    if targets:
        on_same_network = [
            id_ for id_ in targets if endpoints[id_].network == source.network and id_ != source_id
        ]
        preferred = _prefer_local_replicas(cluster, on_same_network or targets)
        are_replicas = on_same_network and all(_has_name(endpoints[id_], text) for id_ in preferred)
        if are_replicas and any_replica:
            target_id = min(preferred)
        else:
            target_id = require_single_endpoint(cluster, text, preferred)
        ends = path_ends_for_endpoints(cluster, source_id, target_id, ip)
        fault = network_separation_fault(cluster, source_id, target_id)
        return ResolvedTrace(context, request, *ends, source.network, barred=fault, namesakes=namesakes)
    if ip is None:
        error = _unknown_target_error(cluster, endpoint_as_path_end(cluster, source_id), text)
        raise absent.explain_withheld_name(context, sources, text, error)
    ends = endpoint_as_path_end(cluster, source_id, len(ip)), End(text_ip(ip), text_ip(ip))
    fault = _external_access_fault(cluster, source_id, ip)
    return ResolvedTrace(context, request, *ends, source.network, barred=fault)


def _existing_endpoint_ids(tables: Tables, ids: Sequence[EndpointId]) -> list[EndpointId]:
    return [id_ for id_ in ids if id_ in tables.endpoints]


async def _check_not_stopped(
    context: TraceContext, name: str, sources: Sequence[EndpointId], namesakes: Sequence[EndpointId]
) -> None:
    """Raise NotFound if a name means a stopped container, unless the source's own service has the name."""
    endpoints = context.cluster.endpoints
    services = _services_named(context, name)
    project = compose.identity_from_labels(endpoints[sources[0]].labels).project
    ids = [services[endpoints[id_].network] for id_ in sources if endpoints[id_].network in services]
    if all("/" not in name and context.services.is_foreign(id_, project) for id_ in ids):
        await absent.check_target_running(context, name, sources, namesakes, is_service=bool(ids))


def _services_named(context: TraceContext, text: str) -> dict[NetworkId, bytes]:
    """Return the ids of the services with an address, NAME or NETWORK/NAME, by network."""
    ip = parse_packed_address(text)
    display_name = context.cluster.networks.display_name
    network, _, name = text.rpartition("/")
    return {
        service.network: id_
        for id_, service in context.services.items()
        if ip in service.ips
        or (service.name == name.lower() and network in ("", display_name(service.network)))
    }


def _labels_by_endpoint(tables: Tables, ids: Sequence[EndpointId]) -> list[tuple[EndpointId, Labels]]:
    return [(id_, tables.endpoints[id_].labels) for id_ in ids]


def _resolve_service_target(
    context: TraceContext,
    request: TraceRequest,
    sources: Sequence[EndpointId],
    namesakes: Sequence[EndpointId],
) -> ResolvedTrace | None:
    """Resolve a target that is a service on one of the source's networks. Raises Conflict."""
    cluster = context.cluster
    table = context.services
    ip = parse_packed_address(request.target)
    ids = _services_named(context, request.target)
    sources = [id_ for id_ in sources if cluster.endpoints[id_].network in ids]
    if not sources:
        return None
    source_id = _choose_source_endpoint(cluster, request.source, sources, None)
    source = cluster.endpoints[source_id]
    id_ = ids[source.network]
    service = table[id_]
    rivals = [each for each in namesakes if cluster.endpoints[each].network == source.network]
    project = compose.identity_from_labels(source.labels).project
    foreign = not (ip or "/" in request.target) and table.is_foreign(id_, project)
    if not compose.resolve_short_name(project, {id_: foreign}, _labels_by_endpoint(cluster, rivals)).services:
        return None
    if ip is None:
        source_families = {len(each) for each in source.ips}
        ip = next((each for each in service.ips if len(each) in source_families), service.ips[0])
    backends = sorted(table.backends(id_), key=attrgetter("active", "endpoint.name", "endpoint.host"))
    ends = endpoint_as_path_end(cluster, source_id, len(ip)), End(service.name, text_ip(ip))
    return ResolvedTrace(context, request, *ends, source.network, service=service, backends=backends)


async def _resolve_external_source(context: TraceContext, request: TraceRequest) -> ResolvedTrace:
    """Resolve a source that is no endpoint: it must be a client of a host's address. Raises NotFound."""
    cluster = context.cluster
    client = parse_packed_address(request.source)
    ip = parse_packed_address(request.target)
    name = text_ip(client) if client else request.source
    is_inside = not client or any(
        meshd_assigns_all_addresses(each) and network_contains_ip(each, client)
        for each in cluster.networks.values()
    )
    if is_inside and (runs := await absent.last_runs_by_name(cluster, name)):
        raise absent.not_running_error(cluster, name, runs[0])
    removal_hint = _removed_endpoint_hint(cluster.events, name)
    if client and ip and len(client) == len(ip) and not removal_hint:
        source = End(text_ip(client), text_ip(client))
        target = End(text_ip(ip), text_ip(ip))
        hosts = await hosts_with_address(context, target.ip)
        if len(hosts) == 1:
            target = replace(target, host=hosts[0].hex(), host_name=cluster.host_name(hosts[0]))
            return ResolvedTrace(context, request, source, target)
    hint = "meshctl endpoint ls lists them"
    if client:
        hint += "; for a client outside the cluster, trace to a host's cluster address with --port"
        for network in cluster.networks.values():
            if warning := second_address_warning(network, client):
                hint += f"; {warning.detail}: {warning.remedy}"
    raise NotFound(f"no endpoint {request.source[:80]!r}", _host_hint(cluster, name) or removal_hint or hint)


def _host_hint(tables: Tables, name: str) -> str:
    """Say how a host becomes the end of a trace, or return "" if no host has this name."""
    if all(each.facts.name != name for each in tables.members.values()):
        return ""
    return (
        f"{name} is a host; to put it on a network, run there: meshctl attach NETWORK --host. "
        "If it is attached under another name, meshctl endpoint ls shows that name"
    )


def host_addresses(tables: Tables, host: HostId) -> list[str]:
    """Return a host's tunnel address and gossip address, or two empty strings if the host is away."""
    facts = tables.hosts.get(host)
    member = tables.members.get(host)
    if facts is None or member is None or host in tables.forgotten or str(member.state) in AWAY:
        return ["", ""]
    return [text_ip(facts.vtep), member.address.host]


def match_service_lan_address(context: TraceContext, address: str) -> bytes | None:
    """Return an address in packed form if it is a service's LAN address, and otherwise None."""
    if address in lancheck.lan_addresses_in_use(context.services.values()):
        return parse_packed_address(address)
    return None


async def hosts_with_address(context: TraceContext, address: str, *, ask: bool = True) -> list[HostId]:
    """Return the hosts that have an address. With ``ask``, also find one on which a service is published."""
    cluster = context.cluster
    if (ip := match_service_lan_address(context, address)) is not None:
        holder = lanholders.current_holder(cluster, lanholders.all_claims(cluster).get(ip, {}))
        return [] if holder is None else [holder]
    hosts = [host for host in cluster.members if address in host_addresses(cluster, host)]
    if hosts or not ask:
        return hosts
    return await hostports.hosts_with_address(cluster, context.served, address)


def _unknown_target_error(cluster: Cluster, source: End, text: str) -> NotFound:
    hint = (
        _host_hint(cluster, text)
        or _removed_endpoint_hint(cluster.events, text)
        or "meshctl endpoint ls lists them; or give an address"
    )
    if "." in text and source.host != cluster.me.hex():
        hint += f". A DNS name is resolved only as root on {source.host_name}: "
        hint += shell.meshctl("trace", source.name, text[:253])
    if name := _failed_host_name(cluster):
        hint += f". New endpoints on {name} are not known here, because gossip does not reach that host: "
        hint += shell.meshctl("ping", name)
    return NotFound(f"no endpoint {text[:80]!r}", hint)


def same_container(tables: Tables, one: str, other: str) -> bool:
    """Return whether two endpoint ids are equal, or belong to one network namespace on this host."""
    first = tables.attachments.get(bytes.fromhex(one))
    second = tables.attachments.get(bytes.fromhex(other))
    if first is None or second is None or first.netns_cookie == UNKNOWN_NETNS:
        return bool(one) and one == other
    return first.netns_cookie == second.netns_cookie


def _removed_endpoint_hint(events: EventBus, text: str) -> str:
    """Return a hint about the last removed endpoint with this name or address, or "" if no event has one.

    This covers endpoints without a last run: those of `meshctl attach`, and of hosts that do not answer.
    """
    for event in reversed(events.recent()):
        if event["kind"] == "endpoint-removed" and text in (event["name"], *event["ips"]):
            when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(event["time"]))
            host = event["host"]
            return (
                f"its endpoint on {host} was removed from network {event['network']} at {when}. "
                f"On {host}, check whether the container has stopped or keeps restarting "
                "(Docker: `docker ps --all`), and start or attach it again"
            )
    return ""


def _failed_host_name(tables: Tables) -> str:
    """Return the name of a host that gossip does not reach, or "" if it reaches all."""
    failed = (each.id for each in tables.members.values() if each.state == State.FAILED)
    return next(map(tables.host_name, failed), "")


def add_missing_record_caveat(tables: Tables, detail: str, remedy: str) -> tuple[str, str]:
    """Qualify the finding that an endpoint does not exist, if this host may only lack its record."""
    if not (name := _failed_host_name(tables)):
        return detail, remedy
    return (
        f"{detail}, unless it is new on {name}, which gossip does not reach",
        f"if it is on {name}: {shell.meshctl('ping', name)}; otherwise {remedy}",
    )


def _choose_source_endpoint(
    tables: Tables, text: str, candidates: Sequence[EndpointId], ip: bytes | None
) -> EndpointId:
    """Choose the source among the endpoints that ``text`` names. Raises Conflict.

    If they all belong to one local container, choose an endpoint from which it can reach the address ``ip``.
    """
    candidates = _prefer_local_replicas(tables, candidates)
    first = tables.attachments.get(candidates[0])
    if first is None or not tables.attachments.in_same_namespace(first) >= {*candidates}:
        if "/" in text:
            return min(candidates)  # any replica of PROJECT/SERVICE
        return require_single_endpoint(tables, text, candidates)

    def rank(id_: EndpointId) -> tuple[bool, bool, bool, str]:
        endpoint = tables.endpoints[id_]
        network = tables.networks.get(endpoint.network)
        has_family = ip is None or any(len(each) == len(ip) for each in endpoint.ips)
        if network is None:
            return True, True, True, ""
        return not (ip and network_contains_ip(network, ip)), not has_family, network.internal, network.name

    return min(candidates, key=rank)


async def endpoints_named(tables: Tables, text: str) -> list[EndpointId]:
    """Find endpoints by full id, or else by name, alias or address, or else by id prefix."""
    ip = parse_packed_address(text)
    id_prefix = text.lower()
    by_id: list[EndpointId] = []
    by_name: list[EndpointId] = []
    by_prefix: list[EndpointId] = []
    for number, (id_, endpoint) in enumerate(list(tables.endpoints.items()), 1):
        if _has_name(endpoint, text) or ip in endpoint.ips:
            by_name.append(id_)
        hex_id = id_.hex()
        if hex_id == id_prefix:
            by_id.append(id_)
        elif hex_id.startswith(id_prefix) and len(id_prefix) >= ID_PREFIX_MIN_CHARS:
            by_prefix.append(id_)
        if not number % SEARCHED_AT_ONCE:
            await trio.lowlevel.checkpoint()
    candidates = by_id or by_name or by_prefix
    return _existing_endpoint_ids(tables, candidates)  # some may have gone meanwhile


def _has_name(endpoint: Endpoint, text: str) -> bool:
    """Return whether ``text`` is an endpoint's name or alias, alone or as in PROJECT/SERVICE."""
    project, slash, name = text.rpartition("/")
    if name != endpoint.name and name not in endpoint.aliases:
        return False
    return not slash or project == compose.identity_from_labels(endpoint.labels).project


def _prefer_local_replicas(tables: Tables, replicas: Sequence[EndpointId]) -> Sequence[EndpointId]:
    """Of several endpoints with the same name, return those on this host, or all if none is here."""
    return [id_ for id_ in replicas if tables.endpoints[id_].host == tables.me] or replicas


def require_single_endpoint(tables: Tables, text: str, candidates: Sequence[EndpointId]) -> EndpointId:
    """Return the only endpoint in ``candidates``. Raises NotFound, Conflict."""
    if not candidates:
        hint = "meshctl members and meshctl endpoint ls list them"
        raise NotFound(f"no host or endpoint {text[:80]!r}", hint)
    if len(candidates) > 1:
        descriptions = []
        for id_ in candidates:
            endpoint = tables.endpoints[id_]
            network = tables.networks.display_name(endpoint.network)
            descriptions.append(f"{id_.hex()[:8]} on {network}, {tables.host_name(endpoint.host)}")
        listed = text_first(descriptions)
        raise Conflict(f"{text[:80]} means {len(candidates)} endpoints: {listed}", "give the id")
    return candidates[0]


def parse_packed_address(text: str) -> bytes | None:
    """Return ``text`` as a packed address, or None if it is not an address."""
    try:
        return ip_address(text).packed
    except ValueError:
        return None


def path_ends_for_endpoints(
    tables: Tables, source: EndpointId, target: EndpointId, ip: bytes | None = None
) -> tuple[End, End]:
    """Describe two endpoints using a common address family, or the family of ``ip`` if given."""
    common = {*map(len, tables.endpoints[source].ips)} & {*map(len, tables.endpoints[target].ips)}
    family = len(ip) if ip is not None else min(common, default=4)
    return endpoint_as_path_end(tables, source, family), endpoint_as_path_end(tables, target, family)


def endpoint_as_path_end(tables: Tables, id_: EndpointId, family: int = 0) -> End:
    """Describe an endpoint as one end of a path.

    ``family`` is the length in bytes (4 or 16) of the address to use. By default, the first address is used.
    """
    endpoint = tables.endpoints[id_]
    ip = min(endpoint.ips, key=lambda each: len(each) != family, default=b"")
    end = replace(host_as_path_end(tables, endpoint.host), name=endpoint.name or id_.hex()[:8])
    end = replace(end, is_guest=kind_of(endpoint) is EndpointKind.GUEST)
    is_host = kind_of(endpoint) is EndpointKind.HOST
    return replace(
        end, ip=text_ip(ip) if ip else "", id=id_.hex(), mac=endpoint.mac.hex(":"), is_host=is_host
    )


def host_as_path_end(tables: Tables, host: HostId) -> End:
    """Describe a host itself, rather than one of its endpoints, as one end of a path."""
    member = tables.members.get(host)
    name = tables.host_name(host)
    if host in tables.forgotten:
        state = "forgotten"
    elif member is None:
        state = "unknown"
    else:
        state = str(member.state)
    return End(name, "", host=host.hex(), host_name=name, host_state=state)


def network_separation_fault(tables: Tables, source: EndpointId, target: EndpointId) -> Fault | None:
    """Return a fault if the networks' settings keep two endpoints apart."""
    if same_container(tables, source.hex(), target.hex()):
        return None
    sender = tables.endpoints[source]
    receiver = tables.endpoints[target]
    source_network = tables.networks.display_name(sender.network) or sender.network.hex()
    target_network = tables.networks.display_name(receiver.network) or receiver.network.hex()
    if sender.network != receiver.network:
        detail = (
            f"{sender.name} is on network {source_network}, {receiver.name} on {target_network}: "
            "networks do not reach each other"
        )
        return Fault(
            Cause.RULES,
            detail,
            "",
            f"attach {sender.name} to {target_network} too, or publish a port of {receiver.name}",
        )
    network = tables.networks.get(sender.network)
    if network is not None and isolates_ports(network):
        detail = f"network {source_network} keeps its endpoints from each other (isolate-ports)"
        return Fault(Cause.RULES, detail, "", "use another network")
    return None


def _external_access_fault(tables: Tables, source: EndpointId, ip: bytes) -> Fault | None:
    """Return a fault if ``source`` cannot reach ``ip``, which is not an endpoint's."""
    endpoint = tables.endpoints[source]
    network = tables.networks.get(endpoint.network)
    name = tables.networks.display_name(endpoint.network)
    address = ip_address(ip)
    if all(len(each) != len(ip) for each in endpoint.ips):
        detail = f"{endpoint.name} has no IPv{address.version} address on network {name}"
        return Fault(
            Cause.RULES,
            detail,
            "",
            f"attach {endpoint.name} to a network with an IPv{address.version} subnet",
        )
    # Any endpoint may have taken a virtual address, or joined a group.
    if network is None or ip in vips.packed_vips(network) or is_multicast_or_broadcast(network, ip):
        return None
    if meshd_assigns_all_addresses(network):
        for subnet in network.subnets:
            if address in ip_network(subnet.cidr) and str(address) != subnet.gateway:
                listing = shell.meshctl("endpoint", "ls", "--network", name)
                detail, remedy = add_missing_record_caveat(
                    tables, f"no endpoint on {name} has the address {address}", listing
                )
                return Fault(Cause.RULES, detail, "", remedy)
    if network.internal:
        detail = f"network {name} is internal: nothing leaves it"
        return Fault(Cause.RULES, detail, "", f"attach {endpoint.name} to another network too")
    return None


def second_address_warning(network: Network, ip: bytes) -> Step | None:
    """Advise vip= for an address that no endpoint has, if a container may have given it to itself."""
    address = text_ip(ip)
    is_gateway = address in (subnet.gateway for subnet in network.subnets)
    is_reserved = is_gateway or ip in vips.packed_vips(network) or is_multicast_or_broadcast(network, ip)
    if is_reserved or not meshd_assigns_all_addresses(network) or not network_contains_ip(network, ip):
        return None
    listed = ",".join(filter(None, (network.options.get(vips.OPTION), address)))
    options = user_options(network) | {vips.OPTION: listed}
    table = ", ".join(f"{key} = {json.dumps(value)}" for key, value in sorted(options.items()))
    detail = f"if a container has added {address} itself, as keepalived does, meshd drops its packets"
    return Step(
        "vip", "warn", detail, "", shell.recreate_advice(network.name, f"set `options = {{ {table} }}`")
    )


def meshd_assigns_all_addresses(network: Network | None) -> bool:
    """Return whether meshd assigns all of a network's addresses, unlike on a LAN with other machines."""
    return network is not None and network.driver in BRIDGED_DRIVERS
