"""Connects Kubernetes NetworkPolicy to the daemon."""

from collections.abc import Iterator
from functools import partial

from meshd.core.state.store import Change
from meshd.features.base import Feature
from meshd.features.hosts.own_record import OwnRecordPublisher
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

    def __init__(self, cluster: Cluster, own_record: OwnRecordPublisher) -> None:
        self.cluster = cluster
        self.enforcer = PodEnforcer(cluster)
        self.enforcer.on_refusal = partial(health.update_alarms, cluster, self.enforcer)
        self.own_record = own_record
        own_record.enforces_pod_policy = lambda: self.enforcer.enforcing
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
                Kind.HOST: self._host_changed,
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

    def _host_changed(self, change: Change) -> None:
        self.enforcer.host_changed(change.key.id)
        if not self.enforcer.enforcing:
            health.update_alarms(self.cluster, self.enforcer)
