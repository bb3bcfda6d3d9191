"""Chooses the subnet for a network that is created without ``--subnet``.

The choice is a hash of the network id, so the two sides of a partition rarely choose the same subnet.
"""

import hashlib
import ipaddress
from collections.abc import Sequence
from contextlib import suppress

from meshd.config import BRIDGE_PREFIX_V4, ULA_PREFIX
from meshd.core.state.addresses.layout import Prefix
from meshd.core.state.networks.prefixes import UsedPrefixSet, next_address_if_taken
from meshd.errors import Unavailable
from meshd.model import NetworkId

OVERLAY_PREFIX_V4 = 20

PREFIX_V4 = {"overlay": OVERLAY_PREFIX_V4, "bridge": BRIDGE_PREFIX_V4}
"""The prefix length of a default IPv4 subnet, by driver."""
UPPER_HALF = ("bridge",)
"""Drivers whose default subnets come from the pools' upper half first. Others start in the lower half.

This keeps overlays from overlapping other hosts' bridge networks, which the creating host does not know
about.
"""


class PoolExhausted(Unavailable):
    """The configured pools have no free subnet. ``setting`` is "pools.v4" or "pools.v6"."""

    def __init__(self, setting: str, what: str, hint: str) -> None:
        super().__init__(what, hint)
        self.setting = setting


def cluster_ula_prefix(secret: bytes) -> ipaddress.IPv6Network:
    """Derive the cluster's unique local prefix (RFC 4193, 3.2): fd, and 40 bits of a hash of its secret.

    All hosts get the same prefix, and it does not reveal the secret.
    """
    drawn = hashlib.blake2b(secret, digest_size=5, person=b"meshd ula48").digest()
    return ipaddress.IPv6Network((b"\xfd" + drawn + bytes(10), 48))


def summarise_routes(routes: Sequence[str], pools: Sequence[Prefix], most: int) -> tuple[str, ...]:
    """Summarise a host's routes in at most ``most`` prefixes.

    Routes that overlap ``pools`` are kept in preference, because they affect the choice of new subnets. If
    there are too many of those, the longest prefixes are shortened until enough of them merge.
    """
    if len(routes) <= most:
        return tuple(routes)
    known = [ipaddress.ip_network(route) for route in routes]
    within = {each for each in known if any(each.overlaps(pool) for pool in pools)}
    told: list[Prefix] = []
    for version in (4, 6):
        near = {each for each in within if each.version == version}
        while len(near) > most // 2:
            longest = max(each.prefixlen for each in near)
            near = {each.supernet() if each.prefixlen == longest else each for each in near}
        told += sorted(near, key=lambda each: each.network_address)
    return tuple(map(str, [*told, *(each for each in known if each not in within)][:most]))


def choose_ipv4_subnet(
    network_id: NetworkId, driver: str, pools: Sequence[str], taken: Sequence[UsedPrefixSet]
) -> Prefix:
    """Choose an IPv4 subnet for ``driver`` from ``pools``. Raises Unavailable if none is free."""
    prefixes = [ipaddress.ip_network(pool) for pool in pools]
    return _first_free_subnet(
        network_id, prefixes, PREFIX_V4[driver], taken, "pools.v4", driver in UPPER_HALF
    )


def suggest_replacement(
    network_id: NetworkId, driver: str, old: Prefix, pools: Sequence[Prefix], taken: Sequence[UsedPrefixSet]
) -> Prefix | None:
    """Suggest a free subnet of the size of ``old``, from the first pool that has one."""
    for pool in pools:
        if pool.version == old.version and pool.prefixlen <= old.prefixlen:
            with suppress(PoolExhausted):
                return _first_free_subnet(network_id, [pool], old.prefixlen, taken, "", driver in UPPER_HALF)
    return None


def choose_ipv6_subnet(
    network_id: NetworkId, driver: str, pools: Sequence[str], secret: bytes, taken: Sequence[UsedPrefixSet]
) -> Prefix:
    """Choose a /64 from ``pools``, or else from the cluster's ULA prefix. Raises Unavailable."""
    prefixes = [ipaddress.ip_network(pool) for pool in pools] or [cluster_ula_prefix(secret)]
    return _first_free_subnet(network_id, prefixes, ULA_PREFIX, taken, "pools.v6", driver in UPPER_HALF)


def _first_free_subnet(
    network_id: NetworkId,
    pools: Sequence[Prefix],
    length: int,
    taken: Sequence[UsedPrefixSet],
    key: str,
    upper: bool,
) -> Prefix:
    """Return the first free subnet, searching upwards from a position given by the network id's hash.

    One half of the pools is searched before the other, starting with the upper half if ``upper`` is true.
    ``length`` is the subnet's prefix length; a pool that is too small for it is used whole. Occupied ranges
    are skipped in one step.
    """
    lengths = [max(length, pool.prefixlen) for pool in pools]
    counts = [1 << (size - pool.prefixlen) for pool, size in zip(pools, lengths, strict=True)]
    if not pools:
        raise PoolExhausted(
            key, f"no subnet: {key} is empty", f"pass --subnet, or set {key} in the configuration"
        )
    total = sum(counts)
    draw = int.from_bytes(hashlib.blake2b(network_id, digest_size=8, person=b"meshd pool").digest(), "big")
    halves = ((0, (total + 1) // 2), ((total + 1) // 2, total // 2))
    for low, count in reversed(halves) if upper else halves:
        at = draw % count if count else 0
        seen = 0
        while seen < count:
            pool, size, offset, left = _subnet_at_position(pools, lengths, counts, low + at)
            bits = pool.max_prefixlen - size
            first = int(pool.network_address) + (offset << bits)
            candidate = pool.__class__((first, size))
            end = next_address_if_taken(candidate, taken)
            if end is None:
                return candidate
            step = min(left, count - at, max(1, -(-(end - first) >> bits)))
            at = (at + step) % count
            seen = seen + step
    raise PoolExhausted(
        key,
        f"no subnet is free: all {total} prefixes in {key} ({', '.join(map(str, pools))}) overlap "
        "networks or routes",
        f"pass --subnet, remove networks, or extend {key} in the configuration",
    )


def _subnet_at_position(
    pools: Sequence[Prefix], lengths: Sequence[int], counts: Sequence[int], at: int
) -> tuple[Prefix, int, int, int]:
    """Find the subnet at position ``at`` when the subnets of all ``pools`` are counted in order.

    Returns its pool, its prefix length, its position in that pool, and how many subnets remain in the pool.
    """
    for pool, size, candidates in zip(pools, lengths, counts, strict=True):
        if at < candidates:
            return pool, size, at, candidates - at
        at -= candidates
    raise ValueError("beyond the last candidate")
