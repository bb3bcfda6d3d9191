"""The name server: its state, its routes and metrics, and the changes that invalidate its answers."""

from collections.abc import Iterator, Sequence
from typing import ClassVar

from meshd.core.plan.source_routing import has_default_route
from meshd.core.state.store import Change
from meshd.core.swim import events as swim
from meshd.features.apply.section import ManifestRunState, Section
from meshd.features.base import EditableRecordKind, Feature, Metric
from meshd.features.dns.manifest import DnsSection
from meshd.features.dns.records import StaticNames
from meshd.features.dns.routes import ROUTES
from meshd.features.dns.server import Resolver
from meshd.model import Endpoint, Kind, Network, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.agent.reports import ForeignDevicesChanged


class DnsFeature(Feature):
    """Answers containers' DNS queries."""

    routes = ROUTES
    editable: ClassVar = {
        Kind.RECORD: EditableRecordKind(lambda body, _: f"static name {body.name} ({text_ip(body.ip)})")
    }

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.static_names = StaticNames()
        self.resolver = Resolver(cluster, self.static_names)

    metrics: ClassVar[Sequence[Metric["DnsFeature"]]] = (
        Metric(
            "dns_queries",
            "DNS queries that meshd answered itself or relayed.",
            lambda dns: dns.resolver.queries,
            ("result",),
            counter=True,
        ),
        Metric(
            "dns_refused",
            "DNS queries and connections that were refused or dropped.",
            lambda dns: dns.resolver.refused(),
            ("reason",),
            counter=True,
        ),
    )

    def manifest(self, run: ManifestRunState) -> Section:
        """Return the section for static names in `apply` and `export`."""
        return DnsSection(run, self.cluster, self.static_names)

    def hooks(self) -> Iterator[Hooks]:
        """Invalidate cached answers when the records or the members change."""
        resolver = self.resolver

        def forget(_: object) -> None:
            resolver.forget()

        def endpoint_changed(change: Change) -> None:
            resolver.changed(change.key.id, change.former if isinstance(change.former, Endpoint) else None)
            resolver.blocklist.endpoint_changed(change.key.id)

        def names_changed(_: Change) -> None:
            resolver.blocklist.network_changed()
            resolver.forget()

        def attachment_changed(change: Change) -> None:
            resolver.blocklist.endpoint_changed(change.key.id)
            resolver.other_bridges.changed()
            resolver.forget()

        def network_changed(change: Change) -> None:
            network = change.body or change.former
            if isinstance(network, Network) and not has_default_route(network):
                resolver.reinstall_redirect()
            names_changed(change)

        named = (Kind.ENDPOINT, Kind.LOCAL_ENDPOINT, Kind.SERVICE, Kind.LOCAL_SERVICE)
        yield Hooks(index=dict.fromkeys(named, resolver.directory.former_names.index))
        yield Hooks(
            index={
                Kind.RECORD: self.static_names.follow,
                Kind.ENDPOINT: resolver.directory.projects.index,
                Kind.LOCAL_ENDPOINT: resolver.directory.projects.index,
            },
            rulesets=[resolver.redirect, resolver.redirect.labels],
            routing=[resolver.reply_rules],
            missing=[resolver.missing],
            on_record={
                Kind.ENDPOINT: endpoint_changed,
                Kind.LOCAL_ENDPOINT: endpoint_changed,
                Kind.NETWORK: network_changed,
                Kind.LOCAL_NETWORK: network_changed,
                Kind.ATTACHMENT: attachment_changed,
                Kind.RECORD: names_changed,
                Kind.SERVICE: names_changed,
                Kind.LOCAL_SERVICE: names_changed,
            },
            on_event={
                swim.MemberAlive: forget,
                swim.MemberFailed: forget,
                ForeignDevicesChanged: resolver.device_changed,
            },
        )
