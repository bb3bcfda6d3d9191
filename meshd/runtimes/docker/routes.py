"""The API's route that says whether Docker's containers can resolve the cluster's names."""

import os
from pathlib import Path

import msgspec

from meshd.features.dns.server import Resolver
from meshd.runtimes.docker.containers.containernames import SOCKET
from meshd.runtimes.docker.dns import dnswarning
from meshd.system.agent.cluster import Cluster
from meshd.system.http.route import RequestContext, Route


class DockerDnsShape(msgspec.Struct, frozen=True):
    """How Docker's containers on this host reach meshd's name server.

    ``helper`` is true if the daemon may use the unit meshd-docker-names, with which Docker needs no setting.
    ``resolvers`` are the site's resolvers whose queries meshd redirects, without former ones. ``problem``
    is the text of the alarm docker-dns, or empty.
    """

    helper: bool
    resolvers: list[str]
    problem: str


async def _show_docker_dns(cluster: Cluster, resolver: Resolver, call: RequestContext) -> DockerDnsShape:
    """Show how Docker's containers reach the name server."""
    return DockerDnsShape(
        os.access(Path(cluster.settings.host.run_dir, SOCKET), os.W_OK),
        [*resolver.active_host_resolvers],
        cluster.alarms.get(dnswarning.ALARM.code, ""),
    )


ROUTES = (Route("GET", "/v1/docker/dns", _show_docker_dns),)
