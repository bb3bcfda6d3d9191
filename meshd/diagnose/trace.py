"""Runs `meshctl trace` and `meshctl ping`: resolves the ends, queries their hosts, judges the path.

evidence.py collects the evidence, and path.py judges it.
"""

import time
from collections.abc import Collection, Sequence
from ipaddress import ip_address, ip_network
from typing import Annotated, Literal

import msgspec
import trio

from meshd import shell
from meshd.diagnose import evidence, relay
from meshd.diagnose.facts import End, Facts, Path, Reply, Seen, Silence, Step, Survey, Underlay, Verdict
from meshd.diagnose.path import judge, judge_hosts, judge_translated
from meshd.dns.zone import DOMAIN, contains
from meshd.errors import BadRequest, Conflict, NotFound
from meshd.model import (
    UNKNOWN_NETNS,
    EndpointId,
    HostId,
    Item,
    Network,
    NetworkId,
    text_first,
    text_id,
    text_ip,
    text_mac,
)
from meshd.monitor.prober import Prober
from meshd.networks import networks
from meshd.plan import names
from meshd.plan.desired import BRIDGED_DRIVERS
from meshd.plan.firewall import isolates_ports
from meshd.runtime.cluster import Cluster
from meshd.runtime.tables import Tables
from meshd.state import pods
from meshd.state.compose import origin
from meshd.state.lookup import ID_PREFIX_MIN_CHARS, hosts_meant
from meshd.state.networks.encrypted import is_encrypted, overlay_needs
from meshd.swim.members import State

LOOKED_AT_ONCE = 5000  # endpoints searched before yielding to the event loop; this takes 2 ms
NAMED_MAX = 4
WATCH_ID_BYTES = 4


class Lookup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A failed DNS query for ``name``.

    ``answer`` is the result from the container's resolver, and ``direct`` is that from meshd's own address.
    "unknown" means a reply without an address, and "failed" one with an error such as SERVFAIL.
    """

    name: Annotated[str, msgspec.Meta(max_length=255)] = ""
    answer: Literal["unknown", "failed", "refused", "silent", "unreachable"] = "silent"
    direct: Literal["answered", "unknown", "failed", "refused", "silent", "unreachable"] = "silent"


class TraceRequest(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename={"source": "from", "target": "to"}
):
    """The path to trace.

    ``from`` is an endpoint, and ``to`` is an endpoint or an address. ``port`` is a TCP port, a UDP port with
    ``udp``, or 0 for a ping. For a published TCP port, ``from`` can be an outside client's address.
    ``reply`` is the result of a probe from the source's own namespace, which only root on that host can send.
    ``inside`` has the surveys that meshctl made in the containers on this host, by endpoint id.
    ``lookup`` asks why the source cannot resolve a name; ``to`` is then its resolver.
    """

    source: str
    target: str
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    reply: Reply | None = None
    inside: dict[str, Survey] = {}
    udp: bool = False
    lookup: Lookup | None = None


class PingRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The target of a ping. ``to`` is a host or an endpoint."""

    to: str


class Replica(msgspec.Struct, frozen=True):
    """One of the endpoints that share the target's name, or a backend that gets a service's connections.

    ``port`` is the backend's TCP port, or 0 if the target is not a service.
    ``project`` is the container's Compose project, if it has one.
    """

    end: End
    port: int = 0
    project: str = ""


class Ends(msgspec.Struct, frozen=True):
    """The resolved ends of a path.

    ``here`` is true if the source is on this host. ``mtu`` is the MTU of the source's interface.
    ``port`` is the TCP port to probe by default, if the target is a service.
    ``local`` has the ids of the ends that are endpoints on this host.
    ``bridge`` is the device through which this host reaches the target, if only the target is on this host.
    If the target was given by name, ``dns_name`` is the full name under which the source should find it, and
    ``ipv6`` is its IPv6 address if both ends have one beside the address that is traced.
    If the source is a client outside the cluster, the trace waits ``watch_s`` seconds for its connections.
    ``behind`` has endpoints on this host to which the target, a service or a published port, forwards.
    ``replicas`` is empty unless the target has several. Each must then be traced by its id or address.
    ``addresses`` has the addresses of the endpoints or services with the target's name, on all networks.
    """

    source: End
    target: End
    here: bool
    mtu: int
    port: int = 0
    local: list[str] = []
    bridge: str = ""
    dns_name: str = ""
    ipv6: str = ""
    watch_s: int = 0
    behind: list[End] = []
    replicas: list[Replica] = []
    addresses: list[str] = []


