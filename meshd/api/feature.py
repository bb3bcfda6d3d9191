"""The routes, metrics and queries that span all features."""

from collections.abc import Iterator
from functools import partial

from meshd.api import report
from meshd.api.metrics import (
    KINDS,
    MetricsPage,
    host_failure_times,
    local_endpoint_counts,
    members_by_state,
    rejected_message_counts,
    seconds_since_digest_match,
)
from meshd.api.routes import OWN_ROUTES
from meshd.api.status import status, unhealthy_series
from meshd.assembly import Features
from meshd.features.base import Feature, Metric
from meshd.features.hosts.expiry import FailedHostExpiry
from meshd.features.hosts.health import collect_alarms, health
from meshd.features.hosts.mtuwatch import MtuWatch
from meshd.features.networks import networks
from meshd.features.services.ports import closed
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.eventlog import ClusterEventReporter
from meshd.system.agent.hooks import Hooks

METRICS: tuple[Metric["ApiFeature"], ...] = (
    Metric("ready", "1 once the daemon has adopted the kernel's state and started gossip.",
           lambda api: api.cluster.ready),
    Metric("networks", "Number of networks, as listed by `meshctl network ls`.",
           lambda api: networks.count(api.cluster)),
    Metric("endpoints", "Number of endpoints on all hosts.", lambda api: len(api.cluster.endpoints)),
    Metric("local_endpoints", "Number of endpoints on this host.", lambda api: len(api.cluster.attachments)),
    Metric("overload_slowdown", "Factor by which a lack of CPU time slows failure detection. Normally 1.",
           lambda api: api.cluster.node.slowdown),
    Metric("health_findings", "Number of health warnings in `meshctl status`.",
           lambda api: len(health(api.cluster, api.mtu_watch))),
    Metric("kernel_missing", "Number of kernel objects that should exist but do not.",
           lambda api: api.cluster.reconciler.counts()["missing"]),
    Metric("kernel_stale", "Number of kernel objects that exist but should not.",
           lambda api: api.cluster.reconciler.counts()["stale"]),
    Metric("kernel_drift", "1 if the kernel differs from the desired state.",
           lambda api: any(api.cluster.reconciler.counts().values())),
    Metric("kernel_fights", "Number of kernel objects that another program keeps changing.",
           lambda api: api.event_log.flapping_objects),
    Metric("loop_lag_seconds", "Delay of the event loop's latest wake-up.",
           lambda api: api.cluster.lag.last_s),
    Metric("loop_lag_worst_seconds", "Largest event loop delay in the last minute.",
           lambda api: api.cluster.lag.max_recent_lag_s(api.cluster.clock.now())),
    Metric("journal_bytes", "Size of the journal on disk.", lambda api: api.cluster.disk.bytes),
    Metric("disagreement_seconds",
           "Time since this host's records last matched a peer's, or it found a peer. 0 if no peer is alive.",
           lambda api: seconds_since_digest_match(api.cluster)),
    Metric("ring_keys", "Number of ring keys that this host accepts. Above 1 during a key rotation.",
           lambda api: len(api.cluster.node.sealer.keyring.keys)),
    Metric("datagrams_sent", "Gossip datagrams sent.", lambda api: api.cluster.gossip.sent, counter=True),
    Metric("datagrams_received", "Gossip datagrams received.",
           lambda api: api.cluster.gossip.received, counter=True),
    Metric("datagrams_send_errors", "Gossip datagrams that could not be sent.",
           lambda api: api.cluster.gossip.send_errors, counter=True),
    Metric("syncs", "Full state syncs over TCP that this host requested.",
           lambda api: api.cluster.node.counters.get("syncs", 0), counter=True),
    Metric("digest_repairs", "State repairs over UDP that this host started.",
           lambda api: api.cluster.node.counters.get("repairs", 0), counter=True),
    Metric("members", "Number of hosts in each state.", lambda api: members_by_state(api.cluster),
           ("state",)),
    Metric("repairs", "Kernel objects that meshd repaired after another program changed them.",
           lambda api: {**dict.fromkeys(KINDS, 0), **api.event_log.repairs},
           ("kind",), counter=True),
    Metric("refused", "Gossip messages rejected.", lambda api: rejected_message_counts(api.cluster.node),
           ("reason",), counter=True),
    Metric("member_failed_since_seconds",
           "Unix time at which this host first saw each failed host as failed.",
           lambda api: host_failure_times(api.cluster, api.expiry), ("host",)),
    Metric("alarm", "1 for each active alarm. `meshctl doctor` explains them.",
           lambda api: {alarm.kind.code: 1 for alarm in collect_alarms(api.cluster, api.mtu_watch)},
           ("kind",)),
    Metric("network_endpoints", "Number of this host's endpoints on each network.",
           lambda api: local_endpoint_counts(api.cluster), ("network",)),
    Metric("container_unhealthy",
           "1 for each container in the cluster that is `paused`, `unhealthy` according to Docker, "
           "or `failing` a service's health check.",
           lambda api: unhealthy_series(api.cluster), ("host", "container", "state")),
)  # fmt: skip


class ApiFeature(Feature):
    """Serves the routes and metrics of all features, and adds the status and reports of the whole daemon."""

    routes = OWN_ROUTES
    metrics = METRICS

    def __init__(self, cluster: Cluster, features: Features) -> None:
        self.cluster: Cluster = cluster
        self.events = cluster.events
        self.event_log: ClusterEventReporter = features.events.event_log
        self.expiry: FailedHostExpiry = features.hosts.expiry
        self.resolver = features.dns.resolver
        self.mtu_watch: MtuWatch = features.hosts.mtu_watch
        self.examiner = features.diagnose.examiner
        self.offload = features.hosts.offload
        self.service_table = features.services.service_table
        self.pod_enforcer = features.kubernetes.enforcer
        self.accelerator = features.acceleration.accelerator
        self.status = partial(
            status,
            cluster,
            self.mtu_watch,
            self.offload,
            self.service_table,
            features.services.monitor,
            self.pod_enforcer,
            self.accelerator,
        )
        self.served: tuple[Feature, ...] = (self, *features)
        self.metrics_page = MetricsPage(self.served)

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' requests for this host's diagnostic files and closed ports."""
        files = partial(
            report.local_diagnostic_files,
            self.cluster,
            self.resolver,
            self.status,
            self.metrics_page,
            self.examiner,
        )
        yield Hooks(queries=[report.QUERY.make_handler(lambda _: files())])
        yield Hooks(queries=[closed.QUERY.make_handler(partial(closed.find_local, self.cluster))])
