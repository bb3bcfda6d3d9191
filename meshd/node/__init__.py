"""The gossip core of one host: membership, updates, state and encryption. No I/O."""

from meshd.node.authority import Trust
from meshd.node.core import Node
from meshd.node.events import (
    AdmissionChanged,
    Changed,
    FetchWanted,
    JoinAsked,
    NodeEvent,
    PathChanged,
    Received,
    Refused,
    Renewed,
    RingChanged,
    StreamProbeWanted,
    SyncWanted,
    Withdrawn,
)
from meshd.node.pathmtu import Path
from meshd.node.sync import SyncSession

__all__ = [
    "AdmissionChanged",
    "Changed",
    "FetchWanted",
    "JoinAsked",
    "Node",
    "NodeEvent",
    "Path",
    "PathChanged",
    "Received",
    "Refused",
    "Renewed",
    "RingChanged",
    "StreamProbeWanted",
    "SyncSession",
    "SyncWanted",
    "Trust",
    "Withdrawn",
]