class _Found(msgspec.Struct, frozen=True):
    """The resolved ends of a path. ``item`` is the record of the source's network."""

    source: End
    target: End
    item: Item
    barred: tuple[str, str] | None
    named: Sequence[EndpointId] = ()  # all endpoints that the target's text matches


async def ends(cluster: Cluster, source: str, target: str) -> Ends:
    """Resolve the names of a path's two ends. Raises NotFound, Conflict."""
    found = await _find(cluster, source, target, any_replica=True)
    local = [end.id for end in (found.source, found.target) if end.id and end.host == cluster.me.hex()]
    mtu = networks.mtu(cluster, found.item)
    if same_container(cluster, found.source.id, found.target.id):
        # One survey covers both ends. The network's MTU does not apply to the loopback interface.
        return Ends(found.source, found.target, bool(local), 0, local=local[:1])
    arrives = local == [found.target.id] and found.barred is None and _is_ours(networks.facts(found.item))
    bridge = names.bridge(found.item.id) if arrives else ""
    resolved = Ends(found.source, found.target, found.source.id in local, mtu, local=local, bridge=bridge)
    if not found.target.id or _ip(target) is not None:
        return resolved
    six = [end_of(cluster, bytes.fromhex(end.id), 16).ip for end in (found.source, found.target)]
    dual_stack = all(":" in each for each in six) and six[1] != found.target.ip
    # A name such as "db" can also be the start of the endpoint's id.
    endpoint = cluster.endpoints[bytes.fromhex(found.target.id)]
    by_id = found.target.id.startswith(target.lower()) and target not in (endpoint.name, *endpoint.aliases)
    name = "" if by_id else dns_name(cluster, found.source, target)
    named = {id_: cluster.endpoints[id_] for id_ in found.named if not by_id}
    beside = [id_ for id_, each in named.items() if each.network == endpoint.network]
    return msgspec.structs.replace(
        resolved,
        dns_name=name,
        ipv6=six[1] if dual_stack else "",
        replicas=replicas(cluster, found.source, beside) if found.barred is None else [],
        addresses=sorted(text_ip(ip) for each in named.values() for ip in each.ips) if name else [],
    )


def replicas(tables: Tables, source: End, ids: Sequence[EndpointId], port: int = 0) -> list[Replica]:
    """Describe a target's endpoints, in the source's address family. Returns nothing for a single one."""
    family = 16 if ":" in source.ip else 4
    found = [
        Replica(end_of(tables, id_, family), port, origin(tables.endpoints[id_].labels).project)
        for id_ in ids
    ]
    found.sort(key=lambda each: (each.end.host_name, each.end.name, each.end.ip))
    return found if len(found) > 1 else []


def same_container(tables: Tables, one: str, other: str) -> bool:
    """Return whether two endpoint ids are equal, or belong to one network namespace on this host."""
    first, second = (tables.attachments.get(bytes.fromhex(id_)) for id_ in (one, other))
    if first is None or second is None or first.netns_cookie == UNKNOWN_NETNS:
        return bool(one) and one == other
    return first.netns_cookie == second.netns_cookie


def dns_name(tables: Tables, source: End, name: str) -> str:
    """Return the FQDN of ``name`` on the source's network, or "" if the source might not use meshd's DNS."""
    endpoint = tables.endpoints[bytes.fromhex(source.id)]
    network = tables.networks.get(endpoint.network)
    if network is None or not _is_ours(network) or pods.namespace_of(endpoint.name):
        return ""
    return f"{name}.{network.name}.{DOMAIN}".lower()


async def trace(
    cluster: Cluster, request: TraceRequest, original: str = "", sockets: Survey | None = None
) -> Verdict:
    """Diagnose the path between two ends. Path explains the optional arguments. Raises NotFound, Conflict."""
    found = await _find(cluster, request.source, request.target)
    path = msgspec.structs.replace(
        _path(cluster, found.source, found.target, found.item),
        port=request.port,
        barred=found.barred,
        reply=request.reply,
        inside=request.inside,
        udp=request.udp and bool(request.port),
        looped=same_container(cluster, found.source.id, found.target.id),
        original=original,
        sockets=sockets or Survey(),
    )
    if path.barred is None:
        well = request.reply is not None and request.reply.well
        bypass = None if well else await _past_network(cluster, path, sender(request, path.source))
        path = bypass or await _with_facts(cluster, path, found.item, search=not well)
    return judge(path)


