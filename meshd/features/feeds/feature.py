"""Connects the feeds to the daemon, and reports host names that several services claim."""

import os
from collections.abc import Iterator

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.features.base import Feature
from meshd.features.dns.server import Resolver
from meshd.features.feeds.documents import FeedRenderer
from meshd.features.feeds.guard import FeedPortFirewall
from meshd.features.feeds.listener import Listener
from meshd.features.feeds.traefik import HttpsHostNameClaims
from meshd.features.hosts.reload import Reloaded
from meshd.features.services.model.table import ServiceTable
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob

CONTESTED = AlarmKind("https-conflict", check="services")


class FeedsFeature(Feature):
    """Serves routes to Traefik and targets to Prometheus."""

    def __init__(self, cluster: Cluster, service_table: ServiceTable, resolver: Resolver) -> None:
        self.cluster = cluster
        self.service_table = service_table
        self.resolver = resolver
        self.host_names = HttpsHostNameClaims(service_table)
        self.documents = FeedRenderer(cluster, resolver, service_table, self.host_names)

    def hooks(self) -> Iterator[Hooks]:
        """Run the listener, and report host names that several services claim."""
        cluster = self.cluster
        table = self.service_table
        guard = FeedPortFirewall(os.geteuid())
        listener = Listener(cluster, self.resolver, self.documents, guard)

        def conflict() -> Alarm | None:
            for name, *ids in self.host_names.conflicts(cluster.networks):
                owner, other = (
                    f"{cluster.networks.display_name(table[i].network)}/{table[i].name}" for i in ids
                )
                summary = (
                    f"services {owner} and {other} both claim the host name {name}; Traefik prefers {owner}"
                )
                if not table.backends(ids[0]):  # its containers, and so its label, may be gone for good
                    remedy = shell.meshctl("service", "update", owner, "--no-https")
                    return CONTESTED(f"{summary}, which has no backends", "if that is meant", remedy=remedy)
                return CONTESTED(
                    summary,
                    "remove the name from one service's label, or run: "
                    "meshctl service update SERVICE --no-https",
                )
            return None

        def check_host_names() -> None:
            cluster.alarms.update(CONTESTED, conflict())

        yield Hooks(
            on_event={Reloaded: lambda _: listener.apply_settings_change()},
            tasks=[listener.run],
            jobs=[PeriodicJob(check_host_names)],
            rulesets=[guard],
        )
