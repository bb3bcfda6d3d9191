"""Collects this host's warnings, for `status` and for the service manager."""

import trio

from meshd.hosts.address_checks import unanswered
from meshd.networks import encryption
from meshd.plan import desired
from meshd.plan.host.forwarding import advice
from meshd.runtime import wakeups
from meshd.runtime.cluster import Cluster
from meshd.runtime.notify import notify
from meshd.swim.members import State

STATUS_S = 5.0  # between checks whether the service manager's status line has changed


def health(cluster: Cluster) -> list[str]:
    """Return the problems that need an operator's attention, one line each."""
    found = [*cluster.alarms.values(), *cluster.mtu.lines(), *encryption.health(cluster)]
    if cluster.forwarding is not None:
        networks = cluster.networks
        here = [networks[id_] for id_ in cluster.endpoints.networks_of(cluster.me) if id_ in networks]
        found += advice(cluster.forwarding, *(desired.outward(here, version) for version in (4, 6)))
    if trouble := cluster.gossip.trouble():
        found.append(trouble)
    found += unanswered(cluster.members[cluster.me], cluster.members.values(), cluster.node.seen_at)
    return found


def status_line(cluster: Cluster) -> str:
    """Return the one line that `systemctl status` shows."""
    states = [member.state for member in cluster.members.values()]
    counts = {state: states.count(state) for state in State if state != State.LEFT}
    hosts = ", ".join(f"{count} {state}" for state, count in counts.items() if count)
    drift = ", ".join(f"{count} {what}" for what, count in cluster.reconciler.counts().items() if count)
    parts = [
        f"{cluster.host_name(cluster.me)}: hosts: {hosts}",
        f"{len(cluster.attachments)} endpoints here",
        f"kernel {drift or 'in sync'}",
    ]
    if trouble := len(health(cluster)):
        parts.append(f"{trouble} to see to (meshctl status)")
    return "STATUS=" + "; ".join(parts)


async def keep_told(cluster: Cluster) -> None:
    """Send the manager the status line whenever it has changed, for ever."""
    sent = ""
    while True:
        line = status_line(cluster)
        if line != sent and notify(line):
            sent = line
        await trio.sleep_until(wakeups.after(STATUS_S))