def sender(request: TraceRequest, source: End) -> End:
    """Return ``source`` with the address from which its container sent the probes."""
    sent = request.inside.get(source.id, Survey()).seen.get("out", Seen()).headers.get("sent")
    return msgspec.structs.replace(source, ip=sent[0]) if sent and _ip(sent[0]) else source


async def _past_network(cluster: Cluster, path: Path, source: End) -> Path | None:
    """Collect the evidence for probes that reach the host through another network, such as Docker's bridge.

    ``source`` has the probes' address. Returns None if the probes leave the container through an endpoint, or
    leave it without reaching the host. The container's routes are then the likelier fault.
    """
    if path.target.id or source.ip == path.source.ip:
        return None
    left = "leaves" in path.inside[source.id].seen["out"].stages
    if left and await _meant(cluster, source.ip):
        return None
    # Without the endpoint's id and network, the host does not examine meshd's devices, which are not in use.
    bare = msgspec.structs.replace(source, id="")
    other = msgspec.structs.replace(path, source=bare, subnet="", gateway="", routed=True)
    other = await _with_facts(cluster, other, None, search=True)
    if left and "arrives" not in other.seen(source, "out_bare").stages:
        return None
    return msgspec.structs.replace(other, source=source, network="a network that meshd does not manage")


async def translated_faults(
    cluster: Cluster,
    request: TraceRequest,
    source: End,
    target: End,
    to: Sequence[tuple[str, int]],
    upstream: Sequence[str] = (),
) -> list[Step]:
    """Find faults on the way to ``target``, which the source's host DNATs to an (address, port) in ``to``."""
    if (endpoint := cluster.endpoints.get(bytes.fromhex(source.id))) is None:
        return []
    item = networks.by_id(cluster, endpoint.network)
    alike = [each for each in to if (":" in each[0]) == (":" in source.ip)]
    path = msgspec.structs.replace(
        _path(cluster, source, target, item),
        port=request.port,
        udp=request.udp,
        inside=request.inside,
        translated=tuple(alike[: evidence.TRANSLATED_MAX]),
        upstream=tuple(upstream[: evidence.TRANSLATED_MAX]),
    )
    return judge_translated(await _with_facts(cluster, path, item, search=True))


def open_ports(request: TraceRequest, end: End) -> list[int]:
    """Return the ports on which an endpoint listens, or an empty list if meshctl did not inspect it."""
    return request.inside.get(end.id, Survey()).open_ports(end.ip)


def command_for(request: TraceRequest, source: End) -> str:
    """Return the command that repeats a trace to a TCP port on any host."""
    return shell.meshctl("trace", source.id[:12] or request.source, request.target, "--port", request.port)


async def from_own_host(
    cluster: Cluster, id_: EndpointId, family: int, port: int, original: str, sockets: Survey | None
) -> Verdict:
    """Have an endpoint's host probe the endpoint's TCP port. ``family`` is the address length, 4 or 16.

    For ``original`` and ``sockets``, see Path.
    """
    item = networks.by_id(cluster, cluster.endpoints[id_].network)
    path = _path(cluster, end_of(cluster, id_, family), end_of(cluster, id_, family), item)
    path = msgspec.structs.replace(
        path, port=port, looped=True, original=original, sockets=sockets or Survey()
    )
    return judge(await _with_facts(cluster, path, item, search=True))


