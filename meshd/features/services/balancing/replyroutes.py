"""Makes a published service's backends reply through the service's network.

A backend sees an outside client's own address, so its replies follow its default route. If that belongs to
another network, they are dropped as forged. `meshctl attach` and CNI set up source routing when they attach a
container (plan/source_routing.py). A Docker driver cannot, so the rules are added here, once the container is
a backend. They stay until it stops, because open connections need them.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

import trio
from msgspec.structs import replace

from meshd.alarms import AlarmKind
from meshd.core.plan import portranges
from meshd.core.plan.source_routing import Way, has_default_route, source_routes
from meshd.features.endpoints.interface import gateways_of
from meshd.features.services.model.table import ServiceTable
from meshd.model import EndpointId, text_first
from meshd.system.agent.cluster import Cluster

NO_REPLY_ROUTE = AlarmKind("reply-route", check="services")
RETRY_S = 2.0
PATIENCE_S = 15.0  # a container that is stopping, or a restart of the helper, raises no alarm

Install = Callable[[str, list[Way]], Awaitable[str]]
"""Adds source routing to the namespace at a path. Returns an error message, or "" on success."""


@dataclass
class _SecondaryInterface:
    """An endpoint that may not have its container's default route."""

    namespace: str
    installed: list[Way] = field(default_factory=list)
    failing_since: float = math.inf


class ReplyRoutes:
    """Adds source routing to the local containers that need it, and reports those where that fails."""

    def __init__(self, cluster: Cluster, table: ServiceTable, install: Install) -> None:
        self._cluster = cluster
        self._table = table
        self._install = install
        self._interfaces: dict[EndpointId, _SecondaryInterface] = {}
        self._changed = trio.Event()
        table.listeners.append(lambda _: self._changed.set())

    def container_changed(self, endpoints: Iterable[EndpointId], namespace: str, networks: int) -> None:
        """Note that a container's default route may have moved. ``networks`` counts other drivers' too."""
        for id_ in endpoints:
            self._interfaces.pop(id_, None)
            endpoint = self._cluster.endpoints.get(id_)
            network = self._cluster.networks.get(endpoint.network) if endpoint else None
            if network is not None and (networks > 1 or not has_default_route(network)):
                self._interfaces[id_] = _SecondaryInterface(namespace)
        self._changed.set()

    async def run(self) -> None:
        """Follow the containers and services until cancelled."""
        while True:
            self._changed = trio.Event()
            done = await self._apply()
            with trio.move_on_after(math.inf if done else RETRY_S):
                await self._changed.wait()

    async def _apply(self) -> bool:
        """Install the missing rules, and update the alarm. Return False if anything must be tried again."""
        done = True
        errors = {}
        for id_, interface in [*self._interfaces.items()]:
            if (endpoint := self._cluster.endpoints.get(id_)) is None:
                self._interfaces.pop(id_, None)
            elif (ways := self._source_routes(id_)) and ways != interface.installed:
                if error := await self._install(interface.namespace, ways):
                    done = False
                    interface.failing_since = min(interface.failing_since, trio.current_time())
                    if trio.current_time() - interface.failing_since >= PATIENCE_S:
                        errors[endpoint.name] = error
                else:
                    interface.installed, interface.failing_since = ways, math.inf
        alarm = NO_REPLY_ROUTE(
            f"published services may get no replies from {text_first(sorted(errors))}, "
            "whose default route may use another network: "
            f"meshd cannot add routing rules there ({min(errors.values(), default='')})",
            "see journalctl -u 'meshd-docker-names*', and run",
            remedy="systemctl restart meshd-docker-names.socket",
        )
        self._cluster.alarms.update(NO_REPLY_ROUTE, alarm if errors else None)
        return done

    def _source_routes(self, id_: EndpointId) -> list[Way]:
        """Return an endpoint's source routing, or [] if no published service selects it."""
        ports = [
            each
            for service in (self._table[selecting] for selecting in self._table.services_with_backend(id_))
            for published in portranges.parse_skipping_unknown(service.published)
            for each in portranges.map_to_backend_ports(
                published, portranges.parse_skipping_unknown(service.ports)
            )
        ]
        if not ports:
            return []
        endpoint = self._cluster.endpoints[id_]
        network = self._cluster.networks[endpoint.network]
        udp = [(each.target, each.target + each.size - 1) for each in ports if each.protocol == "udp"]
        # The routing table's number comes from the interface's name, which Docker does not reveal.
        named = replace(endpoint, ifname=network.name)
        return [*source_routes(network, named, gateways_of(network, endpoint), udp_ports=udp)]
