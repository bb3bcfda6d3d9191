"""The objects and hooks that a host needs once the cluster uses LAN addresses."""

from collections.abc import Iterator

from meshd.core.swim import events as swim
from meshd.features.lanaddress.keeper import LanAddressManager
from meshd.features.lanaddress.lan import LanAddressDriver
from meshd.features.lanaddress.reporter import LanAddressReporter
from meshd.features.lanaddress.wanted import ServicesByLanAddress
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model.table import ServiceTable
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.reports import ForeignDevicesChanged


class LanAddressPart:
    """Runs this host's elections, and reports the results of all hosts."""

    def __init__(self, cluster: Cluster, service_table: ServiceTable, data_plane: DataPlane) -> None:
        self.wanted = ServicesByLanAddress(cluster.me, service_table, data_plane.balancer.publishing)
        self.lan = LanAddressDriver(cluster)
        self.keeper = LanAddressManager(cluster, self.lan, self.wanted, data_plane)
        data_plane.balancer.rules.defer_until_next_write(
            self.keeper.translate
        )  # so that a restart leaves no gap
        self.reporter = LanAddressReporter(cluster, service_table, self.wanted)
        self.wanted.listeners.append(self.keeper.changed)
        if cluster.tasks.running:  # claims may have arrived before this part was added
            self.reporter.report_claim_changes()

    def hooks(self) -> Iterator[Hooks]:
        """Run the elections whenever a claim, a member or an interface changes, and report their results."""
        keeper = self.keeper
        reporter = self.reporter
        yield Hooks(
            on_record=dict.fromkeys((Kind.LAN_CLAIMS, Kind.HOST, Kind.MEMBER), keeper.changed),
            on_event={
                swim.MemberSuspect: keeper.changed,
                swim.MemberAlive: keeper.changed,
                swim.MemberRestarting: keeper.changed,
                ForeignDevicesChanged: keeper.devices_changed,
            },
            tasks=[keeper.run],
            hand_over=[keeper.hand_over],
            on_leave=[keeper.withdraw],
            missing=[keeper.missing],
            rulesets=[self.lan.ruleset],
        )
        yield Hooks(
            index={Kind.LAN_CLAIMS: reporter.index},
            on_record={Kind.LAN_CLAIMS: reporter.report_claim_changes},
            jobs=[PeriodicJob(reporter.review, polls=lambda: reporter.troubled_at)],
        )