async def ping(cluster: Cluster, request: PingRequest) -> Verdict:
    """Diagnose the path from this host to a host or an endpoint. Raises NotFound, Conflict, BadRequest."""
    endpoint: EndpointId | None = None
    hosts = hosts_meant(request.to, {host: cluster.bare_name(host) for host in cluster.members})
    if not hosts:
        endpoint = _only(cluster, request.to, await _meant(cluster, request.to))
        hosts = {cluster.endpoints[endpoint].host}
    if len(hosts) > 1:
        raise Conflict(f"{request.to} means {len(hosts)} hosts", "give the id: meshctl members -o wide")
    (host,) = hosts
    if host == cluster.me and endpoint is None:
        raise BadRequest(f"{request.to} is this host itself", "name another host, or an endpoint")
    steps: list[Step] = []
    for source, target, item in _between(cluster, host, endpoint):
        path = await _with_facts(cluster, _path(cluster, source, target, item), item, search=True)
        member = cluster.members.get(host)
        rtt = member.rtt_s if member is not None and path.told(target) else None
        found = judge_hosts(
            path, None if rtt is None else round(rtt * 1000, 3), endpoint=endpoint is not None
        )
        steps += [step for step in found.steps if step not in steps]
        if not found.ok:
            return msgspec.structs.replace(found, steps=steps)
    for encrypted in sorted(_broken(cluster, host)):
        name = cluster.host_name(host)
        what = f"the path monitor reports that {'WireGuard' if encrypted else 'VXLAN'} with {name} is broken"
        remedy = f"if meshctl status still says so in a minute: {shell.meshctl('ping', name)}"
        steps.append(Step("monitor", "warn", what, remedy=remedy))
    return msgspec.structs.replace(found, steps=steps)


def _broken(cluster: Cluster, host: HostId) -> set[bool]:
    """Return the transports to ``host`` that the monitor finds broken: True is WireGuard, False is VXLAN."""
    return {each.encrypted for each in cluster.part(Prober).outages() if host in (each.source, each.target)}


def _between(
    cluster: Cluster, host: HostId, endpoint: EndpointId | None
) -> list[tuple[End, End, Item | None]]:
    """Choose the paths that a ping to ``host`` tests. Each is two ends and their network's record, if any.

    If both hosts have endpoints on an overlay, the ends are two of these, so that the tunnel is tested too.
    There is one path for each transport in use (VXLAN, WireGuard). A transport with an outage comes first.
    """
    on = cluster.endpoints
    shared = on.networks_of(cluster.me) & on.networks_of(host) if host != cluster.me else set()
    if endpoint is not None:
        shared &= {on[endpoint].network}
    paths: dict[bool, tuple[End, End, Item | None]] = {}
    for network in sorted(shared):
        facts = cluster.networks.get(network)
        if facts is not None and facts.driver == "overlay" and is_encrypted(facts) not in paths:
            mine, theirs = (min(on.at(network, each)) for each in (cluster.me, host))
            pair = _pair(cluster, mine, endpoint or theirs)
            paths[is_encrypted(facts)] = *pair, networks.by_id(cluster, network)
    if paths:
        broken = _broken(cluster, host)
        return [paths[each] for each in sorted(paths, key=lambda each: (each not in broken, each))]
    here = _host_end(cluster, cluster.me)
    if endpoint is None:
        return [(here, _host_end(cluster, host), None)]
    return [(here, end_of(cluster, endpoint), networks.by_id(cluster, on[endpoint].network))]


def _path(cluster: Cluster, source: End, target: End, item: Item | None) -> Path:
    """Describe a path, without evidence yet. ``item`` is the network's record, or None if there is none."""
    mine, theirs = (cluster.hosts.get(bytes.fromhex(end.host)) for end in (source, target))
    member = cluster.members.get(bytes.fromhex(target.host))
    path = Path(
        source, target, "", 0, 0, vxlan_port=cluster.settings.vxlan.port,
        gossip_port=cluster.settings.gossip.port if member is None else member.address.port,
        underlays={
            end.host: Underlay(text_ip(facts.vtep), facts.hardware.hex(":"), facts.vxlan_port)
            for end, facts in ((source, mine), (target, theirs)) if facts is not None
        },
    )  # fmt: skip
    if item is None:
        return path
    network, mtu = networks.facts(item), networks.mtu(cluster, item)
    encrypted, overlay = is_encrypted(network), network.driver == "overlay" and mine is not None
    needed = overlay_needs(mtu, mine.vtep, encrypted=encrypted) if overlay and mine is not None else mtu
    subnet = next(
        (each for each in network.subnets if source.ip and ip_address(source.ip) in ip_network(each.cidr)),
        None,
    )
    return msgspec.structs.replace(
        path,
        subnet=subnet.cidr if subnet is not None else "",
        gateway=subnet.gateway if subnet is not None and not network.internal else "",
        routed=_is_ours(network),
        network=cluster.networks.shown(item.id) or network.name,
        mtu=mtu,
        overhead=needed - mtu,
        wireguard_port=theirs.tunnel_port if encrypted and theirs is not None else 0,
    )


