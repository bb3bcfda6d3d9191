"""Expands each rule into *permits*: simpler rules with one port range and no service names. No I/O."""

from collections.abc import Mapping
from typing import NamedTuple

from meshd.errors import BadRequest
from meshd.features.policy.model.peers import FlowPeer, PeerRole
from meshd.features.policy.model.selectors import (
    ALL_PORTS,
    ProtocolPortRange,
    Selector,
    SelectorKind,
    parse_ports,
    parse_selector,
)
from meshd.model import Rule


class Permit(NamedTuple):
    """Lets ``source`` connect to ``ports`` of ``destination``. Neither selector names a service."""

    source: Selector
    destination: Selector
    ports: ProtocolPortRange


class PolicyService(NamedTuple):
    """The part of a service that policy depends on."""

    backends: Selector  # the selector that matches the service's backends, by labels or by name
    targets: Mapping[tuple[str, int], int]  # (protocol, the service's port) -> the backends' port
    ips: tuple[bytes, ...] = ()  # the service's addresses
    # The project and service labels of the Compose containers that have declared it. A rule for those labels
    # covers the service's addresses too, so it needs no name, which other projects may have as an alias.
    owner: tuple[str, ...] = ()

    def peer(self, ip: bytes = b"") -> FlowPeer:
        """Describe the service's address as one end of a flow, with the name or labels of its backends."""
        if self.backends.form is SelectorKind.LABELS:
            return FlowPeer(PeerRole.SERVICE, ip, labels=tuple(self.backends.value.split(",")))
        return FlowPeer(PeerRole.SERVICE, ip, names=(self.backends.value,), labels=self.owner)

    def peer_for(self, ip: bytes) -> FlowPeer:
        """Return ``peer`` for the service's address in the same family as ``ip``."""
        return self.peer(next((each for each in self.ips if len(each) == len(ip)), b""))


def expand(rule: Rule, services: Mapping[str, PolicyService]) -> frozenset[Permit]:
    """Expand a rule into permits: simpler rules with one port range and no service names.

    ``services`` are the network's services, by name. Resolving a service's name only adds permits, so a host
    that has not received the service's record allows less, never more. A rule that only a later version of
    meshd can read allows nothing.
    """
    try:
        source = parse_selector(rule.source)
        destination = parse_selector(rule.destination)
        ports = parse_ports(rule.ports) or (ALL_PORTS,)
    except BadRequest:
        return frozenset()
    if any(rule.rest):
        return frozenset()
    sources = [_as_name_selector(source)]
    if (caller := service_for_selector(source, services)) is not None:
        sources.append(caller.backends)
    destinations = [(_as_name_selector(destination), each) for each in ports]
    if (called := service_for_selector(destination, services)) is not None:
        destinations += [
            (called.backends, target) for each in ports for target in _backend_ports(called, each)
        ]
    return frozenset(Permit(each, *destination) for each in sources for destination in destinations)


def _as_name_selector(selector: Selector) -> Selector:
    return (
        Selector(SelectorKind.NAME, selector.value)
        if selector.form is SelectorKind.NAME_OR_SERVICE
        else selector
    )


def service_for_selector(selector: Selector, services: Mapping[str, PolicyService]) -> PolicyService | None:
    """Return the service that a selector names, if there is one."""
    return services.get(selector.value) if selector.form is SelectorKind.NAME_OR_SERVICE else None


def _backend_ports(service: PolicyService, ports: ProtocolPortRange) -> list[ProtocolPortRange]:
    """Translate the ``ports`` of a rule whose destination is a service into the backends' ports."""
    mapped = [
        ProtocolPortRange(protocol, target, target)
        for (protocol, port), target in service.targets.items()
        if ports.protocol and ports.covers(protocol, port)
    ]
    return mapped if mapped and ports.first == ports.last else [ports, *mapped]
