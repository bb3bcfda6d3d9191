"""Examines the containers behind a service or a published port, and explains why there are none."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from meshd import shell
from meshd.core.plan import portranges
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import compose, labels
from meshd.core.state.names import name_and_aliases
from meshd.features.diagnose.checks.path import check_container_path
from meshd.features.diagnose.facts import Survey
from meshd.features.diagnose.faults import Cause, Certainty, Fault, most_likely_fault
from meshd.features.diagnose.trace import collect
from meshd.features.diagnose.trace.targets import (
    ResolvedTrace,
    add_missing_record_caveat,
    endpoint_as_path_end,
    network_separation_fault,
)
from meshd.features.services.model import labelspec
from meshd.model import EndpointId, Service
from meshd.system.agent.tables import Tables

EXAMINED_MAX = 3


async def first_fault(
    trace: ResolvedTrace,
    ids: Sequence[EndpointId],
    port: int,
    port_closed: Callable[[Fault, list[int]], Fault],
    *,
    from_source: bool = False,
) -> Fault | None:
    """Examine the paths to some backends' ``port``, until one has a fault that stops traffic.

    With ``from_source``, the paths start at the client. Otherwise each backend's own host probes it.
    ``port_closed`` gets a fault of the port and the backend's open ports, and adds the port mapping to it.
    """
    cluster = trace.cluster
    found = list[Fault]()
    for id_ in ids[:EXAMINED_MAX]:
        if (endpoint := cluster.endpoints.get(id_)) is None:
            continue
        end = endpoint_as_path_end(cluster, id_, trace.family)
        sockets = trace.request.inside.get(id_.hex(), Survey())
        source = trace.source if from_source else end
        from_id = bytes.fromhex(source.id)
        if from_id in cluster.endpoints and (fault := network_separation_fault(cluster, from_id, id_)):
            return fault
        path = collect.describe_path(cluster, source, end, endpoint.network)
        path = replace(path, source=end if path.looped else source, port=port, sockets=sockets)
        path = replace(path, original=trace.command if port else "", passive=trace.request.passive)
        path = await collect.collect_path_evidence(cluster, path, endpoint.network)
        fault = most_likely_fault(check_container_path(path))
        if fault is not None and fault.cause is Cause.PORT:
            return port_closed(fault, path.sockets.listening_ports(end.ip))
        if fault is not None and fault.certainty not in (Certainty.BESIDE, Certainty.UNASKED):
            return fault
        found += filter(None, [fault])
    return most_likely_fault(found)


def qualified_service_name(tables: Tables, service: Service) -> str:
    """Return the name by which commands select a service."""
    return f"{tables.networks.display_name(service.network)}/{service.name}"


def no_backends_fault(tables: Tables, service: Service, symptom: str) -> Fault:
    """Report that a service selects no endpoint, and name one that it misses only by a typing error."""
    network = tables.networks.display_name(service.network)
    wanted = f"the labels {','.join(service.selector)}" if service.selector else "its name or alias"
    by_label = bool(service.label) and not service.selector
    wanted = f"a label {labelspec.LABEL} that declares {service.name}" if by_label else wanted
    what = f"{symptom}: no endpoint on {network} has {wanted}"
    listing = shell.meshctl("endpoint", "ls", "-o", "wide", "--network", network)
    remedy = f"start a backend that has {wanted}; to list the endpoints: {listing}"
    endpoints = [tables.endpoints[id_] for id_ in sorted(tables.endpoints.on(service.network))]
    if service.selector and any(kind_of(each) is EndpointKind.DOCKER for each in endpoints):
        remedy = (
            "Docker labels need a prefix, "
            f"as in {labels.docker_run_label_options(service.selector)}; {remedy}"
        )
    for endpoint in () if by_label else endpoints:
        if compose.identity_from_labels(endpoint.labels).one_off:  # never a backend, whatever its labels
            continue
        present = endpoint.labels if service.selector else [*name_and_aliases(endpoint)]
        if similar := labels.find_typo_matches(service.selector or [service.name], present):
            what += f", but {endpoint.name} has {'' if service.selector else 'the name '}{','.join(similar)}"
            if service.selector:
                options = (word for each in similar for word in ("--select", each))
                update = shell.meshctl("service", "update", f"{network}/{service.name}", *options)
                remedy = f"if the selector is mistyped: {update}; otherwise {remedy}"
            break
    else:
        what, remedy = add_missing_record_caveat(tables, what, remedy)
    return Fault(Cause.BACKENDS, what, remedy=remedy)


def add_port_mapping_hint(
    tables: Tables, fault: Fault, service: Service, port: int, target: int, open_ports: list[int]
) -> Fault:
    """Add a hint to a "backend port is closed" fault: the service may forward to the wrong port.

    ``open_ports`` are the ports on which the backend listens, if they are known.
    """
    name = qualified_service_name(tables, service)
    right = open_ports[0] if len(open_ports) == 1 else "PORT"
    ports = []  # the suggested command repeats every port, because --port replaces the whole list
    for each in portranges.parse_skipping_unknown(service.ports):
        if each.protocol == "tcp" and port in each.ports:
            ports += [*map(str, each.without({port})), f"{port}:{right}/tcp"]
        else:
            ports.append(str(each))
    update = shell.meshctl("service", "update", name, *(word for each in ports for word in ("--port", each)))
    detail = f"service {service.name} forwards port {port} to port {target}, but {fault.detail}"
    remedy = f"if the backends use another port: {update}; otherwise {fault.remedy}"
    return replace(fault, detail=detail, remedy=remedy)
