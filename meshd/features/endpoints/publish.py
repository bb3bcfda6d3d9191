"""Checks whether an endpoint's ports can be published, and chooses free host ports.

Publishing fails if the network does not support it, if the address is another host's, or if the port is taken
by another endpoint, a socket on this host or another cluster's daemon.

plan/publish.py parses publications, and plan/firewall_elements.py turns them into DNAT entries.
"""

import ipaddress
import itertools
from collections.abc import Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from typing import NamedTuple

import msgspec
import structlog
import trio

from meshd.config import ARRAY_MAX, Settings
from meshd.core.plan.elements import PROTOCOLS
from meshd.core.plan.publish import (
    PortIndex,
    PublishedPortRange,
    check_disjoint,
    check_port_count_limit,
    merge_adjacent,
    normalize_for_storage,
    parse_all,
)
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.networks.lan import LAN_DRIVERS
from meshd.errors import BadRequest, Conflict, InUse, Unavailable
from meshd.features.networks import networks
from meshd.model import EndpointId, Item, Network, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.kernel.firewall.nft import OtherClusterPort
from meshd.system.kernel.host.sockets import Listener

log = structlog.get_logger("meshd.publish")
PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}


READ_AT_ONCE = 500  # ports processed between yields to the event loop; a batch takes 2 ms
OTHER_PORT = "choose another host port, or detach that endpoint"


class PortsInUse(Conflict):
    """A port cannot be published because local sockets are bound to it. ``inodes`` lists those sockets."""

    def __init__(self, what: str, hint: str, inodes: Sequence[int]) -> None:
        super().__init__(what, hint)
        self.inodes = inodes


async def read(texts: Sequence[str]) -> tuple[PublishedPortRange, ...]:
    """Parse --publish values, yielding to the event loop if there are many. Raises BadRequest."""
    check_port_count_limit(len(texts))
    if len(texts) <= ARRAY_MAX:
        return parse_all(texts)
    return check_disjoint(
        normalize_for_storage(await _merge_ranges(map(PublishedPortRange.parse, dict.fromkeys(texts))))
    )


async def _merge_ranges(publications: Iterable[PublishedPortRange]) -> tuple[PublishedPortRange, ...]:
    """Merge adjacent published ports into ranges, yielding to the event loop between batches."""
    found: list[PublishedPortRange] = []
    some = iter(publications)
    while ranges := merge_adjacent(itertools.islice(some, READ_AT_ONCE)):
        found += ranges
        await trio.lowlevel.checkpoint()
    return merge_adjacent(found)


def unsupported_network_error(facts: Network) -> BadRequest | None:
    """Return why a network does not support published ports, or None if it does."""
    what = f"network {facts.name} is"
    if facts.internal:
        return BadRequest(
            f"{what} internal, so it cannot be reached from outside", "attach to another network as well"
        )
    if facts.driver in LAN_DRIVERS:
        what = f"{what} directly on the LAN, where its endpoints have their own addresses"
        return BadRequest(what, "omit --publish, or attach to another network as well")
    return None


