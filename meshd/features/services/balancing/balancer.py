"""Keeps the nftables set elements for load balancing in step with services and their backends. No I/O.

``refresh`` recomputes one service. The ruleset compares its new and old elements, and writes the difference.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import contextmanager

from meshd.core.plan import portranges
from meshd.core.plan.elements import Elements
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.routing import RouteSet
from meshd.core.plan.service_devices import PublishedPortClaim, ServiceIndex
from meshd.core.state.endpoints import EndpointIndex
from meshd.core.state.indexed import discard_nested, pop_nested
from meshd.core.state.readiness import Flows
from meshd.features.services.balancing import elements, flows, internalroutes, pools, resets, rules
from meshd.features.services.balancing.publishing import PublishedPorts
from meshd.features.services.balancing.returnpath import ReturnPaths
from meshd.features.services.model.table import Backend, ServiceId, ServiceTable
from meshd.model import Attachment, Endpoint, EndpointId, HostId, Network, NetworkId, Service, Withheld


class Balancer:
    """The desired state of this host's load balancing."""

    def __init__(
        self,
        me: HostId,
        table: ServiceTable,
        served: ServiceIndex,
        networks: Mapping[NetworkId, Network],
        endpoints: EndpointIndex,
    ) -> None:
        self._me = me
        self._table = table
        self._served = served
        self._networks = networks
        self._endpoints = endpoints
        self.rules = rules.services(me, self._prepare_attach)
        self.published = rules.published_reply_ruleset()
        self.return_paths = ReturnPaths(self.published, networks)
        self.rulesets = (self.rules, self.published)
        self._internal_routes = RouteSet(internalroutes.is_internal_routing_rule)
        self.route_sets = (self._internal_routes, self.return_paths.routes)
        self.publishing = PublishedPorts(me, self.rules, served)
        self.stale_flows = flows.StaleUdpFlowTracker()
        self.ending = resets.PendingResets()
        self._verdicts: dict[ServiceId, dict[bytes, Flows]] = {}
        self.gone: set[bytes] = set()
        """The addresses of detached remote backends, whose conntrack entries have yet to be deleted."""
        self.gone_guests: dict[bytes, float] = {}
        """The addresses of detached guests, and when each joins ``gone``. The data plane sets that time."""
        self.drained: set[tuple[ServiceId, bytes]] = set()
        """The addresses of the draining backends whose flows have just begun to move, with their services."""
        # Each service's present and former backends. If a service's selector no longer matches an endpoint,
        # the endpoint stays here until it is detached, so that its open connections keep working.
        self._routed: dict[ServiceId, dict[EndpointId, Endpoint]] = {}
        self._routed_for: dict[EndpointId, set[ServiceId]] = {}
        self._udp: dict[tuple[ServiceId, bool], flows.Targets] = {}  # the flag is true for published ports
        self._own: dict[NetworkId, EndpointId] = {}  # the endpoints of this host itself
        self._hosts: Collection[HostId] = ()
        self._entry_hosts: Set[HostId] = frozenset()  # the hosts that may forward clients to local backends

    def refresh(self, id_: ServiceId) -> None:
        """Recompute a service's nftables set elements, after a change to the service or its backends."""
        before = self._served.services.get(id_)
        service = self._table.get(id_)
        if before is not service:
            self._replace(id_, before, service)
        backends = self._backends(id_)
        if service is None:
            self.rules.put(id_, {})
            self._internal_routes.put(id_, ())
            self._record_udp_targets((id_, False), {})
            self._verdicts.pop(id_, None)
        else:
            self._put_service_elements(id_, service, backends)
        self._update_published_ports(id_, backends)

    def schedule_flow_cleanup(self, id_: ServiceId) -> None:
        """Have the next cleanup examine all flows of a service, although its backends have not changed."""
        if verdicts := self._verdicts.get(id_):
            self.ending.note(self._served.services[id_], dict.fromkeys(verdicts, Flows.KEEP), verdicts)
        for published in (False, True):
            self.stale_flows.note({}, self._udp.get((id_, published), {}))

    def take_removed_backend_ips(self) -> frozenset[bytes]:
        """Empty ``gone``, and return those of its addresses that no other backend has.

        A running container's rebuilt record can arrive before the tombstone of its former one.
        """
        gone = self.gone
        self.gone = set()
        return frozenset(gone.difference(*self._verdicts.values()) if gone else ())

    def forward_free_ports(self, taken: Mapping[PublishedPortClaim, Set[int]]) -> None:
        """Forward the published ports that have been found free. ``taken`` has those that are not."""
        for id_ in self.publishing.checked(taken):
            self._update_published_ports(id_, self._backends(id_))

    def _backends(self, id_: ServiceId) -> list[Backend]:
        return self._table.backends(id_) if id_ in self._table else []

    def _update_published_ports(self, id_: ServiceId, backends: list[Backend]) -> None:
        self.publishing.balance(id_, backends)
        service = self._served.services.get(id_)
        ports = self.publishing.forwarded(id_)
        self._record_udp_targets(
            (id_, True), flows.udp_backends_by_port(service, ports, backends, host=True) if service else {}
        )

    def endpoint_changed(self, id_: EndpointId, before: Endpoint | None) -> None:
        """Handle an added, changed or removed endpoint.

        The caller must also call ``refresh`` for each service that has, or had, the endpoint as a backend.
        """
        after = self._endpoints.get(id_)
        if (before is not None and before.host == self._me) or (after is not None and after.host == self._me):
            own = {*self._own}
            self._put_local_endpoint(id_, after)
            for network in own ^ self._own.keys():
                self._follow_host_endpoint(network)
        if (
            id_ in self._routed_for
            and before is not None
            and _backend_fields(before) != _backend_fields(after)
        ):
            for service in list(self._routed_for[id_]):
                self._unroute_backend(service, id_)
            if kind_of(before) is EndpointKind.GUEST:
                self.gone_guests |= dict.fromkeys(before.ips, math.inf)
            elif before.host != self._me:  # the reconciler already clears conntrack for local endpoints
                self.gone.update(before.ips)
        for ip in after.ips if after is not None else ():
            self.gone.discard(ip)
            self.gone_guests.pop(ip, None)

    def _follow_host_endpoint(self, network: NetworkId) -> None:
        """Update the elements that depend on whether this host has an endpoint of its own on a network."""
        for local in self._endpoints.at(network, self._me):
            self._put_local_endpoint(local, self._endpoints[local])
        for id_, service in self._table.on(network).items():
            if self._served.services.get(id_) is service:  # otherwise a refresh is due anyway
                self._put_service_elements(id_, service, self._backends(id_))

    def set_hosts(self, hosts: Collection[HostId]) -> None:
        """Set the cluster's hosts, any of which may forward a client to a published service."""
        self._hosts = hosts
        others = {*hosts} - {self._me} if self.return_paths.backends else frozenset()
        if others != self._entry_hosts:
            self._entry_hosts = others
            in_rules, in_published = elements.entry_host_elements(self.rules, self.published, others)
            self.rules.put("hosts", in_rules)
            self.published.put("hosts", in_published)

    def withhold(self, record: Withheld) -> None:
        """Recompute the published ports after a change to this host's WITHHELD record."""
        self._served.withheld = record
        for id_, service in [*self._served.services.items()]:
            if service.published:
                self._replace_claims(id_, service)
                self._update_published_ports(id_, self._backends(id_))

    def _replace_claims(self, id_: ServiceId, service: Service | None) -> None:
        before = self._served.claims(id_)
        self._served.put(id_, service)
        for rival in self.publishing.replace(id_, before):
            self._update_published_ports(rival, self._backends(rival))

    def _replace(self, id_: ServiceId, before: Service | None, service: Service | None) -> None:
        known = service or before
        if known is None:
            return
        was_served = known.network in self._served.networks
        self._replace_claims(id_, service)
        if was_served != (known.network in self._served.networks):
            for local in self._endpoints.at(known.network, self._me):
                self._put_local_endpoint(local, self._endpoints[local])
        self.rules.put(
            ("ports", id_), pools.port_translation_elements(self.rules, service) if service else {}
        )
        for endpoint_id, endpoint in list(self._routed.get(id_, {}).items()):
            if service is None:
                self._unroute_backend(id_, endpoint_id)
            else:
                self._route_backend(id_, service, endpoint_id, endpoint)

    def _put_service_elements(self, id_: ServiceId, service: Service, backends: list[Backend]) -> None:
        network = self._networks[service.network]
        self._internal_routes.put(
            id_, internalroutes.hairpin_routing_rules(service.network) if network.internal else ()
        )
        found = elements.service_elements(
            self.rules, service, network, backends, has_host=service.network in self._own
        )
        self.rules.put(id_, found | pools.service_pool_elements(self.rules, service, backends))
        for backend in backends:
            if backend.id not in self._routed.get(id_, ()):
                self._route_backend(id_, service, backend.id, backend.endpoint)
        ports = portranges.parse_skipping_unknown(service.ports)
        self._record_udp_targets(
            (id_, False), flows.udp_backends_by_port(service, ports, backends, host=False)
        )
        before = self._verdicts.get(id_, {})
        self._verdicts[id_] = resets.connection_actions(backends)
        self.ending.note(service, before, self._verdicts[id_])
        for each in backends:
            if each.state == "draining" and each.flows is Flows.MOVE:
                self.drained.update((id_, ip) for ip in each.endpoint.ips if before.get(ip) is Flows.KEEP)

    def _route_backend(
        self, id_: ServiceId, service: Service, endpoint_id: EndpointId, endpoint: Endpoint
    ) -> None:
        self._routed.setdefault(id_, {})[endpoint_id] = endpoint
        self._routed_for.setdefault(endpoint_id, set()).add(id_)
        self.rules.put((id_, endpoint_id), elements.backend_elements(self.rules, service, endpoint, self._me))
        returns = service.published and endpoint.host == self._me and self._is_overlay(service.network)
        hops = elements.reply_next_hop_elements(self.published, service, endpoint) if returns else {}
        self._put_next_hops(endpoint.network, (id_, endpoint_id), hops)

    def _unroute_backend(self, id_: ServiceId, endpoint_id: EndpointId) -> None:
        endpoint = pop_nested(self._routed, id_, endpoint_id)
        discard_nested(self._routed_for, endpoint_id, id_)
        self.rules.put((id_, endpoint_id), {})
        self._put_next_hops(endpoint.network, (id_, endpoint_id), {})

    def _put_next_hops(self, network: NetworkId, owner: tuple[ServiceId, EndpointId], hops: Elements) -> None:
        """Return a local backend's replies through the host that the client called, if it has ``hops``."""
        self.published.put(owner, hops)
        before = bool(self.return_paths.backends)
        self.return_paths.put(network, owner, needed=bool(hops))
        if before != bool(self.return_paths.backends):
            self.set_hosts(self._hosts)

    def _put_local_endpoint(self, id_: EndpointId, endpoint: Endpoint | None) -> None:
        if endpoint is not None and endpoint.host == self._me and endpoint.network in self._served.networks:
            network = endpoint.network
            changed = {id_: endpoint}
            if kind_of(endpoint) is EndpointKind.HOST:
                self._own[network] = id_
                changed = {
                    each: self._endpoints[each] for each in self._endpoints.at(network, self._me)
                } | changed
            for each, local in changed.items():
                self.rules.put(
                    ("local", each),
                    elements.local_endpoint_elements(self.rules, local, self._own.get(network)),
                )
        else:
            self._own = {network: own for network, own in self._own.items() if own != id_}
            self.rules.put(("local", id_), {})

    @contextmanager
    def _prepare_attach(self, id_: EndpointId, endpoint: Endpoint, _: Attachment) -> Iterator[None]:
        """Add a new endpoint to the nftables sets before its veth exists.

        That way even the container's first packet can reach a service.
        """
        self._put_local_endpoint(id_, endpoint)
        try:
            yield
        finally:
            self._put_local_endpoint(id_, self._endpoints.get(id_))

    def _record_udp_targets(self, owner: tuple[ServiceId, bool], targets: flows.Targets) -> None:
        self.stale_flows.note(self._udp.pop(owner, {}), targets)
        if targets:
            self._udp[owner] = targets

    def _is_overlay(self, network: NetworkId) -> bool:
        return network in self._networks and self._networks[network].driver == "overlay"


def _backend_fields(endpoint: Endpoint | None) -> tuple[object, ...]:
    """Return the fields of a backend that its nftables set elements depend on."""
    return () if endpoint is None else (endpoint.network, endpoint.host, endpoint.mac, endpoint.ips)
