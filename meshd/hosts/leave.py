"""How a host goes for good: by itself (``leave``), or because an operator says that it is off (``forget``), and how its
successors take over (``take_over``). Who inherits is decided by state/addresses/successors.py."""

import time
from collections.abc import Collection, Iterable, Sequence

import msgspec
import structlog
import trio

from meshd.addresses.parting import creator, write_root
from meshd.config import BLOCK_ASK_TIMEOUT_S, LEAVE_ASK_S
from meshd.endpoints.adopt import adopt_no_more
from meshd.endpoints.detach import detach_all
from meshd.errors import BadRequest, Conflict, NotFound, Unavailable
from meshd.model import Forgotten, Grant, HostId, Item, Key, Kind, Rank, Takeover, Version, text_id
from meshd.networks.networks import relied_on
from meshd.runtime.cluster import Cluster
from meshd.state.addresses.grants import grant_item
from meshd.state.addresses.layout import Layout
from meshd.state.addresses.singles import singles_of
from meshd.state.addresses.successors import (
    line,
    naming,
    successor_of_forgotten,
    successor_of_leaving,
    transfers,
)
from meshd.state.lookup import hosts_meant
from meshd.swim.members import Member, State

log = structlog.get_logger()

LEAVE_REST_S = 30.0  # for attaches under way: one that asks a LAN and peers takes seconds
LEAVE_REST_STEP_S = 0.02
LEAVE_CONFIRM_S = 5.0  # for those who get this host's address blocks to confirm them
FORGOTTEN_LINGER_S = 30.0  # at most, for a forgotten host that is back to take down what it had

LEAVING = "leaving"


class Handed(msgspec.Struct, frozen=True):
    """A block of addresses that goes to another host, in names. ``away``: failed or left, where that host is not there."""

    network: str
    block: str
    to: str
    away: str = ""


class Farewell(msgspec.Struct, frozen=True):
    """What a leaving host handed on, and the hosts that did not confirm it in time."""

    handed_on: list[Handed]
    unconfirmed: list[str]


GRANTS_ASKED = 256
"""A host has BLOCK_ASK_TIMEOUT_S to confirm so many grants, in 16 questions."""


async def leave(cluster: Cluster) -> Farewell:
    """Release this host's endpoints, hand its addresses on, leave the cluster and stop the daemon. Raises Unavailable
    (disk, or an attach that does not end)."""
    async with cluster.locks.planning:
        cluster.stop_allocation(LEAVING, "this host is leaving the cluster")
        try:
            await _at_rest(cluster)
            adopt_no_more(cluster)
            await detach_all(cluster, [*cluster.attachments])
            handed = await hand_on(cluster)
        except BaseException:
            cluster.resume_allocation(LEAVING)
            raise
    for each in handed.handed_on:
        log.info("addresses handed on", network=each.network, block=each.block, to=each.to)
    if handed.unconfirmed:
        log.warning("left without word that they have what was handed on", hosts=handed.unconfirmed)
    _good_bye(cluster)
    return handed


async def _at_rest(cluster: Cluster) -> None:
    """Wait for the attaches under way. An endpoint that came after the others were released would stay, with an address
    that is another host's by then. Raises Unavailable after LEAVE_REST_S."""
    with trio.move_on_after(LEAVE_REST_S):
        while not cluster.locks.at_rest:  # noqa: ASYNC110 - it ends by many ways, and once in a host's life
            await trio.sleep(LEAVE_REST_STEP_S)
    if not cluster.locks.at_rest:
        raise Unavailable(
            f"an endpoint has been being attached or detached for {LEAVE_REST_S:g} s; nothing was released",
            "try again once that has ended: meshctl events tells",
        )


def _good_bye(cluster: Cluster) -> None:
    cluster.node.leave(cluster.now())
    cluster.gossip.pump()
    cluster.left.set()


