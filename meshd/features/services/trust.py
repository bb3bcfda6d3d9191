"""Decides when a host may write records on its own initiative, such as health results."""

from meshd.core.node import Node
from meshd.system.agent.alarms import Alarms
from meshd.system.agent.clock import Clock
from meshd.system.agent.tables import Tables


def state_is_current(tables: Tables, node: Node, alarms: Alarms, clock: Clock) -> bool:
    """Return whether this host has caught up with any records that it missed while it was down.

    ``Node.in_sync`` compares records with other hosts, and in a cluster of one host it stays false for a
    minute after each start. So such a host counts as current at once, unless its stored state is in doubt.
    """
    if node.in_sync(clock.now()):
        return True
    return not alarms.state_in_doubt and tables.members.keys() - tables.gone() <= {tables.me}
