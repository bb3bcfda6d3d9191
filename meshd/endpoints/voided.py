"""Rewrites the records of running endpoints that this host's own floor has made invalid (void).

A host's floor voids its endpoint records up to a sequence number. After a restore from a backup, a peer may
supply the higher floor that this host published after the backup. That floor voids records still in use.
"""

import msgspec

from meshd.model import Endpoint, EndpointId, Item, Kind
from meshd.runtime.cluster import Cluster
from meshd.state.store import Change


class Voided:
    """The records of locally attached endpoints that the floor has voided."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.records: dict[EndpointId, Item] = {}

    def changed(self, change: Change) -> None:
        """If this host's floor has voided a local endpoint's record, keep the endpoint's address reserved."""
        cluster, item = self._cluster, change.before
        if change.item is not None or item is None or cluster.me in cluster.forgotten:
            return
        if isinstance(item.body, Endpoint) and item.id in cluster.attachments:
            self.records[item.id] = item
            cluster.usage.keep(item.id, item.body)

    async def revive(self) -> None:
        """Rewrite the voided records, unless peers had newer ones. Call once this host is in sync."""
        cluster = self._cluster
        for endpoint_id, item in list(self.records.items()):
            if cluster.store.get(Kind.ENDPOINT, endpoint_id) is not None:
                pass  # a peer has supplied a newer record
            elif endpoint_id in cluster.attachments:
                version = item.version._replace(counter=item.version.counter + 1)
                await cluster.commit([msgspec.structs.replace(item, version=version, seq=cluster.next_seq())])
            else:
                cluster.usage.unreserve(endpoint_id)
            del self.records[endpoint_id]
