"""Removes a host that is off for good (`meshctl forget`). succession.py then takes over its addresses."""

from collections.abc import Sequence

import msgspec

from meshd import shell
from meshd.core.node import takeover
from meshd.core.state.addresses.successors import (
    successor_of_forgotten,
    transfer_grants,
)
from meshd.core.state.lookup import matching_hosts
from meshd.core.swim.members import Member, State
from meshd.errors import BadRequest, Conflict, NotFound
from meshd.features.hosts.block_transfers import Handed, describe_grants, grant_body, grant_network_ids
from meshd.features.networks import peer_waits
from meshd.model import Forgotten, HostId, Item, Kind, Rank, Version, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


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
        return member, list_transferred_blocks(cluster, member.id)
    if member.state in ("alive", "suspect"):
        hint = "to remove a running host, run on it: meshctl leave"
        raise Conflict(f"host {name} is {member.state}", hint, unchanged=True)
    if not request.fenced:
        message = f"host {name} may still be running, and other hosts would reuse its addresses"
        raise BadRequest(
            message, "make sure that the host is off, then confirm with --fenced", unchanged=True
        )
    at_ms = cluster.clock.wall_ms()
    forgotten = Forgotten(member.facts.name, cluster.bare_name(cluster.me), at_ms)
    record = Item(Kind.FORGOTTEN, member.id, Version(0, at_ms, cluster.me), forgotten)
    return member, await commit_removal(cluster, member, [record, member.item(Rank.LEFT)])


async def commit_removal(cluster: Cluster, member: Member, records: Sequence[Item]) -> list[Handed]:
    """Commit the records that forget or expel a host, and return the new owners of its address blocks.

    Raises Unavailable (disk).
    """
    book = cluster.grants
    networks = grant_network_ids(cluster)
    members = cluster.remaining()
    earlier = [
        host
        for host in sorted(cluster.forgotten)
        if takeover.inheritance_grants(book, networks, host, member.id, members)
    ]
    await cluster.writer.commit(records)
    return [handed for giver in (member.id, *earlier) for handed in list_transferred_blocks(cluster, giver)]


def list_transferred_blocks(tables: Tables, giver: HostId) -> list[Handed]:
    """List the new owners of the address blocks of ``giver``, a forgotten host.

    Covers the blocks that no host has taken over yet, and those that this host has taken over.
    """
    book = tables.grants
    members = tables.remaining()
    pending = transfer_grants(
        book, grant_network_ids(tables), giver, lambda key: successor_of_forgotten(book, key, members)
    )
    return describe_grants(tables, map(grant_body, pending)) + _blocks_inherited_from(tables, giver)


def members_blocking_takeover(cluster: Cluster) -> list[str]:
    """Name the failed members that must return before any host may take over a forgotten host's addresses."""
    networks = grant_network_ids(cluster)
    pending = any(cluster.grants.owned(network, host) for host in cluster.forgotten for network in networks)
    return peer_waits.failed_member_names(cluster) if pending else []


def _blocks_inherited_from(tables: Tables, host: HostId) -> list[Handed]:
    grants = [
        tables.grants.grant(block.grant)
        for network in grant_network_ids(tables)
        for block in tables.grants.owned(network, tables.me)
    ]
    return describe_grants(tables, [grant for grant in grants if grant is not None and grant.donor == host])


def find_member(tables: Tables, host: str) -> Member:
    """Find a member by name, id or id prefix. Raises NotFound, Conflict.

    A reinstalled host has the same name as its predecessor. If several hosts match, forgotten ones are
    ignored. Hosts that left are ignored too if a failed host matches.
    """
    host_ids = matching_hosts(host, {member.id: member.facts.name for member in tables.members.values()})
    candidates = [tables.members[each] for each in sorted(host_ids - tables.forgotten.keys() or host_ids)]
    if not candidates:
        raise NotFound(f"no host {host[:64]!r}", "meshctl members lists them")
    if any(member.state == State.FAILED for member in candidates):
        candidates = [member for member in candidates if member.state != State.LEFT]
    if len(candidates) > 1:
        ids = ", ".join(f"{text_id(member.id)} ({member.state})" for member in candidates)
        failed = [text_id(member.id) for member in candidates if member.state == State.FAILED]
        hint = (
            f"specify the host by id: {shell.forget_host_command(failed[0])}"
            if failed
            else "specify the host by id"
        )
        raise Conflict(f"{host} matches {len(candidates)} hosts: {ids}", hint, unchanged=True)
    return candidates[0]
