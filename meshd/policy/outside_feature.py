"""Connects the selectors ``domain:NAME`` and ``internet`` to the name server, the hosts and the kernel."""

from meshd.dns.server import Resolver
from meshd.feature import Feature
from meshd.model import Endpoint, Kind
from meshd.policy import domains, newrules
from meshd.policy.domains import DomainRules
from meshd.policy.enforce import Enforcer
from meshd.policy.records import Policies
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.state.internet import host_addresses
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    rules, tables = DomainRules(cluster, cluster.part(Policies)), cluster.part(Enforcer).tables
    tables.lookups, rules.on_change = rules.lookups, tables.lookups_changed
    tables.host_addresses = lambda: host_addresses(cluster.hosts.values())
    cluster.part(Resolver).directory.watch_of = rules.watch_of

    def endpoint_changed(change: Change) -> None:
        if isinstance(endpoint := change.body or change.former, Endpoint) and endpoint.host == cluster.me:
            rules.endpoint_changed(change.key.id)

    return Hooks(
        parts=[rules],
        on_record={
            **dict.fromkeys((Kind.ENDPOINT, Kind.LOCAL_ENDPOINT), endpoint_changed),
            Kind.ATTACHMENT: lambda change: rules.endpoint_changed(change.key.id),
            **dict.fromkeys((Kind.HOST, Kind.FORGOTTEN), lambda _: tables.hosts_changed()),
        },
        jobs=[
            Job(rules.expire),
            Job(rules.prune, needs_sync=True, every_s=domains.PRUNE_S),
            Job(lambda: newrules.update_alarm(cluster, cluster.part(Policies))),
        ],
        queries=[domains.QUERY.answered_by(rules.answer)],
    )


FEATURE = Feature(_hooks)
