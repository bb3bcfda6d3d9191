"""Finds out who was at the two ends of a denied flow, and whether the policy still denies it."""

from collections.abc import Iterable
from functools import cache, cached_property
from typing import NamedTuple

import msgspec

from meshd.core.plan import names
from meshd.core.state.internet import is_public
from meshd.features.policy.audit.deniedsets import KernelDeniedFlow
from meshd.features.policy.audit.history import DeniedFlowKey, End
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.domains.replies import DomainRuleEnforcer
from meshd.features.policy.model.decide import EGRESS, decide_flow_verdict
from meshd.features.policy.model.internal import InternalAddresses
from meshd.features.policy.model.peers import FlowPeer, PeerRole, peer_from_address, peer_from_endpoint
from meshd.features.policy.nftables import groups
from meshd.model import Endpoint, EndpointId, NetworkId, text_ip, text_mac

ENDED_S = 3600  # how long a flow counts as denied if another policy cannot judge it again


class KnownEndpoint(NamedTuple):
    """An endpoint that has or had a bridge port, an address or a MAC."""

    id: EndpointId
    endpoint: Endpoint
    ended: float = float("inf")  # Unix seconds


_Holders = dict[bytes | str, list[KnownEndpoint]]  # each list is sorted by ``ended``


class FlowEndResolver:
    """The endpoints at one moment, together with the ``former`` ones that have just ended, oldest first."""

    def __init__(
        self, ctx: PolicyContext, domain_rules: DomainRuleEnforcer, former: Iterable[KnownEndpoint] = ()
    ) -> None:
        self._tables = ctx.cluster
        self._lan_ports = cache(ctx.publishing.lan_ports)
        self._former = [*former]
        self._policies = ctx.policies
        self._domains = domain_rules
        self._other = ctx.other
        self._networks: dict[NetworkId, _Holders] = {}

    def flow(self, denied: KernelDeniedFlow, at: float) -> DeniedFlowKey | None:
        """Describe a flow whose last packet came at the time ``at``.

        Return None if its network is gone, or if another policy has denied it and now allows it.
        """
        own = _endpoint_at_time(self._devices, denied.device, at)
        if denied.remote in self._tables.endpoints:
            own = KnownEndpoint(denied.remote, self._tables.endpoints[denied.remote])
        if own is None or (network := own.endpoint.network) not in self._tables.networks:
            return None
        egress = denied.direction == EGRESS
        size = len(denied.ip)
        group = None
        near = _endpoint_to_flow_end(own.endpoint, size)
        if denied.sender:
            far = self._sender(network, denied.sender, size, at)
        else:
            far = self._identify_address_owner(network, denied.ip, at)
        if (egress or denied.sender) and groups.is_multicast_or_broadcast(
            self._tables.networks[network], denied.ip
        ):
            group = denied.ip
        if egress and far.role is PeerRole.OUTSIDE:
            domains = self._domains.names(own.id, denied.ip)
            domains += tuple(self._domains.names_without_rule(own.id, network, denied.ip))
            far = End.of(far.name, far.peer()._replace(domains=domains))
        source, destination = (near, far) if egress else (far, near)
        target = denied.port
        if destination.role is PeerRole.SERVICE:
            targets = self._policies.of(network).services[destination.name].targets
            target = targets.get((denied.protocol, denied.port), denied.port)
        for name, ip, ports in self._lan_ports(network) if egress else ():
            called = (ip, ports.protocol) == (denied.ip, denied.protocol) and denied.port in ports.ports
            if called and (service := self._policies.of(network).services.get(name)):
                destination = End.of(name, service.peer_for(ip))
                target = ports.target_port_of(denied.port)
        flow = DeniedFlowKey(
            network, "egress" if egress else "ingress", denied.audit, source, destination,
            denied.protocol, denied.port, target, group,
        )  # fmt: skip
        if not denied.by_other:
            return flow
        policies = self._other.denying(flow)
        return None if policies is None else msgspec.structs.replace(flow, network_policies=policies)

    def is_still_denied(self, flow: DeniedFlowKey, idle_s: float, *, same_verdict: bool = False) -> bool:
        """Return whether today's policy would still drop or audit a flow, last seen ``idle_s`` ago.

        With ``same_verdict``, a dropped flow must still be dropped, and an audited one audited.
        """
        if flow.network not in self._tables.networks:
            return False
        if flow.network_policies is not None:
            return idle_s < ENDED_S if self._other.has_ended(flow) else self._other.denying(flow) is not None
        policy = self._policies.of(flow.network)
        source = self.peer(flow.source)
        destination = self.peer(flow.destination)
        if flow.group and groups.may_send_to_group(policy, source, flow.group, flow.protocol, flow.target):
            return False
        if policy.selectors.domains and destination.role is PeerRole.OUTSIDE:
            caller = _endpoint_at_time(self._endpoints_by_ip_and_mac(flow.network), source.ip, float("inf"))
            if caller and caller.endpoint.name == flow.source.name:
                resolved = self._domains.names(caller.id, destination.ip)
                destination = destination._replace(domains=destination.domains + resolved)
        verdict = decide_flow_verdict(policy, source, destination, flow.protocol, flow.target)
        if same_verdict:
            return flow.direction in (verdict.audited if flow.audit else verdict.dropped)
        return flow.direction in verdict.dropped + verdict.audited

    def peer(self, end: End) -> FlowPeer:
        """Describe a recorded end in the terms that selectors match, given today's hosts."""
        peer = end.peer()
        if peer.role is not PeerRole.OUTSIDE:
            return peer
        internet = is_public(peer.ip) and peer.ip not in self.internal.hosts
        return peer._replace(internet=internet, internal=self.internal.include(peer.ip))

    def _identify_address_owner(self, network: NetworkId, ip: bytes, at: float) -> End:
        """Identify who had an address: a service, an endpoint, a host or something else."""
        for name, service in self._policies.of(network).services.items():
            if ip in service.ips:
                return End.of(name, service.peer(ip))
        if holder := _endpoint_at_time(self._endpoints_by_ip_and_mac(network), ip, at):
            return End.of(holder.endpoint.name, peer_from_endpoint(holder.endpoint, ip))
        peer = peer_from_address(self._tables.networks[network], ip)
        if not any(ip):  # a NodePort's client (nftables/kubeproxy.py)
            return End.of(peer.role.value, peer)
        return End.of(peer.role.value if peer.role is PeerRole.HOST else text_ip(ip), peer)

    def _sender(self, network: NetworkId, mac: bytes, size: int, at: float) -> End:
        if holder := _endpoint_at_time(self._endpoints_by_ip_and_mac(network), mac, at):
            return _endpoint_to_flow_end(holder.endpoint, size)
        if mac == names.gateway_mac(network):
            return End(PeerRole.HOST.value, PeerRole.HOST)
        return End(text_mac(mac), PeerRole.UNKNOWN)

    @cached_property
    def internal(self) -> InternalAddresses:
        """The addresses that a ``domain:`` rule does not open."""
        return InternalAddresses.of(self._tables.hosts.values())

    @cached_property
    def _devices(self) -> _Holders:
        found: _Holders = {}
        for each in (*self._former, *self._running_endpoints(self._tables.endpoints.of(self._tables.me))):
            found.setdefault(names.veth(each.id), []).append(each)
        return found

    def _endpoints_by_ip_and_mac(self, network: NetworkId) -> _Holders:
        """Return a network's endpoints by address and by MAC."""
        if network not in self._networks:
            found = self._networks[network] = {}
            former = (each for each in self._former if each.endpoint.network == network)
            for each in (*former, *self._running_endpoints(self._tables.endpoints.on(network))):
                for key in (*each.endpoint.ips, each.endpoint.mac):
                    found.setdefault(key, []).append(each)
        return self._networks[network]

    def _running_endpoints(self, ids: Iterable[EndpointId]) -> Iterable[KnownEndpoint]:
        return (KnownEndpoint(id_, self._tables.endpoints[id_]) for id_ in ids)


def _endpoint_at_time(holders: _Holders, key: bytes | str, at: float) -> KnownEndpoint | None:
    """Return the endpoint that had ``key`` at the time ``at``, or else the last one that had it."""
    found = holders.get(key, [])
    return next((each for each in found if at <= each.ended), found[-1] if found else None)


def _endpoint_to_flow_end(endpoint: Endpoint, size: int) -> End:
    """Describe an endpoint with its address of ``size`` bytes, if it has one."""
    ip = next((each for each in endpoint.ips if len(each) == size), b"")
    return End.of(endpoint.name, peer_from_endpoint(endpoint, ip))
