"""Sends queries (query.py) to one host or to many, and answers those of other hosts.

Only a few queries, such as those of `token revoke` and `endpoint drain`, change anything. Queries use the
encrypted streams between members, so any user who may read one host's API can read every host's.

A query waits for a free stream, and its timeout starts when it has one. So a larger cluster makes a command
take longer, but does not make it fail. Only commands whose answers are large have a limit (SURVEYED_MAX).
"""

from collections.abc import Awaitable, Callable, Iterable, Sized
from typing import Generic, NamedTuple, TypeVar

import msgspec
import structlog
import trio

from meshd import messages
from meshd.errors import BadRequest, MeshdError, Unavailable
from meshd.messages import QUERY_MAX_BYTES, Reply
from meshd.model import HostId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.peers import PeerTransports
from meshd.system.agent.query import Answer, Query, Request
from meshd.system.agent.streams import FAILURES

log = structlog.get_logger()

K = TypeVar("K")

# The queries that one command has open. This is a fraction of the daemon's limit (Locks.query_streams),
# because the daemon may need to send queries in order to answer one.
QUERIES_AT_ONCE = 32
# The most hosts from which one command collects large answers, which this host must hold in memory together.
SURVEYED_MAX = 1024
TRANSIT_S = 1.0  # added to a query's timeout, so that the other host can report its own timeout


class NoReplyError(Unavailable):
    """A host sent no reply to a query."""


class ReplyError(Unavailable):
    """A host answered a query with an error. ``reason`` is that error, without the host's name."""

    def __init__(self, host: str, reason: str) -> None:
        super().__init__(f"host {host}: {reason}")
        self.reason = reason


class QueryResults(NamedTuple, Generic[K, Answer]):
    """The outcome of many queries. Each host, or other key, is in exactly one of the two mappings."""

    answers: dict[K, Answer]
    errors: dict[K, str]  # why there is no answer


def check_survey_size(hosts: Sized, what: str, hint: str) -> None:
    """Raise BadRequest if there are too many ``hosts`` to collect a large answer (``what``) from each."""
    if len(hosts) > SURVEYED_MAX:
        raise BadRequest(
            f"{what} can be collected from at most {SURVEYED_MAX:,} hosts at once, and this cluster has "
            f"{len(hosts):,}; no host was asked",
            hint,
        )


async def answer(peers: PeerTransports, name: str, body: bytes) -> list[Reply]:
    """Answer another host's query."""
    if name not in peers.handlers:
        return [
            Reply(b"", f"its meshd version does not support the query {name[:32]!r}: upgrade meshd there")
        ]
    query, function = peers.handlers[name]
    try:
        request = msgspec.json.decode(body, type=query.request)
    except ValueError as error:  # includes msgspec's decoding errors
        return [Reply(b"", f"its meshd version does not understand the query: {error}"[:500])]
    timeout_s = query.timeout_s * peers.gossip.node.patience
    try:
        with trio.fail_after(timeout_s):
            found = msgspec.json.encode(await function(request))
    except MeshdError as error:
        return [Reply(b"", error.what[:500])]
    except trio.TooSlowError:
        return [Reply(b"", f"the query timed out after {timeout_s:g} s")]
    except Exception:  # as in the API: one command must not crash the daemons of all hosts
        log.exception("query failed", query=name)
        return [Reply(b"", "internal error: see meshd's log there, and report the bug")]
    ends = range(QUERY_MAX_BYTES, len(found) + QUERY_MAX_BYTES, QUERY_MAX_BYTES)
    return [Reply(found[end - QUERY_MAX_BYTES : end], more=end < len(found)) for end in ends]


async def ask(cluster: Cluster, host: HostId, query: Query[Request, Answer], request: Request) -> Answer:
    """Send a query to ``host``, which may be this host. Raises Unavailable, with the reason, if it fails."""
    body = msgspec.json.encode(request)
    address = cluster.peers.address_of(host)
    called = cluster.host_name(host)
    if host == cluster.me:
        replies = await answer(cluster.peers, query.name, body)
    elif address is None:
        raise Unavailable(f"the address of host {called} is not known")
    else:
        try:
            async with cluster.peers.query_streams:
                with trio.fail_after((query.timeout_s + TRANSIT_S) * cluster.node.patience):
                    replies = await cluster.peers.streams.query(
                        host, address, messages.Query(query.name, body)
                    )
        except FAILURES:
            address = cluster.node.routes.stream_address(host, address)
            raise NoReplyError(
                f"host {called} does not answer at {address} over TCP: the network may block or lose "
                "packets, or meshd there may be down"
            ) from None
    if error := replies[-1].error:
        raise ReplyError(called, error)
    try:
        return msgspec.json.decode(b"".join(reply.body for reply in replies), type=query.answer)
    except msgspec.DecodeError as error:
        raise Unavailable(f"host {called} sent a reply that this host cannot decode: {error}") from None


async def query_hosts(
    cluster: Cluster, hosts: Iterable[HostId], query: Query[Request, Answer], request: Request
) -> QueryResults[HostId, Answer]:
    """Send the same query to all ``hosts``."""
    return await run_queries_concurrently(hosts, lambda host: ask(cluster, host, query, request))


async def query_live_hosts(
    cluster: Cluster, hosts: Iterable[HostId], query: Query[Request, Answer], request: Request
) -> QueryResults[HostId, Answer]:
    """Like ``query_hosts``, but give hosts that are known to be down an error instead of waiting for them.

    The query must change nothing, because a host may be asked twice.
    """
    wanted = set(hosts)
    alive = set(cluster.alive())
    answers, errors = await query_hosts(cluster, wanted & alive, query, request)
    if (answers and len(answers) + len(errors) > QUERIES_AT_ONCE) or cluster.node.slowdown > 1:
        # After a change, all hosts are busy at once. Those that were asked last had longer to finish than
        # those that were asked first, so give the first ones that time too. If the change has overloaded the
        # cluster, the timeouts are also longer now.
        later, errors = await query_hosts(cluster, errors, query, request)
        answers |= later
    down = {host: f"host {cluster.host_name(host)} is down" for host in wanted - alive}
    return QueryResults(answers, errors | down)


async def run_queries_concurrently(
    keys: Iterable[K], ask_one: Callable[[K], Awaitable[Answer]]
) -> QueryResults[K, Answer]:
    """Call ``ask_one`` for each key, QUERIES_AT_ONCE at a time. Use it if the requests differ."""
    results: QueryResults[K, Answer] = QueryResults({}, {})
    wanted = [*keys]
    queue = iter(wanted)

    async def work() -> None:
        for key in queue:
            try:
                results.answers[key] = await ask_one(key)
            except MeshdError as error:
                results.errors[key] = error.what

    async with trio.open_nursery() as nursery:
        for _ in wanted[:QUERIES_AT_ONCE]:
            nursery.start_soon(work)
    return results
