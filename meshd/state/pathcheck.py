"""Finds and describes networks whose packets are too large for the underlay or for the path to a host.

A network's MTU is never adjusted: it stays as its record specifies. node/pathmtu.py measures the paths.
"""

from collections.abc import Callable, Collection, Mapping

import msgspec

from meshd.config import MTU_HOSTS_NAMED, MTU_MIN_V6
from meshd.model import HostFacts, HostId, Network, NetworkId
from meshd.state.networks.encrypted import is_encrypted, overlay_needs, overlay_overhead


class Mismatch(msgspec.Struct, frozen=True):
    """An MTU problem. Sizes are those of underlay IP packets, in bytes."""

    kind: str  # "narrow": a path's MTU is too small. "differ": the hosts' underlay MTUs differ
    hosts: tuple[str, ...]  # host names, this host first
    carried: int  # for kind "narrow", the path MTU; for kind "differ", the smallest underlay MTU
    # For kind "narrow", the packet size that the network needs; for kind "differ", the largest underlay MTU.
    needed: int
    text: str


def mismatches(
    me: HostId,
    alive: Collection[HostId],
    hosts: Mapping[HostId, HostFacts],
    networks: Mapping[NetworkId, Network],
    paths: Mapping[HostId, int],
    name_of: Callable[[HostId], str],
    elsewhere: int = 0,
) -> list[Mismatch]:
    """List the MTU problems between this host and other live hosts, in a stable order.

    ``paths`` holds the path MTU to each host for which it has been measured. ``elsewhere`` is the smallest
    path MTU that other hosts have measured, or 0. The advised MTU fits all of these paths.
    """
    mine = hosts.get(me)
    if mine is None:
        return []
    found = _differ(me, mine, [host for host in alive if host != me], hosts, name_of)
    overlays = [network for network in networks.values() if network.driver == "overlay"]
    if not overlays:
        return found

    def needs(network: Network) -> int:
        return overlay_needs(network.mtu, mine.vtep, encrypted=is_encrypted(network))

    largest = max(overlays, key=lambda network: (needs(network), network.name))
    mtu, name, needed, encrypted = largest.mtu, largest.name, needs(largest), is_encrypted(largest)
    takers = "VXLAN and WireGuard" if encrypted else "VXLAN"
    v6 = any(":" in subnet.cidr for subnet in largest.subnets)
    here = name_of(me)
    measured = sorted((name_of(host), paths[host]) for host in alive if host in paths)
    least = min([elsewhere or needed, *(carried for _, carried in measured)])
    for there, carried in measured:
        if carried < needed:
            room = least - overlay_overhead(least, mine.vtep, encrypted=encrypted)
            fitting = f"--mtu {room}" + (" and without IPv6" if v6 and room < MTU_MIN_V6 else "")
            text = (
                f"the path from {here} to {there} carries {carried} bytes, but network {name} needs "
                f"{needed} (mtu {mtu} and {needed - mtu} for {takers}): TCP is clamped to fit, but large "
                f"UDP datagrams may be lost; raise the path's MTU, or recreate the network with {fitting}"
            )
            found.append(Mismatch("narrow", (here, there), carried, needed, text))
    return found


def _differ(
    me: HostId,
    mine: HostFacts,
    others: Collection[HostId],
    hosts: Mapping[HostId, HostFacts],
    name_of: Callable[[HostId], str],
) -> list[Mismatch]:
    """Compare this host's underlay MTU with the other hosts'. All differences go into one Mismatch."""
    differing = sorted(
        (name_of(host), facts.underlay_mtu)
        for host in others
        if (facts := hosts.get(host)) is not None and facts.underlay_mtu not in (0, mine.underlay_mtu)
    )
    if not mine.underlay_mtu or not differing:
        return []
    told = [f"{name} {mtu}" for name, mtu in differing[:MTU_HOSTS_NAMED]]
    more = len(differing) - len(told)
    here = name_of(me)
    text = f"underlay MTUs differ: {here} has {mine.underlay_mtu} bytes, {', '.join(told)}"
    text += f" and {more} more hosts also differ" if more else ""
    all_mtus = [mine.underlay_mtu, *(mtu for _, mtu in differing)]
    names = (here, *(name for name, _ in differing[:MTU_HOSTS_NAMED]))
    return [Mismatch("differ", names, min(all_mtus), max(all_mtus), f"{text}; set the same MTU on all hosts")]
