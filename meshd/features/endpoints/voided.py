"""Rewrites running endpoints' records that the store has dropped after a restore (agent/running.py)."""

from meshd.features.endpoints.records import new_endpoint_record, next_record_version
from meshd.model import Endpoint, Kind
from meshd.system.agent.cluster import Cluster


class DroppedEndpointRecords:
    """The records of locally attached endpoints that the store has dropped."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.records = cluster.held

    async def rewrite_records(self) -> None:
        """Rewrite the records for which peers had no newer ones. Call once this host is in sync."""
        cluster = self._cluster
        for id_ in [*self.records]:
            if (item := self.records.get(id_)) is None or not isinstance(item.body, Endpoint):
                continue  # a peer has just supplied a newer record
            if id_ not in cluster.attachments or cluster.me in cluster.forgotten:
                cluster.release_held_endpoint(id_)
            elif cluster.store.get(Kind.ENDPOINT, id_) is None:
                await cluster.writer.commit([next_record_version(cluster, item, item.body)])
            else:
                await cluster.writer.commit([new_endpoint_record(cluster, id_, item.body, local=False)])
