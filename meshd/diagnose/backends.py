"""Explains why a service has no backends, or why they refuse its connections."""

import msgspec

from meshd import shell
from meshd.diagnose import trace
from meshd.diagnose.facts import Step
from meshd.model import Service
from meshd.plan import portranges
from meshd.runtime.cluster import Cluster
from meshd.services import labelspec
from meshd.state import labels
from meshd.state.names import names_of


def missing(cluster: Cluster, service: Service, symptom: str) -> Step:
    """Report that a service selects no endpoint, and name one that it misses only by a typing error."""
    network = cluster.networks.shown(service.network)
    wanted = f"the labels {','.join(service.selector)}" if service.selector else "its name or alias"
    by_label = bool(service.label) and not service.selector
    wanted = f"a label {labelspec.LABEL} that declares {service.name}" if by_label else wanted
    what = f"{symptom}: no endpoint on {network} has {wanted}"
    listing = shell.meshctl("endpoint", "ls", "-o", "wide", "--network", network)
    remedy = f"start a backend that has {wanted}; to list the endpoints: {listing}"
    endpoints = [cluster.endpoints[id_] for id_ in sorted(cluster.endpoints.on(service.network))]
    if service.selector and any(each.ifname == labels.DOCKER_IFNAME for each in endpoints):
        remedy = f"Docker labels need a prefix, as in {labels.docker_options(service.selector)}; {remedy}"
    for endpoint in () if by_label else endpoints:
        present = endpoint.labels if service.selector else [*names_of(endpoint)]
        if similar := labels.mistyped(service.selector or [service.name], present):
            what += f", but {endpoint.name} has {'' if service.selector else 'the name '}{','.join(similar)}"
            if service.selector:
                options = (word for each in similar for word in ("--select", each))
                update = shell.meshctl("service", "update", f"{network}/{service.name}", *options)
                remedy = f"if the selector is mistyped: {update}; otherwise {remedy}"
            break
    else:
        what, remedy = trace.unless_unheard(cluster, what, remedy)
    return Step("backends", "wrong", what, remedy=remedy)


def with_mapping(
    cluster: Cluster, step: Step, service: Service, port: int, target: int, open_ports: list[int]
) -> Step:
    """Add a hint to a "backend port is closed" step: the service may forward to the wrong port.

    ``open_ports`` are the ports on which the backend listens, if they are known.
    """
    name = f"{cluster.networks.shown(service.network)}/{service.name}"
    right = open_ports[0] if len(open_ports) == 1 else "PORT"
    ports = []  # the suggested command repeats every port, because --port replaces the whole list
    for each in portranges.readable(service.ports):
        if each.protocol == "tcp" and port in each.ports:
            ports += [*map(str, each.without({port})), f"{port}:{right}/tcp"]
        else:
            ports.append(str(each))
    update = shell.meshctl("service", "update", name, *(word for each in ports for word in ("--port", each)))
    return msgspec.structs.replace(
        step,
        detail=f"service {service.name} forwards port {port} to port {target}, but {step.detail}",
        remedy=f"if the backends use another port: {update}; otherwise {step.remedy}",
    )
