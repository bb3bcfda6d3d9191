"""Raises an alarm while this host's resolvers answer none of its containers' DNS queries.

Unanswered queries alone prove nothing: they may all concern one broken domain, or be addressed to a resolver
that the host no longer uses. So meshd then asks the host's current resolvers for the root zone's name
servers, which any working resolver knows.

The queries that meshd relays and those that Docker forwards are judged separately, because Docker may not use
``[dns] upstream``.
"""

import contextlib
import os
import socket
from collections.abc import Callable, Sequence

import trio

from meshd.alarms import Alarm, AlarmKind
from meshd.features.dns import message
from meshd.features.dns.relay import Relay, socket_address
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster

ALARM = AlarmKind("dead-resolvers", check="names")

PERIOD_S = 10.0
PERIODS_MIN = 3  # periods with queries but no answers before the alarm is raised
ANSWER_S = 5.0  # how long the resolvers have to answer meshd's own query
IDLE_S = 300.0  # without queries for this long, the evidence is out of date and the alarm ends

_ROOT_QUERY = b"\1\0\0\1" + bytes(6) + b"\0\0\2\0\1"  # a recursive query for ". IN NS", without its id


class DockerLookups:
    """Whether Docker has forwarded a query in this period, and whether one was answered."""

    asked = False
    answered = False


class ResolverCheck:
    """Judges the servers that ``resolvers`` returns, by the flags of ``lookups``, which it resets."""

    def __init__(self, lookups: Relay | DockerLookups, resolvers: Callable[[], Sequence[str]]) -> None:
        self._lookups = lookups
        self._resolvers = resolvers
        self._asked_at = 0.0
        self._failed = 0  # periods without an answer from ``servers``
        self.servers = resolvers()

    @property
    def is_failing(self) -> bool:
        """Whether ``servers`` have failed for long enough to raise the alarm."""
        return self._failed >= PERIODS_MIN

    async def end_period(self) -> None:
        """Judge the period that has just ended."""
        asked = self._lookups.asked
        answered = self._lookups.answered
        self._lookups.asked = self._lookups.answered = False
        if asked:
            self._asked_at = trio.current_time()
        replaced = self.servers != self._resolvers()
        self.servers = self._resolvers()
        if answered or replaced or not self.servers or trio.current_time() - self._asked_at > IDLE_S:
            self._failed = 0
        elif asked or self.is_failing:  # in the first period, the answers may merely not have arrived yet
            self._failed = 0 if self._failed and await any_server_answers(self.servers) else self._failed + 1


async def watch_resolver_outage(cluster: Cluster, relayed: ResolverCheck, docker: ResolverCheck) -> None:
    """Keep the alarm up to date until cancelled."""
    while True:
        await trio.sleep_until(wakeups.aligned_deadline_after(PERIOD_S))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(docker.end_period)
            await relayed.end_period()
        if docker.is_failing:
            advice = "give this host others in /etc/resolv.conf and restart the containers"
            cluster.alarms.report(_alarm(docker.servers, advice))
        elif relayed.is_failing:
            advice = f"list others as [dns] upstream in {cluster.source} and run"
            cluster.alarms.report(_alarm(relayed.servers, advice, "systemctl restart meshd"))
        else:
            cluster.alarms.clear(ALARM)


def _alarm(servers: Sequence[str], alternative: str, remedy: str = "") -> Alarm:
    return ALARM(
        f"containers cannot resolve outside names: this host's resolvers fail ({', '.join(servers)})",
        f"repair them (meshctl trace CONTAINER DNS_NAME looks for the cause), or {alternative}",
        remedy=remedy,
    )


async def any_server_answers(servers: Sequence[str]) -> bool:
    """Return whether one of ``servers`` answers a query for the root zone without an error."""

    async def ask(server: str) -> None:
        family = socket.AF_INET6 if ":" in server else socket.AF_INET
        with contextlib.suppress(OSError), trio.socket.socket(family, socket.SOCK_DGRAM) as sock:
            await sock.connect(socket_address(server))
            await sock.send(query := os.urandom(2) + _ROOT_QUERY)
            while len(reply := await sock.recv(message.PLAIN_MAX_BYTES)) < 4 or reply[:2] != query[:2]:
                pass
            if reply[3] & message.RCODE not in message.FAILED:
                nursery.cancel_scope.cancel()

    with trio.move_on_after(ANSWER_S):
        async with trio.open_nursery() as nursery:
            for server in servers:
                nursery.start_soon(ask, server)
        return nursery.cancel_scope.cancel_called
    return False
