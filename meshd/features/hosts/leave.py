"""Takes this host out of the cluster permanently, and stops its daemon.

With `meshctl leave`, the host first transfers its address blocks. If an operator has removed it on another
host (forget.py, expel.py), its successors take the blocks instead (succession.py).
"""

import time
from collections.abc import Collection, Sequence

import msgspec
import structlog
import trio

from meshd import shell
from meshd.config import LEAVE_ASK_S
from meshd.core.node.dismissal import FORGOTTEN
from meshd.core.state.addresses.grants import grant_to_record
from meshd.core.state.addresses.successors import (
    line_of_succession,
    service_handover_grants,
    successor_of_leaving,
    transfer_grants,
)
from meshd.errors import Unavailable
from meshd.features.endpoints.adopt import endpoints_without_attachment, stop_adoption
from meshd.features.endpoints.adoption import AdoptionState
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach, detach_in_batches
from meshd.features.hosts.block_transfers import (
    Handed,
    describe_grants,
    grant_body,
    grant_network_ids,
    write_root_grants,
)
from meshd.features.hosts.heirs import Heirs
from meshd.features.networks import peer_waits
from meshd.features.networks.grant_requests import GrantRequests
from meshd.features.networks.networks import eligible_block_owners
from meshd.model import Forgotten, HostId, Item
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.locks import Locks
from meshd.system.agent.tables import Tables

log = structlog.get_logger()


# How long `meshctl leave` waits for attaches in progress. An attach can take seconds if it checks a LAN for
# address conflicts and requests addresses from peers.
LEAVE_REST_S = 30.0
LEAVE_REST_STEP_S = 0.02
# How long `meshctl leave` waits for other hosts to confirm that they have received its address blocks.
LEAVE_CONFIRM_S = 5.0
LEAVE_SYNC_S = 3.0  # time limit for each of a leaving host's two syncs
FORGOTTEN_LINGER_S = 30.0  # time limit for a forgotten host to remove its kernel objects before it stops


class Farewell(msgspec.Struct, frozen=True, omit_defaults=True):
    """The address blocks that a leaving host transferred, and the hosts that did not confirm them in time."""

    handed_on: list[Handed]
    unconfirmed: list[str]
    warnings: list[str] = []  # about address blocks and LAN addresses that have not moved


async def leave(cluster: Cluster, endpoint_ctx: EndpointContext, heirs: Heirs) -> Farewell:
    """Release this host's endpoints, transfer its addresses, leave the cluster and stop the daemon.

    Raises Unavailable if the disk fails or an attach does not finish.
    """
    async with cluster.locks.network_create_lock:
        cluster.alarms.suspend_allocation("this host is leaving the cluster")
        heirs.leaving = True
        try:
            await _wait_for_attaches(cluster.locks)
            stop_adoption(cluster, endpoint_ctx.adoption)
            await detach_in_batches(endpoint_ctx, [*cluster.attachments])
            # A restored host learns of its later endpoints from its peers, and has no attachments for them.
            for endpoint in endpoints_without_attachment(cluster):
                await detach(endpoint_ctx, endpoint)
            await heirs.wait_for_expected_blocks()
            await _sync_with_a_peer(cluster)  # this host may have missed a grant to itself
            farewell = await transfer_address_blocks(cluster, endpoint_ctx.address_ctx.grant_requests, heirs)
        except BaseException:
            heirs.leaving = False
            cluster.alarms.resume_allocation()
            raise
    for each in farewell.handed_on:
        log.info("addresses transferred", network=each.network, block=each.block, to=each.to)
    if farewell.unconfirmed:
        log.warning(
            "left the cluster before these hosts confirmed the address transfer", hosts=farewell.unconfirmed
        )
    with trio.CancelScope(shield=True):  # the addresses are transferred, so there is no way back
        warnings = await cluster.hooks.hand_over(leaving=True)
        await _sync_with_a_peer(cluster, first=heirs.agreed)
    _announce_and_stop(cluster)
    return msgspec.structs.replace(farewell, warnings=[*farewell.warnings, *warnings])


async def _wait_for_attaches(locks: Locks) -> None:
    """Wait for the attaches in progress. Raises Unavailable after LEAVE_REST_S.

    Without this wait, an attach could finish after `leave` has released all endpoints. The new endpoint would
    then use an address that was transferred to another host.
    """
    with trio.move_on_after(LEAVE_REST_S):
        while not locks.is_idle:  # noqa: ASYNC110 - many things end it, and it runs only once
            await trio.sleep(LEAVE_REST_STEP_S)
    if not locks.is_idle:
        raise Unavailable(
            f"an attach or detach has been in progress for {LEAVE_REST_S:g} s; nothing was released",
            "try again when it has finished (see meshctl events)",
        )


async def _sync_with_a_peer(cluster: Cluster, first: Collection[HostId] = ()) -> None:
    """Exchange records with one peer over TCP, because a lost datagram cannot be repaired later."""
    with trio.move_on_after(LEAVE_SYNC_S):
        for peer in sorted(cluster.alive(), key=lambda host: host not in first):
            if peer != cluster.me and await cluster.peers.streams.exchange(
                peer, cluster.members[peer].address
            ):
                return


