"""Decides which of a service's published ports a host opens. No I/O.

A host that joins withholds the services that were published before it came, because their owners could not
know that it would face the internet. Its WITHHELD record lists them (features/services/ports/newcomer.py).
A withheld service opens only the ports that name the host, or that end in ``@*``.
"""

import hashlib
from collections.abc import Iterator
from ipaddress import ip_network

from meshd.core.plan import portranges
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.state.internet import is_on_internet
from meshd.model import HostId, Service, Withheld

MARK_BYTES = 6
NOTHING = Withheld(b"")
EVERYTHING = Withheld(None)


def marks_of(service: Service) -> set[bytes]:
    """Return the hashes by which a published service is recognised later.

    One stays the same if its ports change. The others stay the same if its network is recreated.
    """
    ports = portranges.parse_skipping_unknown(service.published)
    keys = [service.network, *(f"{each.port}/{each.protocol}".encode() for each in ports)] if ports else []
    return {hashlib.blake2b(service.name.encode(), key=key, digest_size=MARK_BYTES).digest() for key in keys}


def split(marks: bytes) -> set[bytes]:
    """Return the hashes in ``Withheld.marks``."""
    return {marks[start : start + MARK_BYTES] for start in range(0, len(marks), MARK_BYTES)}


def withholds(record: Withheld, host: HostId, service: Service) -> bool:
    """Return whether the host of a WITHHELD record keeps at least one port of a service closed."""
    ports = portranges.parse_skipping_unknown(service.published)
    if record == NOTHING or not service.grant or all(_is_deliberate(service, each) for each in ports):
        return False
    if record.marks is None:
        return service.creator != host
    return any(each in record.marks for each in marks_of(service))


def open_ports(record: Withheld, host: HostId, name: str, service: Service) -> Iterator[PortRangeMapping]:
    """Yield the ports that a service publishes on a host, given that host's WITHHELD record, id and name."""
    is_withheld = withholds(record, host, service)
    for each in dict.fromkeys(portranges.parse_skipping_unknown(service.published)):
        if not is_withheld or _is_deliberate(service, each):
            if each.has_host(name):
                yield each
            continue
        # The host may come to hold a LAN address, and the port is open there already.
        for address in map(ip_network, service.lan_addresses):
            if each.has_address(address.network_address.packed):
                yield each._replace(where=address)


def _is_deliberate(service: Service, port: PortRangeMapping) -> bool:
    """Return whether a port says where it is open, so that a new host cannot expose it by surprise."""
    if port.hosts or str(port) in service.everywhere:
        return True
    if port.where is None:
        return False
    address = port.where.network_address
    is_named = is_on_internet(address.packed) or str(address) in service.lan_addresses
    return port.where.is_loopback or (port.where.num_addresses == 1 and is_named)
