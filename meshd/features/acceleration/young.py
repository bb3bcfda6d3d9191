"""Reads the TCP connections that the programs have recorded, and moves them to the policy's nftables sets.

bpf/young.h has the layouts, and policy/nftables/tracking.py describes the sets. All calls block.
"""

import ctypes
import errno
import functools
import mmap
import os
import socket
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.rulesets import LearnedKeys
from meshd.errors import KernelError
from meshd.features.acceleration.libbpf import load_libbpf
from meshd.features.flows.tracked import LOOK_BACK, ConnectionSets
from meshd.features.policy.enforce.connections import Connections, pack_port_name
from meshd.features.policy.nftables.templates import BACK, IN, OUT
from meshd.features.policy.nftables.tracking import BRIEF_S, IDLE_S
from meshd.system.kernel.firewall.rulesets import RulesetTables

LASTING_S = 10.0  # the age at which an open connection is moved
ENDED_MAX = 1 << 17
ASKED, ANSWERED, OPEN, RESET = range(4)

_END = struct.Struct("=II16s2s2s")  # ifindex, IP version, peer's address, own port, peer's port
_LIFE = struct.Struct("=IBB2xBB2x")  # time of the last change, stage, opener, the peer's FIN, the own FIN
_ENDING = struct.Struct(f"={_END.size}sI")
_WAYS = (IN, OUT)  # by side
_TICK_BITS = 20
_BATCH = 1024  # entries per system call
_TCP = bytes([socket.IPPROTO_TCP, 0, 0, 0])

_Entries = Mapping[bytes, bytes]  # the packed keys and values of the map


class Tracker(NamedTuple):
    """The policy's record of connections."""

    tables: RulesetTables  # for the kernel thread only
    copy: Connections

    def add(self, sets: ConnectionSets) -> None:
        """Add connections to the sets."""
        for name, keys in sets.items():
            self.tables.learn(LearnedKeys(name, [*keys.items()]))

    def add_to_copy(self, sets: ConnectionSets) -> None:
        """Add connections to the copy from which the sets are restored after a flush."""
        for name, keys in sets.items():
            self.copy.note(LearnedKeys(name, [*keys.items()]))

    def delete(self, sets: ConnectionSets) -> None:
        """Delete connections from the sets."""
        if elements := [SetElementKey(name, key) for name, keys in sets.items() for key in keys]:
            self.tables.unlearn(elements)


class YoungConnections:
    """The maps with these descriptors. Only the kernel thread may move connections. Raises KernelError."""

    def __init__(self, young: int, ended: int, tracker: Tracker) -> None:
        self._young = young
        self._ended = ended
        self._tracker = tracker
        self._lock = threading.Lock()  # keeps the descriptors open while another thread reads
        self._closed = False

    def close(self) -> None:
        """Stop using the descriptors, so that their owner can close them."""
        with self._lock:
            self._closed = True

    def is_empty(self) -> bool:
        """Return whether no connection is recorded. Does not block."""
        first = ctypes.create_string_buffer(_END.size)
        return self._closed or bool(load_libbpf().bpf_map_get_next_key(self._young, None, first))

    def read(self) -> ConnectionSets:
        """Return the recorded connections, as the sets would have them."""
        return _as_sets(self._entries())

    def read_with_ended(self) -> ConnectionSets:
        """Return those connections, and the ones that have just ended."""
        sets = _as_sets(self._entries())
        with self._lock:
            if self._closed:
                return sets
            with mmap.mmap(self._ended, ENDED_MAX * _ENDING.size, prot=mmap.PROT_READ) as ring:
                endings = ring[:]
        now = _ticks()
        name_of = functools.cache(_port_name)
        for end, at in _ENDING.iter_unpack(endings):
            if at and (left_s := BRIEF_S - _age_s(at, now)) > 0:
                version, head, ports = _key_parts(end, name_of)
                sets[f"closed_{_WAYS[at & 1]}{version}"][head + ports] = left_s
        return sets

    def move_lasting(self) -> None:
        """Move the connections that have lasted, and forget the attempts and resets that have expired."""
        now = _ticks()
        entries = self._entries().items()
        self._move({end: life for end, life in entries if _age_s(_LIFE.unpack(life)[0], now) > LASTING_S})

    def move_all_of(self, devices: Container[int], peers: Container[bytes]) -> None:
        """Move the connections of these bridge ports, and those with these addresses."""
        chosen = {}
        for end, life in self._entries().items():
            device, version, peer, _, _ = _END.unpack(end)
            if device in devices or _unpad(peer, version) in peers:
                chosen[end] = life
        self._move(chosen)

    def _move(self, entries: _Entries) -> None:
        """Write each entry to the sets before it leaves the map, so that every segment finds one of them."""
        written = _as_sets(entries)
        self._tracker.delete(_predecessors(written))
        self._tracker.add(written)
        final = _as_sets({end: life for end in entries if (life := self._take(end))})
        # Some connections may have advanced or closed meanwhile.
        self._tracker.add(_without(final, written))
        self._tracker.delete(_without(written, final))
        self._tracker.add_to_copy(final)

    def _take(self, end: bytes) -> bytes:
        """Delete an entry, and return its last value. Return b"" if the programs have deleted it."""
        life = ctypes.create_string_buffer(_LIFE.size)
        return b"" if load_libbpf().bpf_map_lookup_and_delete_elem(self._young, end, life) else life.raw

    def _entries(self) -> _Entries:
        with self._lock:
            return {} if self._closed else dict(_dump(self._young))


