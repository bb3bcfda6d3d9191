"""Warns when Docker 28 or later starts a container that will not find the cluster's names.

By default a container inherits the host's resolvers. From version 28 on, Docker's embedded DNS server queries
those from the host's network namespace, where meshd cannot tell which container is asking. Only resolvers set
by `--dns` or daemon.json are still queried from inside the container. A driver cannot set resolvers, but the
CreateEndpoint request shows whether any are set.
"""

import structlog

from meshd.alarms import AlarmKind
from meshd.dns.server import Resolver
from meshd.model import EndpointId
from meshd.plan.names import NAME_SERVERS
from meshd.runtime.cluster import Cluster

log = structlog.get_logger("meshd.docker")

FIRST_AFFECTED = 28
ALARM = AlarmKind("docker-dns", check="names")
WILL_FAIL = "container will not be able to resolve the cluster's names"


class DnsWarning:
    """Logs each container that cannot resolve the cluster's names, and raises an alarm while any runs."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._version = 0  # Docker's major version, or 0 while it is unknown
        # Has a key for each endpoint whose container inherits the host's resolvers. The value says whether
        # the warning for that endpoint has been logged.
        self._logged: dict[EndpointId, bool] = {}

    def docker_is(self, version: int) -> None:
        """Record Docker's major version, as the engine reports it."""
        self._version = version

    def docker_is_at_least(self, version: int) -> None:
        """Record a lower bound of Docker's major version, inferred from the fields of a driver call."""
        self._version = max(self._version, version)

    def inherits_resolvers(self, endpoint: EndpointId) -> None:
        """Note an endpoint whose container has no resolvers of its own."""
        self._logged.setdefault(endpoint, False)

    def review(self) -> None:
        """Log each newly affected container, and raise or clear the alarm."""
        endpoints = self._cluster.endpoints
        self._logged = {id_: logged for id_, logged in self._logged.items() if id_ in endpoints}
        if self._version < FIRST_AFFECTED or not self._logged:
            self._cluster.alarms.clear(ALARM)
            return
        # Prefer a resolver of the site, because it still answers while meshd is down.
        resolver = [*self._cluster.part(Resolver).redirected, *NAME_SERVERS][0]
        hint = (
            f'add "dns": ["{resolver}"] to /etc/docker/daemon.json and restart Docker, '
            f"or recreate the containers with --dns {resolver}"
        )
        for id_, logged in self._logged.items():
            if not logged:
                log.warning(WILL_FAIL, container=endpoints[id_].name, hint=hint)
                self._logged[id_] = True
        self._cluster.alarms.report(
            ALARM(
                "some Docker containers cannot resolve the names of other hosts' containers, because Docker "
                f"{FIRST_AFFECTED} and later send their DNS queries from the host",
                hint,
            )
        )
