"""Reports a service's published port that names a host which no longer exists, as after a rename."""

from meshd.alarms import AlarmKind
from meshd.core.plan import portranges
from meshd.features.services.model.table import ServiceTable
from meshd.model import text_first
from meshd.system.agent.cluster import Cluster

UNKNOWN_HOST = AlarmKind("port-host-unknown", check="services")


def update_unknown_host_alarm(cluster: Cluster, table: ServiceTable) -> None:
    """Raise the alarm if a port names an unknown host, or else clear it. A removed host is still known."""
    chosen = [service for service in table.values() if any("@" in text for text in service.published)]
    known = {member.facts.name for member in cluster.members.values()} if chosen else set()
    closed = sorted(
        f"port {port} of service {cluster.networks.display_name(service.network)}/{service.name}"
        for service in chosen
        for port in portranges.parse_skipping_unknown(service.published)
        if not known.issuperset(port.hosts)
    )
    alarm = None
    if closed:
        alarm = UNKNOWN_HOST(
            f"{text_first(closed)} names a host that is not a member, so a host that was "
            "renamed has closed that port",
            "publish it with the current names: edit the Compose project's placement and deploy it, edit and "
            "apply your file, or give all of the service's ports to meshctl service update --publish",
        )
    cluster.alarms.update(UNKNOWN_HOST, alarm)
