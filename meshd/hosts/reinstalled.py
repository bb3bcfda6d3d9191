"""What becomes of the old identity of a host that was set up anew with an empty state_dir. It stays in everybody's
records as failed, with the addresses that it owns.

A host with a failed one's address, name and network card is the same machine. So the old one runs no more, and the new
one forgets it as an operator would (leave.py), once its endpoints here are adopted or deleted. Where the card is
another, or not known, a copy of the old disk may still run elsewhere with the same addresses. Then an operator has to
confirm that it does not, and ``status`` has the command."""

from collections.abc import Iterable, Iterator

import structlog

from meshd.config import PEERS_NAMED_MAX
from meshd.hosts import leave
from meshd.hosts.whereabouts import HEARD_S, SHARED
from meshd.model import text_first, text_id
from meshd.plan import names
from meshd.plan.changes.kinds import LINK
from meshd.runtime.cluster import Cluster
from meshd.swim.members import PARTICIPATES, Member, State

log = structlog.get_logger()

ENDS_HERE = tuple(LINK.named(prefix)[1] for prefix in (names.VETH, names.PEER, names.CONTAINER_DEVICE))
"""How ``diff`` names an endpoint's device."""


def replaced(members: Iterable[Member]) -> Iterator[tuple[Member, Member]]:
    """Yield each failed host whose address a living one has, with that one."""
    known = [*members]
    here = {member.address: member for member in known if member.state in PARTICIPATES}
    for member in known:
        successor = here.get(member.address) if member.state == State.FAILED else None
        if successor is not None:
            yield member, successor


def same_machine(cluster: Cluster, before: Member, now: Member) -> bool:
    """Return whether two hosts of one address are surely one machine."""
    was, am = cluster.hosts.get(before.id), cluster.hosts.get(now.id)
    if was is None or am is None or not am.hardware:
        return False
    return (was.name, was.hardware) == (am.name, am.hardware)


async def succeed(cluster: Cluster) -> None:
    """Forget the hosts that this one has replaced. Call periodically, in sync with the others. Raises MeshdError."""
    if SHARED in cluster.alarms:
        return
    found = [
        before
        for before, now in replaced(cluster.members.values())
        if now.id == cluster.me and same_machine(cluster, before, now)
    ]
    if not found:
        return
    stale = (await cluster.reconciler.diff())["stale"]
    if any(each.what.startswith(ENDS_HERE) for each in stale):
        return
    for before in found:
        log.warning("this host was set up anew: the one before is given up", id=text_id(before.id))
        await leave.forget(cluster, leave.ForgetRequest(text_id(before.id), fenced=True))


def unsettled(cluster: Cluster) -> str:
    """Name the replaced hosts of which an operator has to confirm that they are off; "" where there are none. A host
    that was just heard is not off, nor may be one whose address two hosts have. A host that is alone cannot tell."""
    if SHARED in cluster.alarms or len(cluster.alive()) < 2:
        return ""
    lately = cluster.now() - HEARD_S
    found = []
    for before, now in replaced(cluster.members.values()):
        silent = before.last_seen is None or before.last_seen < lately
        if silent and not same_machine(cluster, before, now):
            name = cluster.host_name(before.id)
            found.append(
                f"{cluster.host_name(now.id)} at {now.address.host} has taken the place of {name}, which failed and still owns "
                f"addresses: if no copy of its disk runs elsewhere: meshctl forget {name} --fenced"
            )
    return text_first(sorted(found), PEERS_NAMED_MAX)
