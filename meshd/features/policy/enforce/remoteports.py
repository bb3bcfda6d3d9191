"""Keeps the set elements by which this host judges calls to other hosts' ports (nftables/remoteports.py).

Published ports whose backends have the same rights share a *target*. So the work for a new caller depends on
the policy, and not on the number of hosts, replicas or ports.
"""

import bisect
import contextlib
import itertools
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from meshd.core.plan import elements, names
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.store import Change
from meshd.features.policy.audit.deniedsets import KernelDeniedFlow
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.explain import published
from meshd.features.policy.model.decide import INGRESS, EnforcementMode
from meshd.features.policy.model.peers import FlowPeer, PeerRole, peer_from_endpoint
from meshd.features.policy.model.selectors import Selector
from meshd.features.policy.nftables.chains import DENIED_S
from meshd.features.policy.nftables.classes import PeerClassNumbers, SetMultimap
from meshd.features.policy.nftables.remoteports import (
    ALLOWED,
    AUDITED,
    BLOCK_PORTS,
    CHAINS,
    DROPPED,
    REJECTED,
    SETS,
)
from meshd.model import Attachment, Endpoint, EndpointId, Kind, MemberFacts, NetworkId, Service


class _BackendClass(NamedTuple):
    address_size: int
    selectors: tuple[Selector, ...]
    denial: int  # the verdict if no rule allows a call


class _Target(NamedTuple):
    network: NetworkId
    backends: tuple[_BackendClass, ...]  # the isolated ones, in one IP version
    protocol: str
    port: int  # the first of a run of the backends' ports that all rules treat alike


# The target and the backends' first port, by a host's address, protocol, first published port and the number
# of ports, which is 1 or BLOCK_PORTS.
_Ports = dict[tuple[bytes, int, int, int], tuple[_Target, int]]


class _Publisher(NamedTuple):
    inputs: object  # what ``ports`` was computed from
    backends: dict[_BackendClass, EndpointId]  # one of each class
    ports: _Ports


