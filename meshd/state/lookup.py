"""Resolves the names and ids that users type for networks and hosts, and assigns display names.

During a partition, each side may create a network with the same name. After the partition heals, the network
with the lower id keeps the name on every host. The other is displayed as ``name~ab12``, and can be referred
to by that name.
"""

import difflib
import string
from collections.abc import Iterable, Mapping

from meshd.errors import Conflict, NotFound
from meshd.model import HostId, Item, Network, NetworkId
from meshd.state.addresses.layout import QUOTED_MAX_CHARS
from meshd.state.indexed import IndexedDict

# The fewest hex digits accepted as an id prefix, and shown in a display name like ``name~ab12``.
ID_PREFIX_MIN_CHARS = 4


class NetworkIndex(IndexedDict[NetworkId, Network]):
    """All networks, indexed by name."""

    def named(self, name: str) -> NetworkId | None:
        """Return the network with this name, or None. If several share the name, the lowest id wins."""
        return min(self._under(name), default=None)

    def shown(self, id_: NetworkId) -> str | None:
        """Return a network's display name (see ``display_names``), or None if the id is unknown."""
        network = self.get(id_)
        return None if network is None else _shown(network.name, self._under(network.name))[id_]

    def _labels(self, value: Network) -> tuple[str]:
        return (value.name,)


def display_names(networks: Iterable[Item]) -> dict[NetworkId, str]:
    """Return each live network's display name. Hosts that know the same networks get the same result."""
    by_name: dict[str, list[NetworkId]] = {}
    for item in networks:
        if isinstance(item.body, Network):
            by_name.setdefault(item.body.name, []).append(item.id)
    return {id_: name for alike in by_name for id_, name in _shown(alike, by_name[alike]).items()}


def _shown(name: str, alike: Iterable[NetworkId]) -> dict[NetworkId, str]:
    """Return the display names of networks that share one name."""
    first, *others = sorted(alike)
    shown = {first: name}
    texts = [other.hex() for other in others]
    for other, text in zip(others, texts, strict=True):
        length = ID_PREFIX_MIN_CHARS
        while sum(t.startswith(text[:length]) for t in texts) > 1:
            length += 1
        shown[other] = f"{name}~{text[:length]}"
    return shown


def resolve(name_or_id: str, networks: Iterable[Item]) -> Item:
    """Find a network by display name, id, or id prefix of at least ID_PREFIX_MIN_CHARS hex digits.

    Raises NotFound, suggesting similar names, or Conflict if the prefix is ambiguous.
    """
    items = {item.id: item for item in networks if isinstance(item.body, Network)}
    shown = display_names(items.values())
    for key, name in shown.items():
        if name == name_or_id:
            return items[key]
    found = sorted(_beginning(name_or_id, items))
    if len(found) > 1:
        told = ", ".join(f"{shown[key]} ({key.hex()[:12]})" for key in found[:4])
        raise Conflict(
            f"{name_or_id} is ambiguous: it is a prefix of {len(found)} network ids", f"one of {told}"
        )
    if found:
        return items[found[0]]
    near = difflib.get_close_matches(name_or_id[:QUOTED_MAX_CHARS], shown.values(), n=3)
    hint = f"did you mean {' or '.join(near)}?" if near else "list the networks with: meshctl network ls"
    raise NotFound(f"no network {name_or_id[:QUOTED_MAX_CHARS]!r}", hint)


def hosts_meant(name_or_id: str, names: Mapping[HostId, str]) -> set[HostId]:
    """Find hosts by name or id, or failing that by id prefix. Several hosts may share a name."""
    exact = {host for host, name in names.items() if name_or_id in (name, host.hex())}
    return exact or set(_beginning(name_or_id, names))


def _beginning(text: str, ids: Iterable[bytes]) -> list[bytes]:
    prefix = text.lower()
    if len(prefix) < ID_PREFIX_MIN_CHARS or not set(prefix) <= set(string.hexdigits):
        return []
    return [key for key in ids if key.hex().startswith(prefix)]