# --- resolving the ends ---------------------------------------------------------------------------------


async def _find(cluster: Cluster, source: str, target: str, *, any_replica: bool = False) -> _Found:
    """Resolve both ends. If a name is ambiguous, prefer endpoints that share a network, then local ones.

    With ``any_replica``, a name that several endpoints on the source's network share means the first of them.
    """
    sources, targets = await _meant(cluster, source), await _meant(cluster, target)
    # A source endpoint may have been removed while we awaited the search for the target.
    sources = [id_ for id_ in sources if id_ in cluster.endpoints]
    if not sources:
        hint = "meshctl endpoint ls lists them"
        if _ip(source) is not None:
            hint += "; for a client outside the cluster, trace to a host's cluster address with --port"
        raise NotFound(f"no endpoint {source[:80]!r}", _removed(cluster, source) or hint)
    on, named = cluster.endpoints, targets
    pairs = [(one, other) for one in sources for other in targets if on[one].network == on[other].network]
    if pairs:
        sources, targets = ([*dict.fromkeys(some)] for some in zip(*pairs, strict=True))
    ip = _ip(target)
    from_id = _source(cluster, source, sources, ip)
    item = networks.by_id(cluster, on[from_id].network)
    if project := origin(on[from_id].labels).project:  # as in DNS, the source's own project comes first
        targets = [id_ for id_ in targets if origin(on[id_].labels).project == project] or targets
        named = [id_ for id_ in named if origin(on[id_].labels).project == project] or named
    if targets:
        beside = [id_ for id_ in targets if on[id_].network == on[from_id].network and id_ != from_id]
        preferred = _local_first(cluster, beside or targets)
        shared = any_replica and all(target in (on[id_].name, *on[id_].aliases) for id_ in preferred)
        to_id = min(preferred) if beside and shared else _only(cluster, target, preferred)
        return _Found(*_pair(cluster, from_id, to_id, ip), item, _barred(cluster, from_id, to_id), named)
    if ip is None:
        hint = _removed(cluster, target) or "meshctl endpoint ls lists them; or give an address"
        if "." in target and on[from_id].host != cluster.me:
            client = end_of(cluster, from_id)
            hint += f". A DNS name is resolved only as root on {client.host_name}: "
            hint += shell.meshctl("trace", client.name, target[:253])
        if name := _failed_host(cluster):
            hint += f". New endpoints on {name} are not known here, because gossip does not reach that host: "
            hint += shell.meshctl("ping", name)
        raise NotFound(f"no endpoint {target[:80]!r}", hint)
    outside = End(text_ip(ip), text_ip(ip))
    return _Found(end_of(cluster, from_id, len(ip)), outside, item, _barred_outside(cluster, from_id, ip))


async def knows(cluster: Cluster, text: str) -> bool:
    """Return whether ``text`` names an endpoint, or one that was removed recently."""
    return bool(await _meant(cluster, text) or _removed(cluster, text))


def _removed(cluster: Cluster, text: str) -> str:
    """Return a hint about the last removed endpoint with this name or address, or "" if no event has one."""
    for event in reversed(cluster.events.kept()):
        if event["kind"] == "endpoint-removed" and text in (event["name"], *event["ips"]):
            when, host = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(event["time"])), event["host"]
            return (
                f"its endpoint on {host} was removed from network {event['network']} at {when}. "
                f"On {host}, check whether the container has stopped or keeps restarting "
                "(Docker: `docker ps --all`), and start or attach it again"
            )
    return ""


def _failed_host(tables: Tables) -> str:
    """Return the name of a host that gossip does not reach, or "" if it reaches all."""
    failed = (each.id for each in tables.members.values() if each.state == State.FAILED)
    return next(map(tables.host_name, failed), "")


def unless_unheard(tables: Tables, what: str, remedy: str) -> tuple[str, str]:
    """Qualify the finding that an endpoint does not exist, if this host may only lack its record."""
    if not (name := _failed_host(tables)):
        return what, remedy
    return (
        f"{what}, unless it is new on {name}, which gossip does not reach",
        f"if it is on {name}: {shell.meshctl('ping', name)}; otherwise {remedy}",
    )


async def source_on(cluster: Cluster, text: str, among: Collection[NetworkId]) -> EndpointId | None:
    """Find the endpoint that ``text`` names on one of the networks ``among``, or None. Raises Conflict.

    If several endpoints match, one on this host is preferred.
    """
    found = [id_ for id_ in await _meant(cluster, text) if cluster.endpoints[id_].network in among]
    return _source(cluster, text, found, None) if found else None