async def check(
    cluster: Cluster, network: Item, wanted: Sequence[PublishedPortRange], own_sockets: Set[int] = frozenset()
) -> tuple[str, ...]:
    """Check that the ports can be published on this network and host. Log and return any warnings.

    Sockets whose inodes are in ``own_sockets`` do not count as conflicts. Raises BadRequest, Conflict,
    KernelError.
    """
    if not wanted:
        return ()
    facts = networks.settings_from_record(network)
    if (why := unsupported_network_error(facts)) is not None:
        raise BadRequest(f"published: {why.what}", why.hint)
    served = {ipaddress.ip_network(subnet.cidr).version for subnet in facts.subnets}
    for one in wanted:
        if one.family and one.family not in served:
            raise BadRequest(f"published: {one}: network {facts.name} has no IPv{one.family} subnet")
    # On an IPv4-only or IPv6-only network, check for port conflicts in that family only.
    if len(served) == 1:
        wanted = [msgspec.structs.replace(one, family=min(served)) for one in wanted]
    tunnel = _vxlan_port_placeholder(cluster.settings)
    if _listener_conflicts(tunnel, _build_port_index(wanted)):
        what = f"{_port_message_prefix(tunnel)} reserved for overlay network traffic"
        raise BadRequest(what, "choose another host port")
    ask = cluster.reconciler.in_kernel_thread
    warnings = _missing_address_warnings(cluster, wanted, await ask(cluster.kernel.local_addresses))
    index = _build_port_index(wanted)
    taken = [
        listener
        for listener in await ask(cluster.kernel.listeners)
        if listener.inode not in own_sockets and _listener_conflicts(listener, index)
    ]
    for listener in taken[:1]:
        where = text_ip(listener.address) if listener.address else "every address"
        what = f"{_port_message_prefix(listener)} taken by a socket of uid {listener.uid} on {where}"
        hint = "choose another host port, or stop that service (find it with ss -lntup)"
        raise PortsInUse(what, hint, [one.inode for one in taken])
    for other in await ask(cluster.kernel.published_elsewhere):
        if _listener_conflicts(other, index):
            what = (
                f"{_port_message_prefix(other)} in use by another cluster's "
                f"daemon here (table inet {other.table})"
            )
            raise Conflict(what, "choose another host port, or detach that cluster's endpoint")
    for warning in warnings:
        log.warning(warning)
    return warnings


def _port_message_prefix(taken: Listener | OtherClusterPort) -> str:
    return f"published: port {taken.port}/{PROTOCOL_NAMES[taken.protocol]} of this host is"


def _missing_address_warnings(
    tables: Tables, wanted: Iterable[PublishedPortRange], local: Set[bytes]
) -> tuple[str, ...]:
    """Return a warning for each address that a port is to be published on, but that this host lacks.

    Publishing on such an address is allowed because it may appear later, as keepalived's virtual IPs do.
    Raises BadRequest for another host's address.
    """
    named = {one.address for one in wanted if one.address is not None} - local
    absent = sorted(ip for ip in named if not ipaddress.ip_address(ip).is_loopback)
    for host in tables.alive() if absent else ():
        facts = tables.hosts.get(host)
        if host != tables.me and facts is not None and facts.vtep in absent:
            raise BadRequest(
                f"published: {text_ip(facts.vtep)} is not an address of this host",
                f"it belongs to host {tables.host_name(host)}; `ip address` lists this host's addresses",
            )
    return tuple(
        f"published: {text_ip(ip)} is not an address of this host; "
        "the ports become reachable once the host has that address"
        for ip in absent
    )


class DynamicPortRequest(NamedTuple):
    """A request to publish one container port on any free host port in a range."""

    wanted: PublishedPortRange  # the port mapping to publish; its host port is the first one of the range
    last: int  # the last host port of the range
    anywhere: bool  # start at a random port, so that a recently released port is unlikely to be reused


