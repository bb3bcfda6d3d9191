"""Decides when a host may write records on its own initiative, such as health results."""

from meshd.system.agent.cluster import Cluster


def state_is_current(cluster: Cluster) -> bool:
    """Return whether this host has caught up with any records that it missed while it was down.

    ``Node.in_sync`` compares records with other hosts, and in a cluster of one host it stays false for a
    minute after each start. So such a host counts as current at once, unless its stored state is in doubt.
    """
    if cluster.node.in_sync(cluster.clock.now()):
        return True
    return not cluster.alarms.state_in_doubt and cluster.members.keys() - cluster.gone() <= {cluster.me}
