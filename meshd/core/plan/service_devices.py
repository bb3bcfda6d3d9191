"""The devices and neighbour entries that services need. Their nftables rules are in meshd/features/services.

A service's addresses have neighbour entries that lead to SERVICES_MAC. The bridge answers ARP and neighbour
discovery from an entry only if the MAC is behind a port with ``neigh_suppress``. On an overlay that is the
VXLAN device. A ``bridge`` network has none, so it gets a dummy port: a veth pair that stays down.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from meshd.core.plan import withheld
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.publish import PortIndex, PublishedPortRange
from meshd.model import HostId, NetworkId, Service

SERVICES_MAC = b"\x06meshd"
"""The MAC of every service. Endpoints' own MACs start with 02, so none has it by chance."""


def forwarding_source_mac(host: HostId) -> bytes:
    """Return the source MAC that a host uses when it forwards a published service's traffic to a peer."""
    return b"\x06" + hashlib.blake2b(b"entry" + host, digest_size=5).digest()


class PublishedPortClaim(NamedTuple):
    """One ``--publish`` of a service."""

    service: bytes  # the service's id
    ports: PortRangeMapping


class ServiceIndex:
    """A lookup table of services, for planning the kernel state and finding published port conflicts."""

    def __init__(self, host: HostId = b"", host_name: str = "") -> None:
        self._host = host
        self._host_name = host_name
        self.withheld = withheld.NOTHING
        """This host's WITHHELD record. A change takes effect when a service is put again."""
        self.services: dict[bytes, Service] = {}
        self.networks: dict[NetworkId, bool] = {}
        """The networks that have services. The value is true if one of those services is published."""
        self.absent: set[PublishedPortClaim] = set()
        """The claims on LAN addresses, and on addresses that this host did not have when it last looked."""
        self._claims: PortIndex[PublishedPortClaim] = PortIndex()
        self._claims_by_service: dict[bytes, list[PublishedPortClaim]] = {}
        self._counts: Counter[tuple[NetworkId, bool]] = Counter()

    def claims(self, id_: bytes) -> list[PublishedPortClaim]:
        """Return the ports and port ranges that a service publishes on this host."""
        return self._claims_by_service.get(id_, [])

    def put(self, id_: bytes, service: Service | None) -> None:
        """Add or update a service, or remove it if ``service`` is None."""
        before = self.services.pop(id_, None)
        for claim in self._claims_by_service.pop(id_, ()):
            self._claims.remove(claim, claim.ports.on_all_addresses())
        if service is not None:
            self.services[id_] = service
            published = withheld.open_ports(self.withheld, self._host, self._host_name, service)
            self._claims_by_service[id_] = [PublishedPortClaim(id_, each) for each in published]
        for claim in self.claims(id_):
            self._claims.add(claim, claim.ports.on_all_addresses())
        for each, change in ((before, -1), (service, 1)):
            if each is not None:
                self._counts[each.network, bool(each.published)] += change
                self._refresh_network_entry(each.network)

    def conflicting_claims(self, claim: PublishedPortClaim) -> Iterator[PublishedPortClaim]:
        """Yield the claims of other services that need one of the same ports on the same address."""
        for other, _ in self._claims.clashing(claim.ports.on_all_addresses()):
            if other.service != claim.service and claim.ports.shared(other.ports):
                yield other

    def clashing(self, wanted: PublishedPortRange) -> Iterator[PublishedPortClaim]:
        """Yield the claims that keep an endpoint of this host from publishing ``wanted``."""
        for claim, _ in self._claims.clashing(wanted):
            if claim.ports.clash(wanted) is not None and (wanted.address or claim not in self.absent):
                yield claim

    def published(self) -> set[NetworkId]:
        """Return the networks that every host must program, because they have a published service."""
        return {network for network, publishes in self.networks.items() if publishes}

    def _refresh_network_entry(self, network: NetworkId) -> None:
        if self._counts[network, True] or self._counts[network, False]:
            self.networks[network] = bool(self._counts[network, True])
        else:
            del self.networks[network], self._counts[network, True], self._counts[network, False]
