"""Reports containers that have come back with another address than they had."""

from meshd.alarms import Alarm, AlarmKind
from meshd.features.addresses.former import FormerAddresses
from meshd.model import text_first, text_ip
from meshd.system.agent.tables import Tables

CHANGED = AlarmKind("address-changed", check="names")
SHOWN_MS = 3_600_000  # meshd cannot know when the last client has forgotten an address
NAMED_MAX = 3


def changed_address_alarm(tables: Tables, formers: FormerAddresses, now_ms: int) -> Alarm | None:
    """Return an alarm if a recently started container did not get the address that was kept for it."""
    found = []
    for id_, attachment in tables.attachments.items() if formers else ():
        container = attachment.container
        endpoint = tables.endpoints.get(id_)
        if not (container and container.automatic and endpoint) or now_ms - endpoint.created_ms > SHOWN_MS:
            continue
        had = formers.of(endpoint.network, container, attachment.ifname)
        if any(each.index == endpoint.index for each in had):
            continue
        for former in had[:1]:
            if former.is_kept and former.container.automatic and former.ifname == attachment.ifname:
                name = container.name or endpoint.name
                found.append(f"{name} ({text_ip(former.ips[0])} is now {text_ip(endpoint.ips[0])})")
    if not found:
        return None
    return CHANGED(
        f"containers could not keep their addresses: {text_first(sorted(found), NAMED_MAX)}",
        "restart the clients that remember the old addresses; this warning ends an hour after the change",
    )
