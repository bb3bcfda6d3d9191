"""Finds out whether a joining host is behind NAT, before any member gets its records.

A member that knows only the host's private address would accept VXLAN packets from whatever machine has that
address on its own LAN. So a host behind NAT marks itself as hidden first. Older versions ignore the mark and
cannot reach the host, so it does not join while a member runs one.
"""

from collections.abc import Sequence
from contextlib import suppress

import trio

from meshd.alarms import Alarm, AlarmKind
from meshd.core.node.routes import CAPABILITY
from meshd.core.state import capabilities
from meshd.core.swim.members import Member, State, is_valid_claim
from meshd.model import Address, HostId, Kind, MemberFacts, text_first, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.streams import FAILURES, PeerStreamManager

NAT_REFUSED = AlarmKind("nat-refused", check="peers", fatal=True)

RETRY_S = 10.0  # the pause before a host that could not join asks the same member again
WITNESSES = 3  # the most further members that are asked at which address they see this host


async def allows_first_sync(cluster: Cluster, peer: HostId, address: Address) -> bool:
    """Return whether this host may exchange its first records with ``peer``.

    With [gossip] advertise it always may: the operator vouches for that address, and `status` reports a wrong
    one.
    """
    if _needs_nat_check(cluster) and not await _check_nat_before_join(cluster, peer, address):
        await trio.sleep(RETRY_S)
        return False
    cluster.alarms.clear(NAT_REFUSED)
    return True


def _needs_nat_check(cluster: Cluster) -> bool:
    alone = len(cluster.members) == 1 and not cluster.node.has_joined_cluster()
    return alone and cluster.settings.gossip.advertise is None


async def _check_nat_before_join(cluster: Cluster, peer: HostId, address: Address) -> bool:
    """Mark this host as hidden if it is behind NAT, or return False if it must not join yet."""
    streams = cluster.peers.streams
    own = cluster.members[cluster.me].facts.address
    try:
        seen, facts = await streams.ask_address(peer, address)
    except FAILURES:  # without TCP, a host joins by datagrams, and `status` reports both faults
        return not cluster.alarms.is_active(NAT_REFUSED)
    if facts is None or not seen or (seen == own and not facts.hidden):
        return True
    try:
        members = await _fetch_peer_members(streams, peer, address)
    except FAILURES:
        return False
    # The peer may be behind the same router, or be reached through another address than the members use.
    if facts.hidden or Address.unpack(facts.address, facts.port) != address:
        peer, seen = await _query_observed_address(streams, members) or (peer, seen)
    if seen == own or not _needs_nat_check(cluster):
        return True
    if old := [member for member in members if CAPABILITY not in member.facts.features]:
        cluster.alarms.report(_upgrade_needed_alarm(own, seen, old))
        return False
    cluster.node.seen_before_joining(peer, seen, cluster.clock.now())
    cluster.gossip.pump()
    return True


async def _fetch_peer_members(streams: PeerStreamManager, peer: HostId, address: Address) -> list[Member]:
    """Return the members that ``peer`` knows, except those that have left or were forgotten."""
    items = await streams.read_records(peer, address, (Kind.MEMBER, Kind.FORGOTTEN))
    forgotten = {item.id for item in items if item.kind == Kind.FORGOTTEN and not item.dead}
    members = (
        Member(item.id, item.version, item.body)
        for item in items
        if isinstance(item.body, MemberFacts) and is_valid_claim(item) and item.id not in forgotten
    )
    return [member for member in members if member.state is not State.LEFT]


async def _query_observed_address(
    streams: PeerStreamManager, members: Sequence[Member]
) -> tuple[HostId, bytes] | None:
    """Return a member that is not behind NAT, and the packed address at which it sees this host."""
    for member in [m for m in members if m.state is State.ALIVE and not m.facts.hidden][:WITNESSES]:
        with suppress(*FAILURES):
            seen, _ = await streams.ask_address(member.id, member.address)
            if seen:
                return member.id, seen
    return None


def _upgrade_needed_alarm(own: bytes, seen: bytes, old: Sequence[Member]) -> Alarm:
    names = text_first(old, show=capabilities.describe_member)
    hint = "upgrade meshd there, and this host joins by itself"
    if any(member.state is State.FAILED for member in old):
        hint += "; on a member, `meshctl forget HOST` removes a host that will not return"
    return NAT_REFUSED(
        f"this host has not joined: it is behind NAT ({text_ip(own)} is seen as {text_ip(seen)}), and meshd "
        f"on {names} is too old to reach such a host",
        f"{hint}; or, if the router forwards meshd's ports to this host, "
        f'set [gossip] advertise = "{text_ip(seen)}", then',
        remedy="meshctl reload",
    )
