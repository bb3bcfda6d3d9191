"""Indexes endpoints by name and address, so that a lookup costs the same among 100,000 as among ten."""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import cast

from meshd.model import Endpoint, EndpointId, NetworkId

Ids = EndpointId | tuple[EndpointId, ...]
"""One id, or a tuple of several. Most names have one endpoint, and 100,000 tuples would take 5 MB."""

_Index = dict[NetworkId, dict[str | bytes, Ids]]


class Names:
    """Each network's endpoints by name, alias and address. Names are case-insensitive."""

    def __init__(self) -> None:
        self._by_name: _Index = {}
        self._by_address: _Index = {}
        # How many names are subdomains of each domain: "a.b.c" counts under "b.c" and "c".
        self._parents: Counter[tuple[NetworkId, str]] = Counter()

    def put(self, id_: EndpointId, before: Endpoint | None, after: Endpoint | None) -> None:
        """Update the name and address lookup tables for an endpoint that was added, changed or removed."""
        if before is not None:
            for name in name_and_aliases(before):
                _remove_from_index(self._by_name, before.network, name, id_)
                self._count_parent_domains(before.network, name, -1)
            for ip in before.ips:
                _remove_from_index(self._by_address, before.network, ip, id_)
        if after is not None:
            for name in name_and_aliases(after):
                _add_to_index(self._by_name, after.network, name, id_)
                self._count_parent_domains(after.network, name, 1)
            for ip in after.ips:
                _add_to_index(self._by_address, after.network, ip, id_)

    def named(self, network: NetworkId, name: str) -> tuple[EndpointId, ...]:
        """Return the endpoints on a network that have this name, which must be in lower case."""
        return _as_id_tuple(self._by_name.get(network, {}).get(name))

    def on(self, network: NetworkId) -> list[str]:
        """Return all names on a network."""
        return cast("list[str]", [*self._by_name.get(network, ())])

    def at(self, network: NetworkId, ip: bytes) -> tuple[EndpointId, ...]:
        """Return a network's endpoints with this address. There are several only after a partition."""
        return _as_id_tuple(self._by_address.get(network, {}).get(ip))

    def has_subdomains(self, network: NetworkId, name: str) -> bool:
        """Return whether any endpoint name on the network is a subdomain of ``name``, as a.b is of b."""
        return (network, name) in self._parents

    def _count_parent_domains(self, network: NetworkId, name: str, change: int) -> None:
        for parent in parent_domains(name) if "." in name else ():
            self._parents[network, parent] += change
            if not self._parents[network, parent]:
                del self._parents[network, parent]


def parent_domains(name: str) -> Iterator[str]:
    """Yield the domains above a name: b.c and c for a.b.c."""
    while name := name.partition(".")[2]:
        yield name


def name_and_aliases(endpoint: Endpoint) -> Iterable[str]:
    """Return an endpoint's name and aliases in lower case, without duplicates."""
    if not endpoint.aliases and endpoint.name.islower():
        return (endpoint.name,)  # the common case; lower() would copy the string
    return dict.fromkeys(name.lower() for name in (endpoint.name, *endpoint.aliases))


def _as_id_tuple(found: Ids | None) -> tuple[EndpointId, ...]:
    return () if found is None else (found,) if isinstance(found, bytes) else found


def _add_to_index(index: _Index, network: NetworkId, key: str | bytes, id_: EndpointId) -> None:
    of_network = index.setdefault(network, {})
    found = of_network.setdefault(key, id_)
    if found is not id_:
        of_network[key] = (*_as_id_tuple(found), id_)


def _remove_from_index(index: _Index, network: NetworkId, key: str | bytes, id_: EndpointId) -> None:
    of_network = index[network]
    left = tuple(each for each in _as_id_tuple(of_network[key]) if each != id_)
    if left:
        of_network[key] = left[0] if len(left) == 1 else left
        return
    del of_network[key]
    if not of_network:
        del index[network]
