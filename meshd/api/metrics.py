"""GET /metrics: the daemon's metrics in Prometheus' text format.

prometheus_client is imported on the first request, because it pulls in a web server that costs a few
megabytes.
"""

import importlib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from meshd import __version__
from meshd.features import FEATURES
from meshd.hosts.expiry import Expiry
from meshd.hosts.health import health
from meshd.networks import networks
from meshd.runtime.cluster import Cluster
from meshd.runtime.eventlog import EventLog
from meshd.runtime.tables import Tables
from meshd.swim.members import State

if TYPE_CHECKING:
    from prometheus_client.core import Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
KINDS = ("link", "addr", "route", "nexthop", "fdb", "neigh", "nft")
"""The kinds of kernel objects that can be repaired, as named in plan/changes/kinds.py."""
REFUSED = "refused "
"""The prefix of the keys in node.Node.counters that count refused messages. The rest is the reason."""

Labels = str | tuple[str, ...]
"""One label's name or value, or those of several labels."""


def load() -> None:
    """Import the modules that ``render`` needs. This blocks, so call it in a thread."""
    importlib.import_module("prometheus_client")


def render(cluster: Cluster) -> bytes:
    """Return all metrics in Prometheus' text format."""
    from prometheus_client import CollectorRegistry, generate_latest

    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(cluster))
    return generate_latest(registry)


class _Collector:
    """The collector that prometheus_client calls to get the metrics."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def collect(self) -> "Iterator[Metric]":
        """Yield every metric."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily

        cluster, events, gossip = self._cluster, self._cluster.part(EventLog), self._cluster.gossip
        lag = cluster.lag
        core, kernel = cluster.node.counters, cluster.reconciler.counts()
        gauges = (
            ("ready", "1 once the daemon has adopted the kernel's state and started gossip.", cluster.ready),
            ("networks", "Number of networks, as listed by `meshctl network ls`.", networks.count(cluster)),
            ("endpoints", "Number of endpoints on all hosts.", len(cluster.endpoints)),
            ("local_endpoints", "Number of endpoints on this host.", len(cluster.attachments)),
            ("health_findings", "Number of health warnings in `meshctl status`.", len(health(cluster))),
            ("kernel_missing", "Number of kernel objects that should exist but do not.", kernel["missing"]),
            ("kernel_stale", "Number of kernel objects that exist but should not.", kernel["stale"]),
            ("kernel_drift", "1 if the kernel differs from the desired state.", any(kernel.values())),
            (
                "kernel_fights",
                "Number of kernel objects that another program keeps changing.",
                events.fights,
            ),
            ("loop_lag_seconds", "Delay of the event loop's latest wake-up.", lag.last_s),
            (
                "loop_lag_worst_seconds",
                "Largest event loop delay in the last minute.",
                lag.worst_s(cluster.now()),
            ),
            ("journal_bytes", "Size of the journal on disk.", cluster.disk.bytes),
            (
                "disagreement_seconds",
                "Time since this host's records last matched a peer's. 0 if no peer is alive.",
                disagreement(cluster),
            ),
            (
                "ring_keys",
                "Number of ring keys that this host accepts. Above 1 during a key rotation.",
                len(cluster.node.sealer.keyring.keys),
            ),
        )
        counters = (
            ("datagrams_sent", "Gossip datagrams sent.", gossip.sent),
            ("datagrams_received", "Gossip datagrams received.", gossip.received),
            ("datagrams_send_errors", "Gossip datagrams that could not be sent.", gossip.send_errors),
            ("syncs", "Full state syncs over TCP that this host requested.", core.get("syncs", 0)),
            ("digest_repairs", "State repairs over UDP that this host started.", core.get("repairs", 0)),
        )
        states = Counter(str(member.state) for member in cluster.members.values())
        members = {str(state): states[state] for state in State}
        repairs = {**dict.fromkeys(KINDS, 0), **events.repairs}
        refused = {key.removeprefix(REFUSED): core[key] for key in core if key.startswith(REFUSED)}

        def labelled(form: Any, name: str, text: str, labels: Labels, values: Mapping[Any, float]) -> Any:
            family = form(f"meshd_{name}", text, labels=_listed(labels))
            for key in sorted(values):
                family.add_metric(_listed(key), values[key])
            return family

        yield InfoMetricFamily("meshd", "Version of the daemon.", {"version": __version__})
        yield from (GaugeMetricFamily(f"meshd_{name}", text, float(value)) for name, text, value in gauges)
        yield from (CounterMetricFamily(f"meshd_{name}", text, value) for name, text, value in counters)
        yield labelled(GaugeMetricFamily, "members", "Number of hosts in each state.", "state", members)
        text = "Kernel objects that meshd repaired after another program changed them."
        yield labelled(CounterMetricFamily, "repairs", text, "kind", repairs)
        yield labelled(CounterMetricFamily, "refused", "Gossip messages rejected.", "reason", refused)
        text = "Unix time at which this host first saw each failed host as failed."
        yield labelled(GaugeMetricFamily, "member_failed_since_seconds", text, "host", failed_since(cluster))
        text = "1 for each active alarm. `meshctl doctor` explains them."
        codes = {alarm.kind.code: 1 for alarm in cluster.alarms.active()}
        yield labelled(GaugeMetricFamily, "alarm", text, "kind", codes)
        text = "Number of this host's endpoints on each network."
        yield labelled(GaugeMetricFamily, "network_endpoints", text, "network", endpoints_here(cluster))
        for metric in (metric for feature in FEATURES for metric in feature.metrics):
            form = CounterMetricFamily if metric.counter else GaugeMetricFamily
            read: Any = metric.read(cluster)
            values = read if metric.labels else {(): float(read)}
            yield labelled(form, metric.name, metric.description, metric.labels, values)


def _listed(labels: Labels) -> list[str]:
    return [labels] if isinstance(labels, str) else [*labels]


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
