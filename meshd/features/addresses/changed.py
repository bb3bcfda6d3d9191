"""Reports containers that have come back with another address than they had."""

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.networks.retired import is_retired
from meshd.features.addresses.former import FormerAddresses
from meshd.model import text_first, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

CHANGED = AlarmKind("address-changed", check="names")
SHOWN_MS = 3_600_000  # meshd cannot know when the last client has forgotten an address


class ChangedAddressWatch:
    """Keeps the alarm up to date. A dismissal is not stored, because the alarm soon ends anyway."""

    def __init__(self, cluster: Cluster, formers: FormerAddresses) -> None:
        self._cluster = cluster
        self._formers = formers
        self._dismissed_ms = 0

    def review(self) -> None:
        """Raise or clear the alarm. Call periodically."""
        since_ms = max(self._dismissed_ms, self._cluster.clock.wall_ms() - SHOWN_MS)
        self._cluster.alarms.update(CHANGED, _changed_address_alarm(self._cluster, self._formers, since_ms))

    def dismiss(self) -> None:
        """Stop reporting the changes so far."""
        self._dismissed_ms = self._cluster.clock.wall_ms()
        self.review()


def _changed_address_alarm(tables: Tables, formers: FormerAddresses, since_ms: int) -> Alarm | None:
    """Return an alarm if a container that started after ``since_ms`` did not get its former address."""
    found = []
    for id_, attachment in tables.attachments.items() if formers else ():
        container = attachment.container
        endpoint = tables.endpoints.get(id_)
        if not (container and container.automatic and endpoint) or endpoint.created_ms <= since_ms:
            continue
        had = formers.of(endpoint.network, container, attachment.ifname)
        if any(each.index == endpoint.index for each in had):
            continue
        for former in had[:1]:
            network = tables.networks.get(endpoint.network)
            if network is not None and is_retired(network, former.ips[0]):
                continue  # the operator has asked for the change
            if former.is_kept and former.container.automatic and former.ifname == attachment.ifname:
                name = container.name or endpoint.name
                found.append(f"{name} ({text_ip(former.ips[0])} is now {text_ip(endpoint.ips[0])})")
    if not found:
        return None
    return CHANGED(
        f"containers could not keep their addresses: {text_first(sorted(found))}",
        "restart the clients that remember the old addresses, then wait an hour or run",
        remedy=shell.meshctl("status", "--dismiss"),
    )
