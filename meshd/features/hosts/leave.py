"""Removes a host from the cluster permanently, and transfers its address blocks.

A running host leaves by itself (``leave``). If a host is off for good, an operator says so (``forget``), and
its successors take its blocks (``take_over_inherited_blocks``). state/addresses/successors.py chooses the
successors, and node/takeover.py decides when they may take the blocks.
"""

import time
from collections.abc import Collection, Iterable, Sequence
from functools import partial

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.config import BLOCK_ASK_TIMEOUT_S, LEAVE_ASK_S
from meshd.core.node import takeover
from meshd.core.node.dismissal import FORGOTTEN
from meshd.core.state.addresses.grants import grant_item
from meshd.core.state.addresses.layout import Layout
from meshd.core.state.addresses.singles import pseudo_network_id
from meshd.core.state.addresses.successors import (
    appointment_grant,
    line_of_succession,
    successor_of_forgotten,
    successor_of_leaving,
    transfer_grants,
)
from meshd.core.state.lookup import matching_hosts
from meshd.core.swim.members import Member, State
from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.features.addresses.split import network_creator, write_root_grant
from meshd.features.endpoints.adopt import stop_adoption
from meshd.features.endpoints.adoption import Adoption
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_all
from meshd.features.networks import peer_waits
from meshd.features.networks.grant_requests import GrantRequests
from meshd.features.networks.networks import grant_recipients
from meshd.model import Forgotten, Grant, HostId, Item, Kind, Rank, Version, text_first, text_id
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
FORGOTTEN_LINGER_S = 30.0  # time limit for a forgotten host to remove its kernel objects before it stops

TAKEOVER_WAITS = AlarmKind("takeover-waits")


class Handed(msgspec.Struct, frozen=True):
    """An address block that is transferred to another host.

    ``away`` is "failed" or "left" if the new owner is not running, and otherwise empty.
    """

    network: str
    block: str
    to: str
    away: str = ""


class Farewell(msgspec.Struct, frozen=True, omit_defaults=True):
    """The address blocks that a leaving host transferred, and the hosts that did not confirm them in time."""

    handed_on: list[Handed]
    unconfirmed: list[str]
    warnings: list[str] = []  # the LAN addresses that have not moved


GRANTS_ASKED = 256
"""The most grants that a peer is asked to confirm within one BLOCK_ASK_TIMEOUT_S. They take 16 requests."""


async def leave(cluster: Cluster, endpoint_ctx: EndpointContext) -> Farewell:
    """Release this host's endpoints, transfer its addresses, leave the cluster and stop the daemon.

    Raises Unavailable if the disk fails or an attach does not finish.
    """
    async with cluster.locks.network_create_lock:
        cluster.alarms.suspend_allocation("this host is leaving the cluster")
        try:
            await _wait_for_attaches(cluster.locks)
            stop_adoption(cluster, endpoint_ctx.adoption)
            await detach_all(endpoint_ctx, [*cluster.attachments])
            handed = await transfer_address_blocks(cluster, endpoint_ctx.address_ctx.grant_requests)
        except BaseException:
            cluster.alarms.resume_allocation()
            raise
    for each in handed.handed_on:
        log.info("addresses transferred", network=each.network, block=each.block, to=each.to)
    if handed.unconfirmed:
        log.warning(
            "left the cluster before these hosts confirmed the address transfer", hosts=handed.unconfirmed
        )
    with trio.CancelScope(shield=True):  # the addresses are transferred, so there is no way back
        warnings = await cluster.hooks.hand_over(leaving=True)
    _announce_and_stop(cluster)
    return msgspec.structs.replace(handed, warnings=warnings)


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


def _announce_and_stop(cluster: Cluster) -> None:
    cluster.node.leave(cluster.clock.now())
    cluster.gossip.pump()
    cluster.left.set()


async def stop_after_removal(cluster: Cluster, adoption: Adoption, forgotten: Forgotten) -> None:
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


