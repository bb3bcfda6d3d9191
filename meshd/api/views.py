"""Converts the cluster's state to the API's JSON types (shapes.py)."""

import functools
import heapq
import io
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Set
from ipaddress import ip_address, ip_network

import msgspec
import trio

from meshd import __version__
from meshd.api import shapes
from meshd.bridges import bridges, keeper
from meshd.bridges.bridges import Found
from meshd.bridges.ports import Added
from meshd.endpoints.request import Attached
from meshd.errors import NotFound
from meshd.hosts.health import health
from meshd.model import (
    ID_BYTES,
    Attachment,
    Endpoint,
    EndpointId,
    HostId,
    Item,
    Network,
    NetworkId,
    text_id,
    text_ip,
    text_mac,
)
from meshd.networks import networks
from meshd.plan import publish
from meshd.plan.firewall import link_local
from meshd.plan.names import NAME_SERVERS
from meshd.plan.source_routing import Way, leads_out, ways
from meshd.runtime.cluster import Cluster
from meshd.state.addresses.layout import NETWORKS_KEPT, Layout
from meshd.state.networks.lan import LAN_DRIVERS, ROUTED_MODES, mode_of
from meshd.swim.members import Member, State
from meshd.wire.keys import RingKey, cluster_secret, format_key

LISTED_AT_ONCE = 250  # endpoints encoded before yielding to the event loop: 2 ms
SORTED_AT_ONCE = 2000  # endpoints sorted before yielding
LEFT_SHOWN_S = 60.0  # how long a host that left stays listed, so that users can see it leave
RUNTIME_ID_AT = 2  # position of the id in Attachment.owner, which starts with RUNTIME/NETWORK/ID


def member(cluster: Cluster, found: Member, away: Set[HostId]) -> shapes.MemberShape:
    """Describe one member. ``away`` holds the hosts that have left or were forgotten."""
    now, mine = cluster.now(), found.id == cluster.me
    seen = 0.0 if mine else None if found.last_seen is None else round(max(0.0, now - found.last_seen), 3)
    return shapes.MemberShape(
        id=text_id(found.id),
        name=found.facts.name,
        address=found.address.host,
        port=found.facts.port,
        state=str(found.state),
        incarnation=found.incarnation,
        is_self=mine,
        degraded=found.degraded,
        restarting=found.restarting(now),
        rtt_ms=None if found.rtt_s is None else round(found.rtt_s * 1000, 3),
        version=found.facts.software,
        last_seen_s=seen,
        path_mtu=path.mtu if (path := cluster.paths.get(found.id)) is not None else None,
        forgotten=found.id in cluster.forgotten,
        gone=found.id in cluster.forgotten
        or (found.id in away and (found.last_seen is None or now - found.last_seen > LEFT_SHOWN_S)),
        expelled=found.id in cluster.node.authority.expelled,
        admitted=found.id not in cluster.store.shut_out,
        draining=(facts := cluster.hosts.get(found.id)) is not None and facts.draining,
    )


def members(cluster: Cluster, *, gone: bool = True) -> list[shapes.MemberShape]:
    """List the members by name, then id. Hosts that are gone are included only with ``gone``."""
    ordered = sorted(cluster.members.values(), key=lambda m: (m.facts.name, m.id))
    away = cluster.gone()
    shown = [member(cluster, found, away) for found in ordered]
    return [each for each in shown if gone or not each.gone]


def status(cluster: Cluster) -> shapes.StatusShape:
    """Summarise this host, the cluster and the kernel."""
    me = cluster.members[cluster.me]
    states = Counter(found.state for found in cluster.members.values())
    counts = cluster.reconciler.counts()
    missing, stale = counts["missing"], counts["stale"]
    figures = cluster.figures()
    return shapes.StatusShape(
        ready=cluster.ready,
        host=shapes.HostShape(text_id(cluster.me), me.facts.name, me.address.host, cluster.draining),
        cluster=shapes.ClusterShape(text_id(cluster.cluster_id), *(states[state] for state in State)),
        digest=cluster.store.digest.hex(),
        networks=networks.count(cluster),
        endpoints=len(cluster.endpoints),
        kernel=shapes.KernelShape(not missing and not stale, missing, stale),
        keys=shapes.KeysShape(cluster.primary_key()[0]),
        health=health(cluster),
        version=__version__,
        loop=shapes.LoopShape(round(figures.lag_s * 1000, 3), round(figures.lag_worst_s * 1000, 3)),
        offload=_offload(cluster),
        encryption=cluster.reconciler.tunnel_by(),
    )


