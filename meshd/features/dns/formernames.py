"""Remembers the names that each network has had, so that a stopped container's name is not relayed.

A stopped container has no record, so each host notes the names that it sees disappear. It appends them to a
file, and rewrites that file only once per start and when it drops names.
"""

import contextlib
import math
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog
import trio

from meshd.core.state.names import name_and_aliases
from meshd.core.state.store import Change
from meshd.errors import StateError
from meshd.model import Endpoint, Network, NetworkId, Service
from meshd.system.agent.clock import Clock
from meshd.system.storage import files

log = structlog.get_logger("meshd.dns")

FILE = "former-names.jsonl"  # in state_dir
KEEP_DAYS = 7
HOUR_MS = 3_600_000  # names expire on the hour, so that expiry wakes the daemon at most once an hour
NAMES_MAX = 4096  # on all networks together; above that, a quarter of them are dropped
# Docker's short id never returns. A name with a dot is a pod's, or may stand in for an outside name.
NOT_KEPT = re.compile(r"[0-9a-f]{12}|.*\..*")
_PLAIN_NAME = re.compile(r"[a-z-]+[0-9]{0,2}")  # such as db or cache-2, unlike most generated names


class _Entry(NamedTuple):
    """A former name, and a line of the file. The lowest entries are dropped first."""

    rank: int  # one point for a plain name, and one for having been in use for an hour
    expires_ms: int
    network: str  # the name, because `docker compose down` and `up` give a network a new id
    name: str


class FormerNames:
    """The names that endpoints and services have given up recently. Some may be in use again."""

    def __init__(self, state_dir: str, clock: Clock, networks: Mapping[NetworkId, Network]) -> None:
        self.listeners: list[Callable[[], None]] = []  # called after names were added or dropped
        self._path = Path(state_dir, FILE)
        self._clock = clock
        self._networks = networks
        self._entries: dict[str, dict[str, _Entry]] = {}  # by network and name
        self._additions = 0  # the number of entries at the last pruning, plus those written since
        self._first_expiry_ms = math.inf
        self._unsaved: list[_Entry] | None = None  # None if the whole file must be written
        self._changed = trio.Event()
        try:
            lines = (files.read(self._path) or b"").splitlines()
        except StateError as error:
            log.warning("cannot read the names of stopped containers", error=error.what)
            lines = []
        for line in lines:
            with contextlib.suppress(msgspec.DecodeError, ValueError):  # a crash may have cut a line short
                self._put(msgspec.json.decode(line, type=_Entry))
        self._prune()

    def on(self, network: NetworkId) -> Collection[str]:
        """Return a network's former names, in lower case."""
        found = self._networks.get(network)
        return self._entries.get(found.name, ()) if found else ()

    def index(self, change: Change) -> None:
        """Remember the names that a changed endpoint or service no longer has."""
        before = change.former
        if not isinstance(before, Endpoint | Service) or before.network not in self._networks:
            return
        for name in {*_names_of(before)}.difference(_names_of(change.body)):
            if not NOT_KEPT.fullmatch(name):
                self._add(self._networks[before.network].name, name, before.created_ms)

    def _add(self, network: str, name: str, created_ms: int) -> None:
        now = self._clock.wall_ms()
        known = self._entries.get(network, {}).get(name)
        rank = bool(_PLAIN_NAME.fullmatch(name)) + (now - created_ms >= HOUR_MS)
        expires_ms = (now // HOUR_MS + 1 + 24 * KEEP_DAYS) * HOUR_MS
        entry = _Entry(max(rank, known.rank if known else 0), expires_ms, network, name)
        if entry == known:
            return
        self._put(entry)
        if self._unsaved is not None:
            self._unsaved.append(entry)
        if self._additions > NAMES_MAX:
            self._prune()
        self._notify()

    def _put(self, entry: _Entry) -> None:
        self._entries.setdefault(entry.network, {})[entry.name] = entry
        self._additions += 1
        self._first_expiry_ms = min(self._first_expiry_ms, entry.expires_ms)

    def _all(self) -> list[_Entry]:
        return [entry for names in self._entries.values() for entry in names.values()]

    def _prune(self) -> None:
        """Drop the expired names, and as many others as it takes to make room for a quarter of NAMES_MAX."""
        now = self._clock.wall_ms()
        kept = sorted(entry for entry in self._all() if entry.expires_ms > now)[-NAMES_MAX * 3 // 4 :]
        self._entries = {}
        self._additions = 0
        self._first_expiry_ms = math.inf
        self._unsaved = None
        for entry in kept:
            self._put(entry)

    def _notify(self) -> None:
        self._changed.set()
        for listener in self.listeners:
            listener()

    async def run(self) -> None:
        """Save new names, and drop expired ones, until cancelled."""
        while True:
            with trio.move_on_after(max(self._first_expiry_ms - self._clock.wall_ms(), 0) / 1000):
                await self._changed.wait()
            if self._first_expiry_ms <= self._clock.wall_ms():
                self._prune()
                self._notify()
            self._changed = trio.Event()
            write = files.write if self._unsaved is None else _append
            entries = self._all() if self._unsaved is None else self._unsaved
            self._unsaved = []
            text = msgspec.json.Encoder().encode_lines(entries).decode()
            try:
                await trio.to_thread.run_sync(write, self._path, text)
            except StateError as error:
                self._unsaved = None
                log.warning("cannot save the names of stopped containers", error=error.what, seldom=True)


def _names_of(body: object) -> Iterable[str]:
    if isinstance(body, Endpoint):
        return name_and_aliases(body)
    return (body.name,) if isinstance(body, Service) else ()


def _append(path: Path, text: str) -> None:
    with files.as_state_errors(path), path.open("a") as file:
        file.write(text)
