"""Who is asked whether a disk is a copy, and whose answer counts."""

import errno
import os
import socket

import pytest
import trio

from meshd.core.swim.events import Cloned
from meshd.core.wire.errors import WireError
from meshd.core.wire.keys import Keyring, RingKey
from meshd.core.wire.seal import Sealer
from meshd.features.hosts import duplicate_id
from meshd.model import Address, Item, Kind, MemberFacts, Rank, Version
from meshd.system.agent.gossip import bind
from tests.support.world import World

RING = Keyring((RingKey(1, b"k" * 32),))
ME, OTHER = b"m" * 16, b"o" * 16
HERE, THERE = Address("192.0.2.1", 7947), Address("192.0.2.2", 7947)


def record(at, rank=Rank.ALIVE):
    facts = MemberFacts("h", at.packed, at.port, b"s" * 16)
    return Item(Kind.MEMBER, ME, Version(1, rank, facts.session), facts)


@pytest.mark.parametrize(
    ("last", "asked"),
    [
        (None, None),
        (record(HERE), None),
        (record(THERE), THERE),
        (record(THERE, Rank.FAILED), THERE),
        (record(THERE, Rank.LEFT), None),
    ],
)
def test_a_host_asks_where_it_was_last_if_it_is_elsewhere_now(last, asked):
    assert duplicate_id.stored_own_address(last, HERE) == asked


def free_port(host="127.0.0.1"):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return probe.getsockname()[1]


async def answer(sock, host, ring):
    """Be a running daemon, as far as greetings go."""
    sealer = Sealer(host, os.urandom(16), ring, os.urandom, lambda: 9, lambda _: 0)
    while True:
        await trio.lowlevel.wait_readable(sock)
        datagram, source = sock.recvfrom(2000)
        try:
            reply = sealer.open(datagram, Address(*source), trio.current_time()).reply
        except WireError as error:
            reply = error.answer
        sock.sendto(datagram, source)  # an echo is nobody's answer
        if reply is not None:
            sock.sendto(reply, source)


@pytest.mark.parametrize(
    ("host", "ring", "found"),
    [
        (ME, RING, True),
        (OTHER, RING, False),
        (ME, Keyring((RingKey(1, b"x" * 32),)), False),
        (None, RING, False),
    ],
    ids=["itself", "another host", "another cluster", "nobody"],
)
async def test_only_its_own_identity_with_the_clusters_key_tells_a_copy_that_it_is_one(
    monkeypatch, host, ring, found
):
    monkeypatch.setattr(duplicate_id, "TRY_S", 0.05 if not found else 10.0)
    here, there = (Address("127.0.0.1", free_port()) for _ in range(2))
    with bind(here, socket.SOCK_DGRAM) as asking, bind(there, socket.SOCK_DGRAM) as asked:
        async with trio.open_nursery() as nursery:
            if host is not None:
                nursery.start_soon(answer, asked, host, ring)
            assert await duplicate_id.probe_for_duplicate(asking, ME, RING, there) == found
            nursery.cancel_scope.cancel()


async def test_an_address_without_a_route_is_asked_four_times_and_is_no_twins(autojump_clock):
    asked = []

    class NoRoute(socket.socket):
        def sendto(self, datagram, to):
            asked.append(to)
            raise OSError(errno.ENETUNREACH, "no route")

    with NoRoute(type=socket.SOCK_DGRAM) as udp:
        assert not await duplicate_id.probe_for_duplicate(udp, ME, RING, THERE)
    assert (asked, trio.current_time()) == ([THERE] * 4, pytest.approx(1.6))


def test_another_port_is_another_address():
    assert duplicate_id.stored_own_address(record(HERE), HERE._replace(port=7000)) == HERE


@pytest.mark.parametrize("yields", [True, False])
def test_the_daemon_that_came_second_gives_way_and_the_other_raises_an_alarm(yields):
    (host,), spawned = World().hosts, []
    host.tasks.spawn = lambda *job: spawned.append(job)
    duplicate_id.handle_duplicate(host, Cloned(b"s" * 16, record(THERE).body, yields))
    assert spawned == [(duplicate_id.stop_as_duplicate, host.settings.host.state_dir, "192.0.2.2")] * yields
    assert [*host.alarms] == ["cloned"] * (not yields)
