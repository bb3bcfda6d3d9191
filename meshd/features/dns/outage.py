"""Raises an alarm while this host's resolvers answer none of the DNS queries that meshd relays.

Unanswered queries alone prove nothing: they may all concern one broken domain, or be addressed to a resolver
that the host no longer uses. So meshd then asks the host's current resolvers for the root zone's name
servers, which any working resolver knows.
"""

import contextlib
import os
import socket
from collections.abc import Callable, Sequence

import trio

from meshd.alarms import AlarmKind
from meshd.features.dns import message
from meshd.features.dns.relay import FAILED, Relay, socket_address
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster

ALARM = AlarmKind("dead-resolvers", check="names")

PERIOD_S = 10.0
PERIODS_MIN = 3  # periods with queries but no answers before the alarm is raised
ANSWER_S = 5.0  # how long the resolvers have to answer meshd's own query
IDLE_S = 300.0  # without queries for this long, the evidence is out of date and the alarm ends

_ROOT_QUERY = b"\1\0\0\1" + bytes(6) + b"\0\0\2\0\1"  # a recursive query for ". IN NS", without its id


async def watch_resolver_outage(
    cluster: Cluster, relay: Relay, resolvers: Callable[[], Sequence[str]]
) -> None:
    """Keep the alarm up to date until cancelled. ``resolvers`` returns the host's current resolvers."""
    failed = 0
    asked_at = 0.0
    while True:
        await trio.sleep_until(wakeups.aligned_deadline_after(PERIOD_S))
        asked = relay.asked
        answered = relay.answered
        servers = resolvers()
        relay.asked = relay.answered = False
        asked_at = trio.current_time() if asked else asked_at
        if answered or not servers or trio.current_time() - asked_at > IDLE_S:
            failed = 0
        elif asked:  # in the first period, the answers may merely not have arrived yet
            failed = 0 if failed and await any_server_answers(servers) else failed + 1
        alarm = ALARM(
            f"containers cannot resolve outside names: this host's resolvers fail ({', '.join(servers)})",
            "repair them (meshctl trace CONTAINER DNS_NAME looks for the cause), "
            f"or list others as [dns] upstream in {cluster.source} and run",
            remedy="systemctl restart meshd",
        )
        cluster.alarms.update(ALARM, alarm if failed >= PERIODS_MIN else None)


async def any_server_answers(servers: Sequence[str]) -> bool:
    """Return whether one of ``servers`` answers a query for the root zone without an error."""

    async def ask(server: str) -> None:
        family = socket.AF_INET6 if ":" in server else socket.AF_INET
        with contextlib.suppress(OSError), trio.socket.socket(family, socket.SOCK_DGRAM) as sock:
            await sock.connect(socket_address(server))
            await sock.send(query := os.urandom(2) + _ROOT_QUERY)
            while len(reply := await sock.recv(message.PLAIN_MAX_BYTES)) < 4 or reply[:2] != query[:2]:
                pass
            if reply[3] & message.RCODE not in FAILED:
                nursery.cancel_scope.cancel()

    with trio.move_on_after(ANSWER_S):
        async with trio.open_nursery() as nursery:
            for server in servers:
                nursery.start_soon(ask, server)
        return nursery.cancel_scope.cancel_called
    return False
