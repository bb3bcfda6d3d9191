"""Connects the feeds to the daemon, and reports host names that several services claim."""

import os

from meshd.alarms import Alarm, AlarmKind
from meshd.feature import Feature
from meshd.feeds.documents import Documents
from meshd.feeds.guard import Guard
from meshd.feeds.listener import Listener
from meshd.feeds.traefik import HostNames
from meshd.hosts.reload import Reloaded
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.services.table import ServiceTable

CONTESTED = AlarmKind("https-conflict", check="services")


def _hooks(cluster: Cluster) -> Hooks:
    table = cluster.part(ServiceTable)
    host_names, guard = HostNames(table), Guard(os.geteuid())
    documents = Documents(cluster, table, host_names)
    listener = Listener(cluster, documents, guard)

    def conflict() -> Alarm | None:
        for name, *ids in host_names.conflicts(cluster.networks):
            owner, other = (f"{cluster.networks.shown(table[i].network)}/{table[i].name}" for i in ids)
            return CONTESTED(
                f"services {owner} and {other} both claim the host name {name}; Traefik prefers {owner}",
                "remove the name from one service's label, or run: meshctl service update SERVICE --no-https",
            )
        return None

    def check_host_names() -> None:
        cluster.alarms.update(CONTESTED, conflict())

    return Hooks(
        parts=[documents],
        on_event={Reloaded: lambda _: listener.settings_changed()},
        tasks=[listener.run],
        jobs=[Job(check_host_names)],
        rulesets=[guard],
    )


FEATURE = Feature(_hooks)
