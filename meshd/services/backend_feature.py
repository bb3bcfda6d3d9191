"""Connects to the daemon: services' health checks, draining, DNS names, container labels and monitoring."""

from functools import partial

from meshd.dns.server import Resolver
from meshd.endpoints.detach import find
from meshd.feature import Feature, Metric
from meshd.http.route import Call, Route
from meshd.model import Kind, Service
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.services import drain, health
from meshd.services.checker import Checker
from meshd.services.declarations import Declarations
from meshd.services.declared import Declared
from meshd.services.dnsnames import DnsNames
from meshd.services.monitor import Monitor
from meshd.services.ports.watch import PortWatch
from meshd.services.projects import Projects
from meshd.services.table import ServiceTable
from meshd.state.store import Change

DECLARED_AGAIN_S = 5.0  # interval for restoring declared services, and for retrying labels that failed


def _hooks(cluster: Cluster) -> Hooks:
    table, resolver = cluster.part(ServiceTable), cluster.part(Resolver)
    checker = Checker(cluster, partial(health.checks_of, table))
    monitor, projects, declarations = Monitor(cluster, table), Projects(cluster, table), Declarations(table)
    declared = Declared(cluster, table, declarations)
    ports = PortWatch(cluster, table)
    resolver.use_services(DnsNames(table))
    table.listeners.append(lambda _: resolver.forget())

    def index_endpoint(change: Change) -> None:
        declarations.index(change)
        projects.index(change)
        ports.endpoint_changed(change)

    def endpoint_changed(change: Change) -> None:
        declared.endpoint_changed(change)
        checker.review(change.key.id)
        monitor.endpoint_changed(change)

    def service_changed(change: Change) -> None:
        monitor.service_changed(change)
        for service in (change.body, change.former):
            if isinstance(service, Service) and service.check:
                checker.review_network(service.network)

    def network_changed(change: Change) -> None:
        checker.review_network(change.key.id)

    return Hooks(
        parts=[checker, monitor, declarations, declared, projects],
        index={Kind.ENDPOINT: index_endpoint, Kind.LOCAL_ENDPOINT: index_endpoint},
        on_record={
            Kind.ENDPOINT: endpoint_changed,
            Kind.LOCAL_ENDPOINT: endpoint_changed,
            Kind.SERVICE: service_changed,
            Kind.LOCAL_SERVICE: service_changed,
            Kind.NETWORK: network_changed,
        },
        tasks=[checker.run, monitor.run],
        jobs=[Job(declared.apply, every_s=DECLARED_AGAIN_S), Job(projects.review), Job(ports.check)],
        rulesets=ports.tables.rulesets,
        queries=[
            drain.DRAIN.answered_by(partial(drain.answer_drain, cluster)),
            drain.CONNECTIONS.answered_by(partial(drain.answer_connections, cluster)),
            health.QUERY.answered_by(partial(health.answer, cluster)),
        ],
    )


async def _drain_endpoint(call: Call) -> drain.Drained:
    """Stop sending new connections to an endpoint of any host."""
    return await drain.set_draining(call.cluster, find(call.cluster, call.part), draining=True)


async def _undrain_endpoint(call: Call) -> drain.Drained:
    """Let a drained endpoint receive new connections again."""
    return await drain.set_draining(call.cluster, find(call.cluster, call.part), draining=False)


async def _count_connections(call: Call) -> drain.Connections:
    """Count the open TCP connections that reach an endpoint through a service or a published port."""
    return await drain.connections(call.cluster, find(call.cluster, call.part))


async def _list_services_of_endpoint(call: Call) -> list[str]:
    """List the names of the services that have this endpoint as a backend."""
    table = call.cluster.part(ServiceTable)
    return sorted(table[id_].name for id_ in table.selecting(find(call.cluster, call.part)))


ROUTES = (
    Route("POST", "/v1/endpoints/drain/{endpoint}", _drain_endpoint, "endpoint-drain"),
    Route("POST", "/v1/endpoints/undrain/{endpoint}", _undrain_endpoint, "endpoint-undrain"),
    Route("GET", "/v1/endpoints/connections/{endpoint}", _count_connections),
    Route("GET", "/v1/endpoints/services/{endpoint}", _list_services_of_endpoint),
)

METRICS = (
    Metric("services", "Services that this host knows.", lambda cluster: len(cluster.part(ServiceTable))),
    Metric(
        "service_backends",
        "Backends of each service by state. States other than `ready` are omitted while they have none.",
        lambda cluster: cluster.part(Monitor).backends(),
        ("network", "service", "state"),
    ),
)

FEATURE = Feature(_hooks, ROUTES, METRICS)
