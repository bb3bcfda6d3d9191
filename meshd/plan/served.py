"""The devices and neighbour entries that services need. Their nftables rules are in meshd/services.

A service's addresses have neighbour entries that lead to SERVICES_MAC. The bridge answers ARP and neighbour
discovery from an entry only if the MAC is behind a port with ``neigh_suppress``. On an overlay that is the
VXLAN device. A ``bridge`` network has none, so it gets a dummy port: a veth pair that stays down.
"""

import hashlib
from collections import Counter

from meshd.model import HostId, NetworkId, Service

SERVICES_MAC = b"\x06meshd"
"""The MAC of every service. Endpoints' own MACs start with 02, so none has it by chance."""


def entry_mac(host: HostId) -> bytes:
    """Return the source MAC that a host uses when it forwards a published service's traffic to a peer."""
    return b"\x06" + hashlib.blake2b(b"entry" + host, digest_size=5).digest()


class Served:
    """A lookup table of services, for planning the kernel state and finding published port conflicts."""

    def __init__(self) -> None:
        self.services: dict[bytes, Service] = {}
        self.networks: dict[NetworkId, bool] = {}
        """The networks that have services. The value is true if one of those services is published."""
        self.ports: dict[tuple[int, int], str] = {}
        """The name of the service that publishes each (IP protocol, port)."""
        self._counts: Counter[tuple[NetworkId, bool]] = Counter()

    def put(self, id_: bytes, service: Service | None) -> None:
        """Add or update a service, or remove it if ``service`` is None."""
        before = self.services.pop(id_, None)
        if service is not None:
            self.services[id_] = service
        for each, change in ((before, -1), (service, 1)):
            if each is not None:
                self._counts[each.network, bool(each.published)] += change
                self._recount(each.network)

    def published(self) -> set[NetworkId]:
        """Return the networks that every host must program, because they have a published service."""
        return {network for network, publishes in self.networks.items() if publishes}

    def _recount(self, network: NetworkId) -> None:
        if self._counts[network, True] or self._counts[network, False]:
            self.networks[network] = bool(self._counts[network, True])
        else:
            del self.networks[network], self._counts[network, True], self._counts[network, False]
