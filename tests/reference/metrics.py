"""docs/reference/metrics.md: every metric, from the daemon's collector."""

from unittest.mock import MagicMock

from meshd.api.feature import ApiFeature
from meshd.api.metrics import MetricsPage
from meshd.assembly import FEATURES
from tests.reference.markdown import code, document, table

SUFFIXES = {"counter": "_total", "info": "_info"}

INTRODUCTION = """
`meshctl metrics` prints this host's metrics in Prometheus' text format. To let Prometheus scrape them over TCP, set
`listen` in [`[metrics]`](settings.md#metrics). The project ships [alerting rules](../../configs/prometheus-alerts.yml) and
a [Grafana dashboard](../../configs/grafana.json).
"""


def page() -> str:
    rows = []
    features = [MagicMock(metrics=each.metrics) for each in (ApiFeature, *FEATURES)]
    for each in features:
        each.cluster.reconciler.unusable_nft.return_value = None
    for family in MetricsPage(features).collect():
        name = family.name + SUFFIXES.get(family.type, "")
        labels = family.samples[0].labels if family.samples else family._labelnames
        rows.append((code(name), family.type, code(*labels), family.documentation))
    listed = table(("Metric", "Type", "Labels", "Description"), sorted(rows))
    return document("Metrics reference", "meshd/api/metrics.py", INTRODUCTION, listed)
