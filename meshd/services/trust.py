"""Decides when a host may write records on its own initiative, such as health results."""

from meshd.runtime.cluster import Cluster


def state_is_current(cluster: Cluster) -> bool:
    """Return whether this host has caught up with any records that it missed while it was down.

    A host without peers skips the wait for ``Node.in_sync``, which would take it a minute after each start.
    """
    if cluster.node.in_sync(cluster.now()):
        return True
    return not cluster.alarms.state_in_doubt and cluster.members.keys() - cluster.gone() <= {cluster.me}