def recover(young: int, tracker: Tracker) -> None:
    """Add the connections in a crashed daemon's map to the sets. Raises KernelError and Unsupported.

    Some may have closed since the crash. So they all count as too long idle for `meshctl flows` to list them,
    until the rules see their next ACK.
    """
    entries = {}
    for end, life in _dump(young):
        _, stage, *rest = _LIFE.unpack(life)
        entries[end] = _LIFE.pack(_ticks(), OPEN if stage == ANSWERED else stage, *rest)
    sets = _as_sets(entries)
    for name, keys in sets.items():
        if name.startswith("open"):
            sets[name] = dict.fromkeys(keys, IDLE_S - LOOK_BACK.open - 1)
    tracker.add(sets)
    tracker.add_to_copy(sets)


def _dump(young: int) -> Iterator[tuple[bytes, bytes]]:
    ends = (ctypes.c_char * _END.size * _BATCH)()
    lives = (ctypes.c_char * _LIFE.size * _BATCH)()
    position = ctypes.byref(ctypes.c_uint32(0))
    result = 0
    while not result:
        count = ctypes.c_uint32(_BATCH)
        result = load_libbpf().bpf_map_lookup_batch(
            young, position, position, ends, lives, ctypes.byref(count), None
        )
        if result not in (0, -errno.ENOENT):  # ENOENT comes with the last entries
            raise KernelError("the BPF map young", errno=-result, words=os.strerror(-result))
        yield from ((ends[at].raw, lives[at].raw) for at in range(count.value))


def _as_sets(entries: _Entries) -> dict[str, dict[bytes, float]]:
    sets: dict[str, dict[bytes, float]] = defaultdict(dict)
    now = _ticks()
    name_of = functools.cache(_port_name)
    for end, life in entries.items():
        version, head, ports = _key_parts(end, name_of)
        for name, left_s in _sets_of(life, now):
            protocol = _TCP if name.startswith("brief") else b""
            if left_s > 0.01 and head[0]:  # otherwise it has expired, or its port is gone
                sets[f"{name}{version}"][head + protocol + ports] = left_s
    return sets


def _sets_of(life: bytes, now: int) -> Iterator[tuple[str, float]]:
    """Yield the sets in which the policy's rules would have a connection, with its remaining time there."""
    at, stage, opener, *fins = _LIFE.unpack(life)
    age_s = _age_s(at, now)
    way = _WAYS[opener]
    if stage != OPEN:
        yield f"brief_{way}", BRIEF_S - age_s
    if stage == RESET or all(fins):
        yield f"closed_{way}", BRIEF_S - age_s
    elif stage == OPEN:
        yield f"open_{way}", IDLE_S - age_s
        yield from ((f"half_{_WAYS[side]}", IDLE_S - age_s) for side, fin in enumerate(fins) if fin)


def _key_parts(end: bytes, name_of: Callable[[int], bytes]) -> tuple[int, bytes, bytes]:
    """Return the IP version, and the parts of a set's key before and after the protocol."""
    device, version, peer, own_port, peer_port = _END.unpack(end)
    return version, name_of(device) + _unpad(peer, version), own_port + b"\0\0" + peer_port + b"\0\0"


def _predecessors(sets: ConnectionSets) -> ConnectionSets:
    """Return the entries that earlier connections between the same ports have left, if they ended unseen."""
    found: dict[str, dict[bytes, float]] = defaultdict(dict)
    for name, keys in sets.items():
        if name.startswith("open"):
            for other in (f"{kind}_{way}{name[-1]}" for kind in ("open", "half") for way in BACK):
                found[other].update(keys)
    return found


def _without(sets: ConnectionSets, others: ConnectionSets) -> ConnectionSets:
    return {
        name: rest
        for name, keys in sets.items()
        if (rest := {key: left_s for key, left_s in keys.items() if key not in others.get(name, ())})
    }


def _unpad(address: bytes, version: int) -> bytes:
    return address[:4] if version == 4 else address


def _ticks() -> int:
    return time.monotonic_ns() >> _TICK_BITS & 0xFFFF_FFFF


def _age_s(at: int, now: int) -> float:
    """Return the time since the tick ``at``. Ticks wrap around, and an entry may be newer than ``now``."""
    age = ctypes.c_int32(now - at).value
    return (max(0, age) << _TICK_BITS) / 1e9 if age > -(1 << 16) else IDLE_S


def _port_name(index: int) -> bytes:
    """Return a bridge port's name as the sets hold it, or zeros if the port is gone."""
    with suppress(OSError):
        return pack_port_name(socket.if_indextoname(index))
    return pack_port_name("")