async def end_forgotten(cluster: Cluster, forgotten: Forgotten) -> None:
    """End on a host that was forgotten: take down what it had once it knows everything, and leave."""
    cluster.alarm("forgotten", told(forgotten))
    adopt_no_more(cluster)
    with trio.move_on_after(FORGOTTEN_LINGER_S):
        while not cluster.node.in_sync(cluster.now()):  # noqa: ASYNC110 - it comes about by contacts, one a second
            await trio.sleep(LEAVE_ASK_S)
        cluster.reconciler.changed()
        await cluster.reconciler.settled()
    _good_bye(cluster)


async def hand_on(cluster: Cluster) -> Farewell:
    """Hand all that this host owns to its successors, and wait up to LEAVE_CONFIRM_S until they, and whoever else
    stands in line, confirm the grants. Raises Unavailable (disk), with nothing handed on."""
    alive = [host for host in relied_on(cluster) if host != cluster.me]

    def successor(key: bytes) -> HostId | None:
        return successor_of_leaving(cluster.grants, key, cluster.me, alive, alive)

    before = _given_before(cluster)
    await _write_roots(cluster, {cluster.me})
    grants = transfers(cluster.grants, _networks(cluster), cluster.me, successor)
    if grants:
        await cluster.commit(grants)
    asked: dict[HostId, list[Item]] = {}
    for item in [*before, *grants]:
        for host in {*line(cluster.grants, item.id), _grant(item).owner} & {*alive}:
            asked.setdefault(host, []).append(item)
    silent = await cluster.asks.held_by(asked, LEAVE_CONFIRM_S)
    return Farewell(_show(cluster, map(_grant, grants)), sorted(map(cluster.host_name, silent)))


async def _write_roots(cluster: Cluster, creators: Collection[HostId]) -> None:
    """Write the first deed of the single addresses of these hosts' networks, so that the successors get them too."""
    for item in list(cluster.store.live(Kind.NETWORK)) if creators else ():
        if creator(cluster, item.id) in creators:
            await write_root(cluster, item.id)


def _given_before(cluster: Cluster) -> list[Item]:
    """Return this host's grants of networks where it owns nothing any more. An earlier leave was cut short, and this
    host may be the only one that knows of them."""
    given = [
        block.grant
        for network in _networks(cluster)
        if not cluster.grants.owned(network, cluster.me)
        for _, block in cluster.grants.blocks(network)
    ]
    known = [cluster.grants.grant(key) for key in dict.fromkeys(given)]
    return [grant_item(grant) for grant in known if grant is not None and grant.donor == cluster.me]


class ForgetRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/forget. ``host``: a name or an id. ``fenced``: the operator confirms that it is off."""

    host: str
    fenced: bool = False


async def forget(cluster: Cluster, request: ForgetRequest) -> tuple[Member, list[Handed]]:
    """Forget a host for good: its endpoints are void, its blocks go to its successors, and it never comes back under
    its identity. Return it, and where its blocks go. Raises NotFound, BadRequest, Conflict, Unavailable (disk)."""
    member = named(cluster, request.host)
    name = cluster.host_name(member.id)
    if member.id == cluster.me:
        raise Conflict("this host does not forget itself", "meshctl leave")
    if member.id in cluster.forgotten:
        return member, transferred(cluster, member.id)
    if member.state in ("alive", "suspect"):
        hint = "to remove a running host, run on it: meshctl leave"
        raise Conflict(f"host {name} is {member.state}; nothing was changed", hint)
    if not request.fenced:
        what = f"host {name}: its addresses go to others, who use them though it may still run; nothing was changed"
        raise BadRequest(what, "make sure that it is off, then say so: --fenced")
    at_ms = cluster.wall_ms()
    forgotten = Forgotten(member.facts.name, cluster.bare_name(cluster.me), at_ms)
    record = Item(Kind.FORGOTTEN, member.id, Version(0, at_ms, cluster.me), forgotten)
    return member, await give_up(cluster, member, [record, member.item(Rank.LEFT)])


async def give_up(cluster: Cluster, member: Member, records: Sequence[Item]) -> list[Handed]:
    """Commit the records that forget or expel a host. Return where its blocks go. Raises Unavailable
    (disk)."""
    givers = [member.id, *waiting_for(cluster, member.id)]
    await cluster.commit(records)
    return [handed for giver in givers for handed in transferred(cluster, giver)]


def transferred(cluster: Cluster, giver: HostId) -> list[Handed]:
    """Return where a forgotten host's blocks go, and what this host has taken over of them."""
    due = transfers(cluster.grants, _networks(cluster), giver, lambda key: _successor(cluster, key))
    return _show(cluster, map(_grant, due)) + _taken_over(cluster, giver)


