"""What a Node tells its driver, besides swim's events."""

import msgspec

from meshd.messages import BlockAnswer, BlockAsk, Held, Hold, RowsAsk, RowsTold, SubnetAsk
from meshd.model import Address, HostId, Item, Key
from meshd.state.store import Change
from meshd.swim.events import SwimEvent
from meshd.wire.keys import Keyring


class Changed(msgspec.Struct, frozen=True):
    """The store changed. ``source``: the peer that brought it, None for this host's own doing."""

    change: Change
    source: HostId | None


class SyncWanted(msgspec.Struct, frozen=True):
    """Open a stream to ``peer`` and run SyncSession.opener; report with Node.sync_ended."""

    peer: HostId
    address: Address


class FetchWanted(msgspec.Struct, frozen=True):
    """Open a stream and ask for ``keys``, whose items no datagram can carry."""

    peer: HostId
    address: Address
    keys: tuple[Key, ...]


class StreamProbeWanted(msgspec.Struct, frozen=True):
    """Try StreamPing over a stream, since UDP does not answer; report with Node.stream_pong."""

    peer: HostId
    address: Address
    nonce: int


class BlockAsked(msgspec.Struct, frozen=True):
    """A peer asks for part of our space, or for a new subnet. Answer with Node.send once the grant is on disk."""

    peer: HostId
    ask: BlockAsk | SubnetAsk


class BlockAnswered(msgspec.Struct, frozen=True):
    """The answer to our BlockAsk or SubnetAsk."""

    peer: HostId
    answer: BlockAnswer


class HoldAsked(msgspec.Struct, frozen=True):
    """A peer asks whether we have grants of its on disk."""

    peer: HostId
    hold: Hold


class HeldTold(msgspec.Struct, frozen=True):
    """A peer has grants of ours on disk."""

    peer: HostId
    held: Held


class RowsAsked(msgspec.Struct, frozen=True):
    """A peer asks whether we have an endpoint of its in the kernel."""

    peer: HostId
    ask: RowsAsk


class RowsHeard(msgspec.Struct, frozen=True):
    """A peer has an endpoint of ours in its kernel."""

    peer: HostId
    told: RowsTold


class PathChanged(msgspec.Struct, frozen=True):
    """The path to ``peer`` carries another size, or is not known any more: look at Node.paths."""

    peer: HostId


class RingChanged(msgspec.Struct, frozen=True):
    """This host reads other ring keys from now on: put them on disk. ``rotated``: it also sends with another one."""

    ring: Keyring
    rotated: bool


class JoinAsked(msgspec.Struct, frozen=True):
    """A host with a token asks for the ring key. Commit what Gate.applicant returns, then call Node.admit."""

    datagram: bytes
    source: Address


class Refused(msgspec.Struct, frozen=True):
    """A peer has refused this host the ring key; RingTalk.refusal has the reason."""


class Withdrawn(msgspec.Struct, frozen=True):
    """An item has left the store because of an expulsion, and must leave the disk too."""

    item: Item


class AdmissionChanged(msgspec.Struct, frozen=True):
    """``host`` has entered or left Store.shut_out."""

    host: HostId


class Renewed(msgspec.Struct, frozen=True):
    """This host goes on in another session. Open streams were sealed in the former one."""

    why: str


class Alarm(msgspec.Struct, frozen=True):
    """Something an operator must see: ``kind`` is a stable word, ``text`` a sentence."""

    kind: str
    text: str


NodeEvent = (
    Changed
    | SyncWanted
    | FetchWanted
    | StreamProbeWanted
    | BlockAsked
    | BlockAnswered
    | HoldAsked
    | HeldTold
    | RowsAsked
    | RowsHeard
    | PathChanged
    | RingChanged
    | JoinAsked
    | Refused
    | Withdrawn
    | AdmissionChanged
    | Renewed
    | Alarm
    | SwimEvent
)
