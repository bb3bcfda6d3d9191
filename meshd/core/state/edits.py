"""The rule that orders edits of the records that operators change from any host. No I/O.

The later edit wins. An edit's version is its host's wall-clock time, raised if necessary above the version
that it replaces. So an edit always outranks every edit that its host knew, whatever the clocks say, and
clocks only order *concurrent* edits: those made without knowledge of each other.

Networks and services own addresses, which their removal releases. So their versions have a more significant
part, by which a removal or a new creation outranks every update.

Each edit also lists, in its field ``seen``, the latest version by each host that it builds on. From that, a
host can tell that its own edit has lost to a concurrent one, and tell the operator (conflicts/replaced.py).
A live rule's list is stored separately (policy/model/rulehistory.py).
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from meshd.model import FIRST_LOCAL_KIND, KINDS, SEEN_MAX, Item, Kind, Version

CONTENTS = tuple(sorted(kind for kind, spec in KINDS.items() if spec.in_network))

TIME_MAX_MS = 1 << 42  # in the year 2109. A clock beyond that must not use up the version numbers

# A network's ``Version.counter`` is its number of removals times ROUND, plus the time of its last update.
# Earlier versions of meshd fixed that layout, which has room only for whole seconds.
ROUND = 1 << 32
SECONDS_MAX = ROUND - 2**20
# The "time" of the update that encrypts a network. No clock reaches it, so it outranks every concurrent
# update, also on earlier releases, but not a removal. Later updates count on from it.
ENCRYPTED_AT = SECONDS_MAX + 2**19

# A service's ``Version.incarnation`` is the time of its creation, followed by this many random bits. They
# keep two creations in the same millisecond apart.
TIE_BITS = 20
REMOVAL = 1 << 62  # the ``Version.counter`` of a service's tombstone

HOSTS_LISTED = 6  # the most hosts whose versions a record lists
# In ``seen``, this writer stands for all hosts. It covers versions that are not listed one by one, either for
# lack of room or because an earlier version of meshd has not recorded them.
ANYONE = b""


# --- versions -----------------------------------------------------------------------------------------------
def _next_edit_timestamp(previous: int, now: int) -> int:
    return max(previous + 1, min(now, TIME_MAX_MS))


def edit_version(before: Item | None, writer: bytes, now_ms: int) -> Version:
    """Return the version of an edit that replaces ``before``, which is None for a new record."""
    if before is None:
        return Version(0, _next_edit_timestamp(-1, now_ms), writer)
    incarnation, counter, _ = before.version
    if before.kind in (Kind.NETWORK, Kind.LOCAL_NETWORK):
        removals, updated = divmod(counter, ROUND)
        counter = removals * ROUND + _next_edit_timestamp(updated, min(now_ms // 1000, SECONDS_MAX))
        return Version(incarnation, counter, writer)
    return Version(incarnation, _next_edit_timestamp(counter, now_ms), writer)


def encryption_version(before: Item, writer: bytes) -> Version:
    """Return the version of the update that encrypts a network."""
    removals, updated = divmod(before.version.counter, ROUND)
    return Version(before.version.incarnation, removals * ROUND + max(updated + 1, ENCRYPTED_AT), writer)


def service_creation_version(before: Item | None, writer: bytes, now_ms: int, random: int) -> Version:
    """Return the first version of a service. ``before`` is the tombstone of an earlier one of that name."""
    created = _next_edit_timestamp(-1 if before is None else before.version.incarnation >> TIE_BITS, now_ms)
    return Version(created << TIE_BITS | random % (1 << TIE_BITS), 0, writer)


def service_removal_version(before: Item, writer: bytes) -> Version:
    """Return the version of a service's tombstone."""
    return Version(before.version.incarnation, REMOVAL, writer)


