"""The data plane monitor: its task, nftables rules, messages and metrics."""

from collections.abc import Iterator, Sequence
from typing import ClassVar

from meshd.core.node import TopologyChanged
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.swim.events import LinkCut
from meshd.features.base import Feature, Metric
from meshd.features.monitor.local import LocalChecks
from meshd.features.monitor.prober import QUERY, DataPathProber, transport_name
from meshd.messages import PathAnswer, PathAsk
from meshd.model import Kind
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.tables import Tables


class MonitorFeature(Feature):
    """Probes the VXLAN and WireGuard paths to other hosts."""

    def __init__(self, cluster: Cluster, served: ServiceIndex) -> None:
        self.cluster = cluster
        self.prober = DataPathProber(cluster, served)
        self.local_checks = LocalChecks(cluster)

    metrics: ClassVar[Sequence[Metric["MonitorFeature"]]] = (
        Metric(
            "path_broken",
            "1 for each path from or to this host on which no container traffic passes.",
            lambda monitor: _broken_path_metrics(monitor.cluster, monitor.prober),
            ("from", "to", "transport"),
        ),
        Metric(
            "path_tests",
            "Tests of the data path to other hosts.",
            lambda monitor: monitor.prober.results,
            ("result",),
            counter=True,
        ),
    )

    def hooks(self) -> Iterator[Hooks]:
        """Probe the paths, and answer other hosts' probes."""
        cluster = self.cluster
        prober = self.prober
        path_records = (Kind.ENDPOINT, Kind.NETWORK, Kind.SERVICE, Kind.MEMBER, Kind.HOST)
        yield Hooks(
            jobs=[PeriodicJob(self.local_checks.run, polls=lambda: cluster.attachments)],
            on_record=dict.fromkeys(path_records, prober.changed),
            on_event={LinkCut: prober.on_peer_link_changed, TopologyChanged: prober.topology_changed},
            on_message={
                PathAsk: cluster.tasks.as_background_handler(prober.answer),
                PathAnswer: prober.answered,
            },
            tasks=[prober.run],
            rulesets=[prober.ruleset],
            queries=[QUERY.make_handler(prober.answer_arrival_query)],
        )


def _broken_path_metrics(tables: Tables, prober: DataPathProber) -> dict[tuple[str, str, str], float]:
    name = tables.host_name
    outages = prober.outages()
    return {(name(each.source), name(each.target), transport_name(each.encrypted)): 1 for each in outages}