async def transfer_address_blocks(cluster: Cluster, grant_requests: GrantRequests) -> Farewell:
    """Transfer all of this host's address blocks to its successors.

    Waits up to LEAVE_CONFIRM_S for the new owners and their own successors to confirm that they have stored
    the grants. Raises Unavailable on a disk error, in which case nothing was transferred.
    """
    alive = [host for host in grant_recipients(cluster) if host != cluster.me]
    if alive and (await peer_waits.members_to_confirm_state(cluster) or cluster.alarms.state_in_doubt):
        log.warning("addresses stay with this host until it is forgotten, because its state may be outdated")
        alive = []

    def successor(key: bytes) -> HostId | None:
        return successor_of_leaving(cluster.grants, key, cluster.me, alive, alive)

    before = _earlier_transfers(cluster)
    await _write_root_grants(cluster, {cluster.me})
    grants = transfer_grants(cluster.grants, _grant_network_ids(cluster), cluster.me, successor)
    if grants:
        await cluster.writer.commit(grants)
    asked: dict[HostId, list[Item]] = {}
    for item in [*before, *grants]:
        for host in {*line_of_succession(cluster.grants, item.id), _grant_body(item).owner} & {*alive}:
            asked.setdefault(host, []).append(item)
    silent = await grant_requests.held_by(asked, LEAVE_CONFIRM_S)
    return Farewell(
        _describe_grants(cluster, map(_grant_body, grants)), sorted(map(cluster.host_name, silent))
    )


async def _write_root_grants(cluster: Cluster, creators: Collection[HostId]) -> None:
    """Write the initial grant of single addresses for each network that one of ``creators`` created.

    Single addresses are allocated on their own, not as an IPv4 and IPv6 pair (state/addresses/singles.py). A
    network's creator initially owns them all without a grant, but a successor can inherit only addresses that
    a grant records.
    """
    for item in list(cluster.store.live(Kind.NETWORK)) if creators else ():
        if network_creator(cluster, item.id) in creators:
            await write_root_grant(cluster, item.id)


def _earlier_transfers(tables: Tables) -> list[Item]:
    """Return the grants by which an earlier, interrupted `leave` gave away this host's address blocks.

    Peers may not have received these grants yet. They are recognised as this host's grants in networks where
    it now owns no addresses.
    """
    given = [
        block.grant
        for network in _grant_network_ids(tables)
        if not tables.grants.owned(network, tables.me)
        for _, block in tables.grants.blocks(network)
    ]
    known = [tables.grants.grant(key) for key in dict.fromkeys(given)]
    return [grant_item(grant) for grant in known if grant is not None and grant.donor == tables.me]


class ForgetRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/forget. ``host`` is a name or an id. ``fenced`` confirms that the host is off."""

    host: str
    fenced: bool = False


async def forget(cluster: Cluster, request: ForgetRequest) -> tuple[Member, list[Handed]]:
    """Remove a host from the cluster permanently. Return that host and the new owners of its address blocks.

    Its endpoints become void, its blocks go to its successors, and it can never rejoin with the same
    identity. Raises NotFound, BadRequest, Conflict, Unavailable (disk).
    """
    member = find_member(cluster, request.host)
    name = cluster.host_name(member.id)
    if member.id == cluster.me:
        raise Conflict("a host cannot forget itself", "meshctl leave")
    if member.id in cluster.forgotten:
        # If a forgotten host runs again for a moment, it announces that it is alive, and later counts as
        # failed. Mark it as left again.
        if member.state == "failed" and request.fenced:
            await cluster.writer.commit([member.item(Rank.LEFT)])
        return member, transferred(cluster, member.id)
    if member.state in ("alive", "suspect"):
        hint = "to remove a running host, run on it: meshctl leave"
        raise Conflict(f"host {name} is {member.state}; nothing was changed", hint)
    if not request.fenced:
        what = (
            f"host {name} may still be running, and other hosts would reuse its addresses; "
            "nothing was changed"
        )
        raise BadRequest(what, "make sure that the host is off, then confirm with --fenced")
    at_ms = cluster.clock.wall_ms()
    forgotten = Forgotten(member.facts.name, cluster.bare_name(cluster.me), at_ms)
    record = Item(Kind.FORGOTTEN, member.id, Version(0, at_ms, cluster.me), forgotten)
    return member, await commit_removal(cluster, member, [record, member.item(Rank.LEFT)])


async def commit_removal(cluster: Cluster, member: Member, records: Sequence[Item]) -> list[Handed]:
    """Commit the records that forget or expel a host, and return the new owners of its address blocks.

    Raises Unavailable (disk).
    """
    book = cluster.grants
    networks = _grant_network_ids(cluster)
    forgotten = cluster.forgotten
    earlier = [
        host
        for host in sorted(forgotten)
        if takeover.inheritance_grants(book, networks, host, member.id, forgotten)
    ]
    await cluster.writer.commit(records)
    return [handed for giver in (member.id, *earlier) for handed in transferred(cluster, giver)]


def transferred(tables: Tables, giver: HostId) -> list[Handed]:
    """List the new owners of the address blocks of ``giver``, a forgotten host.

    Covers the blocks that no host has taken over yet, and those that this host has taken over.
    """
    book = tables.grants
    forgotten = tables.forgotten
    due = transfer_grants(
        book, _grant_network_ids(tables), giver, lambda key: successor_of_forgotten(book, key, forgotten)
    )
    return _describe_grants(tables, map(_grant_body, due)) + _blocks_inherited_from(tables, giver)


def awaited_members(cluster: Cluster) -> list[str]:
    """Name the failed members that must return before any host may take over a forgotten host's addresses."""
    networks = _grant_network_ids(cluster)
    pending = any(cluster.grants.owned(network, host) for host in cluster.forgotten for network in networks)
    return peer_waits.failed_member_names(cluster) if pending else []


