"""Rules whose destination is one multicast or broadcast address, here called a *group*. No I/O.

Every endpoint on a bridge may receive a packet to a group, whether it listens or not. So a rule to a group
lets the sender's packets both leave and arrive, and no rule has to open the receivers' own addresses. The
kernel knows the sender by its MAC, because such packets often come from a link-local address.
"""

import ipaddress
from collections.abc import Iterable, Iterator, Sequence

from meshd.core.plan import names
from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.families import ip_version_of
from meshd.features.policy.model.decide import Policy
from meshd.features.policy.model.peers import BROADCAST, FlowPeer, PeerRole, peer_from_endpoint
from meshd.features.policy.model.rules import Permit
from meshd.features.policy.model.selectors import Selector, SelectorKind, matches, prefix_of
from meshd.features.policy.nftables.classes import port_range_set_keys
from meshd.model import Endpoint, Network, NetworkId


def is_multicast_or_broadcast(network: Network, ip: bytes) -> bool:
    """Return whether an address is a multicast address, or a broadcast address of the network."""
    return ipaddress.ip_address(ip).is_multicast or ip in _broadcast_addresses(network)


def may_send_to_group(policy: Policy, sender: FlowPeer, group: bytes, protocol: str, port: int) -> bool:
    """Return whether a rule lets ``sender`` send to a group."""
    called = _address_selector(group)
    return any(
        ports.covers(protocol, port)
        for caller in policy.selectors.matching(sender)
        for ports in policy.allowed_ports_between(caller, called)
    )


def multicast_rule_elements(
    ruleset: Ruleset,
    policy: Policy,
    id_: NetworkId,
    network: Network,
    endpoints: Iterable[Endpoint],
    ports: Iterable[str],
) -> Iterator[SetElementKey]:
    """Yield the nftables set elements for a network's rules to groups.

    ``ports`` are the bridge ports of its isolated local endpoints. Neither they nor ``endpoints`` are read if
    the network has no such rule.
    """
    groups = [*policy.selectors.multicast, *map(_address_selector, _broadcast_addresses(network))]
    permits = [permit for group in groups for permit in policy.permits_to(group)]
    if not permits:
        return
    devices = [*ports]
    senders = [(each.mac, [peer_from_endpoint(each, ip) for ip in each.ips]) for each in endpoints]
    gateways = (ipaddress.ip_address(each.gateway) for each in network.subnets if each.gateway)
    senders.append((names.gateway_mac(id_), [FlowPeer(PeerRole.HOST, each.packed) for each in gateways]))
    for permit in permits:
        for mac, peers in senders:
            if _matches_permit_source(permit, peers):
                yield from (
                    each for device in devices for each in _permit_elements(ruleset, device, mac, permit)
                )


def _matches_permit_source(permit: Permit, peers: Sequence[FlowPeer]) -> bool:
    if permit.source.form is SelectorKind.PREFIX:
        peers = [each for each in peers if ip_version_of(each.ip) == prefix_of(permit.destination).version]
    return any(matches(permit.source, each) for each in peers)


def _permit_elements(ruleset: Ruleset, device: str, mac: bytes, permit: Permit) -> Iterator[SetElementKey]:
    group = prefix_of(permit.destination)[0]
    ports = permit.ports
    if not ports.protocol:
        yield ruleset.key(f"group_all{group.version}", device, mac, group.packed)
        return
    for name, first in port_range_set_keys(ports, None):
        protocol = ports.protocol_number(group.version)
        yield ruleset.key(f"group_{name}{group.version}", device, mac, group.packed, protocol, first)


def _broadcast_addresses(network: Network) -> list[bytes]:
    subnets = (ipaddress.ip_network(each.cidr) for each in network.subnets)
    return [BROADCAST, *(each[-1].packed for each in subnets if each.version == 4 and each.prefixlen < 31)]


def _address_selector(ip: bytes) -> Selector:
    return Selector(SelectorKind.PREFIX, str(ipaddress.ip_network(ip)))
