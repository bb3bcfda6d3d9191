"""GET /metrics: the daemon's metrics in Prometheus' text format.

prometheus_client is imported on the first request, because it pulls in a web server that costs a few
megabytes.
"""

import importlib
from collections import Counter
from collections.abc import Iterator
from typing import Any

import trio

from meshd import __version__
from meshd.feature import Metric
from meshd.features import FEATURES
from meshd.hosts.expiry import Expiry
from meshd.hosts.health import health, problems
from meshd.http.exchange import Response
from meshd.networks import networks
from meshd.runtime.cluster import Cluster
from meshd.runtime.eventlog import EventLog
from meshd.runtime.tables import Tables
from meshd.swim.members import State

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
KINDS = ("link", "addr", "route", "nexthop", "fdb", "neigh", "nft")
"""The kinds of kernel objects that can be repaired, as named in plan/changes/kinds.py."""
REFUSED = "refused "
"""The prefix of the gossip counters (Node.counters) for refused messages. The reason follows the prefix."""


def load() -> None:
    """Import prometheus_client. This blocks, so call it in a thread."""
    importlib.import_module("prometheus_client")


async def response(cluster: Cluster) -> Response:
    """Answer a request for the metrics."""
    await trio.to_thread.run_sync(load)  # the first import takes tens of milliseconds
    return Response(body=render(cluster), content_type=CONTENT_TYPE)


def render(cluster: Cluster) -> bytes:
    """Return all metrics in Prometheus' text format."""
    from prometheus_client import generate_latest

    return generate_latest(_Collector(cluster))


class _Collector:
    """The collector that prometheus_client calls to get the metrics."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def collect(self) -> Iterator[Any]:
        """Yield every metric."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily

        yield InfoMetricFamily("meshd", "Version of the daemon.", {"version": __version__})
        for metric in (*METRICS, *(metric for feature in FEATURES for metric in feature.metrics)):
            form = CounterMetricFamily if metric.counter else GaugeMetricFamily
            family = form(f"meshd_{metric.name}", metric.description, labels=metric.labels)
            read: Any = metric.read(self._cluster)
            values = read if metric.labels else {(): float(read)}
            for key in sorted(values):
                family.add_metric([key] if isinstance(key, str) else key, values[key])
            yield family


def members_by_state(tables: Tables) -> dict[str, int]:
    """Count the hosts in each membership state, such as alive or failed."""
    states = Counter(member.state for member in tables.members.values())
    return {str(state): states[state] for state in State}


def refusals(cluster: Cluster) -> dict[str, int]:
    """Count the rejected gossip messages by reason."""
    counters = cluster.node.counters
    return {key.removeprefix(REFUSED): counters[key] for key in counters if key.startswith(REFUSED)}


def disagreement(cluster: Cluster) -> float:
    """Return the seconds since this host's records last matched a peer's, or 0 if no peer is alive."""
    return max(cluster.now() - cluster.node.agreed_at, 0.0) if len(cluster.alive()) > 1 else 0.0


def failed_since(cluster: Cluster) -> dict[str, float]:
    """Return the Unix time at which each failed host was first seen as failed."""
    offset = cluster.wall_ms() / 1000 - cluster.now()
    return {
        cluster.host_name(host): round(offset + at, 3)
        for host, at in cluster.part(Expiry).failed_since.items()
    }


def endpoints_here(tables: Tables) -> dict[str, int]:
    """Count this host's endpoints by network."""
    here = (tables.endpoints[id_].network for id_ in tables.attachments if id_ in tables.endpoints)
    return {
        str(tables.networks.shown(id_)): count
        for id_, count in Counter(here).items()
        if id_ in tables.networks
    }


METRICS = (
    Metric("ready", "1 once the daemon has adopted the kernel's state and started gossip.",
           lambda cluster: cluster.ready),
    Metric("networks", "Number of networks, as listed by `meshctl network ls`.", networks.count),
    Metric("endpoints", "Number of endpoints on all hosts.", lambda cluster: len(cluster.endpoints)),
    Metric("local_endpoints", "Number of endpoints on this host.", lambda cluster: len(cluster.attachments)),
    Metric("health_findings", "Number of health warnings in `meshctl status`.",
           lambda cluster: len(health(cluster))),
    Metric("kernel_missing", "Number of kernel objects that should exist but do not.",
           lambda cluster: cluster.reconciler.counts()["missing"]),
    Metric("kernel_stale", "Number of kernel objects that exist but should not.",
           lambda cluster: cluster.reconciler.counts()["stale"]),
    Metric("kernel_drift", "1 if the kernel differs from the desired state.",
           lambda cluster: any(cluster.reconciler.counts().values())),
    Metric("kernel_fights", "Number of kernel objects that another program keeps changing.",
           lambda cluster: cluster.part(EventLog).fights),
    Metric("loop_lag_seconds", "Delay of the event loop's latest wake-up.",
           lambda cluster: cluster.lag.last_s),
    Metric("loop_lag_worst_seconds", "Largest event loop delay in the last minute.",
           lambda cluster: cluster.lag.worst_s(cluster.now())),
    Metric("journal_bytes", "Size of the journal on disk.", lambda cluster: cluster.disk.bytes),
    Metric("disagreement_seconds",
           "Time since this host's records last matched a peer's. 0 if no peer is alive.", disagreement),
    Metric("ring_keys", "Number of ring keys that this host accepts. Above 1 during a key rotation.",
           lambda cluster: len(cluster.node.sealer.keyring.keys)),
    Metric("datagrams_sent", "Gossip datagrams sent.", lambda cluster: cluster.gossip.sent, counter=True),
    Metric("datagrams_received", "Gossip datagrams received.",
           lambda cluster: cluster.gossip.received, counter=True),
    Metric("datagrams_send_errors", "Gossip datagrams that could not be sent.",
           lambda cluster: cluster.gossip.send_errors, counter=True),
    Metric("syncs", "Full state syncs over TCP that this host requested.",
           lambda cluster: cluster.node.counters.get("syncs", 0), counter=True),
    Metric("digest_repairs", "State repairs over UDP that this host started.",
           lambda cluster: cluster.node.counters.get("repairs", 0), counter=True),
    Metric("members", "Number of hosts in each state.", members_by_state, ("state",)),
    Metric("repairs", "Kernel objects that meshd repaired after another program changed them.",
           lambda cluster: {**dict.fromkeys(KINDS, 0), **cluster.part(EventLog).repairs},
           ("kind",), counter=True),
    Metric("refused", "Gossip messages rejected.", refusals, ("reason",), counter=True),
    Metric("member_failed_since_seconds",
           "Unix time at which this host first saw each failed host as failed.", failed_since, ("host",)),
    Metric("alarm", "1 for each active alarm. `meshctl doctor` explains them.",
           lambda cluster: {alarm.kind.code: 1 for alarm in problems(cluster)}, ("kind",)),
    Metric("network_endpoints", "Number of this host's endpoints on each network.",
           endpoints_here, ("network",)),
)  # fmt: skip
