"""Concurrent changes: tells the operator when an edit has lost."""

from collections.abc import Iterable, Iterator

from meshd.features.addresses.changed import ChangedAddressWatch
from meshd.features.base import Feature
from meshd.features.conflicts import replaced
from meshd.features.conflicts.lostaddresses import LostServiceAddresses
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.reports import RecordSuperseded


class ConflictsFeature(Feature):
    """Follows the records that operators edit, and reports this host's lost edits."""

    routes = (replaced.ROUTE,)

    def __init__(
        self, cluster: Cluster, features: Iterable[type[Feature]], changed_addresses: ChangedAddressWatch
    ) -> None:
        kinds = {kind: each for feature in features for kind, each in feature.editable.items()}
        self.notices = replaced.LostEditReporter(cluster, kinds)
        self.lost_addresses = LostServiceAddresses(cluster)
        self.changed_addresses = changed_addresses

    def hooks(self) -> Iterator[Hooks]:
        """Check each new version of an edited record."""
        notices = self.notices
        yield Hooks(
            index={Kind.REPLACED: notices.load},
            on_record=dict.fromkeys(notices.kinds, notices.changed),
            on_event={RecordSuperseded: lambda event: notices.check(event.item)},
            jobs=[PeriodicJob(notices.review)],
        )
        yield Hooks(
            index={Kind.LOST_ADDRESS: self.lost_addresses.load},
            on_record={Kind.SERVICE: self.lost_addresses.service_changed},
            jobs=[PeriodicJob(self.lost_addresses.review)],
        )