def network_removal_version(before: Item, writer: bytes) -> Version:
    """Return the version of a network's tombstone."""
    return Version(0, (before.version.counter // ROUND + 1) * ROUND, writer)


# --- what an edit has seen ----------------------------------------------------------------------------------
def with_version_history(before: Item | None, edit: Item) -> Item:
    """Return an unsigned ``edit`` that lists its own version, that of ``before``, and their predecessors."""
    if edit.kind >= FIRST_LOCAL_KIND:
        return without_metadata(edit)
    versions = [edit.version]
    if before is not None:
        versions += ancestor_versions(before)
        if not has_version_history(before):
            versions.append(before.version._replace(writer=ANYONE))
    return with_ancestor_versions(edit, _latest_version_per_writer(versions, HOSTS_LISTED))


def without_metadata(edit: Item) -> Item:
    """Return an edit without its signature and its list of versions."""
    return with_ancestor_versions(edit, ())


def is_live_rule(item: Item) -> bool:
    """Return whether a record is a rule that is in force, and so is stored without a list of versions."""
    return item.kind == Kind.RULE and not item.dead


def has_version_history(item: Item) -> bool:
    """Return whether a record lists the versions that it builds on. Earlier versions of meshd do not."""
    return item.version in ancestor_versions(item)


def overwrites_concurrent_edit(winner: Item, loser: Item) -> bool:
    """Return whether ``winner`` is known to have replaced ``loser`` without building on it."""
    seen = ancestor_versions(winner)
    # An earlier version of meshd copies the list unchanged, which still shows whether it knew a listing edit.
    can_tell = has_version_history(winner) or (bool(seen) and has_version_history(loser))
    return can_tell and winner.version > loser.version and not _ancestry_includes(seen, loser.version)


def tombstone_with_ancestry(contents: Iterable[Item], tombstone: Item) -> Item:
    """Return a network's tombstone that lists each host's latest edit of the network or its ``contents``."""
    times = (
        _timestamp_version(item.kind, version)
        for item in contents
        for version in (item.version, *ancestor_versions(item))
    )
    return with_ancestor_versions(
        tombstone, _latest_version_per_writer([Version(0, 0, ANYONE), *times], SEEN_MAX - 1)
    )


def removal_missed_edit(tombstone: Item, edit: Item) -> bool:
    """Return whether a network was removed without knowledge of an edit of the network or its contents."""
    seen = ancestor_versions(tombstone)
    is_timed = has_version_history(edit) or is_live_rule(edit)
    return (
        bool(seen) and is_timed and not _ancestry_includes(seen, _timestamp_version(edit.kind, edit.version))
    )


def _timestamp_version(kind: int, version: Version) -> Version:
    """Convert a version to (0, Unix time in ms, writer), so that the edits of different records compare."""
    incarnation, counter, writer = version
    if kind == Kind.NETWORK:
        seconds = counter % ROUND
        return Version(0, seconds * 1000 if seconds < ENCRYPTED_AT else 0, writer)
    if kind == Kind.SERVICE:
        return Version(0, max(incarnation >> TIE_BITS, counter % REMOVAL), writer)
    return Version(0, counter, writer)


def _latest_version_per_writer(versions: Iterable[Version], hosts: int) -> tuple[Version, ...]:
    """Return the latest version of each of the last ``hosts`` writers, and one that covers all others."""
    latest = {version.writer: version for version in sorted(versions)}
    others = [latest.pop(ANYONE)] if ANYONE in latest else []
    listed = sorted(latest.values(), reverse=True)
    others += listed[hosts:]
    return (*listed[:hosts], *([max(others)._replace(writer=ANYONE)] if others else ()))


def _ancestry_includes(seen: Iterable[Version], version: Version) -> bool:
    return any(each.writer in (version.writer, ANYONE) and each[:2] >= version[:2] for each in seen)


def ancestor_versions(item: Item) -> list[Version]:
    """Return the versions that a record lists."""
    return [Version(*each) for each in getattr(item.body, "seen", ())]


def with_ancestor_versions(item: Item, seen: Iterable[Version]) -> Item:
    """Return an unsigned copy of a record that lists these versions."""
    body: Any = item.body
    listed = tuple(map(tuple, seen))
    return msgspec.structs.replace(item, body=msgspec.structs.replace(body, seen=listed, proof=b""))
