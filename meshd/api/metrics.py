"""GET /metrics: the daemon's figures in Prometheus' text format.

prometheus_client is imported when the metrics are first asked for: it brings a web server along, which costs a few megabytes.
"""

import importlib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from meshd import __version__
from meshd.hosts.health import health
from meshd.networks import networks
from meshd.runtime.cluster import Cluster
from meshd.swim.members import State

if TYPE_CHECKING:
    from prometheus_client.core import Metric

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
KINDS = ("link", "addr", "route", "nexthop", "fdb", "neigh", "nft")
"""What can be repaired: objects as plan/changes/kinds.py calls them."""
REFUSED = "refused "
"""What node.Node.counters' keys start with where a message was refused; the rest says why."""


def load() -> None:
    """Import what ``render`` needs; blocks."""
    importlib.import_module("prometheus_client")


def render(cluster: Cluster) -> bytes:
    """Return the whole page."""
    from prometheus_client import CollectorRegistry, generate_latest

    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Collector(cluster))
    return generate_latest(registry)


class _Collector:
    """What prometheus_client asks for the figures when it renders."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def collect(self) -> "Iterator[Metric]":
        """Yield every metric."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily

        cluster, figures = self._cluster, self._cluster.figures()
        core, kernel = figures.core, cluster.reconciler.counts()
        gauges = (
            ("ready", "1: the kernel has been read and adopted, and gossip runs.", cluster.ready),
            ("networks", "Networks known, as `meshctl network ls` lists them.", networks.count(cluster)),
            ("endpoints", "Endpoints known, of all hosts.", len(cluster.endpoints)),
            ("local_endpoints", "Endpoints of this host.", len(cluster.attachments)),
            ("health_findings", "Lines of health in `meshctl status`.", len(health(cluster))),
            ("kernel_missing", "Kernel objects that should be there and are not.", kernel["missing"]),
            ("kernel_stale", "Kernel objects that should not be there.", kernel["stale"]),
            ("kernel_drift", "1: the kernel differs from what it should be.", any(kernel.values())),
            ("kernel_fights", "Kernel objects that another program changes again and again.", figures.fights),
            ("loop_lag_seconds", "How late the loop woke last.", figures.lag_s),
            ("loop_lag_worst_seconds", "The worst of that within a minute.", figures.lag_worst_s),
            ("journal_bytes", "Size of the journal on disk.", figures.journal_bytes),
            (
                "disagreement_seconds",
                "For how long no other host has held the same records.",
                disagreement(cluster),
            ),
            (
                "ring_keys",
                "Keys that this host reads: above 1 while the cluster changes its key.",
                len(cluster.node.sealer.keyring.keys),
            ),
        )
        counters = (
            ("datagrams_sent", "Gossip datagrams sent.", figures.sent),
            ("datagrams_received", "Gossip datagrams received.", figures.received),
            ("datagrams_send_errors", "Gossip datagrams that could not be sent.", figures.send_errors),
            ("syncs", "Comparisons by stream that were asked for.", core.get("syncs", 0)),
            ("digest_repairs", "Comparisons by datagram that were begun.", core.get("repairs", 0)),
        )
        states = Counter(str(member.state) for member in cluster.members.values())
        members = {str(state): states[state] for state in State}
        repairs = {**dict.fromkeys(KINDS, 0), **figures.repairs}
        refused = {key.removeprefix(REFUSED): core[key] for key in core if key.startswith(REFUSED)}

        def labelled(form: Any, name: str, text: str, label: str, values: Mapping[str, float]) -> Any:
            family = form(f"meshd_{name}", text, labels=[label])
            for key in sorted(values):
                family.add_metric([key], values[key])
            return family

        yield InfoMetricFamily("meshd", "Version of the daemon.", {"version": __version__})
        yield from (GaugeMetricFamily(f"meshd_{name}", text, float(value)) for name, text, value in gauges)
        yield from (CounterMetricFamily(f"meshd_{name}", text, value) for name, text, value in counters)
        yield labelled(GaugeMetricFamily, "members", "Hosts as this one sees them.", "state", members)
        text = "Kernel objects that somebody else had changed, put right."
        yield labelled(CounterMetricFamily, "repairs", text, "kind", repairs)
        yield labelled(CounterMetricFamily, "refused", "Messages refused.", "reason", refused)
        text = "DNS queries that meshd answered itself or relayed."
        yield labelled(CounterMetricFamily, "dns_queries", text, "result", cluster.dns.queries)
        text = "DNS queries and connections that were refused or dropped."
        yield labelled(CounterMetricFamily, "dns_refused", text, "reason", cluster.dns.refused())
        text = "Since when a host has been failed, in unix time."
        yield labelled(GaugeMetricFamily, "member_failed_since_seconds", text, "host", failed_since(cluster))
        text = "1 for each kind of alarm that `meshctl doctor` explains."
        yield labelled(GaugeMetricFamily, "alarm", text, "kind", dict.fromkeys(cluster.alarms, 1))
        text = "Endpoints of this host on a network."
        yield labelled(GaugeMetricFamily, "network_endpoints", text, "network", endpoints_here(cluster))


def disagreement(cluster: Cluster) -> float:
    """Return for how long no other host has held the same records, 0 where there is no other."""
    return max(cluster.now() - cluster.node.agreed_at, 0.0) if len(cluster.alive()) > 1 else 0.0


def failed_since(cluster: Cluster) -> dict[str, float]:
    """Return since when each failed host has been failed, as unix time."""
    offset = cluster.wall_ms() / 1000 - cluster.now()
    return {cluster.host_name(host): round(offset + at, 3) for host, at in cluster.failed_since.items()}


def endpoints_here(cluster: Cluster) -> dict[str, int]:
    """Count this host's endpoints by network."""
    here = (cluster.endpoints[id_].network for id_ in cluster.attachments if id_ in cluster.endpoints)
    return {
        str(cluster.networks.shown(id_)): count
        for id_, count in Counter(here).items()
        if id_ in cluster.networks
    }
