"""Chooses a network's VNI, and its MTU from the underlay MTUs that the hosts report."""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from meshd import config
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.encrypted import PADDED_TO, overlay_overhead
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.model import HostFacts, HostId, NetworkId

VNI_MIN = 4096
MTU_MAX = 65535  # the largest MTU that bridge and veth devices support


def choose_vni(
    network_id: NetworkId,
    wanted: int | None,
    networks: NetworkResourceIndex,
    taken: Mapping[int, str] | None = None,
) -> int:
    """Return the ``wanted`` VNI, or else the first free one, counting up from a hash of the network id.

    ``taken`` maps each VNI that is used outside meshd's networks to a description of its user. Automatic VNIs
    start at VNI_MIN, above those that people tend to choose.

    Raises BadRequest if ``wanted`` is not between 1 and VNI_MAX, Conflict if it is in use, and Unavailable if
    all VNIs are in use.
    """
    others = taken or {}

    def used(vni: int) -> str | None:
        return next(
            (f"network {network.name}" for _, network in networks.networks_with_vni(vni)), others.get(vni)
        )

    if wanted is not None:
        if not 1 <= wanted <= config.VNI_MAX:
            raise BadRequest(f"vni {wanted} is not between 1 and {config.VNI_MAX}")
        if (holder := used(wanted)) is not None:
            raise Conflict(f"vni {wanted} is used by {holder}", "choose another vni, or omit --vni")
        return wanted
    count = config.VNI_MAX - VNI_MIN + 1
    hashed = hashlib.blake2b(network_id, digest_size=8, person=b"meshd vni").digest()
    first = int.from_bytes(hashed, "big") % count
    for step in range(min(count, len(networks) + len(others) + 1)):
        vni = VNI_MIN + (first + step) % count
        if used(vni) is None:
            return vni
    raise Unavailable("every vni is in use", "remove networks")


def _mtu_available(driver: str, facts: HostFacts, *, encrypted: bool) -> tuple[int, str]:
    """Return how much of a host's underlay MTU is left for a container's packet, and an explanation."""
    if driver != "overlay":
        return facts.underlay_mtu, f"{facts.name}'s underlay has {facts.underlay_mtu} bytes"
    overhead = overlay_overhead(facts.underlay_mtu, facts.vtep, encrypted=encrypted)
    what = "VXLAN and WireGuard take" if encrypted else "VXLAN takes"
    why = f"{facts.name}'s underlay has {facts.underlay_mtu} bytes, of which {what} {overhead}"
    return facts.underlay_mtu - overhead, why


def _least_mtu_available(driver: str, hosts: Iterable[HostFacts], *, encrypted: bool) -> tuple[int, str]:
    """Return ``_mtu_available`` for the host with the narrowest known underlay."""
    usual = overlay_overhead(config.MTU_DEFAULT, bytes(4), encrypted=encrypted) if driver == "overlay" else 0
    return min(
        (_mtu_available(driver, facts, encrypted=encrypted) for facts in hosts if facts.underlay_mtu),
        default=(config.MTU_DEFAULT - usual, f"an underlay of {config.MTU_DEFAULT} bytes is assumed"),
    )


def is_too_large_for_wireguard(mtu: int, hosts: Iterable[HostFacts]) -> bool:
    """Return whether an encrypted overlay's largest packets exceed the underlay MTU of one of the hosts."""
    known = (facts for facts in hosts if facts.underlay_mtu)
    return any(mtu > _mtu_available("overlay", facts, encrypted=True)[0] for facts in known)


def choose_mtu(
    driver: str,
    wanted: int | None,
    *,
    ipv6: bool,
    creator: HostId,
    hosts: Mapping[HostId, HostFacts],
    encrypted: bool = False,
    sites: Sequence[Collection[HostId]] = (),
) -> int:
    """Choose the MTU for a network's containers. Raises BadRequest if it is too large or too small.

    An overlay gets the largest MTU that fits the narrowest known underlay, and a larger one is refused. A
    bridge network gets its own host's underlay MTU, so that outgoing packets are not fragmented. A larger one
    is allowed there, because traffic may stay on the bridge. Hosts whose underlay MTU is unknown (0) are
    ignored.

    A plain overlay does not cross NAT, so only the hosts in ``sites`` limit it, if any are given. Each site
    is a group of hosts that may use the overlay. The default fits all sites, and a ``wanted`` MTU any one.

    An encrypted overlay gets jumbo frames only if they are ``wanted``, because a host may join it later
    across the internet, and a network's MTU never changes. It may have any ``wanted`` MTU that a plain
    overlay may have, as it does if it is encrypted while in use.
    """
    told = hosts.values() if driver == "overlay" else [hosts[creator]] if creator in hosts else []
    if encrypted and wanted and is_too_large_for_wireguard(wanted, told):
        with suppress(BadRequest):
            return choose_mtu(driver, wanted, ipv6=ipv6, creator=creator, hosts=hosts, sites=sites)
    groups: list[Iterable[HostFacts]] = [told]
    if sites and driver == "overlay" and not encrypted:
        groups = [[hosts[host] for host in site if host in hosts] for site in sites]
    rooms = [_least_mtu_available(driver, group, encrypted=encrypted) for group in groups]
    room, why = min(rooms) if wanted is None else max(rooms)
    least = config.MTU_MIN_V6 if ipv6 else config.MTU_MIN_V4
    needs = f"{'IPv6 (RFC 8200)' if ipv6 else 'IPv4 (RFC 791)'} needs {least}"
    if room < least and (wanted is None or driver == "overlay"):
        lacking = -(-(least - room) // PADDED_TO) * PADDED_TO if encrypted else least - room
        raise BadRequest(
            f"mtu {room} is too small: {needs}, but {why}", _raise_mtu_hint(driver, lacking, ipv6=ipv6)
        )
    default, _ = min(rooms)
    if encrypted:
        usual = overlay_overhead(config.MTU_DEFAULT, bytes(4), encrypted=True)
        overheads = (
            overlay_overhead(config.MTU_DEFAULT, facts.vtep, encrypted=True)
            for facts in told
            if facts.underlay_mtu
        )
        default = min(room, config.MTU_DEFAULT - max(overheads, default=usual))
    mtu = default if wanted is None else wanted
    if driver == "overlay" and mtu > room:
        hint = f"the maximum is {room}; omit --mtu to use {'it' if default == room else default}"
        raise BadRequest(f"mtu {wanted} does not fit: {why}", hint)
    omit = "omit --mtu to use an MTU that the underlay supports"
    if mtu > MTU_MAX:
        raise BadRequest(f"mtu {mtu} is above {MTU_MAX}", omit)
    if mtu < least:
        raise BadRequest(
            f"mtu {mtu} is too small: {needs}", f"use --mtu {least} or more" if room < least else omit
        )
    return mtu


def _raise_mtu_hint(driver: str, lacking: int, *, ipv6: bool) -> str:
    wider = f"raise the underlay's MTU by {lacking} or more"
    if not ipv6:
        return wider
    larger = "" if driver == "overlay" else f", or with --mtu {config.MTU_MIN_V6}"
    return f"create the network without IPv6 (neither --ipv6 nor an IPv6 subnet){larger}, or {wider}"