def waiting_for(cluster: Cluster, successor: HostId) -> list[HostId]:
    """Return the forgotten hosts of which ``successor`` has not taken over everything."""

    def its(key: bytes) -> HostId | None:
        return successor if _successor(cluster, key) == successor else None

    return [
        giver
        for giver in sorted(cluster.forgotten)
        if transfers(cluster.grants, _networks(cluster), giver, its)
    ]


async def take_over(cluster: Cluster) -> None:
    """Take what this host inherits from forgotten ones. Call when a host was forgotten, and periodically: a block or a
    network may be heard of later. Raises Unavailable (disk)."""
    if cluster.allocation_stopped or not cluster.knows_what_was_left:
        return

    def mine(key: bytes) -> HostId | None:
        successor = _successor(cluster, key)
        return successor if successor == cluster.me else None

    await _write_roots(cluster, cluster.forgotten)
    for host in sorted(cluster.forgotten):
        grants = transfers(cluster.grants, _networks(cluster), host, mine)
        if grants and host in cluster.node.authority.expelled:
            await cluster.commit(grants)
        elif grants:  # the `forget` may yet be withdrawn
            marks = [Item(Kind.TAKEOVER, grant.id, grant.version, Takeover(host)) for grant in grants]
            await cluster.commit([*grants, *marks])


async def hand_back(cluster: Cluster) -> None:
    """Return the blocks that this host took over from a host whose `forget` was withdrawn, because an
    expelled host wrote it. Call periodically. Raises Unavailable (disk)."""
    if cluster.allocation_stopped:
        return
    owners = {
        item.id: item.body.forgotten
        for item in cluster.store.live(Kind.TAKEOVER)
        if isinstance(item.body, Takeover) and item.body.forgotten not in cluster.forgotten
    }
    gone = cluster.gone() if owners else ()
    if due := {grant: host for grant, host in owners.items() if host not in gone}:
        grants = transfers(cluster.grants, _networks(cluster), cluster.me, due.get)
        for grant in grants:
            cluster.grants.add(grant)  # before anything is awaited, so that no attach uses these blocks
        await cluster.commit(grants, [Key(Kind.TAKEOVER, grant) for grant in due])


async def name_successors(cluster: Cluster) -> None:
    """Name successors for networks that lack them, where that is this host's job. Each must first confirm that it has
    every grant of the network on disk. Call periodically: hosts come and go. Raises Unavailable (disk)."""
    book, hosts, gone = cluster.grants, {*relied_on(cluster)}, cluster.gone()

    def due(network: bytes) -> Item | None:
        return None if cluster.allocation_stopped else naming(book, network, cluster.me, hosts, gone)

    for network in _networks(cluster):
        while (item := due(network)) is not None:
            known = book.sound_ones(network)
            if silent := await _lacking(cluster, _grant(item).successors, known):
                hosts -= silent
                continue
            if due(network) == item and book.sound_ones(network) == known:  # otherwise at the next call
                book.add(item)  # before anything is awaited: from now on new owners need their confirmation
                await cluster.commit([item])
            break


async def _lacking(cluster: Cluster, hosts: Iterable[HostId], grants: Sequence[bytes]) -> set[HostId]:
    """Return which of these hosts do not confirm all of these grants. One that answers bit by bit has its time."""
    for some in range(0, len(grants), GRANTS_ASKED):
        found = map(cluster.grants.grant, grants[some : some + GRANTS_ASKED])
        asked = [grant_item(grant) for grant in found if grant is not None]
        if silent := await cluster.asks.held_by(dict.fromkeys(hosts, asked), BLOCK_ASK_TIMEOUT_S):
            return {*silent}
    return set()


