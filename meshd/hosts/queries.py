"""Lets an operator on one host query another's daemon: `doctor --host`, `trace`, `report --all`.

Except for `token revoke` and `endpoint drain`, queries change nothing. They use the encrypted streams between
members, so any user who may read one host's API can read every host's.
"""

from collections.abc import Iterable
from typing import TypeVar

import msgspec
import trio

from meshd.errors import BadRequest, MeshdError, Unavailable
from meshd.messages import QUERY_MAX_BYTES, Query, Reply
from meshd.model import HostId
from meshd.runtime.cluster import Cluster
from meshd.runtime.streams import FAILURES

T = TypeVar("T")

ANSWERED_WITHIN_S = 10.0


class Unanswered(Unavailable):
    """A host sent no reply to a query."""


async def answer(cluster: Cluster, name: str, body: bytes) -> list[Reply]:
    """Answer another host's query."""
    answerer = cluster.hooks.queries.get(name)
    if answerer is None:
        return [
            Reply(b"", f"its meshd version does not support the query {name[:32]!r}: upgrade meshd there")
        ]
    try:
        with trio.fail_after(ANSWERED_WITHIN_S):
            found = msgspec.json.encode(await answerer(body))
    except MeshdError as error:
        return [Reply(b"", error.what[:500])]
    except trio.TooSlowError:
        return [Reply(b"", f"the query timed out after {ANSWERED_WITHIN_S:g} s")]
    ends = range(QUERY_MAX_BYTES, len(found) + QUERY_MAX_BYTES, QUERY_MAX_BYTES)
    return [Reply(found[end - QUERY_MAX_BYTES : end], more=end < len(found)) for end in ends]


def read(body: bytes, shape: type[T]) -> T:
    """Decode a query's JSON. Raises BadRequest."""
    try:
        return msgspec.json.decode(body, type=shape)
    except msgspec.DecodeError as error:
        raise BadRequest(f"its meshd version does not understand the query: {error}") from None


async def ask(cluster: Cluster, host: HostId, name: str, question: object, shape: type[T]) -> T:
    """Send the query ``name`` to ``host``, which may be this host, and decode the answer as ``shape``.

    Raises Unavailable, with the reason, if the query fails.
    """
    body = msgspec.json.encode(question)
    address, called = cluster.node.address_of(host), cluster.host_name(host)
    if host == cluster.me:
        replies = await answer(cluster, name, body)
    elif address is None:
        raise Unavailable(f"the address of host {called} is not known")
    else:
        try:
            with trio.fail_after(ANSWERED_WITHIN_S + 1):
                replies = await cluster.streams.query(host, address, Query(name, body))
        except FAILURES:
            raise Unanswered(
                f"host {called} does not answer at {address} over TCP: the network may block or lose "
                "packets, or meshd there may be down or too old for queries"
            ) from None
    if error := replies[-1].error:
        raise Unavailable(f"host {called}: {error}")
    try:
        return msgspec.json.decode(b"".join(reply.body for reply in replies), type=shape)
    except msgspec.DecodeError as error:
        raise Unavailable(f"host {called} sent a reply that this host cannot decode: {error}") from None


async def ask_all(
    cluster: Cluster, hosts: Iterable[HostId], name: str, question: object, shape: type[T]
) -> tuple[dict[HostId, T], dict[HostId, str]]:
    """Query hosts concurrently. Return the answers, and for each host without an answer, the reason."""
    answers: dict[HostId, T] = {}
    errors: dict[HostId, str] = {}

    async def ask_one(host: HostId) -> None:
        try:
            answers[host] = await ask(cluster, host, name, question, shape)
        except MeshdError as error:
            errors[host] = error.what

    async with trio.open_nursery() as nursery:
        for host in hosts:
            nursery.start_soon(ask_one, host)
    return answers, errors
