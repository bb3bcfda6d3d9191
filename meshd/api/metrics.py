"""GET /metrics: the daemon's metrics in Prometheus' text format.

prometheus_client is imported on the first request, because it pulls in a web server that costs a few
megabytes.
"""

import importlib
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import trio

from meshd import __version__
from meshd.core.node import Node
from meshd.core.swim.members import State
from meshd.features.base import Feature
from meshd.features.hosts.expiry import FailedHostExpiry
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.http.exchange import Response

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
KINDS = ("link", "addr", "route", "rule", "fdb", "neigh", "nft")
"""The kinds of kernel objects that can be repaired, as named in plan/changes/kinds.py."""
REFUSED = "refused "
"""The prefix of the gossip counters (Node.counters) for refused messages. The reason follows the prefix."""


class MetricsPage:
    """The metrics of ``features``. This is also the collector that prometheus_client calls."""

    def __init__(self, features: Sequence[Feature]) -> None:
        self._features = features
        self._is_library_imported = False

    async def response(self) -> Response:
        """Answer a request for the metrics."""
        if not self._is_library_imported:  # in a thread, so that gossip continues
            await trio.to_thread.run_sync(importlib.import_module, "prometheus_client.core")
            self._is_library_imported = True
        return Response(body=self.render(), content_type=CONTENT_TYPE)

    def render(self) -> bytes:
        """Return all metrics in Prometheus' text format."""
        from prometheus_client import generate_latest  # noqa: PLC0415

        return generate_latest(self)

    def collect(self) -> Iterator[Any]:
        """Yield every metric."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily  # noqa: PLC0415

        yield InfoMetricFamily("meshd", "Version of the daemon.", {"version": __version__})
        for feature, metric in ((each, metric) for each in self._features for metric in each.metrics):
            form = CounterMetricFamily if metric.counter else GaugeMetricFamily
            family = form(f"meshd_{metric.name}", metric.description, labels=metric.labels)
            read: Any = metric.read(feature)
            values = read if metric.labels else {(): float(read)}
            for key in sorted(values):
                family.add_metric([key] if isinstance(key, str) else key, values[key])
            yield family


def members_by_state(tables: Tables) -> dict[str, int]:
    """Count the hosts in each membership state, such as alive or failed."""
    states = Counter(member.state for member in tables.members.values())
    return {str(state): states[state] for state in State}


def rejected_message_counts(node: Node) -> dict[str, int]:
    """Count the rejected gossip messages by reason."""
    counters = node.counters
    return {key.removeprefix(REFUSED): counters[key] for key in counters if key.startswith(REFUSED)}


def seconds_since_digest_match(cluster: Cluster) -> float:
    """Return the seconds since this host's records last matched a peer's, or 0 if no peer is alive."""
    return cluster.node.seconds_without_digest_match(cluster.clock.now()) if len(cluster.alive()) > 1 else 0.0


def host_failure_times(cluster: Cluster, expiry: FailedHostExpiry) -> dict[str, float]:
    """Return the Unix time at which each failed host was first seen as failed."""
    offset = cluster.clock.wall_ms() / 1000 - cluster.clock.now()
    return {cluster.host_name(host): round(offset + at, 3) for host, at in expiry.failed_since.items()}


def local_endpoint_counts(tables: Tables) -> dict[str, int]:
    """Count this host's endpoints by network."""
    here = (tables.endpoints[id_].network for id_ in tables.attachments if id_ in tables.endpoints)
    return {
        str(tables.networks.display_name(id_)): count
        for id_, count in Counter(here).items()
        if id_ in tables.networks
    }
