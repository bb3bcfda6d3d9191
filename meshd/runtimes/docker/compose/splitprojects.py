"""Detects a Compose project for which each host's Docker has created a separate meshd network.

`driver: meshd` in a Compose file has that effect. Docker tells a driver neither a network's name nor its
labels, so meshd cannot match or refuse such networks when they are created.
"""

from meshd.alarms import Alarm, AlarmKind
from meshd.core.state import compose
from meshd.core.state.networks.docker import LABEL
from meshd.model import HostId
from meshd.system.agent.tables import Tables

ALARM = AlarmKind("compose-networks")
ADVICE = (
    "run meshctl compose up in the project's folder on each host, or give the project an external network "
    "(meshctl network create NAME, then meshctl docker create NAME on each host)"
)


def split_project_alarm(tables: Tables) -> Alarm | None:
    """Report the projects that are on such a network both here and on another host."""
    here = _projects_on_solo_overlays(tables, tables.me)
    hosts: dict[str, set[HostId]] = {}
    for host in tables.endpoints.hosts() - {tables.me} if here else ():
        for project in here & _projects_on_solo_overlays(tables, host):
            hosts.setdefault(project, {tables.me}).add(host)
    if not hosts:
        return None
    split = "; ".join(
        f"Compose project {project} has a separate network on each of {tables.host_names(hosts[project])}"
        for project in sorted(hosts)
    )
    return ALARM(
        f"{split}: Docker created these networks (driver: meshd), and they are not connected",
        f"{ADVICE}; if the copies are meant to be independent, give them different project names",
    )


def _projects_on_solo_overlays(tables: Tables, host: HostId) -> set[str]:
    """Return the projects on the overlay networks that Docker created and that only ``host`` uses."""
    endpoints = tables.endpoints
    found = set[str]()
    for id_ in endpoints.networks_of(host) & tables.networks.keys():
        network = tables.networks[id_]
        if LABEL not in network.labels or network.driver != "overlay":
            continue
        if not any(tables.has_containers(id_, other) for other in endpoints.hosts_on_network(id_) - {host}):
            found |= {
                compose.identity_from_labels(endpoints[each].labels).project
                for each in endpoints.at(id_, host)
            }
    return found - {""}
