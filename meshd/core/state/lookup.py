"""Resolves the names and ids that users type for networks and hosts, and assigns display names.

During a partition, each side may create a network with the same name. Such networks are twins
(networks/twins.py). One of them keeps the name. The others are displayed as ``name~ab12``, and can be
referred to by that name.
"""

import difflib
import string
from collections.abc import Callable, Iterable, Mapping, Sequence, Set

from meshd.core.state.addresses.layout import QUOTED_MAX_CHARS
from meshd.core.state.indexed import IndexedDict
from meshd.errors import Conflict, NotFound
from meshd.model import HostId, Network, NetworkId

# The fewest hex digits accepted as an id prefix, and shown in a display name like ``name~ab12``.
ID_PREFIX_MIN_CHARS = 4


class NetworkIndex(IndexedDict[NetworkId, Network]):
    """All networks, indexed by name. ``in_use`` selects those of some twins that have endpoints."""

    def __init__(self, in_use: Callable[[Set[NetworkId]], Set[NetworkId]] = lambda _: frozenset()) -> None:
        super().__init__()
        self._in_use = in_use
        self.shared_names: set[str] = set()  # the names that several networks have

    def named(self, name: str) -> NetworkId | None:
        """Return the network that this name refers to, or None."""
        return next(iter(self.networks_with_name(name)), None)

    def networks_with_name(self, name: str) -> list[NetworkId]:
        """List the networks with this name, starting with the one that the name refers to.

        A network that takes new endpoints comes before one that is being removed, and a network in use before
        an empty one. Otherwise the lowest id is first, which is the only rule that earlier versions know.
        """
        ids = self._lookup_by_secondary_key(name)
        if name not in self.shared_names:
            return [*ids]
        used = self._in_use(ids)
        return sorted(ids, key=lambda id_: (self[id_].removing, id_ not in used, id_))

    def display_name(self, id_: NetworkId) -> str | None:
        """Return a network's display name, or None if the id is unknown."""
        network = self.get(id_)
        return (
            None
            if network is None
            else _twin_display_names(network.name, self.networks_with_name(network.name))[id_]
        )

    def _index_keys(self, value: Network) -> tuple[str]:
        return (value.name,)

    def _add_to_index(self, key: NetworkId, value: Network) -> None:
        super()._add_to_index(key, value)
        if len(self._lookup_by_secondary_key(value.name)) > 1:
            self.shared_names.add(value.name)

    def _remove_from_index(self, key: NetworkId, value: Network) -> None:
        super()._remove_from_index(key, value)
        if len(self._lookup_by_secondary_key(value.name)) <= 1:
            self.shared_names.discard(value.name)


def _twin_display_names(name: str, alike: Sequence[NetworkId]) -> dict[NetworkId, str]:
    """Return the display names of networks that share one name, which the first of them keeps."""
    first, *others = alike
    shown = {first: name}
    texts = [other.hex() for other in others]
    for other, text in zip(others, texts, strict=True):
        length = ID_PREFIX_MIN_CHARS
        while sum(t.startswith(text[:length]) for t in texts) > 1:
            length += 1
        shown[other] = f"{name}~{text[:length]}"
    return shown


def resolve_network(name_or_id: str, networks: NetworkIndex) -> NetworkId:
    """Find a network by display name, id, or id prefix of at least ID_PREFIX_MIN_CHARS hex digits.

    Raises NotFound, suggesting similar names, or Conflict if the prefix is ambiguous.
    """
    shown = {id_: str(networks.display_name(id_)) for id_ in networks}
    for key, name in shown.items():
        if name == name_or_id:
            return key
    found = sorted(_ids_with_prefix(name_or_id, networks))
    if len(found) > 1:
        told = ", ".join(f"{shown[key]} ({key.hex()[:12]})" for key in found[:4])
        raise Conflict(
            f"{name_or_id} is ambiguous: it is a prefix of {len(found)} network ids", f"one of {told}"
        )
    if found:
        return found[0]
    near = difflib.get_close_matches(name_or_id[:QUOTED_MAX_CHARS], shown.values(), n=3)
    hint = f"did you mean {' or '.join(near)}?" if near else "list the networks with: meshctl network ls"
    raise NotFound(f"no network {name_or_id[:QUOTED_MAX_CHARS]!r}", hint, choices=near)


def matching_hosts(name_or_id: str, names: Mapping[HostId, str]) -> set[HostId]:
    """Find hosts by name or id, or failing that by id prefix. Several hosts may share a name."""
    exact = {host for host, name in names.items() if name_or_id in (name, host.hex())}
    return exact or set(_ids_with_prefix(name_or_id, names))


def _ids_with_prefix(text: str, ids: Iterable[bytes]) -> list[bytes]:
    prefix = text.lower()
    if len(prefix) < ID_PREFIX_MIN_CHARS or not set(prefix) <= set(string.hexdigits):
        return []
    return [key for key in ids if key.hex().startswith(prefix)]
