"""Hosts in memory that answer each other's queries, and TCP that leads nowhere."""

import socket
from contextlib import contextmanager

import trio

from meshd.hosts import queries
from meshd.swim.members import Member
from tests.unit.fake_cluster import World


class Streams:
    def __init__(self, world):
        self.world, self.silent = world, set()

    async def query(self, host, address, query):
        if host in self.silent:
            raise ConnectionRefusedError
        return await queries.answer(self.world.named(host), query.name, query.body)


def connected(count):
    """Return so many hosts. Those in a host's ``streams.silent`` do not answer it."""
    world = World(count)
    for host in world.hosts:
        host.streams = Streams(world)
        host.node.address_of = lambda id_, known=host.members: known[id_].address if id_ in known else None
    return world.hosts


def ranked(here, host, rank):
    """Let ``here`` know that a host has failed or left."""
    was = here.members.pop(host.me)
    here.members[host.me] = Member(host.me, was.version._replace(counter=rank), was.facts)
    here.world.down.add(host.me)


class Tcp:
    """Takes the place of trio's sockets. ``outcome`` of connecting: None, an error, or "silence"."""

    def __init__(self, monkeypatch):
        self.outcome, self.tried = None, []
        monkeypatch.setattr(trio.socket, "socket", self.socket)

    @contextmanager
    def socket(self, family, kind=socket.SOCK_STREAM):
        assert kind == socket.SOCK_STREAM
        self.family = family
        yield self

    async def connect(self, address):
        assert self.family == (socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        self.tried.append(address)
        if self.outcome == "silence":
            await trio.sleep(queries.ANSWERED_WITHIN_S)
        elif self.outcome:
            raise self.outcome