def _offload(cluster: Cluster) -> list[shapes.OffloadShape]:
    devices, result, detail = cluster.checksums()
    where = {True: "card", False: "kernel"}
    return [
        shapes.OffloadShape(one.name, one.driver, where[one.computes], [*one.active], result, detail)
        for one in devices
    ]


def all_networks(cluster: Cluster) -> list[shapes.NetworkShape]:
    """List all networks: ``none`` and ``host`` first, then the rest by name."""
    fixed = [shapes.NetworkShape(*_unmanaged(name)) for name in networks.UNMANAGED]
    found = [shapes.NetworkShape(*_network(cluster, item)) for item in networks.live(cluster)]
    return fixed + sorted(found, key=lambda shape: shape.name)


def named_network(cluster: Cluster, name_or_id: str) -> shapes.NetworkDetail:
    """Describe a network in detail, given its name or id. Raises NotFound, Conflict."""
    if name_or_id in networks.UNMANAGED:
        return shapes.NetworkDetail(*_unmanaged(name_or_id))
    return network(cluster, networks.resolve(cluster, name_or_id))


def network(cluster: Cluster, item: Item) -> shapes.NetworkDetail:
    """Describe a network in detail."""
    body = networks.facts(item)
    gone = cluster.gone()
    blocks = [
        shapes.BlockShape(
            found.block, None if found.owner is None else cluster.host_name(found.owner), found.free
        )
        for found in networks.blocks(cluster, item)
    ]
    return shapes.NetworkDetail(
        *_network(cluster, item),
        creator=cluster.host_name(body.creator),
        created=body.created_ms / 1000,
        ip_range=list(body.ip_range),
        exclude=list(body.exclude),
        options=dict(body.options),
        labels=dict(body.labels),
        blocks=blocks,
        host_access=body.host_access,
        broadcast=body.broadcast,
        heirs=[cluster.host_name(host) for host in cluster.grants.successors(item.id) if host not in gone],
    )


NetworkFields = tuple[str, str, str, str, int, list[str], list[str], int, bool, int, str]


def _unmanaged(name: str) -> NetworkFields:
    """Return the fields of shapes.NetworkShape for ``none`` or ``host``."""
    return (name, "", name, "host", 0, [], [], 0, name == "none", 0, "up")


def _network(cluster: Cluster, item: Item) -> NetworkFields:
    """Return the fields of shapes.NetworkShape, in order."""
    body = networks.facts(item)
    return (
        cluster.networks.shown(item.id) or body.name,
        text_id(item.id),
        body.driver,
        "host" if networks.is_local(item) else "global",
        body.vni,
        [subnet.cidr for subnet in body.subnets],
        [subnet.gateway for subnet in body.subnets],
        networks.mtu(cluster, item),
        body.internal,
        cluster.endpoints.users(item.id).total(),
        "removing" if body.removing else "up",
    )


