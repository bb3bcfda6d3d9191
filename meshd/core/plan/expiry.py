"""Decides when a failed host's FDB and neighbour entries are deleted.

Containers keep running when their host's daemon dies, so a failed host's entries normally stay. A host that
has been failed for days is assumed to be switched off, and its entries only fill the kernel's tables.
"""

from collections.abc import Iterable, Mapping

from meshd.model import HostId


def host_failure_times(
    before: Mapping[HostId, float], failed: Iterable[HostId], now: float
) -> dict[HostId, float]:
    """Return the time at which each host in ``failed`` was first seen failed, in monotonic seconds.

    ``before`` is the previous result. The times are lost when the daemon restarts, which only delays the
    deletion of entries.
    """
    return {host: before.get(host, now) for host in failed}


def long_failed_hosts(
    since: Mapping[HostId, float], now: float, age_s: float, *, others_alive: bool
) -> frozenset[HostId]:
    """Return the hosts that have been failed for at least ``age_s`` seconds, or none if ``age_s`` is 0.

    If no other host is alive, this host is probably the one that is cut off, so nothing expires.
    """
    if not age_s or not others_alive:
        return frozenset()
    return frozenset(host for host, start in since.items() if now - start >= age_s)
