"""The events that a Node reports to its caller, in addition to those in swim/events.py."""

import msgspec

from meshd.alarms import Alarm
from meshd.core.state.store import Change
from meshd.core.swim.events import SwimEvent
from meshd.core.wire.keys import Keyring
from meshd.messages import Message
from meshd.model import Address, HostId, Item, Key


class Changed(msgspec.Struct, frozen=True):
    """The store changed. ``source`` is the peer that sent the change, or None if it is local."""

    change: Change
    source: HostId | None


class SyncWanted(msgspec.Struct, frozen=True):
    """Asks the caller to run anti-entropy with ``peer`` over TCP, and then to call Node.sync_ended."""

    peer: HostId
    address: Address


class FetchWanted(msgspec.Struct, frozen=True):
    """Asks the caller to fetch the records ``keys`` from ``peer`` over TCP: they exceed a datagram."""

    peer: HostId
    address: Address
    keys: tuple[Key, ...]


class StreamProbeWanted(msgspec.Struct, frozen=True):
    """Asks the caller to ping ``peer`` over TCP, as UDP failed, and pass any answer to Node.stream_pong."""

    peer: HostId
    address: Address
    nonce: int


class FeatureMessageReceived(msgspec.Struct, frozen=True):
    """A peer has sent a message that is meant for a feature (Hooks.on_message). Answer with Node.send."""

    peer: HostId
    message: Message


class PathMtuChanged(msgspec.Struct, frozen=True):
    """The path MTU to ``peer`` has changed or is no longer known. See Node.paths."""

    peer: HostId


class RouteChanged(msgspec.Struct, frozen=True):
    """The way in which this host reaches ``peer`` has changed. See PeerPathSelector.reach."""

    peer: HostId


class TopologyChanged(msgspec.Struct, frozen=True):
    """PeerPathSelector.topology has changed, so the kernel must be updated."""


class KeyringChanged(msgspec.Struct, frozen=True):
    """The keyring has changed and must be saved. ``rotated`` is true if the key used for sending changed."""

    ring: Keyring
    rotated: bool


class JoinRequested(msgspec.Struct, frozen=True):
    """A host asks to join with a token. Commit AdmissionGate.admission_records, then call Node.admit."""

    datagram: bytes
    source: Address


class RingKeyRefused(msgspec.Struct, frozen=True):
    """A peer has refused to give this host the ring key. KeyExchange.refusal has the reason."""


class RecordWithdrawn(msgspec.Struct, frozen=True):
    """An expulsion has invalidated ``item``. The record has left the store, and must be deleted from disk."""

    item: Item


class AdmissionChanged(msgspec.Struct, frozen=True):
    """This host has started or stopped ignoring ``host``. Hosts that no member has admitted are ignored."""

    host: HostId


class SessionRenewed(msgspec.Struct, frozen=True):
    """This host has switched to a new session. Open streams still use the previous one."""

    why: str


NodeEvent = (
    Changed
    | SyncWanted
    | FetchWanted
    | StreamProbeWanted
    | FeatureMessageReceived
    | PathMtuChanged
    | RouteChanged
    | TopologyChanged
    | KeyringChanged
    | JoinRequested
    | RingKeyRefused
    | RecordWithdrawn
    | AdmissionChanged
    | SessionRenewed
    | Alarm
    | SwimEvent
)
