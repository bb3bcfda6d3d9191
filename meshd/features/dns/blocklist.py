"""Lists the cluster's names in the kernel, which refuses queries for them while the daemon is down.

The site's resolver could otherwise answer such a query with an outside machine. redirect.py has the rules.
"""

from collections import Counter
from collections.abc import Callable, Iterable

import trio

from meshd.core.state import pods
from meshd.core.state.names import name_and_aliases
from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.features.dns.resolvconf import HostResolvers
from meshd.features.dns.zone import DOMAIN
from meshd.model import HOST_NETNS, EndpointId, NetworkId
from meshd.system.agent.cluster import Cluster

OWN_DOMAINS_MAX = 4  # each domain takes two elements for every name
BATCH = 100  # updates between yields; they take a few milliseconds


class OutageBlocklist:
    """Lists the names on each network that has a client: a local container without Docker's standby."""

    def __init__(self, cluster: Cluster, redirect: DnsRedirectRuleset, resolvers: HostResolvers) -> None:
        self.sources: list[Callable[[NetworkId], Iterable[str]]] = []
        """Each returns further names of a network. Call ``network_changed`` when those change."""
        self.docker_has_standby = False
        self._cluster = cluster
        self._redirect = redirect
        self._resolvers = resolvers
        self._clients: dict[EndpointId, NetworkId] = {}
        self._client_counts: Counter[NetworkId] = Counter()
        self._suffixes: dict[NetworkId, list[str]] = {}  # the endings that a name may have in a query
        self._own_domains: set[str] = set()  # the search domains that only containers have had
        self._source_names: dict[NetworkId, set[str]] = {}
        self._due_networks: set[NetworkId] = set()
        self._due_names: set[tuple[NetworkId, str]] = set()  # from ``sources``
        self._due_endpoints: set[EndpointId] = set()
        self._wake = trio.Event()

    def has_clients(self) -> bool:
        """Return whether a container on this host needs the blocklist."""
        return any(map(self._is_client, self._cluster.attachments))

    def endpoint_changed(self, id_: EndpointId) -> None:
        """Note that an endpoint or its attachment was added, changed or removed."""
        if self._suffixes or id_ in self._cluster.attachments or id_ in self._clients:
            self._due_endpoints.add(id_)
            self._wake.set()

    def network_changed(self) -> None:
        """Note a change to any network, to the search domains, or to the names in ``sources``."""
        self._due_networks.update(self._suffixes)
        self._wake.set()

    async def load(self) -> None:
        """List all names at start-up."""
        self._due_endpoints.update(self._cluster.attachments)
        await self.update()

    async def follow(self) -> None:
        """Update the blocklist after each change."""
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            await self.update()

    async def update(self) -> None:
        """Apply the changes that were noted."""
        while self._due_networks or self._due_names or self._due_endpoints:
            await trio.lowlevel.checkpoint()
            for _ in range(BATCH):
                if self._due_networks:
                    self._update_network(self._due_networks.pop())
                elif self._due_names:
                    self._update_source_name(*self._due_names.pop())
                elif self._due_endpoints:
                    self._update_endpoint(self._due_endpoints.pop())

    def _is_client(self, id_: EndpointId) -> bool:
        attachment = self._cluster.attachments.get(id_)
        endpoint = self._cluster.endpoints.get(id_)
        if attachment is None or endpoint is None or pods.is_pod(endpoint):
            return False
        if attachment.owner.startswith("docker/"):
            return not self.docker_has_standby
        return attachment.netns_cookie != HOST_NETNS

    def _update_network(self, id_: NetworkId) -> None:
        former_suffixes = self._suffixes.pop(id_, None)
        former_names = self._source_names.pop(id_, set())
        names: set[str] = set()
        if self._client_counts[id_] and (network := self._cluster.networks.get(id_)):
            searched = (DOMAIN, *self._resolvers.search, *sorted(self._own_domains))
            domains = ["", *(f".{each}" for each in searched)]
            self._suffixes[id_] = [middle + each for middle in ("", f".{network.name}") for each in domains]
            names = {name for source in self.sources for name in source(id_)}
            self._source_names[id_] = names
        if self._suffixes.get(id_) == former_suffixes:
            self._due_names.update((id_, name) for name in names ^ former_names)
        else:
            self._due_names.update((id_, name) for name in names | former_names)
            self._due_endpoints.update(self._cluster.endpoints.on(id_))

    def _update_source_name(self, network: NetworkId, name: str) -> None:
        suffixes = self._suffixes[network] if name in self._source_names.get(network, ()) else []
        self._redirect.block((network, name), [name + each for each in suffixes])

    def _update_endpoint(self, id_: EndpointId) -> None:
        endpoint = self._cluster.endpoints.get(id_)
        if (former := self._clients.pop(id_, None)) is not None:
            self._client_counts[former] -= 1
        if endpoint is not None and self._is_client(id_):
            self._clients[id_] = endpoint.network
            self._client_counts[endpoint.network] += 1
            domains = self._resolvers.other_domains(self._cluster.attachments[id_].search_domains)
            if domains - self._own_domains and len(self._own_domains) < OWN_DOMAINS_MAX:
                self._own_domains |= domains
                self.network_changed()
        for network in (former, self._clients.get(id_)):
            if network is not None and bool(self._client_counts[network]) != (network in self._suffixes):
                self._due_networks.add(network)
        names = []
        if endpoint is not None and not pods.is_pod(endpoint):
            suffixes = self._suffixes.get(endpoint.network, ())
            names = [name + each for name in name_and_aliases(endpoint) for each in suffixes]
        self._redirect.block(id_, names)
