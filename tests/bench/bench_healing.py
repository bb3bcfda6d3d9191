"""How a cluster recovers when its switch returns: figures of docs/internals/scale.md. Asserts nothing.

    python tests/bench/bench_healing.py [measured|simulated]... [--hosts N]

measured    The CPU time that one real daemon spends on each step of the recovery. This script plays its only
            running peer. The costs in tests/sim/overload.py are rounded from these figures.
simulated   All hosts lose each other for 30 seconds of virtual time. 500 hosts take five minutes.
"""

import argparse
import math
import os
import socket
import sys
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec
from bench_limits import command, lab_of, line
from bench_scale import give, wait_ready
from bench_sizing import absent_hosts
from benchlib import cpu_s

sys.path.insert(0, str(Path(__file__).parents[2]))

from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from meshd.core.swim.events import MemberFailed
from meshd.core.swim.verdicts import HELD_MAX
from meshd.core.wire.codec import encode_message, join_messages
from meshd.core.wire.keys import parse_keyring
from meshd.core.wire.seal import Sealer
from meshd.messages import Message, News, Ping, View
from meshd.model import Address, Item, Kind, Rank
from tests.sim.overload import BUFFER_DATAGRAMS, SharedCores
from tests.sim.world import preloaded
from tests.support.sockets import entered

OUTAGE_S = 30
LIMIT_S = 300
PACE_S = 0.002  # the daemon wakes up for nearly every datagram, which is the worst case
BURST = 64


class Peer:
    """Sends datagrams to a daemon in the name of the member whose record is ``own``."""

    def __init__(self, host: Host, own: Item) -> None:
        self._host = host
        ring = parse_keyring((host.dir / "state" / "keyring").read_text(), "keyring")
        self._sealer = Sealer(own.id, own.body.session, ring, os.urandom, lambda: 1, lambda _: 0)
        with entered(host.ns):
            self._sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._sock.settimeout(10)
        self._sock.connect((host.address, 7947))
        self._sock.send(self._sealer.hello(0))
        self._daemon = self._sealer.open(self._sock.recv(2000), Address(host.address, 7947), 0).host

    def measure(self, what: str, messages: Iterable[Message], at_once: int = 1, settle_s: float = 1) -> None:
        """Send each message in a datagram of its own, and print the daemon's CPU time for one."""
        datagrams = [
            self._sealer.seal(self._daemon, join_messages([encode_message(message)])) for message in messages
        ]
        before = cpu_s(self._host.pid)
        for number, datagram in enumerate(datagrams):
            if not number % at_once:
                time.sleep(PACE_S * at_once / 4 if at_once > 1 else PACE_S)
            self._sock.send(datagram)
        time.sleep(settle_s)
        line(what, (cpu_s(self._host.pid) - before) / len(datagrams) * 1000, "ms")


def claim(member: Item, incarnation: int, rank: Rank) -> Item:
    """Return a member's record with another state."""
    return msgspec.structs.replace(
        member, version=member.version._replace(incarnation=incarnation, counter=rank)
    )


def measured(hosts: int) -> None:
    """Print the CPU time per datagram of a daemon that has declared all other hosts failed."""
    with lab_of(1) as lab:
        (host,) = lab.hosts
        network = host.json("network", "create", "big", "--subnet", "100.64.0.0/12")["id"]
        host.run("ip", "route", "add", "local", "198.18.0.0/15", "dev", "lo")
        host.stop()
        items = absent_hosts(hosts - 1, bytes.fromhex(network))
        members = [item for item in items if item.kind == Kind.MEMBER]
        give(host, items + [claim(member, 1, Rank.FAILED) for member in members[1:]])
        host.begin()
        wait_ready(host)
        command(host, "attach", "big", "--netns", f"/run/netns/{lab.container('web')}")
        peer = Peer(host, members.pop(0))
        time.sleep(5)

        def news(incarnation: int, rank: Rank) -> list[Message]:
            return [News((claim(member, incarnation, rank),)) for member in members]

        pings = [Ping(nonce, bytes(16), View(0, 0)) for nonce in range(1, 2000)]
        peer.measure("a failed host is alive again", news(2, Rank.ALIVE))
        line("live hosts now", sum(each["state"] != "failed" for each in host.get("members")), "")
        peer.measure("a live host has a new incarnation", news(3, Rank.ALIVE))
        peer.measure("a known record", 4 * news(3, Rank.ALIVE))
        peer.measure(f"a known record, {BURST} datagrams at once", 10 * news(3, Rank.ALIVE), BURST)
        full = [News(3 * each.items) for each in news(3, Rank.ALIVE)]
        peer.measure("the same with three records in each", 10 * full, BURST)
        peer.measure("an old record, which is answered", 4 * news(1, Rank.FAILED))
        peer.measure("a ping, which is answered", pings)
        # Within this time, the daemon asks the accused hosts, suspects them and declares them failed.
        peer.measure("a verdict on a silent host", news(3, Rank.FAILED)[:HELD_MAX], settle_s=12)


def simulated(hosts: int) -> None:
    """Print how soon the cluster is whole again, what that costs, and how soon it notices a crash afterwards."""
    world = preloaded(1, hosts, SharedCores)
    world.run(3)
    world.cores = math.inf
    world.split()
    world.run(OUTAGE_S)
    world.used_s = 0
    world.heal()
    whole_s = world.run_until(lambda: world.all_alive() and world.converged(), LIMIT_S, 0.5)
    line("whole again after", whole_s, "s")
    line("CPU time per host", world.used_s / hosts, "s")
    line("most datagrams waiting in a socket", world.most_unread, "", f"of {BUFFER_DATAGRAMS}")
    line("datagrams lost to a full socket", world.carried["overflows"], "")
    world.log.clear()
    world.run(5)
    line("highest slowdown", max(host.node.slowdown for host in world.hosts), "")
    dead = world.hosts[-1]
    world.crash(dead)
    crash_s = world.run_until(lambda: world.all_see(dead, "failed"), LIMIT_S, 0.5)
    line("until all hosts know of a crash 5 s later", crash_s, "s")
    world.run(60)
    failed = {event.id for *_, event in world.happened(MemberFailed)}
    line("healthy hosts declared failed", len(failed - {dead.id}), "")


PARTS = {part.__name__: part for part in (measured, simulated)}


def main() -> None:
    """Run the chosen parts, or all."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", choices=[*PARTS, []])
    parser.add_argument("--hosts", type=int, default=500)
    arguments = parser.parse_args()
    for part in arguments.parts or PARTS:
        PARTS[part](arguments.hosts)


if __name__ == "__main__":
    with signals_raised():  # remove the lab after a signal too
        main()
