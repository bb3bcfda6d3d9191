"""The two cases in which a host waits for other hosts before it changes who owns addresses.

Before a successor takes over a forgotten host's blocks, it compares its state with all members
(node/takeover.py). Before a rebooted host grants addresses, it compares its state with hosts that it knew
before (node/freshness.py). This module waits briefly for that, and explains a longer wait to the operator.
"""

from collections.abc import Callable, Iterable

import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.addresses.grants import GrantId
from meshd.core.state.addresses.successors import successor_of_forgotten
from meshd.core.swim.members import Member, State
from meshd.errors import Unavailable
from meshd.model import text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

TAKEOVER_WAITS = AlarmKind("takeover-waits")

# How long to wait for live hosts to compare state with this one. It is below BLOCK_ASK_TIMEOUT_S, so that a
# host that asked for addresses gets the refusal before its request times out.
WAIT_S = 1.0
STEP_S = 0.05


async def members_blocking_takeover(cluster: Cluster) -> list[Member]:
    """Return the members that must still answer before this host may take over a forgotten host's blocks."""
    return await _wait_for_members(cluster, cluster.node.uncompared_members)


async def members_to_confirm_state(cluster: Cluster) -> list[Member]:
    """Return the hosts that must still answer to show that this host's state is not from an old backup."""
    return await _wait_for_members(cluster, cluster.node.freshness.waiting_for)


async def check_state_current(cluster: Cluster) -> None:
    """Raise Unavailable if this host's state may have been restored from an old backup.

    Call this before giving addresses to another host, because outdated state could lead to granting them
    twice.
    """
    if missing := member_names(cluster, await members_to_confirm_state(cluster)):
        # Put the advice in the message: a peer that asked for addresses receives the message but no hint.
        raise Unavailable(
            f"{cluster.host_name(cluster.me)} has not reached {text_first(missing, 1)} since it rebooted, so "
            f"its state may be outdated; start {missing[0]}, or if it is permanently off: "
            + shell.forget_host_command(missing[0])
        )


async def _wait_for_members(cluster: Cluster, missing: Callable[[float], list[Member]]) -> list[Member]:
    deadline = trio.current_time() + WAIT_S
    while found := missing(cluster.clock.now()):
        cluster.gossip.pump()
        if trio.current_time() >= deadline or all(member.state != State.ALIVE for member in found):
            break
        await trio.sleep(STEP_S)
    return found


def failed_member_names(cluster: Cluster) -> list[str]:
    """Return the names of failed members, which prevent taking over any forgotten host's addresses."""
    return member_names(cluster, (member for member in cluster.node.others() if member.state == State.FAILED))


def takeover_alarm(cluster: Cluster, what: str, grant: GrantId) -> Alarm:
    """Explain what the takeover of a forgotten host's ``grant`` waits for. ``what`` begins the message."""
    if hosts := failed_member_names(cluster):
        return TAKEOVER_WAITS(
            f"{what}; the takeover of its addresses waits for {text_first(hosts)}",
            f"start {hosts[0]}; if it is permanently off",
            remedy=shell.forget_host_command(hosts[0]),
        )
    heir = successor_of_forgotten(cluster.grants, grant, cluster.remaining())
    if heir is None or heir == cluster.me:
        return TAKEOVER_WAITS(
            f"{what}; this host takes its addresses over once it has synced with all members",
            "wait a minute, then look for the cause",
            remedy="meshctl doctor --all",
        )
    name = cluster.host_name(heir)
    return TAKEOVER_WAITS(
        f"{what}; {name} inherits its addresses, but has not taken them over yet",
        f"if this lasts, upgrade meshd on {name}, or else run meshctl status there",
    )


def pending_takeover_error(cluster: Cluster, what: str, grant: GrantId) -> Unavailable:
    """Return the error for a ``grant`` that a forgotten host still owns. ``what`` begins the message."""
    alarm = takeover_alarm(cluster, what, grant)
    return Unavailable(alarm.summary, alarm.advice)


def member_names(tables: Tables, members: Iterable[Member]) -> list[str]:
    """Return the sorted names of members."""
    return sorted(tables.host_name(member.id) for member in members)