async def take_over_inherited_blocks(cluster: Cluster) -> None:
    """Take over the address blocks that this host inherits from forgotten hosts. Raises Unavailable (disk).

    Call when a host was forgotten, and periodically: a takeover waits until every member has answered.
    """
    alarm = None
    if cluster.forgotten and not cluster.alarms.allocation_stopped:
        await _write_root_grants(cluster, cluster.forgotten)
        due = partial(takeover.pending_takeover_records, cluster.node, cluster.grants)
        if due(_grant_network_ids(cluster)):
            if await peer_waits.members_blocking_takeover(cluster):
                alarm = _takeover_alarm(peer_waits.failed_member_names(cluster))
            elif not cluster.alarms.allocation_stopped:
                # Compute the grants again, because syncing with the other members may have brought new ones.
                await cluster.writer.commit(due(_grant_network_ids(cluster)))
    cluster.alarms.update(TAKEOVER_WAITS, alarm)


def _takeover_alarm(hosts: Sequence[str]) -> Alarm | None:
    if not hosts:
        return None
    return TAKEOVER_WAITS(
        "the addresses that this host inherits from a forgotten host stay unused until it has heard from "
        f"{text_first(hosts, peer_waits.HOSTS_NAMED)}",
        f"start {hosts[0]}; if it is permanently off",
        remedy=shell.forget(hosts[0]),
    )


async def return_inherited_blocks(cluster: Cluster) -> None:
    """Give back address blocks that this host took over from a forgotten host, if the `forget` was undone.

    A `forget` is undone when the host on which it was run is expelled. Call periodically. Raises Unavailable
    (disk).
    """
    if cluster.alarms.allocation_stopped or not cluster.grants.provisional:
        return
    grants, marks = takeover.undo_invalid_takeovers(cluster.node, cluster.grants, _grant_network_ids(cluster))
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
    hosts = {*grant_recipients(cluster)}
    gone = cluster.gone()

    def due(network: bytes) -> Item | None:
        return (
            None
            if cluster.alarms.allocation_stopped
            else appointment_grant(book, network, cluster.me, hosts, gone)
        )

    for network in _grant_network_ids(cluster):
        while (item := due(network)) is not None:
            known = book.uncontested_grants(network)
            if any(cluster.store.get(Kind.GRANT, key) is None for key in known):
                break  # a grant that is still being written must not leave this host; try at the next call
            if silent := await _unconfirming_hosts(
                cluster, grant_requests, _grant_body(item).successors, known
            ):
                hosts -= silent
                continue
            # If the grants changed during the wait, try again at the next call.
            if due(network) == item and book.uncontested_grants(network) == known:
                # Add the grant now, so that tasks that run during the commit see the new successors.
                book.add(item)
                await cluster.writer.commit([item])
            break


