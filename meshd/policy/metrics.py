"""The Prometheus metrics of network policy."""

from meshd.feature import Metric
from meshd.policy.enforce import Enforcer
from meshd.policy.records import Policies
from meshd.runtime.cluster import Cluster


def _denied(cluster: Cluster) -> dict[tuple[str, str], int]:
    totals = cluster.part(Enforcer).totals().items()
    return {(direction, "audit" if audit else "dropped"): packets for (direction, audit), packets in totals}


def _entries(cluster: Cluster) -> dict[str, int]:
    live = [policy for id_, policy in cluster.part(Policies).networks.items() if id_ in cluster.networks]
    return {
        "isolation": sum(len(policy.isolations) for policy in live),
        "rule": sum(len(policy.rules) for policy in live),
    }


METRICS = (
    Metric(
        "policy_denied_packets",
        "Packets of this host's isolated endpoints that no rule allowed: dropped, or only audited.",
        _denied,
        ("direction", "verdict"),
        counter=True,
    ),
    Metric("policy_entries", "Isolations and rules that this host knows.", _entries, ("kind",)),
)
