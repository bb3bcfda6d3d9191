"""Computes the nftables set elements for port ranges, addresses and affinity (poolrules.py). No I/O."""

import hashlib
import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from meshd.core.plan import portranges
from meshd.core.plan.elements import Elements
from meshd.core.plan.portranges import PROTOCOLS, PortRangeMapping
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.families import ip_version_of
from meshd.features.services.balancing import elements
from meshd.features.services.balancing.elements import uses_slot_pool
from meshd.features.services.balancing.poolrules import AFFINITY_SLOTS
from meshd.features.services.balancing.rules import AFFINITY
from meshd.features.services.model.table import Backend
from meshd.model import EndpointId, HostId, Service

_SCORES = struct.Struct(f"!{AFFINITY_SLOTS}I")
# A backend's number has this bit, so that it differs from the packet priorities that mean something to meshd.
_NUMBERED = 1 << 31


class AffinityBackends(NamedTuple):
    """The active backends of a service with affinity, in one IP version."""

    members: dict[int, bytes]  # each backend's number and address
    slots: list[int]  # for each slot, the number of the backend that its new callers get


def assign_affinity_slots(service: Service, backends: Iterable[Backend], version: int) -> AffinityBackends:
    """Give each slot to the active backend with the highest hash (rendezvous hashing).

    All hosts choose the same backend, and when a backend is added or removed, only its slots change.
    """
    active = {each.id: ip for each in backends if (ip := each.address(version))}
    numbers = [backend_number(service, id_) for id_ in active]
    scores = (_SCORES.unpack(hashlib.shake_128(id_).digest(_SCORES.size)) for id_ in active)
    slots = [numbers[column.index(max(column))] for column in zip(*scores, strict=True)]
    return AffinityBackends(dict(zip(numbers, active.values(), strict=True)), slots)


def backend_number(service: Service, endpoint: EndpointId) -> int:
    """Return the number by which pins refer to a backend. It is the same on all hosts."""
    digest = hashlib.blake2b(endpoint + service.name.encode(), digest_size=4).digest()
    return int.from_bytes(digest, "big") | _NUMBERED


def port_translation_elements(rules: Ruleset, service: Service) -> Elements:
    """Return the set elements that translate a service's pooled ports. They do not depend on the backends."""
    return {
        rules.key(name, ip, PROTOCOLS[each.protocol], port): rules.value(name, each.target_port_of(port))
        for each in portranges.parse_skipping_unknown(service.ports)
        if uses_slot_pool(service, each)
        for ip in service.ips
        for name in (f"pool_ports{ip_version_of(ip)}",)
        for port in each.ports
    }


def service_pool_elements(rules: Ruleset, service: Service, backends: Sequence[Backend]) -> Elements:
    """Return the set elements that balance connections to a service's pooled ports."""
    found: Elements = {}
    if not any(uses_slot_pool(service, each) for each in portranges.parse_skipping_unknown(service.ports)):
        return found
    for ip in service.ips:
        version = ip_version_of(ip)
        if service.affinity:
            members, slots = assign_affinity_slots(service, backends, version)
            values = {number: rules.value(f"choices{version}", number) for number in members}
            found |= {rules.key(f"members{version}", ip, number): b"" for number in members}
            found |= {rules.key(f"choices{version}", ip, slot): values[to] for slot, to in enumerate(slots)}
            found |= _pool_slot_elements(rules, "pool", ip, AFFINITY, members)
        else:
            size, ips = elements.assign_hash_slots(backends, version)
            found |= _pool_slot_elements(rules, "pool", ip, size, dict(enumerate(ips)))
    return found


def host_port_pool_elements(rules: Ruleset, service: Service, ranges: Iterable[PortRangeMapping]) -> Elements:
    """Return the set elements that lead host ports into a service's pool. They do not depend on the backends.

    ``ranges`` map host ports to the backends' ports.
    """
    found: Elements = {}
    for each in ranges:
        protocol = PROTOCOLS[each.protocol]
        shift = (each.target - each.port) % (1 << 16)
        for port in each.ports:
            found[rules.key("shifted", shift, port)] = rules.value("shifted", each.target_port_of(port))
        for ip in service.ips:
            if each.has_family(version := ip_version_of(ip)):
                key = (each.addresses(version), protocol, (each.ports[0], each.ports[-1]))
                found[rules.key(f"entries{version}", *key)] = ip
                found[rules.key(f"entry_shifts{version}", *key)] = rules.value(
                    f"entry_shifts{version}", shift
                )
                for name in ("ports",) if each.where is None else ("ports", "bound"):
                    found |= {rules.key(f"{name}{version}", protocol, port): b"" for port in each.ports}
    return found


def host_port_slot_elements(
    rules: Ruleset, service: Service, backends: Sequence[Backend], me: HostId
) -> Elements:
    """Return the set elements that balance connections to a service's pooled host ports."""
    found: Elements = {}
    for ip in service.ips:
        if service.affinity:
            found |= _pool_slot_elements(
                rules,
                "entry",
                ip,
                AFFINITY,
                assign_affinity_slots(service, backends, ip_version_of(ip)).members,
            )
        else:
            size, ips = elements.published_port_slots(service, backends, ip_version_of(ip), me)
            found |= _pool_slot_elements(rules, "entry", ip, size, dict(enumerate(ips)))
    return found


def _pool_slot_elements(rules: Ruleset, kind: str, ip: bytes, size: int, slots: dict[int, bytes]) -> Elements:
    sizes = f"{kind}_sizes{ip_version_of(ip)}"
    name = f"{kind}_slots{ip_version_of(ip)}"
    found = {rules.key(name, ip, slot): backend for slot, backend in slots.items()}
    if slots:
        found[rules.key(sizes, ip)] = rules.value(sizes, size)
    return found