async def _unconfirming_hosts(
    tables: Tables, grant_requests: GrantRequests, hosts: Iterable[HostId], grants: Sequence[bytes]
) -> set[HostId]:
    """Ask ``hosts`` to confirm that they have stored ``grants``. Return those that do not confirm in time."""
    for some in range(0, len(grants), GRANTS_ASKED):
        found = map(tables.grants.grant, grants[some : some + GRANTS_ASKED])
        asked = [grant_item(grant) for grant in found if grant is not None]
        silent = await grant_requests.held_by(dict.fromkeys(hosts, asked), BLOCK_ASK_TIMEOUT_S)
        if silent:
            return {*silent}
    return set()


def _blocks_inherited_from(tables: Tables, host: HostId) -> list[Handed]:
    mine = [
        tables.grants.grant(block.grant)
        for network in _grant_network_ids(tables)
        for block in tables.grants.owned(network, tables.me)
    ]
    return _describe_grants(tables, [grant for grant in mine if grant is not None and grant.donor == host])


def _grant_network_ids(tables: Tables) -> list[bytes]:
    """Return the ids under which grants are filed.

    Each network has two: its own id for address blocks, and a derived id for addresses that are owned singly
    (state/addresses/singles.py).
    """
    return [id_ for item in tables.store.live(Kind.NETWORK) for id_ in (item.id, pseudo_network_id(item.id))]


def find_member(tables: Tables, host: str) -> Member:
    """Find a member by name, id or id prefix. Raises NotFound, Conflict.

    A reinstalled host has the same name as its predecessor. If several hosts match, forgotten ones are
    ignored. Hosts that left are ignored too if a failed host matches.
    """
    meant = matching_hosts(host, {member.id: member.facts.name for member in tables.members.values()})
    named = [tables.members[each] for each in sorted(meant - tables.forgotten.keys() or meant)]
    if not named:
        raise NotFound(f"no host {host[:64]!r}", "meshctl members lists them")
    if any(member.state == State.FAILED for member in named):
        named = [member for member in named if member.state != State.LEFT]
    if len(named) > 1:
        ids = ", ".join(f"{text_id(member.id)} ({member.state})" for member in named)
        failed = [text_id(member.id) for member in named if member.state == State.FAILED]
        hint = f"specify the host by id: {shell.forget(failed[0])}" if failed else "specify the host by id"
        raise Conflict(f"{host} matches {len(named)} hosts: {ids}; nothing was changed", hint)
    return named[0]


def _describe_grants(tables: Tables, grants: Iterable[Grant]) -> list[Handed]:
    """Describe grants for the operator, as address ranges. Adjacent grants to the same host are merged.

    Grants of individually owned addresses (state/addresses/singles.py) are left out.
    """
    found: list[Grant] = []
    singles = {pseudo_network_id(item.id) for item in tables.store.live(Kind.NETWORK)}
    for grant in grants:
        if grant.network in singles:
            continue
        last = found[-1] if found else None
        begins = (grant.network, grant.start, grant.owner)
        if last is not None and (last.network, last.start + last.size, last.owner) == begins:
            found[-1] = msgspec.structs.replace(last, size=last.size + grant.size)
        else:
            found.append(grant)
    return [_describe_grant(tables, grant) for grant in found]


def _describe_grant(tables: Tables, grant: Grant) -> Handed:
    network = tables.store.get(Kind.NETWORK, grant.network)
    name = text_id(grant.network)
    block = f"{grant.size} addresses"
    if network is not None and (facts := tables.networks.get(grant.network)) is not None:
        name = facts.name
        space = Layout.of(msgspec.structs.replace(network, body=facts)).space_at(grant.start)
        if space is not None:
            last = grant.start + grant.size - 1
            block = f"{space.text(grant.start)} to {space.text(last)}" if grant.size > 1 else space.text(last)
    successor = tables.members.get(grant.owner)
    away = successor.state if successor is not None and successor.state in (State.FAILED, State.LEFT) else ""
    return Handed(name, block, tables.host_name(grant.owner), away)


def _grant_body(item: Item) -> Grant:
    if not isinstance(item.body, Grant):
        raise TypeError("not a grant")
    return item.body


def removal_message(forgotten: Forgotten) -> str:
    """Return the message that a forgotten or expelled host shows."""
    when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(forgotten.at_ms // 1000))
    how = "expelled" if forgotten.number else "forgotten"
    return f"this host was {how} on {forgotten.by} at {when}: its addresses now belong to other hosts"
