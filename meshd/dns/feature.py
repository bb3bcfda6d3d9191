"""The name server: its state, its routes and metrics, and the changes that invalidate its answers."""

from meshd.dns.records import StaticNames
from meshd.dns.routes import ROUTES
from meshd.dns.server import Resolver
from meshd.feature import Feature, Metric
from meshd.model import Endpoint, Kind, Network
from meshd.plan.source_routing import has_default_route
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks
from meshd.state.store import Change
from meshd.swim import events as swim


def _hooks(cluster: Cluster) -> Hooks:
    resolver, names = Resolver(cluster), StaticNames()

    def forget(_: object) -> None:
        resolver.forget()

    def endpoint_changed(change: Change) -> None:
        resolver.changed(change.key.id, change.former if isinstance(change.former, Endpoint) else None)

    def attachment_changed(_: Change) -> None:
        resolver.other_bridges.changed()
        resolver.forget()

    def network_changed(change: Change) -> None:
        if isinstance(change.body, Network) and not has_default_route(change.body):
            resolver.check_redirect()
        resolver.forget()

    return Hooks(
        parts=[resolver, names],
        index={Kind.RECORD: names.follow},
        rulesets=[resolver.redirect, resolver.redirect.labels],
        on_record={
            Kind.ENDPOINT: endpoint_changed,
            Kind.LOCAL_ENDPOINT: endpoint_changed,
            Kind.NETWORK: network_changed,
            Kind.LOCAL_NETWORK: network_changed,
            Kind.ATTACHMENT: attachment_changed,
            Kind.RECORD: forget,
        },
        on_event={swim.MemberAlive: forget, swim.MemberFailed: forget},
    )


METRICS = (
    Metric(
        "dns_queries",
        "DNS queries that meshd answered itself or relayed.",
        lambda cluster: cluster.part(Resolver).queries,
        ("result",),
        counter=True,
    ),
    Metric(
        "dns_refused",
        "DNS queries and connections that were refused or dropped.",
        lambda cluster: cluster.part(Resolver).refused(),
        ("reason",),
        counter=True,
    ),
)

FEATURE = Feature(_hooks, ROUTES, METRICS)
