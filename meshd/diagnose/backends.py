"""Explains why a service has no backends."""

from meshd import shell
from meshd.diagnose import trace
from meshd.diagnose.facts import Step
from meshd.model import Service
from meshd.runtime.cluster import Cluster
from meshd.state import labels
from meshd.state.names import names_of


def missing(cluster: Cluster, service: Service, symptom: str) -> Step:
    """Report that a service selects no endpoint, and name one that it misses only by a typing error."""
    network = cluster.networks.shown(service.network)
    wanted = f"the labels {','.join(service.selector)}" if service.selector else "its name or alias"
    what = f"{symptom}: no endpoint on {network} has {wanted}"
    listing = shell.meshctl("endpoint", "ls", "-o", "wide", "--network", network)
    remedy = f"start a backend that has {wanted}; to list the endpoints: {listing}"
    endpoints = [cluster.endpoints[id_] for id_ in sorted(cluster.endpoints.on(service.network))]
    if service.selector and any(each.ifname == labels.DOCKER_IFNAME for each in endpoints):
        remedy = f"Docker labels need a prefix, as in {labels.docker_options(service.selector)}; {remedy}"
    for endpoint in endpoints:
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
