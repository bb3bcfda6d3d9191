"""Appoints successors, and takes over the address blocks that this host inherits from forgotten hosts.

state/addresses/successors.py chooses the successors, and node/takeover.py decides when they may take the
blocks.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import BLOCK_ASK_TIMEOUT_S
from meshd.core.node import takeover
from meshd.core.state.addresses.grants import grant_to_record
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

TAKEOVER_WAITS = AlarmKind("takeover-waits")


GRANTS_ASKED = 256
"""The most grants that a peer is asked to confirm within one BLOCK_ASK_TIMEOUT_S. They take 16 requests."""


async def take_over_inherited_blocks(cluster: Cluster) -> None:
    """Take over the address blocks that this host inherits from forgotten hosts. Raises Unavailable (disk).

    Call when a host was forgotten, and periodically: a takeover waits until every member has answered.
    """
    alarm = None
    if cluster.forgotten and not cluster.alarms.allocation_stop_reason:
        await write_root_grants(cluster, cluster.forgotten)
        pending_records = partial(takeover.pending_takeover_records, cluster.node, cluster.grants)
        if pending_records(grant_network_ids(cluster)):
            if await peer_waits.members_blocking_takeover(cluster):
                alarm = _takeover_waiting_alarm(peer_waits.failed_member_names(cluster))
            elif not cluster.alarms.allocation_stop_reason:
                # Compute the grants again, because syncing with the other members may have brought new ones.
                await cluster.writer.commit(pending_records(grant_network_ids(cluster)))
    cluster.alarms.update(TAKEOVER_WAITS, alarm)


def _takeover_waiting_alarm(hosts: Sequence[str]) -> Alarm | None:
    if not hosts:
        return None
    return TAKEOVER_WAITS(
        "the addresses that this host inherits from a forgotten host stay unused until it has heard from "
        f"{text_first(hosts, peer_waits.HOSTS_NAMED)}",
        f"start {hosts[0]}; if it is permanently off",
        remedy=shell.forget_host_command(hosts[0]),
    )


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
        if cluster.alarms.allocation_stop_reason:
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