class RemotePortRuleset(Ruleset):
    """The table ``inet meshd_remoteports``. Changes become set elements just before the next kernel write."""

    is_skipped_as_unsupported = False

    def __init__(self, ctx: PolicyContext) -> None:
        super().__init__("remoteports", SETS, CHAINS, on_attach=self._attaching)
        self.publishers: dict[bytes, _Publisher] = {}  # the endpoints and services with judged ports
        self._ctx = ctx
        self._networks: set[NetworkId] = set()  # those that have isolations, and have had a local endpoint
        self._addresses = published.RemoteAddresses({}, frozenset())
        self._users: SetMultimap[_Target, bytes] = SetMultimap()
        self._numbers: dict[_Target, int] = {}
        self._allocator = PeerClassNumbers()
        self._coming: dict[EndpointId, Endpoint] = {}
        self._stale_publishers: set[bytes] = set()
        self._stale_targets: set[_Target] = set()
        self._stale_networks: set[NetworkId] = set()
        ctx.policies.listeners.append(lambda update: self._network_changed(update.network))
        ctx.service_table.listeners.append(self._publisher_changed)
        ctx.resolver.listeners.append(self.addresses_changed)

    def endpoint_changed(self, id_: EndpointId, endpoint: Endpoint) -> None:
        """Note that an endpoint was added, changed or removed."""
        if endpoint.network in self._networks:
            if endpoint.host == self._ctx.cluster.me:
                self._stale_targets.update(each for each in self._numbers if each.network == endpoint.network)
            self._publisher_changed(id_)
        elif endpoint.host == self._ctx.cluster.me:
            self._network_changed(endpoint.network)

    def addresses_changed(self, _: object) -> None:
        """Note that the hosts' addresses, or this host's resolvers, may have changed."""
        for network in self._networks:
            self._network_changed(network)

    def member_changed(self, change: Change) -> None:
        """Note an upgrade or a rollback of another host, which changes the ports that it opens."""
        now, before = change.body, change.former
        if (
            isinstance(now, MemberFacts)
            and isinstance(before, MemberFacts)
            and now.features != before.features
        ):
            self.addresses_changed(change)

    def denied_flow(
        self, element: elements.SetElementKey, usage: elements.DynamicElementStats
    ) -> KernelDeniedFlow | None:
        """Decode an element of the sets ``denied``. Return None if its port is no longer judged."""
        source, verdict, ip, (protocol,), port = elements.unpack_key_fields(element, SETS)
        audit = int.from_bytes(verdict, sys.byteorder) == AUDITED
        idle_s = max(DENIED_S - usage.expires_s, 0)
        called = int.from_bytes(port, "big")
        for publisher, size in itertools.product(self.publishers.values(), (1, BLOCK_PORTS)):
            if found := publisher.ports.get((ip, protocol, called - called % size, size)):
                target, first = found
                backend_port = first + called % size
                callers = [each for each in self._callers(target.network) if each.ip == source]
                backend = max(
                    target.backends, key=lambda each: [self._verdict(one, each, target) for one in callers]
                )
                flow = KernelDeniedFlow(
                    "", INGRESS, source, target.protocol, backend_port, audit, usage.packets, idle_s
                )
                return flow._replace(remote=publisher.backends[backend])
        return None

    @contextlib.contextmanager
    def _attaching(self, id_: EndpointId, endpoint: Endpoint, _: Attachment) -> Iterator[None]:
        self._coming[id_] = endpoint
        self.endpoint_changed(id_, endpoint)
        try:
            yield
        finally:
            self.endpoint_changed(id_, self._coming.pop(id_))

    def _publisher_changed(self, id_: bytes) -> None:
        if self._networks:
            self._stale_publishers.add(id_)
            self.defer_until_next_write(self._flush)

    def _network_changed(self, id_: NetworkId) -> None:
        if id_ in self._networks or self._ctx.policies.of(id_).isolations:
            self._stale_networks.add(id_)
            self.defer_until_next_write(self._flush)

    def _flush(self) -> None:
        while self._stale_networks:
            self._review_network(self._stale_networks.pop())
        while self._stale_publishers:
            self._put_publisher(self._stale_publishers.pop())
        while self._stale_targets:
            self._put_verdicts(self._stale_targets.pop())

    def _review_network(self, id_: NetworkId) -> None:
        cluster = self._ctx.cluster
        if id_ not in self._networks and (
            cluster.store.get(Kind.LOCAL_NETWORK, id_) or not self._callers(id_)
        ):
            return
        self._networks.add(id_)
        if not self._ctx.policies.of(id_).isolations:
            self._networks.remove(id_)
        if (addresses := published.RemoteAddresses.of(self._ctx)) != self._addresses:
            self._addresses = addresses  # an unchanged object compares faster
        self._stale_publishers.update(cluster.endpoints.on(id_), self._ctx.service_table.on(id_))
        self._stale_targets.update(each for each in self._numbers if each.network == id_)

    def _put_publisher(self, id_: bytes) -> None:
        record = self._ctx.cluster.endpoints.get(id_) or self._ctx.service_table.get(id_)
        is_judged = record and record.published and record.network in self._networks
        backends = dict(self._isolated_backends(id_, record)) if record and is_judged else {}
        starts = self._port_run_starts(record.network, backends) if record and backends else []
        inputs = record, sorted(backends), starts, self._addresses
        former_inputs, _, ports = self.publishers.pop(id_, _Publisher(None, {}, {}))
        if inputs != former_inputs:
            self._users.remove(before := {target for target, _ in ports.values()}, id_)
            ports = self._ports(record, sorted(backends), starts) if record and backends else {}
            self._users.add(after := {target for target, _ in ports.values()}, id_)
            self._stale_targets |= before ^ after
            self._numbers |= {
                each: self._allocator.take_for(each.network, repr(each))
                for each in after - self._numbers.keys()
            }
            self._put_ports(id_, ports)
        if ports:
            self.publishers[id_] = _Publisher(inputs, backends, ports)

    def _put_ports(self, id_: bytes, ports: _Ports) -> None:
        # Calls to an attached host's own address arrive on its device, and not on the bridge.
        devices = (names.bridge, names.host) if id_ in self._ctx.cluster.attachments else (names.bridge,)
        wanted = {}
        for ((ip, protocol, port, size), (target, _)), device in itertools.product(ports.items(), devices):
            name = elements.set_name_for_ip("ports" if size == 1 else "blocks", ip)
            key = self.key(name, device(target.network), ip, protocol, port // size)
            wanted[key] = self.value(name, self._numbers[target])
        self.put(id_, wanted)

    def _isolated_backends(
        self, id_: bytes, record: Endpoint | Service
    ) -> Iterator[tuple[_BackendClass, EndpointId]]:
        policy = self._ctx.policies.of(record.network)
        ids = (
            [id_]
            if isinstance(record, Endpoint)
            else [each.id for each in self._ctx.service_table.backends(id_)]
        )
        for backend in ids:
            for peer in _peers(self._ctx.cluster.endpoints[backend]):
                if (mode := policy.mode(peer, INGRESS)) is not EnforcementMode.OPEN:
                    denial = REJECTED if policy.rejects_instead_of_drops(peer, INGRESS) else DROPPED
                    denial = AUDITED if mode is EnforcementMode.AUDIT else denial
                    selectors = tuple(sorted(policy.selectors.matching(peer)))
                    yield _BackendClass(len(peer.ip), selectors, denial), backend

    def _port_run_starts(self, network: NetworkId, backends: Iterable[_BackendClass]) -> list[int]:
        """Return the ports, in order, at which a rule for these backends begins or ceases to apply."""
        policy = self._ctx.policies.of(network)
        selectors = {selector for each in backends for selector in each.selectors}
        ranges = {permit.ports for each in selectors for permit in policy.permits_to(each)}
        return sorted({0, *(each.first for each in ranges), *(each.last + 1 for each in ranges)})

    def _ports(self, record: Endpoint | Service, backends: list[_BackendClass], starts: list[int]) -> _Ports:
        found = {}
        for ip, ports in published.remote_ports(record, self._addresses, self._ctx.cluster.me):
            classes = tuple(each for each in backends if each.address_size == len(ip))
            port = ports.port
            while classes and port in ports.ports:
                backend_port = ports.target_port_of(port)
                run = bisect.bisect(starts, backend_port)
                is_block = port % BLOCK_PORTS == 0 and port + BLOCK_PORTS <= ports.ports.stop
                is_alike = is_block and run == bisect.bisect(starts, backend_port + BLOCK_PORTS - 1)
                size = BLOCK_PORTS if is_alike else 1
                target = _Target(record.network, classes, ports.protocol, starts[run - 1])
                found[ip, elements.PROTOCOLS[ports.protocol], port, size] = target, backend_port
                port += size
        return found

    def _put_verdicts(self, target: _Target) -> None:
        if not self._users[target]:
            self._allocator.release(self._numbers.pop(target))
            self.put(target, {})
            return
        number = self._numbers[target]
        nobody = bytes(target.backends[0].address_size)
        name = elements.set_name_for_ip("verdicts", nobody)
        callers = {
            self.key(name, each.ip, number): each
            for each in self._callers(target.network)
            if len(each.ip) == len(nobody)
        }
        callers[self.key(elements.set_name_for_ip("strangers", nobody), number)] = FlowPeer(
            PeerRole.UNKNOWN, nobody
        )
        wanted = {}
        for key, caller in callers.items():
            wanted[key] = self.value(
                name, max(self._verdict(caller, each, target) for each in target.backends)
            )
        self.put(target, wanted)

    def _callers(self, network: NetworkId) -> list[FlowPeer]:
        cluster = self._ctx.cluster
        local = {
            id_: cluster.endpoints[id_] for id_ in cluster.endpoints.at(network, cluster.me)
        } | self._coming
        return [peer for each in local.values() if each.network == network for peer in _peers(each)]

    def _verdict(self, caller: FlowPeer, backend: _BackendClass, target: _Target) -> int:
        policy = self._ctx.policies.of(target.network)
        pairs = itertools.product(policy.selectors.matching(caller), backend.selectors)
        allowed = (ports for pair in pairs for ports in policy.allowed_ports_between(*pair))
        return (
            ALLOWED if any(each.covers(target.protocol, target.port) for each in allowed) else backend.denial
        )


def _peers(endpoint: Endpoint) -> list[FlowPeer]:
    return [peer_from_endpoint(endpoint, ip) for ip in endpoint.ips]
