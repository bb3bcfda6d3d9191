"""The API's JSON types for endpoints, and the functions that fill them in."""

import heapq
import io
import itertools
from collections.abc import Iterable, Iterator

import msgspec
import trio

from meshd.core.plan import publish
from meshd.core.plan.source_routing import Way, source_routes
from meshd.core.state import labels, readiness
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.readiness import Cause
from meshd.core.swim.members import State
from meshd.errors import NotFound
from meshd.features.dns.server import Resolver
from meshd.features.endpoints import interface
from meshd.features.endpoints.interface import PlumbShape
from meshd.features.endpoints.request import AttachedEndpoint
from meshd.features.networks import networks
from meshd.model import (
    ID_BYTES,
    Attachment,
    Endpoint,
    EndpointId,
    HostId,
    NetworkId,
    text_id,
    text_ip,
    text_mac,
)
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.singleflight import SingleFlightByKey

LISTED_AT_ONCE = 250  # endpoints encoded between yields to the event loop; a batch takes 2 ms
SORTED_AT_ONCE = 2000  # endpoints sorted before yielding
RUNTIME_ID_AT = 2  # position of ID in Attachment.owner, which starts with RUNTIME/NETWORK/ID


class EndpointShape(msgspec.Struct, frozen=True):
    """An endpoint: a container's interface on a network.

    ``host`` is a host's name, which need not be unique. ``state`` is "up", or "stale" if the host has failed
    or the device was deleted with its parent interface; ``why`` then gives the reason. ``readiness`` is
    "ready", "unhealthy" or "draining". ``readiness_reason`` explains the last two to people, and
    ``readiness_cause`` to programs. ``labels_pending`` is true until the container runtime has reported all
    of the endpoint's ``labels``.

    Only the endpoint's own host fills in the following fields. ``runtime`` is the runtime that created it,
    such as "docker", and is empty for meshctl. ``runtime_id`` is that runtime's id for it. ``allow`` lists
    the traffic that it may send beyond its network's defaults.
    """

    id: str
    network: str
    host: str
    name: str
    aliases: list[str]
    ips: list[str]
    mac: str
    ifname: str
    state: str
    published: list[str]
    host_id: str
    network_id: str
    why: str
    runtime: str
    runtime_id: str
    allow: list[str]
    labels: dict[str, str]
    labels_pending: bool
    readiness: str
    readiness_reason: str
    readiness_cause: Cause


class AttachedShape(EndpointShape, frozen=True):
    """The response to POST /v1/endpoints."""

    plumb: PlumbShape


class ReachedShape(msgspec.Struct, frozen=True):
    """The hosts that have not programmed a new endpoint.

    ``silent`` lists live hosts that did not acknowledge the endpoint in time. ``away`` lists suspect and
    failed hosts. The new endpoint cannot reach containers on those hosts until meshd runs there again.
    """

    silent: list[str]
    away: list[str]


class EndpointDescriber:
    """Describes endpoints. It caches host and network lookups, so create one per response."""

    def __init__(self, cluster: Cluster, resolver: Resolver) -> None:
        self._resolver = resolver
        self._cluster = cluster
        self._layouts: dict[NetworkId, AddressLayout] = {}
        self._networks: dict[NetworkId, tuple[str, str]] = {}  # each network's name, and its id as text
        # Cache of each host's name, its id as text, and the reason why its endpoints are stale, if any.
        self._hosts: dict[HostId, tuple[str, str, str]] = {}
        self._orphans = cluster.reconciler.orphans()

    def show(self, endpoint_id: EndpointId, endpoint: Endpoint) -> EndpointShape:
        """Describe one endpoint."""
        host, host_id, failed = self._hosts.get(endpoint.host) or self._host(endpoint.host)
        network, network_id = self._networks.get(endpoint.network) or self._network_name_and_id(
            endpoint.network
        )
        why = self._orphans.get(endpoint_id, failed)
        attachment = self._cluster.attachments.get(endpoint_id)
        runtime, runtime_id = ("", "") if attachment is None else _runtime_and_owner_id(attachment)
        return EndpointShape(
            text_id(endpoint_id),
            network,
            host,
            endpoint.name,
            list(endpoint.aliases),
            self._ips_with_prefix_length(endpoint),
            text_mac(endpoint.mac),
            endpoint.ifname,
            "stale" if why else "up",
            publish.display_ports(endpoint.published) if endpoint.published else [],
            host_id,
            network_id,
            why,
            runtime,
            runtime_id,
            [] if attachment is None else list(attachment.allow),
            labels.to_mapping(endpoint.labels) if endpoint.labels else {},
            endpoint.labels_pending,
            *readiness.overall_readiness(endpoint),
        )

    def order(self, endpoint_id: EndpointId, endpoint: Endpoint) -> bytes:
        """Return the sort key (network, name, id), as bytes because they compare faster than tuples."""
        network, _ = self._networks.get(endpoint.network) or self._network_name_and_id(endpoint.network)
        return f"{network}\0{endpoint.name}\0".encode() + endpoint_id

    def attached(self, found: AttachedEndpoint) -> AttachedShape:
        """Describe a local endpoint, with instructions for configuring its interface."""
        shown = msgspec.structs.asdict(self.show(found.id, found.endpoint))
        return AttachedShape(**shown, plumb=self._interface_config(found))

    def _host(self, host: HostId) -> tuple[str, str, str]:
        member = self._cluster.members.get(host)
        failed = member is not None and member.state == State.FAILED
        why = "its host has failed" if failed else ""
        found = self._hosts[host] = self._cluster.bare_name(host), text_id(host), why
        return found

    def _network_name_and_id(self, network: NetworkId) -> tuple[str, str]:
        id_ = text_id(network)
        found = self._networks[network] = self._cluster.networks.display_name(network) or id_, id_
        return found

    def _ips_with_prefix_length(self, endpoint: Endpoint) -> list[str]:
        """Return the addresses with their prefix lengths, or as /32 and /128 if the network is unknown."""
        layout = self._layouts.get(endpoint.network)
        if layout is None:
            try:
                item = networks.get_live_network(self._cluster, endpoint.network)
            except NotFound:
                return [f"{text_ip(ip)}/{len(ip) * 8}" for ip in endpoint.ips]
            layout = self._layouts[endpoint.network] = AddressLayout.of(item)
        return [f"{text_ip(ip)}/{layout.prefix_length_of(ip)}" for ip in endpoint.ips]

    def _interface_config(self, found: AttachedEndpoint) -> PlumbShape:
        body = networks.settings_from_record(found.network)
        endpoint = found.endpoint
        return PlumbShape(
            link=found.attachment.peer_if,
            ifname=found.attachment.ifname,
            mac=text_mac(endpoint.mac),
            mtu=networks.mtu(self._cluster, found.network),
            addresses=self._ips_with_prefix_length(endpoint),
            routes=[
                *interface.on_link_routes(body, endpoint, found.attachment.on_link or ()),
                *interface.default_routes(body, endpoint),
            ],
            ipv6=any(len(ip) > 4 for ip in endpoint.ips),
            existing=not found.created,
            warnings=list(found.warnings),
            ways=list(self._source_routes(found)),
            name_server=interface.name_server(body, endpoint),
            link_local=interface.link_local_address(body, endpoint),
        )

    def _source_routes(self, found: AttachedEndpoint) -> Iterator[Way]:
        """Yield the source routing for each address in a namespace, those of ``found`` first."""
        attachments = self._cluster.attachments
        attachment = found.attachment
        there = attachments.endpoints_in_namespace(attachment.boot_id, attachment.netns_cookie)
        ids = (found.id, *(other for other in there if other != found.id))
        endpoints = [each for id_ in ids if (each := self._cluster.endpoints.get(id_)) is not None]
        for endpoint in endpoints:
            if (network := self._cluster.networks.get(endpoint.network)) is not None:
                shared = sum(other.network == endpoint.network for other in endpoints) > 1
                gateways = interface.gateways_of(network, endpoint)
                yield from source_routes(
                    network, endpoint, gateways, self._resolver.redirected, shared=shared
                )


