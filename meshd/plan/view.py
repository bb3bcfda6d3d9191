"""What desired kernel state depends on, as one value.

Who is alive is left out: a dead daemon is not a dead host, and a false verdict must not cost a packet. Only hosts that
have been failed for days count (plan/aged.py)."""

from collections.abc import Iterable, Mapping
from typing import TypeVar

import msgspec

from meshd.model import Attachment, Bridge, Endpoint, EndpointId, HostFacts, HostId, Network, NetworkId

K = TypeVar("K")
V = TypeVar("V")


class View(msgspec.Struct, frozen=True):
    """The mappings may be live ones: they are read, never kept or changed.

    ``cluster``: names.cluster_mark. ``networks``: the cluster's and this host's own. ``endpoints``: all hosts';
    ``attachments``: this host's. ``aged``: hosts failed for so long that their rows go. ``vxlan_port``,
    ``gossip_port``: UDP (gossip: and TCP). ``source``: the live view that a narrow one is a part of. ``bridges``:
    operators', by id. ``open_forward``: our accepts may go into other firewalls' forward chains. ``coming``:
    endpoints of this host that are wanted before their records are written; copies have them among the rest. ``kept``:
    networks without a record on which containers run."""

    me: HostId
    cluster: str
    networks: Mapping[NetworkId, Network]
    endpoints: Mapping[EndpointId, Endpoint]
    hosts: Mapping[HostId, HostFacts]
    attachments: Mapping[EndpointId, Attachment]
    vxlan_port: int
    gossip_port: int
    aged: frozenset[HostId] = frozenset()
    source: "View | None" = None
    open_forward: bool = True
    bridges: Mapping[bytes, Bridge] = {}
    coming: Mapping[EndpointId, tuple[Endpoint, Attachment]] = {}
    kept: frozenset[NetworkId] = frozenset()
    bridge_netfilter: bool = False  # the kernel has br_netfilter

    def frozen(self) -> "View":
        """Return a view with copies of the mappings, for another thread: 2 ms for 100,000 endpoints. ``copy`` of a
        dict cannot be interrupted by other threads as an iteration can, and is 7 times faster than ``dict()`` once
        anything was deleted."""
        return self._copy(_copy(self.endpoints), _copy(self.attachments), self.coming, None)

    def narrow(self, endpoints: Iterable[EndpointId]) -> "View":
        """Return a copy with these endpoints and attachments alone, which costs the same however many there are.
        ``whole`` gives the rest."""
        some = set(endpoints)
        found = {id_: self.endpoints[id_] for id_ in some if id_ in self.endpoints}
        plugged = {id_: self.attachments[id_] for id_ in some if id_ in self.attachments}
        return self._copy(found, plugged, some & self.coming.keys(), self)

    def whole(self) -> "View":
        """Return a copy of everything as it is now, also on another thread."""
        return self if self.source is None else self.source.frozen()

    def _copy(
        self,
        endpoints: dict[EndpointId, Endpoint],
        attachments: dict[EndpointId, Attachment],
        coming: Iterable[EndpointId],
        source: "View | None",
    ) -> "View":
        for id_ in coming:
            endpoints[id_], attachments[id_] = self.coming[id_]
        return msgspec.structs.replace(
            self,
            networks=_copy(self.networks),
            endpoints=endpoints,
            hosts=_copy(self.hosts),
            attachments=attachments,
            bridges=_copy(self.bridges),
            coming={},
            source=source,
        )


def _copy(mapping: Mapping[K, V]) -> dict[K, V]:
    return mapping.copy() if isinstance(mapping, dict) else dict(mapping)
