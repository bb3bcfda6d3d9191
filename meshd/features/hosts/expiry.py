"""Deletes a host's FDB and neighbour entries once it has been down for a long time (plan/expiry.py)."""

import structlog

from meshd.core.plan.expiry import host_failure_times, long_failed_hosts
from meshd.core.swim.members import State
from meshd.model import HostId, text_id
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger()


class FailedHostExpiry:
    """Tracks how long each host has been failed."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.failed_since: dict[HostId, float] = {}  # when each failed host was first seen as failed

    def check(self) -> None:
        """Update the set of hosts whose FDB and neighbour entries have expired.

        The entries expire once a host has been failed for [gossip] failed_rows_age_h, and are restored when
        it returns. Call periodically, and whenever a member's state changes.
        """
        cluster = self._cluster
        now = cluster.clock.now()
        failed = [member.id for member in cluster.members.values() if member.state == State.FAILED]
        self.failed_since = host_failure_times(self.failed_since, failed, now)
        age_s = cluster.settings.gossip.failed_rows_age_h * 3600
        old = long_failed_hosts(self.failed_since, now, age_s, others_alive=len(cluster.alive()) > 1)
        if old == cluster.aged:
            return
        for host in sorted(old - cluster.aged):
            log.info("FDB entries of a failed host expired", host=cluster.bare_name(host), id=text_id(host))
            cluster.events.publish("rows-aged", host=cluster.bare_name(host), id=text_id(host))
        cluster.aged = old
        cluster.reprogram(None)