def _announce_and_stop(cluster: Cluster) -> None:
    cluster.node.leave(cluster.clock.now())
    cluster.gossip.pump()
    cluster.left.set()


async def stop_after_removal(cluster: Cluster, adoption: AdoptionState, forgotten: Forgotten) -> None:
    """Stop this daemon after learning that an operator has forgotten this host.

    The daemon first waits until it is in sync with its peers, because only then may the reconciler delete
    meshd's kernel objects.
    """
    cluster.alarms.report(FORGOTTEN(removal_message(forgotten)))
    stop_adoption(cluster, adoption)
    with trio.move_on_after(FORGOTTEN_LINGER_S):
        while not cluster.node.in_sync(cluster.clock.now()):  # noqa: ASYNC110 - changes with each probe
            await trio.sleep(LEAVE_ASK_S)
        cluster.reconciler.changed()
        await cluster.reconciler.settled()
    _announce_and_stop(cluster)


async def transfer_address_blocks(cluster: Cluster, grant_requests: GrantRequests, heirs: Heirs) -> Farewell:
    """Transfer all of this host's address blocks to hosts that stay.

    Waits up to LEAVE_CONFIRM_S for the new owners and their own successors to confirm that they have stored
    the grants. Raises Unavailable on a disk error, in which case nothing was transferred.
    """
    alive = [host for host in eligible_block_owners(cluster) if host != cluster.me]
    outdated = bool(alive and await peer_waits.members_to_confirm_state(cluster))

    def recipients(hosts: Sequence[HostId]) -> set[HostId]:
        return {grant_body(item).owner for items in _handover_grants(cluster, hosts) for item in items}

    earlier_grants = _interrupted_leave_grants(cluster)
    await write_root_grants(cluster, {cluster.me})
    staying = await heirs.find(alive, recipients)
    why_kept = "it has found no host that stays in the cluster"
    if outdated or cluster.alarms.state_in_doubt:
        why_kept = "its state may be outdated"
        alive = staying = []
    grants, for_services = _handover_grants(cluster, staying)
    if grants or for_services:
        await cluster.writer.commit([*for_services, *grants])
    grants_by_host: dict[HostId, list[Item]] = {}
    for item in [*earlier_grants, *grants]:
        for host in sorted({*line_of_succession(cluster.grants, item.id), grant_body(item).owner} & {*alive}):
            grants_by_host.setdefault(host, []).append(item)
    silent = {*await grant_requests.held_by(grants_by_host, LEAVE_CONFIRM_S)} - cluster.gone()
    return Farewell(
        describe_grants(cluster, map(grant_body, grants)),
        sorted(map(cluster.host_name, silent)),
        _kept_blocks_warnings(cluster, why_kept),
    )


def _handover_grants(tables: Tables, heirs: Sequence[HostId]) -> tuple[list[Item], list[Item]]:
    """Create the grants that give ``heirs`` this host's blocks, and its claims on services' addresses."""

    def successor(key: bytes) -> HostId | None:
        return successor_of_leaving(tables.grants, key, tables.me, heirs, heirs)

    for_services = [
        item
        for network in tables.networks
        for item in service_handover_grants(tables.grants, network, tables.me, successor)
    ]
    return transfer_grants(tables.grants, grant_network_ids(tables), tables.me, successor), for_services


def _kept_blocks_warnings(tables: Tables, why: str) -> list[str]:
    """Warn if this host still owns addresses that the remaining hosts may need."""
    owns_blocks = any(tables.grants.owned(network, tables.me) for network in grant_network_ids(tables))
    if not (owns_blocks and tables.remaining() - {tables.me}):
        return []
    log.warning("addresses stay with this host until it is forgotten", reason=why)
    command = shell.forget_host_command(tables.host_name(tables.me))
    return [
        f"this host keeps addresses, because {why}; unless it will rejoin, run on another host: {command}"
    ]


def _interrupted_leave_grants(tables: Tables) -> list[Item]:
    """Return the grants by which an earlier, interrupted `leave` gave away this host's address blocks.

    Peers may not have received these grants yet. They are recognised as this host's grants in networks where
    it now owns no addresses.
    """
    grant_ids = [
        block.grant
        for network in grant_network_ids(tables)
        if not tables.grants.owned(network, tables.me)
        for _, block in tables.grants.blocks(network)
    ]
    grants = [tables.grants.grant(key) for key in dict.fromkeys(grant_ids)]
    return [grant_to_record(grant) for grant in grants if grant is not None and grant.donor == tables.me]


def removal_message(forgotten: Forgotten) -> str:
    """Return the message that a forgotten or expelled host shows."""
    when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(forgotten.at_ms // 1000))
    how = "expelled" if forgotten.number else "forgotten"
    return f"this host was {how} on {forgotten.by} at {when}: its addresses now belong to other hosts"
