"""Parses the LAN addresses of a service. meshd/features/lanaddress moves them between the hosts. No I/O."""

import functools
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address

from meshd.core.plan import portranges
from meshd.core.plan.names import NAME_SERVERS
from meshd.errors import BadRequest, Conflict

PER_SERVICE_MAX = 8
PER_CLUSTER_MAX = 128


class AddressConflict(Conflict):
    """The cluster cannot take a new LAN address. Nothing was changed."""


def parse(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Validate addresses, and return them in their usual spelling, sorted. Raises BadRequest."""
    if len(texts) > PER_SERVICE_MAX:
        raise BadRequest(f"lan-address: {len(texts)} addresses were given; the limit is {PER_SERVICE_MAX}")
    ips = sorted({*map(_parse_one, texts)}, key=lambda ip: (len(ip), ip))
    return tuple(str(ip_address(ip)) for ip in ips)


@functools.lru_cache(1024)
def packed_addresses(texts: tuple[str, ...]) -> tuple[bytes, ...]:
    """Pack the addresses in a service's record, skipping any that only a newer meshd can read."""
    found = []
    for text in texts:
        with suppress(BadRequest):
            found.append(_parse_one(text))
    return tuple(found)


def addresses_with_open_ports(texts: Iterable[str], published: tuple[str, ...]) -> tuple[str, ...]:
    """Return those addresses on which one of the ``published`` ports is open."""
    ranges = portranges.parse_skipping_unknown(published)
    return tuple(text for text in texts if any(each.has_address(ip_address(text).packed) for each in ranges))


def require_published_port(
    texts: tuple[str, ...], ports: tuple[str, ...], published: tuple[str, ...]
) -> None:
    """Raise BadRequest if no published port is open on one of the addresses, or only some hosts open it."""
    for text in texts:
        where = f"[{text}]" if ":" in text else text
        for each in portranges.parse_skipping_unknown(published):
            if each.hosts and each.has_address(ip_address(text).packed):
                raise BadRequest(
                    f"lan-address: any host may hold {text}, but {each} is open only on some",
                    f"publish the port on all hosts, or only on that address, with {where}: in front",
                )
        if not addresses_with_open_ports([text], published):
            own = portranges.parse_skipping_unknown(ports)[0]
            raise BadRequest(
                f"lan-address: the service publishes no port on {text}, so nothing would answer there",
                f"publish one, such as --publish {where}:{own._replace(target=own.port)}, "
                "or remove the address",
            )


def _parse_one(text: str) -> bytes:
    try:
        ip = ip_address(text)
    except ValueError:
        raise BadRequest(
            f"lan-address: {text[:80]!r} is not an IP address",
            "write one unused address of the hosts' LAN without a prefix length, such as 192.0.2.50",
        ) from None
    special = ip.is_unspecified or ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_reserved
    if special or "%" in text or str(ip) in NAME_SERVERS:
        raise BadRequest(
            f"lan-address: {text[:80]} is reserved", "choose an unused address of the hosts' LAN"
        )
    return ip.packed