def _source(cluster: Cluster, text: str, found: Sequence[EndpointId], ip: bytes | None) -> EndpointId:
    """Choose the source among the endpoints that ``text`` names. Raises Conflict.

    If they all belong to one local container, choose an endpoint from which it can reach the address ``ip``.
    """
    found = _local_first(cluster, found)
    first = cluster.attachments.get(found[0])
    if first is None or not cluster.attachments.beside(first) >= {*found}:
        return _only(cluster, text, found)

    def rank(id_: EndpointId) -> tuple[bool, bool, bool, str]:
        endpoint = cluster.endpoints[id_]
        network = cluster.networks.get(endpoint.network)
        has_family = ip is None or any(len(each) == len(ip) for each in endpoint.ips)
        if network is None:
            return True, True, True, ""
        return not (ip and contains(network, ip)), not has_family, network.internal, network.name

    return min(found, key=rank)


async def _meant(tables: Tables, text: str) -> list[EndpointId]:
    """Find endpoints by full id, or else by name, alias or address, or else by id prefix."""
    ip, start = _ip(text), text.lower()
    whole: list[EndpointId] = []
    named: list[EndpointId] = []
    begun: list[EndpointId] = []
    for number, (id_, endpoint) in enumerate(list(tables.endpoints.items()), 1):
        if text == endpoint.name or text in endpoint.aliases or ip in endpoint.ips:
            named.append(id_)
        if id_.hex().startswith(start):
            (whole if len(start) == 2 * len(id_) else begun).append(id_)
        if not number % LOOKED_AT_ONCE:
            await trio.lowlevel.checkpoint()
    found = whole or named or (begun if len(start) >= ID_PREFIX_MIN_CHARS else [])
    return [id_ for id_ in found if id_ in tables.endpoints]  # some may have gone meanwhile


def _local_first(tables: Tables, replicas: Sequence[EndpointId]) -> Sequence[EndpointId]:
    """Of several endpoints with the same name, return those on this host, or all if none is here."""
    return [id_ for id_ in replicas if tables.endpoints[id_].host == tables.me] or replicas


def _only(cluster: Cluster, text: str, found: Sequence[EndpointId]) -> EndpointId:
    """Return the only endpoint in ``found``. Raises NotFound, Conflict."""
    if not found:
        raise NotFound(
            f"no host or endpoint {text[:80]!r}", "meshctl members and meshctl endpoint ls list them"
        )
    if len(found) > 1:

        def show(id_: EndpointId) -> str:
            endpoint = cluster.endpoints[id_]
            return (
                f"{text_id(id_)[:8]} on {cluster.networks.shown(endpoint.network)}, "
                f"{cluster.host_name(endpoint.host)}"
            )

        raise Conflict(
            f"{text[:80]} means {len(found)} endpoints: {text_first(found, NAMED_MAX, show)}", "give the id"
        )
    return found[0]


def _ip(text: str) -> bytes | None:
    """Return ``text`` as a packed address, or None if it is not an address."""
    try:
        return ip_address(text).packed
    except ValueError:
        return None


def _pair(tables: Tables, source: EndpointId, target: EndpointId, ip: bytes | None = None) -> tuple[End, End]:
    """Describe two endpoints using a common address family, or the family of ``ip`` if given."""
    common = {len(each) for each in tables.endpoints[source].ips} & {
        len(each) for each in tables.endpoints[target].ips
    }
    family = len(ip) if ip is not None else min(common, default=4)
    return end_of(tables, source, family), end_of(tables, target, family)


def end_of(tables: Tables, id_: EndpointId, family: int = 0) -> End:
    """Describe an endpoint as one end of a path.

    ``family`` is the length in bytes (4 or 16) of the address to use. By default, the first address is used.
    """
    endpoint = tables.endpoints[id_]
    ip = next(
        (each for each in endpoint.ips if len(each) == family), endpoint.ips[0] if endpoint.ips else b""
    )
    at = _host_end(tables, endpoint.host)
    return msgspec.structs.replace(
        at, name=endpoint.name or text_id(id_)[:8], ip=text_ip(ip) if ip else "", id=text_id(id_),
        mac=text_mac(endpoint.mac),
    )  # fmt: skip


