"""Collects this host's warnings, for `status` and for the service manager."""

from collections.abc import Mapping

import trio

from meshd.errors import MeshdError
from meshd.hosts.address_checks import unanswered
from meshd.hosts.mtuwatch import MtuWatch
from meshd.networks import encryption
from meshd.plan import desired
from meshd.plan.changes.ops import Op, PutForwardAccepts
from meshd.plan.host.forwarding import advice
from meshd.runtime import wakeups
from meshd.runtime.cluster import Cluster
from meshd.runtime.notify import notify
from meshd.swim.members import State

STATUS_S = 5.0  # between checks whether the service manager's status line has changed

DISK, SHUT = "disk", "forward-chain"


def health(cluster: Cluster) -> list[str]:
    """Return the problems that need an operator's attention, one line each."""
    found = [*cluster.alarms.values(), *cluster.part(MtuWatch).lines(), *encryption.health(cluster)]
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


def check_disk(cluster: Cluster) -> None:
    """Raise or clear the disk alarm. While the disk is failing, make the writer retry."""
    if trouble := cluster.disk.trouble:
        where = cluster.settings.host.state_dir
        cluster.alarm(
            DISK, f"the state cannot be written to {where}: {trouble}; until it can, nothing new is made here"
        )
        cluster.disk.look_again()
    else:
        cluster.calm(DISK)


def shut(failures: Mapping[Op, MeshdError]) -> str:
    """Describe a foreign chain that drops forwarded packets and refused our accept rules, or return ""."""
    found = [(op, error) for op, error in failures.items() if isinstance(op, PutForwardAccepts)]
    for op, error in found[:1]:
        more = f" (meshctl diff has {len(found) - 1} more)" if len(found) > 1 else ""
        return f"{op.named[1]} are missing{more}: {error.what}"
    return ""