async def choose_host_ports(
    cluster: Cluster,
    served: ServiceIndex,
    wanted: Iterable[DynamicPortRequest],
    fixed: Iterable[PublishedPortRange] = (),
) -> tuple[PublishedPortRange, ...]:
    """Choose a free host port for each of ``wanted``, and return the endpoint's list of published ports.

    The list includes ``fixed``, the mappings whose host port is already given.

    If all ports of a range are taken, the first is chosen anyway, so that the later conflict check reports
    who holds it. But if the request was for a random port (``DynamicPortRequest.anywhere``), this raises
    Unavailable. Raises BadRequest if there are too many ports.
    """
    ask = cluster.reconciler.in_kernel_thread
    others: dict[int, list[Listener | OtherClusterPort]] = {}
    found: list[Listener | OtherClusterPort] = [
        _vxlan_port_placeholder(cluster.settings),
        *await ask(cluster.kernel.listeners),
    ]
    for each in found + await ask(cluster.kernel.published_elsewhere):
        others.setdefault(each.port, []).append(each)
    chosen = [*await _merge_ranges(fixed)]
    taken = _build_port_index(chosen)
    begin = int.from_bytes(cluster.entropy(4), "big")
    for number, choice in enumerate(wanted, 1):
        if number % READ_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()
        count = choice.last - choice.wanted.first + 1
        for step in range(count):
            port = choice.wanted.first + ((begin if choice.anywhere else 0) + step) % count
            one = msgspec.structs.replace(choice.wanted, first=port)
            if (
                not any(_listener_occupies_port(other, one) for other in others.get(port, ()))
                and next(taken.clashing(one), None) is None
                and next(cluster.locks.publishing.clashing(one), None) is None
                and next(cluster.published.clashing(one), None) is None
                and next(served.clashing(one), None) is None
            ):
                if choice.anywhere:
                    begin += step + 1  # the next random choice continues from here, so the ports are adjacent
                break
        else:
            if choice.anywhere:
                what = f"every port from {choice.wanted.first} to {choice.last} of this host is in use"
                raise Unavailable(f"published: {what}", "specify a host port: -p HOSTPORT:PORT")
            one = choice.wanted
        chosen.append(one)
        taken.add(None, one)
    return normalize_for_storage(merge_adjacent(chosen))


def _build_port_index(publications: Iterable[PublishedPortRange]) -> PortIndex[None]:
    index: PortIndex[None] = PortIndex()
    for one in publications:
        index.add(None, one)
    return index


def _vxlan_port_placeholder(settings: Settings) -> Listener:
    """Return a dummy socket on the VXLAN UDP port, so that the port is never published, even if unused."""
    return Listener(PROTOCOLS["udp"], (4, 6), None, settings.vxlan.port, 0)


def _listener_conflicts(listener: Listener | OtherClusterPort, wanted: PortIndex[None]) -> bool:
    return any(_listener_occupies_port(listener, one) for one in wanted.at(listener.protocol, listener.port))


def _listener_occupies_port(listener: Listener | OtherClusterPort, one: PublishedPortRange) -> bool:
    if listener.protocol != one.protocol or not one.first <= listener.port < one.first + one.count:
        return False
    if not set(listener.families) & set(one.families()):
        return False
    return listener.address is None or one.address is None or listener.address == one.address


@contextmanager
def reserve_ports(
    cluster: Cluster, served: ServiceIndex, wanted: Sequence[PublishedPortRange], endpoint: EndpointId
) -> Iterator[None]:
    """Reserve ports for an endpoint that is being created. Raises InUse naming the holder of a port."""
    coming = cluster.locks.publishing
    for one in wanted:
        for service, ports in served.clashing(one):
            port = f"{ports.clash(one)}/{ports.protocol}"
            name = served.services[service].name
            where = ports.called() if ports.where else ", ".join(ports.hosts) or "all hosts"
            what = f"port {port} is published on {where} by service {name}"
            raise Conflict(f"published: {what}", "choose another host port, or unpublish that service")
        for id_, other in cluster.published.clashing(one):
            raise InUse(
                _port_taken_text(one, other, f"endpoint {cluster.endpoints[id_].name}"), OTHER_PORT, [id_]
            )
        for id_, other in coming.clashing(one):
            raise InUse(_port_taken_text(one, other, "an endpoint that is being attached"), OTHER_PORT, [id_])
    for one in wanted:
        coming.add(endpoint, one)
    try:
        yield
    finally:
        for one in wanted:
            coming.remove(endpoint, one)


def _port_taken_text(one: PublishedPortRange, other: PublishedPortRange, holder: str) -> str:
    return (
        f"published: port {one.clash(other)}/{PROTOCOL_NAMES[one.protocol]} of this host is already used by "
        f"{holder} ({other})"
    )