def _host_end(tables: Tables, host: HostId) -> End:
    """Describe a host itself, rather than one of its endpoints, as one end of a path."""
    member, name = tables.members.get(host), tables.host_name(host)
    state = "forgotten" if host in tables.forgotten else "unknown" if member is None else str(member.state)
    return End(name, "", host=text_id(host), host_name=name, host_state=state)


# --- network isolation ----------------------------------------------------------------------------------


def _barred(tables: Tables, source: EndpointId, target: EndpointId) -> tuple[str, str] | None:
    """Return the reason and remedy if two endpoints are isolated from each other, or else None."""
    if same_container(tables, source.hex(), target.hex()):
        return None
    one, other = tables.endpoints[source], tables.endpoints[target]
    mine, theirs = (tables.networks.shown(each.network) or text_id(each.network) for each in (one, other))
    if one.network != other.network:
        what = f"{one.name} is on network {mine}, {other.name} on {theirs}: networks do not reach each other"
        return what, f"attach {one.name} to {theirs} too, or publish a port of {other.name}"
    network = tables.networks.get(one.network)
    if network is not None and isolates_ports(network):
        return f"network {mine} keeps its endpoints from each other (isolate-ports)", "use another network"
    return None


def _barred_outside(tables: Tables, source: EndpointId, ip: bytes) -> tuple[str, str] | None:
    """Return the reason and remedy if ``source`` cannot reach ``ip``, which is not an endpoint's."""
    endpoint = tables.endpoints[source]
    network = tables.networks.get(endpoint.network)
    name, address = tables.networks.shown(endpoint.network), ip_address(ip)
    if all(len(each) != len(ip) for each in endpoint.ips):
        what = f"{endpoint.name} has no IPv{address.version} address on network {name}"
        return what, f"attach {endpoint.name} to a network with an IPv{address.version} subnet"
    for subnet in network.subnets if network is not None else ():
        if address in ip_network(subnet.cidr) and str(address) != subnet.gateway and _is_ours(network):
            listing = shell.meshctl("endpoint", "ls", "--network", name)
            return unless_unheard(tables, f"no endpoint on {name} has the address {address}", listing)
    if network is not None and network.internal:
        what = f"network {name} is internal: nothing leaves it"
        return what, f"attach {endpoint.name} to another network too"
    return None


def _is_ours(network: Network | None) -> bool:
    """Return whether meshd assigns all of a network's addresses, unlike on a LAN with other machines."""
    return network is not None and network.driver in BRIDGED_DRIVERS


# --- querying the hosts ---------------------------------------------------------------------------------


async def _with_facts(cluster: Cluster, path: Path, item: Item | None, *, search: bool) -> Path:
    """Return the path with the evidence from both hosts. With ``search``, they also trace packets."""
    asked = evidence.Question(
        (path.source, path.target),
        "" if item is None else text_id(item.id),
        port=path.port,
        internal=item is not None and networks.facts(item).internal,
        udp=path.udp,
        translated=path.translated,
        upstream=path.upstream,
    )
    hosts = relay.Hosts(cluster, [end.host for end in asked.ends if end.host])
    facts = await ask_all(hosts, asked, cluster.entropy(WATCH_ID_BYTES).hex() if search else "")
    return msgspec.structs.replace(
        path, facts=facts, relayed=frozenset(hosts.through), connections_lost=hosts.connections_lost
    )


async def ask_all(hosts: relay.Hosts, asked: evidence.Question, watch: str) -> dict[str, Facts | Silence]:
    """Collect both hosts' evidence. If ``watch`` (a random id for this run) is set, also trace packets.

    Each query completes on both hosts before the next is sent, so that neither host misses a probe.
    """
    asked = msgspec.structs.replace(asked, watch=watch)
    if watch:
        await hosts.ask(evidence.BEGIN, asked, required=True)
    found = await hosts.ask(evidence.LOOK, asked, required=True)
    if watch:
        for host, seen in (await hosts.ask(evidence.END, asked)).items():
            found[host] = msgspec.structs.replace(found[host], seen=seen)
    questions = {host: evidence.with_marks(asked, host, facts.seen) for host, facts in found.items()}
    for host, survey in (await hosts.ask(evidence.EXAMINE, questions)).items():
        found[host] = msgspec.structs.replace(found[host], survey=survey)
    return {**found, **hosts.silent}