def _runtime_and_owner_id(attachment: Attachment) -> tuple[str, str]:
    """Return the runtime that created an endpoint, and the runtime's id for it (Attachment.owner)."""
    words = attachment.owner.split("/")
    return (words[0], words[RUNTIME_ID_AT]) if len(words) > RUNTIME_ID_AT else ("", "")


class EndpointFilter(msgspec.Struct, frozen=True, kw_only=True):
    """Selects endpoints for a listing. A field that is None matches every endpoint."""

    network: bytes | None = None
    hosts: frozenset[HostId] | None = None
    netns_cookie: int | None = None
    boot_id: str | None = None  # defaults to the current boot if ``netns_cookie`` is set

    def select(self, cluster: Cluster) -> Iterator[EndpointId]:
        """Yield the matching endpoints, using a lookup table where possible."""
        found: Iterable[EndpointId] = cluster.endpoints
        wanted_boot = self.boot_id
        if self.netns_cookie is not None and wanted_boot is None:
            wanted_boot = cluster.boot_id
        if wanted_boot is not None:
            found = (id_ for id_ in cluster.attachments if id_ in cluster.endpoints)
        elif self.network is not None:
            found = cluster.endpoints.on(self.network)
        if wanted_boot is None and self.hosts is None:
            yield from found
            return
        for endpoint_id in found:
            endpoint = cluster.endpoints[endpoint_id]
            attachment = cluster.attachments.get(endpoint_id)
            cookie, boot = (attachment.netns_cookie, attachment.boot_id) if attachment else (None, None)
            if (
                self.network in (None, endpoint.network)
                and (self.hosts is None or endpoint.host in self.hosts)
                and self.netns_cookie in (None, cookie)
                and wanted_boot in (None, boot)
            ):
                yield endpoint_id


class SharedEndpointListings(SingleFlightByKey[EndpointFilter, bytes]):
    """Lets concurrent requests with the same filter share one encoded list of endpoints."""


async def endpoints(cluster: Cluster, resolver: Resolver, wanted: EndpointFilter) -> bytes:
    """Return the endpoints as one line of JSON: a list sorted by network, name and id.

    There may be 100,000, so this yields to the event loop after every LISTED_AT_ONCE. Endpoints that are
    removed meanwhile are left out.
    """
    view = EndpointDescriber(cluster, resolver)
    there = cluster.endpoints
    runs: list[list[bytes]] = []
    for ids in _key_batches([*wanted.select(cluster)], SORTED_AT_ONCE):
        runs.append(sorted([view.order(id_, one) for id_ in ids if (one := there.get(id_)) is not None]))
        await trio.lowlevel.checkpoint()
    text = io.BytesIO()  # BytesIO, because getvalue() returns the large result without copying it
    text.write(b"[")
    for keys in _key_batches(heapq.merge(*runs), LISTED_AT_ONCE):
        ids = [key[-ID_BYTES:] for key in keys]
        if shown := [view.show(id_, one) for id_ in ids if (one := there.get(id_)) is not None]:
            text.write(b"," if text.tell() > 1 else b"")
            text.write(msgspec.json.encode(shown)[1:-1])
        await trio.lowlevel.checkpoint()
    text.write(b"]\n")
    return text.getvalue()


def _key_batches(keys: Iterable[bytes], size: int) -> Iterator[list[bytes]]:
    left = iter(keys)
    while some := [*itertools.islice(left, size)]:
        yield some
