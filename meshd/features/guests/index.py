"""Finds the guests of all hosts by their MAC."""

from collections.abc import Hashable, Iterator, Set

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.indexed import IndexedDict
from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId, Kind, NetworkId
from meshd.system.agent.hooks import Hooks


class GuestIndex(IndexedDict[EndpointId, Endpoint]):
    """The endpoints of the cluster's guests."""

    def hooks(self) -> Iterator[Hooks]:
        """Follow the records."""
        yield Hooks(index=dict.fromkeys((Kind.ENDPOINT, Kind.LOCAL_ENDPOINT), self._changed))

    def _changed(self, change: Change) -> None:
        if isinstance(change.body, Endpoint) and kind_of(change.body) is EndpointKind.GUEST:
            self[change.key.id] = change.body
        else:
            self.pop(change.key.id, None)

    def _index_keys(self, value: Endpoint) -> list[Hashable]:
        return [(value.network, value.mac)]

    def with_mac(self, network: NetworkId, mac: bytes) -> Set[EndpointId]:
        """Return the guests with a MAC. There are several only if a copy was started during a partition."""
        return self._lookup_by_secondary_key((network, mac))
