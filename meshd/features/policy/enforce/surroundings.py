"""Collects the facts from which eviction.py tells dead connections: endpoint records, and conntrack."""

import ipaddress
from collections.abc import Container, Iterable
from typing import NamedTuple

import structlog

from meshd.core.plan import names
from meshd.core.plan.elements import IFNAME_BYTES
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.networks.allowed import FORWARDING, effective_permissions
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.vips import packed_vips
from meshd.errors import KernelError
from meshd.features.policy.enforce.connections import pack_port_name
from meshd.features.policy.enforce.eviction import Surroundings
from meshd.model import Endpoint, EndpointId
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall.conntrackdump import TcpTuple, read_tcp_tuples
from meshd.system.kernel.host import sysctls

log = structlog.get_logger()

ENDED_KEPT_S = 3600  # long enough for several clean-ups
_CLOCK_ERROR_S = 2.0
_KEY = b"%b%b\0\0%b\0\0"  # a key after its bridge port: peer, own port, peer's port


class EndedEndpoint(NamedTuple):
    """The former holder of an address, or of a bridge port's name."""

    id: EndpointId
    record: Endpoint
    noticed_at: float  # on the cluster's monotonic clock


def collect_surroundings(
    cluster: Cluster, isolated: Container[EndpointId], ended: dict[bytes, EndedEndpoint]
) -> Surroundings:
    """Return all facts but the existing ports. A host that may lack records draws no conclusion from them."""
    pods: set[bytes] = set()
    routed: dict[bytes, tuple[bytes, ...]] = {}
    host_ports: set[bytes] = set()
    neighbours: set[bytes] = set()
    holders: dict[bytes, EndpointId] = {}
    for network_id in cluster.endpoints.networks_of(cluster.me):
        if (network := cluster.networks.get(network_id)) is None:
            continue
        has_pods = is_kubernetes(network)
        local = cluster.endpoints.at(network_id, cluster.me)
        # A container that routes brings outside peers across the bridge, where conntrack may not see them.
        has_router = FORWARDING in effective_permissions(network.options, _permissions(cluster, local))
        for id_ in local:
            port = pack_port_name(names.veth(id_))
            holders[port] = id_
            if has_pods and id_ not in isolated:
                pods.add(port)
            if kind_of(cluster.endpoints[id_]) is EndpointKind.HOST:
                host_ports.add(port)
            elif has_pods or not has_router:
                routed[port] = cluster.endpoints[id_].ips
        neighbours.update(
            ipaddress.ip_address(each.gateway).packed for each in network.subnets if each.gateway
        )
        neighbours.update(packed_vips(network))
        for id_ in cluster.endpoints.on(network_id):
            endpoint = cluster.endpoints[id_]
            for ip in endpoint.ips:
                holders[ip] = id_
            # A node's address stands for its NodePorts' clients, and br_netfilter shows them to conntrack.
            if not (has_pods and cluster.bridge_netfilter and kind_of(endpoint) is EndpointKind.HOST):
                neighbours.update(endpoint.ips)
    if not cluster.may_delete_unrecorded():
        return Surroundings(pods=pods)
    established_s = sysctls.read(f"{sysctls.CONNTRACK}tcp_timeout_established") or 0
    return Surroundings(
        pods=pods,
        routed=routed,
        host_ports=host_ports,
        neighbours=neighbours,
        ended={end: _seconds_since_end(cluster, each, holders.get(end)) for end, each in ended.items()},
        conntrack_s=0.9 * established_s,  # an entry that was restored from a dump seems younger than it is
    )


def _permissions(cluster: Cluster, local: Iterable[EndpointId]) -> set[str]:
    return {word for id_ in local if id_ in cluster.attachments for word in cluster.attachments[id_].allow}


def _seconds_since_end(cluster: Cluster, ended: EndedEndpoint, holder: EndpointId | None) -> float:
    """Return for how long a connection must have been idle to be certainly one of the ended endpoint's."""
    age_s = cluster.clock.now() - ended.noticed_at
    if holder is None:
        return age_s
    now = cluster.endpoints[holder]
    if now.mac == ended.record.mac and (holder != ended.id or now.created_ms == ended.record.created_ms):
        return float("inf")  # the record of a running container has returned or was rebuilt
    # Gossip can be late, and the other host's clock wrong. The earlier time is safe unless both happen.
    return max(age_s, (cluster.clock.wall_ms() - now.created_ms) / 1000) + _CLOCK_ERROR_S


def spare_tracked(suspects: dict[bytes, None]) -> None:
    """Remove the keys of the TCP connections that conntrack has, or all if it cannot be read. Blocks.

    The endpoint's own address is not compared, because it may be a virtual one that no record shows.
    """
    unmatched = {key[IFNAME_BYTES:] for key in suspects}

    def spare(original: TcpTuple, reply: TcpTuple) -> None:
        for sent, received in ((original, reply), (reply, original)):
            _, called, own_port, called_port = sent
            peer, _, peer_port, translated_port = received
            # The rules may see a packet before NAT, after it, or between its two translations.
            unmatched.discard(_KEY % (called, own_port, called_port))
            unmatched.discard(_KEY % (peer, own_port, peer_port))
            unmatched.discard(_KEY % (peer, translated_port, peer_port))

    try:
        read_tcp_tuples(spare)
    except KernelError as error:
        log.debug("dead connections cannot be told from idle ones", error=error.what)
        unmatched.clear()
    for key in [key for key in suspects if key[IFNAME_BYTES:] not in unmatched]:
        del suspects[key]
