"""Publishes this host's own record (HostFacts), and republishes it if peers have a different version."""

from collections.abc import Callable

import msgspec

from meshd.alarms import AlarmKind
from meshd.core.swim.local_member import CLONE_QUIET_S
from meshd.errors import Unavailable
from meshd.model import HostFacts, Item, Kind, Version
from meshd.system.agent.cluster import Cluster

CLONED = AlarmKind(
    "cloned", check="identity", fatal=True, stops_allocation=True, doubts_state=True, conflict=True
)
# Another daemon with this host's identity counts as stopped once it has been silent for this long. While it
# runs, this host hears from it every second or two.
CLONE_SILENT_S = 10.0
OPERATOR_SPREADS_S = 5.0  # time for the other hosts to learn that this host trusts a new operator key


class OwnRecordPublisher:
    """Writes the HOST record of this host."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        # The HOST record that peers should have for this host; None until start-up sets it.
        self.facts: HostFacts | None = None
        # The time from which peers can be assumed to know this host's current operator key.
        self.operator_since = cluster.clock.now()
        self.enforces_pod_policy: Callable[[], bool] = bool  # the Kubernetes feature replaces it

    async def publish(self, facts: HostFacts | None, draining: bool | None = None) -> None:
        """Publish this host's record if it has changed.

        The record's floor is never lowered, and fields that a newer meshd version wrote are preserved. If
        ``draining`` is None, the current value is kept. Raises Unavailable on a disk error.
        """
        if facts is None:
            raise Unavailable("meshd is still starting", "try again in a moment", unchanged=True)
        cluster = self._cluster
        held = cluster.store.get(Kind.HOST, cluster.me)
        floor = max(facts.floor, cluster.store.floor(cluster.me))
        draining = cluster.draining if draining is None else draining
        former = cluster.hosts.get(cluster.me)
        rest = former.rest if former is not None else ()
        avoids_clear_text = any(each and each.avoids_clear_text for each in (facts, self.facts, former))
        # Enforcement resumes only after the first record of a run.
        enforces = (
            self.enforces_pod_policy() if cluster.ready else bool(former and former.enforces_pod_policy)
        )
        self.facts = msgspec.structs.replace(
            facts, floor=floor, draining=draining, operator=cluster.operator,
            former_operators=cluster.former_operators, avoids_clear_text=avoids_clear_text, rest=rest,
            enforces_pod_policy=enforces,
        )  # fmt: skip
        if held is not None and held.body == self.facts and held.version.writer == cluster.me:
            return
        # Base the version's counter on the wall clock, so that it keeps rising even if this host loses its
        # disk.
        counter = max(held.version.counter + 1 if held is not None else 0, cluster.clock.wall_ms())
        # The floor is the most significant part of the version. So if this host loses its disk and publishes
        # a lower floor, that record cannot replace the one that peers have.
        version = Version(
            max(held.version.incarnation if held is not None else 0, floor), counter, cluster.me
        )
        await cluster.writer.commit([Item(Kind.HOST, cluster.me, version, self.facts)])

    async def republish_if_stale(self) -> None:
        """Republish this host's record if peers have a different one, as after a disk error or state loss.

        This is skipped while another daemon runs with this host's identity, because the two daemons would
        keep overwriting each other's address on all hosts.
        """
        cloned = self._cluster.alarms.is_active(CLONED) and self._clone_silent_s <= CLONE_SILENT_S
        if self.facts is not None and not cloned:
            await self.publish(self.facts)

    async def trust(self, operator: bytes, former: tuple[bytes, ...] = ()) -> None:
        """Trust this operator public key, also across restarts. Raises Unavailable on a disk error."""
        cluster = self._cluster
        if operator != cluster.operator:
            self.operator_since = cluster.clock.now() + OPERATOR_SPREADS_S
        cluster.operator = operator
        cluster.former_operators = former
        await self.publish(self.facts)

    async def drain(self, draining: bool) -> None:
        """Start or stop draining this host, also across restarts. Raises Unavailable on a disk error."""
        changes = draining != self._cluster.draining
        await self.publish(self.facts, draining)
        if changes:
            self._cluster.events.publish("host-drained" if draining else "host-undrained")

    def expire_duplicate_id_alarm(self) -> None:
        """Clear the duplicate-identity alarm once the other daemon has fallen silent. Call periodically."""
        cluster = self._cluster
        if cluster.alarms.is_active(CLONED) and self._clone_silent_s > CLONE_QUIET_S:
            why = (
                "another daemon used this host's identity, "
                "and this host does not know yet which addresses it gave away"
            )
            cluster.node.distrust(why, cluster.clock.now())
            cluster.gossip.pump()
            cluster.alarms.clear(CLONED)

    @property
    def _clone_silent_s(self) -> float:
        return self._cluster.clock.now() - self._cluster.node.swim.clone_heard_at