def _successor(cluster: Cluster, key: bytes) -> HostId | None:
    return successor_of_forgotten(cluster.grants, key, cluster.forgotten)


def _taken_over(cluster: Cluster, host: HostId) -> list[Handed]:
    """Return what this host has taken over of a forgotten one."""
    mine = [
        cluster.grants.grant(block.grant)
        for network in _networks(cluster)
        for block in cluster.grants.owned(network, cluster.me)
    ]
    return _show(cluster, [grant for grant in mine if grant is not None and grant.donor == host])


def _networks(cluster: Cluster) -> list[bytes]:
    """Return the keys of grants: the networks, and their single addresses."""
    return [id_ for item in cluster.store.live(Kind.NETWORK) for id_ in (item.id, singles_of(item.id))]


def named(cluster: Cluster, host: str) -> Member:
    """Return the member of this name, id or start of an id. Of several, not one that is forgotten already, and rather
    one that failed than one that left, since a host that was set up anew has its predecessor's name. Raises NotFound,
    Conflict."""
    meant = hosts_meant(host, {member.id: member.facts.name for member in cluster.members.values()})
    named = [cluster.members[each] for each in sorted(meant - cluster.forgotten.keys() or meant)]
    if not named:
        raise NotFound(f"no host {host[:64]!r}", "meshctl members lists them")
    if any(member.state == State.FAILED for member in named):
        named = [member for member in named if member.state != State.LEFT]
    if len(named) > 1:
        ids = ", ".join(f"{text_id(member.id)} ({member.state})" for member in named)
        failed = [text_id(member.id) for member in named if member.state == State.FAILED]
        hint = f"say which by its id: meshctl forget {failed[0]} --fenced" if failed else "say the id"
        raise Conflict(f"{host} is {len(named)} hosts: {ids}; nothing was changed", hint)
    return named[0]


def _show(cluster: Cluster, grants: Iterable[Grant]) -> list[Handed]:
    """Return where space goes. Neighbouring grants to one host are one line. Single addresses are left out."""
    found: list[Grant] = []
    singles = {singles_of(item.id) for item in cluster.store.live(Kind.NETWORK)}
    for grant in grants:
        if grant.network in singles:
            continue
        last, begins = found[-1] if found else None, (grant.network, grant.start, grant.owner)
        if last is not None and (last.network, last.start + last.size, last.owner) == begins:
            found[-1] = msgspec.structs.replace(last, size=last.size + grant.size)
        else:
            found.append(grant)
    return [_handed(cluster, grant) for grant in found]


def _handed(cluster: Cluster, grant: Grant) -> Handed:
    network = cluster.store.get(Kind.NETWORK, grant.network)
    name, block = text_id(grant.network), f"{grant.size} addresses"
    if network is not None and (facts := cluster.networks.get(grant.network)) is not None:
        name = facts.name
        space = Layout.of(msgspec.structs.replace(network, body=facts)).space_at(grant.start)
        if space is not None:
            last = grant.start + grant.size - 1
            block = f"{space.text(grant.start)} to {space.text(last)}" if grant.size > 1 else space.text(last)
    successor = cluster.members.get(grant.owner)
    away = successor.state if successor is not None and successor.state in (State.FAILED, State.LEFT) else ""
    return Handed(name, block, cluster.host_name(grant.owner), away)


def _grant(item: Item) -> Grant:
    if not isinstance(item.body, Grant):
        raise TypeError("not a grant")
    return item.body


def told(forgotten: Forgotten) -> str:
    """Return what a forgotten host shows."""
    when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(forgotten.at_ms // 1000))
    how = "expelled" if forgotten.number else "forgotten"
    return f"this host was {how} on {forgotten.by} at {when}: its addresses are others' now"
