"""Describes one end of a flow in the terms that selectors match. No I/O."""

import enum
import ipaddress
from collections.abc import Collection
from typing import NamedTuple

from meshd.core.plan import names
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.internet import is_public
from meshd.core.state.names import name_and_aliases
from meshd.model import Endpoint, Network

BROADCAST = bytes([255] * 4)


class PeerRole(enum.Enum):
    """What is behind an address, as seen from one network."""

    ENDPOINT = "endpoint"  # the only role that can be isolated
    SERVICE = "service"  # a service's address, which a caller uses before its host picks a backend
    HOST = "host"  # a gateway of the network, or a host's --host-access endpoint
    DAEMON = "daemon"  # the name server's address, from which health checks are also sent
    OUTSIDE = "outside"  # an address outside the network's subnets
    # An address in the network's subnets that has no record here, or a link-local or multicast one.
    UNKNOWN = "unknown"


class FlowPeer(NamedTuple):
    """One end of a flow."""

    role: PeerRole
    ip: bytes = b""  # the packed address; b"" if unspecified, in which case no CIDR selector matches
    names: tuple[str, ...] = ()  # the endpoint's name and aliases, in lower case
    labels: tuple[str, ...] = ()  # the endpoint's labels as "key=value", sorted
    pending: bool = False  # the container runtime may still add names and labels
    resolver: bool = False  # this is one of the host's DNS servers; queries to it are redirected to meshd
    internet: bool = False  # this is an outside address that is public, and not a host's own
    domains: tuple[str, ...] = ()  # the DNS names that the caller has resolved to this outside address
    internal: bool = False  # a domain: rule does not open this outside address (internal.py)


def peer_from_endpoint(endpoint: Endpoint, ip: bytes = b"") -> FlowPeer:
    """Describe an endpoint as one end of a flow that uses its address ``ip``."""
    if kind_of(endpoint) is EndpointKind.HOST:
        return FlowPeer(PeerRole.HOST, ip)
    return FlowPeer(
        PeerRole.ENDPOINT, ip, tuple(name_and_aliases(endpoint)), endpoint.labels, endpoint.labels_pending
    )


def peer_from_address(network: Network, ip: bytes, hosts: Collection[bytes] = ()) -> FlowPeer:
    """Describe an address that belongs to no endpoint or service. ``hosts`` are the hosts' own addresses."""
    address = ipaddress.ip_address(ip)
    if str(address) in names.NAME_SERVERS:
        return FlowPeer(PeerRole.DAEMON, ip)
    if any(str(address) == subnet.gateway for subnet in network.subnets):
        return FlowPeer(PeerRole.HOST, ip)
    inside = any(address in ipaddress.ip_network(subnet.cidr) for subnet in network.subnets)
    inside |= address.is_multicast or ip == BROADCAST or (address.version == 6 and address.is_link_local)
    if inside:
        return FlowPeer(PeerRole.UNKNOWN, ip)
    return FlowPeer(PeerRole.OUTSIDE, ip, internet=is_public(ip) and ip not in hosts)
