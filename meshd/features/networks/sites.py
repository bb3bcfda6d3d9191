"""Finds the hosts that may use a new plain overlay, which does not cross NAT."""

from meshd.model import HostId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.servers import members_called_through_nat


def plain_overlay_sites(cluster: Cluster) -> list[set[HostId]]:
    """Return the hosts that plain VXLAN reaches from here and, on a host in a home, also the servers.

    An operator at home may be creating the overlay for the servers.
    """
    here = cluster.hosts.keys() - cluster.node.routes.topology.indirect
    servers = {member.id for member in members_called_through_nat(cluster)}
    return [here, servers] if servers else [here]
