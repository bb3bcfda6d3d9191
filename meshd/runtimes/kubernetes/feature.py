"""Connects Kubernetes NetworkPolicy to the daemon."""

from collections.abc import Iterator
from functools import partial

from meshd.features.base import Feature
from meshd.model import Kind
from meshd.runtimes.kubernetes import health
from meshd.runtimes.kubernetes.enforcer import PodEnforcer
from meshd.runtimes.kubernetes.routes import ROUTES
from meshd.runtimes.kubernetes.verdicts import QUERY, NetworkPolicyJudge
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob


class KubernetesFeature(Feature):
    """Enforces NetworkPolicy objects for this node's pods."""

    routes = ROUTES

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.enforcer = PodEnforcer(cluster)
        self.verdicts = NetworkPolicyJudge(cluster, self.enforcer)

    def hooks(self) -> Iterator[Hooks]:
        """Follow the endpoints of pod networks, and report the state of the rules."""
        cluster = self.cluster
        enforcer = self.enforcer
        yield Hooks(
            rulesets=[enforcer.tables],
            on_record={
                Kind.ENDPOINT: lambda change: enforcer.endpoint_changed(change.key.id),
                Kind.ATTACHMENT: lambda change: enforcer.endpoint_changed(change.key.id),
                Kind.HOST: lambda change: enforcer.host_changed(change.key.id),
                Kind.MEMBER: lambda change: enforcer.host_changed(change.key.id),
                Kind.NETWORK: lambda change: enforcer.network_changed(change.key.id),
            },
            jobs=[
                PeriodicJob(enforcer.resume_if_set_up, polls=cluster.attachments.host_access),
                PeriodicJob(
                    partial(health.update_alarms, cluster, enforcer), polls=lambda: enforcer.enforcing
                ),
            ],
            queries=[QUERY.make_handler(self.verdicts.answer)],
            checks=[partial(health.doctor_findings, cluster, enforcer)],
        )
