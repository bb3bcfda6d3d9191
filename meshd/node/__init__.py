"""The gossip core of one host: membership, updates, state and encryption. No I/O."""

from meshd.node.authority import Trust
from meshd.node.core import Node
from meshd.node.events import (
    AdmissionChanged,
    BlockAnswered,
    BlockAsked,
    Changed,
    FetchWanted,
    HeldTold,
    HoldAsked,
    JoinAsked,
    NodeEvent,
    PathChanged,
    Refused,
    Renewed,
    RingChanged,
    RowsAsked,
    RowsHeard,
    StreamProbeWanted,
    SyncWanted,
    Withdrawn,
)
from meshd.node.pathmtu import Path
from meshd.node.sync import SyncSession

__all__ = [
    "AdmissionChanged",
    "BlockAnswered",
    "BlockAsked",
    "Changed",
    "FetchWanted",
    "HeldTold",
    "HoldAsked",
    "JoinAsked",
    "Node",
    "NodeEvent",
    "Path",
    "PathChanged",
    "Refused",
    "Renewed",
    "RingChanged",
    "RowsAsked",
    "RowsHeard",
    "StreamProbeWanted",
    "SyncSession",
    "SyncWanted",
    "Trust",
    "Withdrawn",
]
