"""Answers requests for the feeds. A container sees only its own networks, as it does in DNS."""

import contextlib
import time
from collections.abc import AsyncIterator, Collection

import msgspec
import trio

from meshd.errors import BadRequest, Forbidden, NotFound, Unavailable
from meshd.features.dns.server import Resolver
from meshd.features.feeds import prometheus
from meshd.features.feeds.traefik import HttpsHostNameClaims
from meshd.features.services.model.table import ServiceTable
from meshd.model import EndpointId, NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.http.errors import WrongMethod
from meshd.system.http.exchange import Request, Response

TARGETS_AT_ONCE = 200  # endpoints described before yielding to the event loop
# After building a document, a feed pauses for this many times the CPU time that it took. So a container that
# asks in a loop cannot take more than a fifth of a core.
REST = 4.0


class FeedRenderer:
    """Builds the document that a request asks for, from the cluster's current records."""

    def __init__(
        self, cluster: Cluster, resolver: Resolver, table: ServiceTable, host_names: HttpsHostNameClaims
    ) -> None:
        self._resolver = resolver
        self._cluster = cluster
        self._table = table
        self._host_names = host_names
        self._builders = {"traefik": self._render_traefik, "prometheus": self._render_prometheus}
        self._turns = {feed: trio.Lock() for feed in self._builders}
        self._next_at = dict.fromkeys(self._builders, float("-inf"))

    async def answer(self, source: str, request: Request) -> Response:
        """Answer a request from the address ``source``. Raises MeshdError."""
        cluster = self._cluster
        feed = request.path.removeprefix("/")
        client = self._resolver.directory.client(source)
        if client is None:
            raise Forbidden(
                f"{source} is neither this host nor one of its endpoints",
                "send the request through a meshd network",
            )
        if feed not in self._builders:
            raise NotFound("only /traefik and /prometheus are served here")
        if request.method not in ("GET", "HEAD"):
            raise WrongMethod("the feeds are read-only", ("GET", "HEAD"))
        if not getattr(cluster.settings.feeds, feed):
            raise NotFound(
                f"the feed for {feed} is off on this host",
                f"set [feeds] {feed} = true in meshd.toml, then run: meshctl reload",
            )
        # After an error, a reader keeps its last document. An incomplete one would remove working routes.
        if cluster.alarms.state_in_doubt and not cluster.node.in_sync(cluster.clock.now()):
            raise Unavailable("this host may have lost records", "see: meshctl status")
        networks = self._select_networks(client.networks, request.query)
        async with self._throttle_by_cpu_time(feed):
            return Response(200, await self._builders[feed](networks))

    def _select_networks(
        self, visible: Collection[NetworkId], query: dict[str, str]
    ) -> Collection[NetworkId]:
        if unknown := query.keys() - {"network"}:
            raise BadRequest(
                f"the parameter {min(unknown)[:80]!r} is unknown", "only network=NAME is allowed"
            )
        if (name := query.get("network")) is None:
            return frozenset(visible)
        if found := [id_ for id_ in visible if self._cluster.networks.display_name(id_) == name]:
            return found
        raise NotFound(f"the caller is on no network {name[:80]!r}")

    @contextlib.asynccontextmanager
    async def _throttle_by_cpu_time(self, feed: str) -> AsyncIterator[None]:
        async with self._turns[feed]:
            await trio.sleep_until(self._next_at[feed])
            before = time.thread_time()
            yield
            self._next_at[feed] = trio.current_time() + REST * (time.thread_time() - before)

    async def _render_traefik(self, networks: Collection[NetworkId]) -> bytes:
        return msgspec.json.encode(self._host_names.configuration(networks))

    async def _render_prometheus(self, networks: Collection[NetworkId]) -> bytes:
        endpoints = self._cluster.endpoints
        parts = list[bytes]()
        ids = [id_ for network in sorted(networks) for id_ in endpoints.on(network)]
        for start in range(0, len(ids), TARGETS_AT_ONCE):
            if groups := [
                self._prometheus_target_group(id_)
                for id_ in ids[start : start + TARGETS_AT_ONCE]
                if id_ in endpoints
            ]:
                parts += [b",", msgspec.json.encode(groups)[1:-1]]
            await trio.lowlevel.checkpoint()
        return b"".join([b"[", *parts[1:], b"]"])  # copy only once: 100,000 endpoints take about 50 MB

    def _prometheus_target_group(self, id_: EndpointId) -> prometheus.TargetGroup:
        cluster = self._cluster
        table = self._table
        endpoint = cluster.endpoints[id_]
        services = [table[service].name for service in table.services_with_backend(id_)]
        network = cluster.networks.display_name(endpoint.network) or ""
        return prometheus.endpoint_target_group(
            id_, endpoint, network, cluster.host_name(endpoint.host), services
        )
