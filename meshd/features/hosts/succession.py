"""Appoints successors, and takes over the address blocks that this host inherits from forgotten hosts.

state/addresses/successors.py chooses the successors, and node/takeover.py decides when they may take the
blocks.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from meshd import shell
from meshd.alarms import Alarm
from meshd.config import BLOCK_ASK_TIMEOUT_S
from meshd.core.node import takeover
from meshd.core.state.addresses.grants import GrantId, grant_to_record
from meshd.core.state.addresses.successors import (
    appointment_grant,
)
from meshd.features.hosts.block_transfers import grant_body, grant_network_ids, write_root_grants
from meshd.features.networks import peer_waits
from meshd.features.networks.grant_requests import GrantRequests
from meshd.features.networks.networks import eligible_block_owners
from meshd.model import HostId, Item, Kind, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables

TAKEOVER_USUAL_S = 75.0  # an heir needs at most two rounds of its periodic jobs

GRANTS_ASKED = 256
"""The most grants that a peer is asked to confirm within one BLOCK_ASK_TIMEOUT_S. They take 16 requests."""


async def take_over_inherited_blocks(cluster: Cluster) -> None:
    """Take over the address blocks that this host inherits from forgotten hosts. Raises Unavailable (disk).

    Call when a host was forgotten, and periodically: a takeover waits until every member has answered.
    """
    if not cluster.forgotten or cluster.alarms.allocation_stop_reason:
        return
    await write_root_grants(cluster, cluster.forgotten)
    pending_records = partial(takeover.pending_takeover_records, cluster.node, cluster.grants)
    if not pending_records(grant_network_ids(cluster)):
        return
    if await peer_waits.members_blocking_takeover(cluster) or cluster.alarms.allocation_stop_reason:
        return
    # Compute the grants again, because syncing with the other members may have brought new ones.
    records = pending_records(grant_network_ids(cluster))
    # Peers get the grants before the disk does, because a host that joins during the write may be the next
    # heir. If a crash loses them, this host gets them back in its next comparison with all members.
    cluster.node.put(records, cluster.clock.now())
    cluster.gossip.pump()
    await cluster.writer.commit(records)


class UnusableBlockWatch:
    """Reports address blocks that no host can use, because their owner has left or was forgotten."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._since: dict[HostId, float] = {}  # when each such owner was first seen

    def check(self) -> None:
        """Raise or clear the alarm. Call periodically."""
        cluster = self._cluster
        gone = cluster.gone() - {cluster.me}
        grants = {
            owner: block.grant
            for network in grant_network_ids(cluster)
            for owner in cluster.grants.recipients(network) & gone
            for block in cluster.grants.owned(network, owner)
        }
        # The endpoints of a host that has left keep their addresses too, until it is forgotten.
        left = gone - cluster.forgotten.keys()
        owners = grants.keys() | {host for host in left if any(cluster.endpoints.of(host))}
        self._since = {owner: self._since.get(owner, cluster.clock.now()) for owner in grants}
        alarms = (self._alarm(owner, grants.get(owner, b""), owners & left) for owner in sorted(owners))
        cluster.alarms.update(peer_waits.TAKEOVER_WAITS, next(filter(None, alarms), None))

    def _alarm(self, owner: HostId, grant: GrantId, left_owners: set[HostId]) -> Alarm | None:
        cluster = self._cluster
        name = cluster.host_name(owner)
        if owner not in cluster.forgotten:
            others = sorted(map(cluster.host_name, left_owners - {owner}))
            also = f" (likewise: {text_first(others)})" if others else ""
            return peer_waits.TAKEOVER_WAITS(
                f"{name} has left the cluster, but still owns addresses that no other host can use{also}",
                "if it is permanently off",
                remedy=shell.forget_host_command(name),
            )
        is_overdue = cluster.clock.now() - self._since[owner] > TAKEOVER_USUAL_S
        if is_overdue or peer_waits.failed_member_names(cluster):
            return peer_waits.takeover_alarm(cluster, f"{name} was forgotten", grant)
        return None


async def return_inherited_blocks(cluster: Cluster) -> None:
    """Give back address blocks that this host took over from a forgotten host, if the `forget` was undone.

    A `forget` is undone when the host on which it was run is expelled. Call periodically. Raises Unavailable
    (disk).
    """
    if cluster.alarms.allocation_stop_reason or not cluster.grants.provisional:
        return
    grants, marks = takeover.undo_invalid_takeovers(cluster.node, cluster.grants, grant_network_ids(cluster))
    for grant in grants:
        # Record the grant before the commit, so that no attach uses the address block meanwhile.
        cluster.grants.add(grant)
    if marks:
        await cluster.writer.commit(grants, marks)


async def appoint_successors(cluster: Cluster, grant_requests: GrantRequests) -> None:
    """Appoint successors (hosts that inherit a forgotten host's addresses) where a network has too few.

    Only the host that owns a network's first address appoints that network's successors.

    Each successor must first confirm that it has all of the network's grants on disk. Call periodically,
    because membership changes. Raises Unavailable (disk).
    """
    book = cluster.grants
    hosts = {*eligible_block_owners(cluster)}
    gone = cluster.gone()

    def next_appointment(network: bytes) -> Item | None:
        # A restored backup may lack an appointment, and a second one would conflict with it.
        if cluster.alarms.allocation_stop_reason or cluster.node.freshness.waiting_for(cluster.clock.now()):
            return None
        return appointment_grant(book, network, cluster.me, hosts, gone)

    for network in grant_network_ids(cluster):
        while (item := next_appointment(network)) is not None:
            grant_ids = book.uncontested_grants(network)
            if any(cluster.store.get(Kind.GRANT, key) is None for key in grant_ids):
                break  # a grant that is still being written must not leave this host; try at the next call
            if silent := await _find_unconfirmed_hosts(
                cluster, grant_requests, grant_body(item).successors, grant_ids
            ):
                hosts -= silent
                continue
            # If the grants changed during the wait, try again at the next call.
            if next_appointment(network) == item and book.uncontested_grants(network) == grant_ids:
                # Add the grant now, so that tasks that run during the commit see the new successors.
                book.add(item)
                await cluster.writer.commit([item])
            break


async def _find_unconfirmed_hosts(
    tables: Tables, grant_requests: GrantRequests, hosts: Iterable[HostId], grants: Sequence[bytes]
) -> set[HostId]:
    """Ask ``hosts`` to confirm that they have stored ``grants``. Return those that do not confirm in time."""
    for offset in range(0, len(grants), GRANTS_ASKED):
        batch = map(tables.grants.grant, grants[offset : offset + GRANTS_ASKED])
        records = [grant_to_record(grant) for grant in batch if grant is not None]
        silent = await grant_requests.held_by(dict.fromkeys(hosts, records), BLOCK_ASK_TIMEOUT_S)
        if silent:
            return {*silent}
    return set()
