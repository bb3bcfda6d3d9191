"""Keeps a host whose state may be a backup from granting the same addresses twice.

A host cannot tell a reboot from a restored disk, or a step of its clock from a reverted snapshot. After
either, it gives no addresses to other hosts until it has compared its state with hosts that it knew before.
Hosts that it meets only afterwards do not count, because they may have learnt everything from this one.
"""

from collections.abc import Callable

from meshd.model import HostId, Item, Kind, Unchecked, Version
from meshd.node.survey import Survey
from meshd.state.store import Store
from meshd.swim.members import Member, State

PEERS = 2  # compare with this many live hosts (if available), because one peer may be out of date too


class Freshness:
    """Tracks whether this host must still compare its state with peers before it grants addresses.

    The pending check is stored on disk, so that it survives a restart of the daemon. ``others`` returns the
    other members, and ``merge`` stores a record.
    """

    def __init__(
        self,
        me: HostId,
        store: Store,
        survey: Survey,
        others: Callable[[], list[Member]],
        merge: Callable[[Item, HostId | None, float], None],
    ) -> None:
        self._me, self._store, self._survey, self._others, self._merge = me, store, survey, others, merge
        self._compared: set[HostId] = set()

    def doubt(self, now: float) -> None:
        """Begin the check, unless one is already pending."""
        self._compared.clear()
        if not self._former() and (others := self._others()):
            self._write(tuple(member.id for member in others), now)

    def compared(self, peer: HostId, now: float) -> None:
        """Record that this host has all of a peer's records, and end the check if that is enough."""
        if self._listed():
            self._compared.add(peer)
            if not self._pending():
                self._write((), now)

    def waiting_for(self, now: float) -> list[Member]:
        """Return the peers still to compare with, and sync with some. Empty if this host may grant."""
        pending = self._pending()
        self._survey.ask([member for member in pending if member.state == State.ALIVE][:PEERS], now)
        return pending

    def _pending(self) -> list[Member]:
        former = self._former()
        missing = [member for member in former if member.id not in self._compared]
        done = len(former) - len(missing)
        enough = done >= PEERS or (done and all(member.state != State.ALIVE for member in missing))
        return [] if enough else missing

    def _former(self) -> list[Member]:
        """Return the hosts that were members when the check began, and still are."""
        listed = {*self._listed()}
        return [member for member in self._others() if member.id in listed] if listed else []

    def _listed(self) -> tuple[HostId, ...]:
        body = self._store.body(Kind.UNCHECKED, self._me)
        return body.hosts if isinstance(body, Unchecked) else ()

    def _write(self, hosts: tuple[HostId, ...], now: float) -> None:
        me, before = self._me, self._store.get(Kind.UNCHECKED, self._me)
        version = Version(0, 0 if before is None else before.version.counter + 1, me)
        self._merge(Item(Kind.UNCHECKED, me, version, Unchecked(hosts)), None, now)
