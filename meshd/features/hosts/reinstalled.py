"""Handles the old identity of a host that was reinstalled with an empty state_dir.

The old identity stays in the records as a failed host and still owns its addresses. A new host with the same
address, name and NIC is the same machine, so the old one cannot be running. The new host then runs `forget`
on the old identity (forget.py), once all containers left on the machine have been adopted or disconnected.

If the NIC is different or unknown, a copy of the old disk may still be running elsewhere with the same
addresses. An operator must then confirm that it is not, and ``status`` shows the command.
"""

from collections.abc import Iterable, Iterator

import structlog

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.core.plan.changes.kinds import LINK
from meshd.core.swim.members import PARTICIPATES, Member, State
from meshd.features.hosts import forget
from meshd.features.hosts.address_checks import HEARD_S, SHARED
from meshd.model import NAMED_MAX, Address, text_first, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

REPLACED = AlarmKind("replaced-hosts", check="identity")

log = structlog.get_logger()

ENDPOINT_PREFIXES = (names.VETH, names.PEER, names.CONTAINER_DEVICE)


def find_replaced_hosts(members: Iterable[Member]) -> Iterator[tuple[Member, Member]]:
    """Yield each failed host whose address a live host now has, paired with that live host."""
    known = [*members]
    here: dict[Address, list[Member]] = {}  # behind NAT, several live hosts may have one address
    for member in known:
        if member.state in PARTICIPATES:
            here.setdefault(member.address, []).append(member)
    for member in known:
        for successor in here.get(member.address, ()) if member.state == State.FAILED else ():
            yield member, successor


def same_machine(tables: Tables, before: Member, now: Member) -> bool:
    """Return whether two hosts with the same address are certainly the same machine."""
    was = tables.hosts.get(before.id)
    am = tables.hosts.get(now.id)
    # Behind NAT, a copy of a virtual machine may run at another site with the same address, name and MAC.
    if was is None or am is None or not am.hardware or before.facts.hidden or now.facts.hidden:
        return False
    return (was.name, was.hardware) == (am.name, am.hardware)


async def forget_former_identities(cluster: Cluster) -> None:
    """Forget this machine's identities from before a reinstall. Raises MeshdError.

    Call periodically while this host is in sync with its peers.
    """
    if cluster.alarms.is_active(SHARED):
        return
    found = [
        before
        for before, now in find_replaced_hosts(cluster.members.values())
        if now.id == cluster.me and same_machine(cluster, before, now)
    ]
    if not found or await _has_stale_endpoint_device(cluster):
        return
    for before in found:
        log.warning("this host was reinstalled: forgetting its previous identity", id=text_id(before.id))
        await forget.forget(cluster, forget.ForgetRequest(text_id(before.id), fenced=True))


async def _has_stale_endpoint_device(cluster: Cluster) -> bool:
    links = await cluster.reconciler.in_kernel_thread(cluster.kernel.own_links, cluster.mark)
    devices = {LINK.named(name) for name in links if name.startswith(ENDPOINT_PREFIXES)}
    return any((each.object, each.what) in devices for each in (await cluster.reconciler.diff())["stale"])


def replaced_hosts_alarm(cluster: Cluster) -> Alarm | None:
    """Return an alarm about failed hosts whose address a different machine may have taken.

    An operator must confirm that they are off before they can be forgotten.

    Hosts that were heard recently are left out, because they are evidently running. There is no alarm while
    two hosts share an address, or while this host has no live peer and so cannot tell which hosts are off.
    """
    if cluster.alarms.is_active(SHARED) or len(cluster.alive()) < 2:
        return None
    lately = cluster.clock.now() - HEARD_S
    found = {}
    for before, now in find_replaced_hosts(cluster.members.values()):
        silent = before.last_seen is None or before.last_seen < lately
        elsewhere = cluster.at_different_sites(before.id, now.id)
        if silent and not elsewhere and not same_machine(cluster, before, now):
            name = cluster.host_name(before.id)
            found[name] = (
                f"{cluster.host_name(now.id)} at {now.address.host} has replaced {name}, "
                "which failed and still owns addresses"
            )
    if not found:
        return None
    return REPLACED(
        text_first(sorted(found), show=found.__getitem__),
        "if no copy of its disk runs elsewhere",
        remedy="; ".join(map(shell.forget_host_command, sorted(found)[:NAMED_MAX])),
    )
