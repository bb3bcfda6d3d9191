"""The data plane monitor: its task, nftables rules, messages and metrics."""

from functools import partial

from meshd.feature import Feature, Metric
from meshd.messages import PathAnswer, PathAsk
from meshd.model import Kind
from meshd.monitor.local import LocalChecks
from meshd.monitor.prober import QUERY, Prober, transport
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.swim.events import LinkCut


def _hooks(cluster: Cluster) -> Hooks:
    prober, local = Prober(cluster), LocalChecks(cluster)
    path_records = (Kind.ENDPOINT, Kind.NETWORK, Kind.SERVICE, Kind.MEMBER, Kind.HOST)
    return Hooks(
        parts=[prober, local],
        jobs=[Job(local.run)],
        on_record=dict.fromkeys(path_records, prober.changed),
        on_event={LinkCut: prober.link_changed},
        on_message={PathAsk: partial(cluster.background, prober.answer), PathAnswer: prober.answered},
        tasks=[prober.run],
        rulesets=[prober.ruleset],
        queries=[QUERY.answered_by(prober.answer_query)],
    )


def _broken(cluster: Cluster) -> dict[tuple[str, str, str], float]:
    name, outages = cluster.host_name, cluster.part(Prober).outages()
    return {(name(each.source), name(each.target), transport(each.encrypted)): 1 for each in outages}


METRICS = (
    Metric(
        "path_broken",
        "1 for each path from or to this host on which no container traffic passes.",
        _broken,
        ("from", "to", "transport"),
    ),
    Metric(
        "path_tests",
        "Tests of the data path to other hosts.",
        lambda cluster: cluster.part(Prober).results,
        ("result",),
        counter=True,
    ),
)

FEATURE = Feature(_hooks, metrics=METRICS)
