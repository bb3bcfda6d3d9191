"""Hosts in memory that answer each other's queries, and TCP that leads nowhere."""

import socket
from contextlib import contextmanager

import trio

from meshd.features.diagnose import faults
from meshd.features.diagnose.checks import path
from meshd.features.diagnose.trace import ends as resolving
from meshd.features.diagnose.trace.trace import diagnose
from meshd.system.agent.query import TIMEOUT_S
from tests.support.world import World


def connected(count):
    """Return so many hosts. Those in a host's ``streams.silent`` do not answer it."""
    return World(count).hosts


def ranked(here, host, rank):
    """Let ``here`` know that a host has failed or left."""
    here.sees(host, rank)
    here.members[host.me] = here.members.pop(host.me)  # listings must not depend on this order
    here.world.down.add(host.me)


async def trace(host, request):
    return await diagnose(host.features.diagnose.context, request)


async def ends(host, source, target, port=None):
    return await resolving.ends(host.features.diagnose.context, source, target, port)


def judge(evidence):
    """Return the verdict on one path from a container."""
    found = path.check_container_path(evidence)
    return faults.build_verdict([*found, *path.reply_findings(evidence, found)])


def judge_hosts(evidence, *, endpoint):
    return faults.build_verdict(path.check_host_path(evidence, endpoint=endpoint))


class Tcp:
    """Takes the place of trio's sockets. ``outcome`` of connecting: None, an error, or "silence"."""

    def __init__(self, monkeypatch):
        self.outcome, self.tried = None, []
        monkeypatch.setattr(trio.socket, "socket", self.socket)
        monkeypatch.setattr("meshd.features.diagnose.trace.relay.ATTEMPT_EVERY_S", 0)

    @contextmanager
    def socket(self, family, kind=socket.SOCK_STREAM):
        assert kind == socket.SOCK_STREAM
        self.family = family
        yield self

    def setsockopt(self, *_):
        pass

    async def connect(self, address):
        assert self.family == (socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        self.tried.append(address)
        if self.outcome == "silence":
            await trio.sleep(TIMEOUT_S)
        elif self.outcome:
            raise self.outcome