class EndpointView:
    """Describes endpoints. It caches host and network lookups, so create one per response."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._layouts: dict[NetworkId, Layout] = {}  # filled on demand
        self._networks: dict[NetworkId, tuple[str, str]] = {}  # name, id
        self._hosts: dict[HostId, tuple[str, str, str]] = {}  # name, id, why its endpoints are stale
        self._orphans = cluster.reconciler.orphans()

    def show(self, endpoint_id: EndpointId, endpoint: Endpoint) -> shapes.EndpointShape:
        """Describe one endpoint."""
        return shapes.EndpointShape(*self._fields(endpoint_id, endpoint))

    def order(self, endpoint_id: EndpointId, endpoint: Endpoint) -> bytes:
        """Return the sort key (network, name, id), as bytes because they compare faster than tuples."""
        network, _ = self._networks.get(endpoint.network) or self._network(endpoint.network)
        return f"{network}\0{endpoint.name}\0".encode() + endpoint_id

    def attached(self, found: Attached) -> shapes.AttachedShape:
        """Describe a local endpoint, with instructions for configuring its interface."""
        return shapes.AttachedShape(*self._fields(found.id, found.endpoint), plumb=self._plumb(found))

    def _fields(
        self, endpoint_id: EndpointId, endpoint: Endpoint
    ) -> tuple[
        str, str, str, str, list[str], list[str], str, str, str, list[str], str, str, str, str, str, list[str]
    ]:
        """Return the fields of shapes.EndpointShape, in order."""
        host, host_id, failed = self._hosts.get(endpoint.host) or self._host(endpoint.host)
        network, network_id = self._networks.get(endpoint.network) or self._network(endpoint.network)
        why = self._orphans.get(endpoint_id, failed)
        attachment = self._cluster.attachments.get(endpoint_id)
        return (
            text_id(endpoint_id),
            network,
            host,
            endpoint.name,
            list(endpoint.aliases),
            self._ips(endpoint),
            text_mac(endpoint.mac),
            endpoint.ifname,
            "stale" if why else "up",
            publish.shown(endpoint.published) if endpoint.published else [],
            host_id,
            network_id,
            why,
            *(("", "") if attachment is None else _runtime(attachment)),
            [] if attachment is None else list(attachment.allow),
        )

    def _host(self, host: HostId) -> tuple[str, str, str]:
        member = self._cluster.members.get(host)
        failed = member is not None and member.state == State.FAILED
        why = "its host is failed" if failed else ""
        found = self._hosts[host] = self._cluster.bare_name(host), text_id(host), why
        return found

    def _network(self, network: NetworkId) -> tuple[str, str]:
        id_ = text_id(network)
        found = self._networks[network] = self._cluster.networks.shown(network) or id_, id_
        return found

    def _ips(self, endpoint: Endpoint) -> list[str]:
        """Return the addresses with their prefix lengths, or as /32 and /128 if the network is unknown."""
        layout = self._layouts.get(endpoint.network)
        if layout is None:
            try:
                item = networks.by_id(self._cluster, endpoint.network)
            except NotFound:
                return [f"{text_ip(ip)}/{len(ip) * 8}" for ip in endpoint.ips]
            layout = self._layouts[endpoint.network] = Layout.of(item)
        return [f"{text_ip(ip)}/{layout.length_of(ip)}" for ip in endpoint.ips]

    def _plumb(self, found: Attached) -> shapes.PlumbShape:
        """Return the instructions for configuring the interface."""
        body = networks.facts(found.network)
        return shapes.PlumbShape(
            link=found.attachment.peer_if,
            ifname=found.attachment.ifname,
            mac=text_mac(found.endpoint.mac),
            mtu=networks.mtu(self._cluster, found.network),
            addresses=self._ips(found.endpoint),
            routes=[*routes_inside(body, found.endpoint), *default_routes(body, found.endpoint)],
            ipv6=any(len(ip) > 4 for ip in found.endpoint.ips),
            existing=not found.created,
            warnings=list(found.warnings),
            ways=list(self._ways(found)),
            name_server=name_server(body, found.endpoint),
            link_local=_link_local(body, found.endpoint),
        )

    def _ways(self, found: Attached) -> Iterator[Way]:
        """Yield the source routing for every address in the endpoint's namespace, its own first."""
        attachments, attachment = self._cluster.attachments, found.attachment
        there = attachments.within(attachment.boot_id, attachment.netns_cookie)
        ids = (found.id, *(other for other in there if other != found.id))
        endpoints = [each for id_ in ids if (each := self._cluster.endpoints.get(id_)) is not None]
        for endpoint in endpoints:
            if (network := self._cluster.networks.get(endpoint.network)) is not None:
                shared = sum(other.network == endpoint.network for other in endpoints) > 1
                gateways = _gateways(network, endpoint)
                yield from ways(network, endpoint, gateways, self._cluster.dns.redirected, shared=shared)


