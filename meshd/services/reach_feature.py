"""Connects to the daemon the evidence for readiness: broken paths, liveness probes and interfaces."""

from meshd.dns.server import Resolver
from meshd.feature import Feature
from meshd.monitor.prober import Prober
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks
from meshd.runtime.reports import PortsChanged
from meshd.services.linkwatch import LinkWatch
from meshd.services.liveness import Liveness
from meshd.services.table import ServiceTable


def _hooks(cluster: Cluster) -> Hooks:
    table, prober = cluster.part(ServiceTable), cluster.part(Prober)
    liveness, links = Liveness(cluster, table), LinkWatch(cluster)

    def paths_changed() -> None:
        table.set_broken(prober.broken())
        cluster.part(Resolver).directory.set_broken(prober.broken())

    prober.listeners.append(paths_changed)
    return Hooks(
        parts=[liveness, links],
        on_event={PortsChanged: links.changed},
        tasks=[liveness.run, links.run],
        rulesets=[liveness.ruleset],
    )


FEATURE = Feature(_hooks)
