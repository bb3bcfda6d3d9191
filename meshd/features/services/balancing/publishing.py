"""Decides which published ports this host forwards, and keeps their nftables set elements. No I/O.

Each ``--publish`` of a service is a claim. A port of a claim stays closed while something else on this host
may be using it, and while an older service claims it too, which happens only if hosts published it at once.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from meshd.core.plan import portranges
from meshd.core.plan.elements import Elements, set_name_for_ip
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.rulesets import Ruleset
from meshd.core.plan.service_devices import PublishedPortClaim, ServiceIndex
from meshd.features.services.balancing import elements, pools
from meshd.features.services.model import lanspec
from meshd.features.services.model.table import Backend, ServiceId
from meshd.model import HostId, NetworkId, Service


class LanPorts(NamedTuple):
    """Ports of a service's LAN address that this host translates for its containers."""

    service: str
    ip: bytes
    ports: PortRangeMapping  # they lead to the backends' ports


class PublishedPorts:
    """The state of the ports that services publish on this host."""

    def __init__(self, me: HostId, rules: Ruleset, served: ServiceIndex) -> None:
        self._me = me
        self._rules = rules
        self._served = served
        self.checks_first = False
        """Whether new ports stay closed until ``checked`` finds them free. At start-up, they stay open."""
        self.closed: dict[PublishedPortClaim, Set[int] | None] = {}
        """Each claim's ports that may be in use, or None for an unchecked claim from start-up."""
        self._open: dict[ServiceId, list[PortRangeMapping]] = {}  # host ports -> the backends' ports
        self.lan_ips: Set[bytes] = frozenset()
        """The LAN addresses that this host translates for its containers, whichever host holds them."""
        self.on_lan_change: Callable[[], None] = lambda: None  # called when ``lan_ports`` may have changed
        self.on_open: Callable[[ServiceId, Service | None, Sequence[PortRangeMapping]], None] = lambda *_: (
            None
        )
        """Called with a service's open host ports whenever they may have changed."""

    def replace(self, id_: ServiceId, before: Iterable[PublishedPortClaim]) -> set[ServiceId]:
        """Handle changed claims, which ``served`` already has. Return the other affected services."""
        old = {claim: self.closed.pop(claim) for claim in before}
        for claim in self._served.claims(id_):
            if claim in old:
                self.closed[claim] = old[claim]
            else:
                self.closed[claim] = _ports_to_check(claim.ports, old) if self.checks_first else None
        rivals = (
            rival
            for claim in (*old, *self._served.claims(id_))
            for rival in self._served.conflicting_claims(claim)
        )
        return self._recompute_open_ports({id_, *(rival.service for rival in rivals)}) - {id_}

    def checked(self, taken: Mapping[PublishedPortClaim, Set[int]]) -> set[ServiceId]:
        """Open the ports of these claims that are not ``taken``. Return the services whose ports changed.

        An open port stays open if a program binds it later. Otherwise any local user could disable a service.
        """
        changed = set()
        for claim in taken.keys() & self.closed.keys():
            before = self.closed[claim]
            self.closed[claim] = after = {*taken[claim]} if before is None else before & taken[claim]
            if after != (before or set()):
                changed.add(claim.service)
        return self._recompute_open_ports(changed)

    def older_conflicting_claims(self, claim: PublishedPortClaim) -> list[PublishedPortClaim]:
        """Return the claims of older services that need some of the same ports."""

        def age(each: PublishedPortClaim) -> tuple[int, ServiceId]:
            return self._served.services[each.service].created_ms, each.service

        return sorted(
            (each for each in self._served.conflicting_claims(claim) if age(each) < age(claim)), key=age
        )

    def forwarded(self, id_: ServiceId) -> Sequence[PortRangeMapping]:
        """Return a service's open host ports, mapped to the backends' ports."""
        return self._open.get(id_, ())

    def translate(self, ips: Set[bytes]) -> None:
        """Replace ``lan_ips``."""
        self.lan_ips = ips
        self._rules.put("lan", {self._rules.key(set_name_for_ip("lan", ip), ip): b"" for ip in ips})
        self.on_lan_change()

    def lan_ports(self, network: NetworkId) -> list[LanPorts]:
        """Return the open ports of a network's services on those of their addresses in ``lan_ips``."""
        return [
            LanPorts(service.name, ip, ports)
            for id_ in (self._open if self.lan_ips else ())
            if (service := self._served.services[id_]).network == network
            for ip in lanspec.packed_addresses(service.lan_addresses)
            for ports in self._open[id_]
            if ip in self.lan_ips and ports.has_address(ip)
        ]

    def balance(self, id_: ServiceId, backends: Sequence[Backend]) -> None:
        """Recompute the set elements that forward a service's open host ports to its backends."""
        found: Elements = {}
        if ranges := self.forwarded(id_):
            service = self._served.services[id_]
            plain = [each for each in ranges if not elements.uses_slot_pool(service, each)]
            for each in plain:
                found |= elements.host_port_elements(self._rules, service, each, backends, self._me)
            if len(plain) < len(ranges):
                found |= pools.host_port_slot_elements(self._rules, service, backends, self._me)
        self._rules.put(("host ports", id_), found)

    def _recompute_open_ports(self, ids: set[ServiceId]) -> set[ServiceId]:
        for id_ in ids:
            self._open.pop(id_, None)
            found: Elements = {}
            if (service := self._served.services.get(id_)) is not None and service.published:
                self._open[id_] = ranges = [*self._forwarded_port_ranges(id_, service)]
                pooled = (each for each in ranges if elements.uses_slot_pool(service, each))
                found = pools.host_port_pool_elements(self._rules, service, pooled)
            self._rules.put(("entries", id_), found)
            self.on_open(id_, service, self.forwarded(id_))
        if ids and self.lan_ips:
            self.on_lan_change()
        return ids

    def _forwarded_port_ranges(self, id_: ServiceId, service: Service) -> Iterable[PortRangeMapping]:
        for claim in self._served.claims(id_):
            lost = {
                port
                for each in self.older_conflicting_claims(claim)
                for port in claim.ports.shared(each.ports)
            }
            for part in claim.ports.without(lost.union(self.closed[claim] or ())):
                yield from portranges.map_to_backend_ports(
                    part, portranges.parse_skipping_unknown(service.ports)
                )


def _ports_to_check(ports: PortRangeMapping, old: Mapping[PublishedPortClaim, Set[int] | None]) -> set[int]:
    """Return the ports of a new claim that the service's ``old`` claims did not have open already."""
    found = {*ports.ports}
    for claim, closed in old.items():
        if claim.ports.covers_addresses_of(ports):
            found -= {*claim.ports.shared(ports)}.difference(closed or ())
    return found