def _runtime(attachment: Attachment) -> tuple[str, str]:
    """Return the runtime that created an endpoint, and the runtime's id for it (Attachment.owner)."""
    words = attachment.owner.split("/")
    return (words[0], words[RUNTIME_ID_AT]) if len(words) > RUNTIME_ID_AT else ("", "")


_prefix = functools.lru_cache(NETWORKS_KEPT)(ip_network)


def routes_inside(network: Network, endpoint: Endpoint) -> list[shapes.RouteShape]:
    """Return the on-link routes: to the network's other subnets, and to the name server.

    The name server needs a route only if the network provides no default route.
    """
    of = [_prefix(subnet.cidr) for subnet in network.subnets]
    if network.driver not in LAN_DRIVERS and not leads_out(network):
        of += map(_prefix, NAME_SERVERS)
    mine = [ip_address(ip) for ip in endpoint.ips]
    served = {ip.version for ip in mine}
    return [
        shapes.RouteShape(str(prefix), None)
        for prefix in of
        if prefix.version in served and not any(ip in prefix for ip in mine)
    ]


def default_routes(network: Network, endpoint: Endpoint) -> list[shapes.RouteShape]:
    """Return the default routes through a network, or none if it has default-route=no."""
    return _outward(network, endpoint) if leads_out(network) else []


def name_server(network: Network, endpoint: Endpoint) -> str:
    """Return the name server to configure in the container, or "" if it can reach the site's resolvers.

    Those are usually IPv4 only.
    """
    v4, v6 = NAME_SERVERS
    has_v4 = any(len(ip) == 4 for ip in endpoint.ips)
    if network.driver in LAN_DRIVERS or (has_v4 and leads_out(network)):
        return ""
    return v4 if has_v4 else v6


def _link_local(network: Network, endpoint: Endpoint) -> str:
    """Return the link-local address to configure, or "" for none.

    Devices on a LAN may share a MAC, so the kernel picks theirs.
    """
    if network.driver in LAN_DRIVERS or all(len(ip) == 4 for ip in endpoint.ips):
        return ""
    return f"{text_ip(link_local(endpoint.mac))}/64"


def _outward(network: Network, endpoint: Endpoint) -> list[shapes.RouteShape]:
    """Return the default routes that a network could provide. In modes without ARP they have no gateway."""
    if network.internal:
        return []
    if network.driver in LAN_DRIVERS and mode_of(network) in ROUTED_MODES:
        families = {":" in subnet.cidr for subnet in network.subnets}
        return [shapes.RouteShape("::/0" if v6 else "0.0.0.0/0", None) for v6 in sorted(families)]
    mine = [ip_address(ip) for ip in endpoint.ips]
    return [
        shapes.RouteShape("default", subnet.gateway)
        for subnet in network.subnets
        if any(ip in _prefix(subnet.cidr) for ip in mine)
    ]


def _gateways(network: Network, endpoint: Endpoint) -> Iterator[tuple[int, str | None]]:
    """Yield the gateways of a network, each with its family."""
    for route in _outward(network, endpoint):
        yield 6 if ":" in (route.via or route.dst) else 4, route.via


class EndpointFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects endpoints for a listing. A field that is None matches every endpoint."""

    network: bytes | None = None
    hosts: frozenset[HostId] | None = None
    netns_cookie: int | None = None
    boot_id: str | None = None  # defaults to the current boot if ``netns_cookie`` is set

    def select(self, cluster: Cluster) -> Iterator[EndpointId]:
        """Yield the matching endpoints, using an index where possible."""
        found: Iterable[EndpointId] = cluster.endpoints
        wanted_boot = self.boot_id
        if self.netns_cookie is not None and wanted_boot is None:
            wanted_boot = cluster.boot_id
        if wanted_boot is not None:
            found = (id_ for id_ in cluster.attachments if id_ in cluster.endpoints)
        elif self.network is not None:
            found = cluster.endpoints.on(self.network)
        if wanted_boot is None and self.hosts is None:
            yield from found  # no further filter to apply
            return
        for endpoint_id in found:
            endpoint, attachment = cluster.endpoints[endpoint_id], cluster.attachments.get(endpoint_id)
            cookie, boot = (attachment.netns_cookie, attachment.boot_id) if attachment else (None, None)
            if (
                self.network in (None, endpoint.network)
                and (self.hosts is None or endpoint.host in self.hosts)
                and self.netns_cookie in (None, cookie)
                and wanted_boot in (None, boot)
            ):
                yield endpoint_id


async def endpoints(cluster: Cluster, wanted: EndpointFilter) -> bytes:
    """Return the endpoints as one line of JSON: a list sorted by network, name and id.

    There may be 100,000, so this yields to the event loop after every LISTED_AT_ONCE. Endpoints that are
    removed meanwhile are left out.
    """
    view, there = EndpointView(cluster), cluster.endpoints
    runs: list[list[bytes]] = []
    for ids in _slices([*wanted.select(cluster)], SORTED_AT_ONCE):
        runs.append(sorted([view.order(id_, one) for id_ in ids if (one := there.get(id_)) is not None]))
        await trio.lowlevel.checkpoint()
    text = io.BytesIO()  # returns its buffer without copying
    text.write(b"[")
    for keys in _slices(heapq.merge(*runs), LISTED_AT_ONCE):
        ids = [key[-ID_BYTES:] for key in keys]
        if shown := [view.show(id_, one) for id_ in ids if (one := there.get(id_)) is not None]:
            text.write(b"," if text.tell() > 1 else b"")
            text.write(msgspec.json.encode(shown)[1:-1])
        await trio.lowlevel.checkpoint()
    text.write(b"]\n")
    return text.getvalue()


def _slices(keys: Iterable[bytes], size: int) -> Iterator[list[bytes]]:
    left = iter(keys)
    while some := [*itertools.islice(left, size)]:
        yield some


def records(cluster: Cluster) -> list[shapes.RecordShape]:
    """List the static DNS records."""
    return [record(cluster, name) for name in sorted(cluster.records)]


def record(cluster: Cluster, name: str) -> shapes.RecordShape:
    """Describe one static DNS record."""
    return shapes.RecordShape(name, sorted(map(text_ip, cluster.records.get(name, ()))))


def bridge(cluster: Cluster, found: Found) -> shapes.BridgeShape:
    """Describe a LAN bridge."""
    card = found.card
    return shapes.BridgeShape(
        name=found.bridge.name,
        id=text_id(found.id),
        state="missing" if card.missing else "up" if card.up else "down",
        mac=text_mac(card.mac or found.bridge.mac),
        mtu=card.mtu,
        ports=[
            shapes.BridgePortShape(port.name, *bridges.port_state(cluster, found, port))
            for port in found.bridge.ports
        ],
        others=list(found.others),
        created=found.bridge.created_ms / 1000,
    )


def port_added(cluster: Cluster, added: Added) -> shapes.BridgePortAdded:
    """Describe a bridge to which a port was just added."""
    shown = msgspec.structs.asdict(bridge(cluster, added.found))
    return shapes.BridgePortAdded(**shown, warnings=list(added.warnings))


async def diff(cluster: Cluster) -> shapes.DiffShape:
    """Compare the desired state with the kernel, including missing bridge ports. Raises KernelError."""
    found = await cluster.reconciler.diff()
    findings = {**found, "missing": [*found["missing"], *await keeper.findings(cluster)]}
    return shapes.DiffShape(not findings["missing"] and not findings["stale"], **findings)


def token(cluster: Cluster) -> shapes.TokenShape:
    """Return the contents of the shared join token, which is a secret."""
    seeds = [str(address) for address in cluster.seeds()]
    key = cluster.node.ring.key  # the newest key; an older one that is still used for sending admits no host
    secret = "" if cluster_secret(key) == cluster.secret else cluster.secret.hex()
    v6, former = list(cluster.settings.pools.v6), [each.hex() for each in cluster.former_operators]
    return shapes.TokenShape(seeds, format_key(key), v6, cluster.operator.hex(), secret, former)


def invitation(cluster: Cluster, key: RingKey) -> shapes.TokenShape:
    """Return the contents of a secret invitation token. Only this host knows it, so it is the only seed."""
    shown = token(cluster)
    return msgspec.structs.replace(
        shown, seeds=shown.seeds[:1], key=format_key(key), secret=cluster.secret.hex()
    )
