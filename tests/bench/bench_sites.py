"""Hosts behind NAT, and relays: how soon traffic resumes, what a relay costs, and whether the cluster stays quiet.

    python tests/bench/bench_sites.py [resume] [throughput] [direct] [idle] [quiet] [home] [renamed]

Without an argument, all parts run, which takes about an hour. Prints; asserts nothing.

``resume`` pings between containers after each fault, with all daemons running; the manual has five rounds.
One router allows no direct path, so the homes use a relay. In ``throughput``, a relayed packet is encrypted
or decrypted six times instead of twice. To measure that with the kernel's WireGuard:

    python -m tests.platforms 6.1 python tests/bench/bench_sites.py throughput

``idle`` and ``home`` count for ten minutes. ``idle`` reports a server and a host with a home of its own,
while another home has two hosts.
"""

import argparse
import itertools
import random
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchlib import show
from pairs import MESHD, Pair, compare, set_netfilter

from meshctl.lab.homes import SITES, Home
from meshctl.lab.host import Host
from meshctl.lab.ping import Ping
from meshctl.namespaces.process import signals_raised
from tests.lab import lines
from tests.lab.labtools import Attached
from tests.lab.sites import (
    ORDINARY_HOMES,
    TWO_SERVERS,
    Sites,
    answers,
    complaints,
    reaches,
    relay_of,
    sites,
    talk,
)

RELAYED_TO_REACH = 0.4
DIRECT_TO_REACH = 0.9
QUIET_S = 600


def resumed_s(source: Attached, target: Attached) -> float:
    """Return the seconds until a ping is answered. Only ``source`` sends."""
    began = time.monotonic()
    while not answers(source, target):
        if time.monotonic() - began > 120:
            return float("inf")
    return time.monotonic() - began


def resume(folder: Path, rounds: int) -> None:
    """Two servers and two homes. Each fault comes at a random moment between the hosts' periodic checks."""
    got: dict[str, list[float]] = {}

    def note(what: str, seconds: float) -> None:
        got.setdefault(what, []).append(seconds)

    with sites(folder, 4, TWO_SERVERS) as site:
        first, second, one, other = site.hosts
        on_first, on_second, on_one, on_other = containers = site.containers("blue")

        def settle() -> None:
            site.all_alive()
            talk(*containers)
            time.sleep(random.uniform(5, 15))

        for _ in range(rounds):
            for what, source in (("a server", on_first), ("another home", on_other)):
                settle()
                site.redial(one)
                note(f"new home address, called from {what}", resumed_s(source, on_one))
            settle()
            with site.cut(first, second):
                note("cut link between the servers", resumed_s(on_first, on_second))
                settle()
            began = time.monotonic()
            reaches(first, second, "direct")
            note("back on the direct path", time.monotonic() - began)
            settle()
            with site.unplugged(site.lab.host(relay_of(one, other))):
                note("dead relay", resumed_s(on_one, on_other))
    for what, seconds in got.items():
        show(what, seconds, "s", "to reach: 30")


def throughput(folder: Path, rounds: int) -> None:
    """One TCP stream between the two homes, beside one between the two servers."""
    with sites(folder, 4, TWO_SERVERS) as site, ExitStack() as stack:
        containers = site.containers("blue")
        talk(*containers)
        set_netfilter(site.lab, on=True)
        pairs = {}
        for name, (client, server) in ((MESHD, containers[2:]), ("a direct path", containers[:2])):
            pairs[name] = Pair(client.ns, server.ns, server.v4)
            stack.callback(pairs[name].close)
        print("WireGuard:", site.hosts[0].status()["encryption"])
        compare(
            "TCP, relayed", "Gbit/s", pairs, lambda pair: pair.tcp(1), 3 * rounds, to_reach=RELAYED_TO_REACH
        )


def direct(folder: Path, rounds: int) -> None:
    """Two homes with ordinary routers: their direct path beside paths that need no relay, and its failure."""
    layout = Home(1, (3,)), Home(2, (4,)), Home(3, (5,))
    with sites(folder, 5, layout, bare=True) as site, ExitStack() as stack:
        *servers, one, other, forwarded = site.hosts
        lines.forward_ports(site, forwarded)
        for host in (*servers, one, other):
            site.join(host, wireguard={"relay": host in servers})
        site.join(forwarded, gossip={"advertise": site.public(forwarded)}, wireguard={"relay": False})
        site.set_hops()
        containers = site.containers("blue")
        reaches(one, other, "nat")
        talk(*containers)
        set_netfilter(site.lab, on=True)
        pairs = {}
        for name, (client, server) in {
            MESHD: containers[2:4],
            "two servers": containers[:2],
            "a home with forwarded ports": containers[2::2],  # this path also crosses two routers
        }.items():
            pairs[name] = Pair(client.ns, server.ns, server.v4)
            stack.callback(pairs[name].close)
        print("WireGuard:", one.status()["encryption"])
        compare(
            "TCP, direct", "Gbit/s", pairs, lambda pair: pair.tcp(1), 3 * rounds, to_reach=DIRECT_TO_REACH
        )
        before = sum(map(lines.received_bytes, servers))
        downloaded = pairs[MESHD].iperf("-R")["sum_received"]["bytes"]
        passed = sum(map(lines.received_bytes, servers)) - before
        print(f"a download of {downloaded:,} bytes: the servers received {passed:,}; to reach: under 1 %")
        seconds = []
        for _ in range(rounds):
            time.sleep(random.uniform(2, 5))
            ping = Ping(containers[2].ns, containers[3].v4, every_ms=20)
            began = time.monotonic()
            with site.cut(one, other):
                time.sleep(6)
                elapsed_s = time.monotonic() - began
                counts = ping.result()
            seconds.append(elapsed_s * counts.lost / counts.sent)
            one.stop()  # a restart ends the pause before the next attempt
            one.start()
            reaches(one, other, "nat")
        show("loss when the direct path is cut", seconds, "s", "to reach: 3")


def idle(folder: Path, _: int) -> None:
    """The idle traffic of a server and of a host at home, with direct paths and without."""
    with ExitStack() as stack:
        labs = {}
        for name, layout, allowed in (
            ("turned off", ORDINARY_HOMES, False),
            ("direct", ORDINARY_HOMES, True),
            ("attempts fail", SITES, True),
        ):
            (own := folder / str(len(labs))).mkdir()
            labs[name] = site = stack.enter_context(sites(own, 4, layout, bare=True))
            for host in site.hosts:
                site.join(host, wireguard={"direct": allowed})
            talk(*site.containers("blue"))
        time.sleep(60)
        hosts = {(name, n): site.hosts[n] for name, site in labs.items() for n in (0, 3)}
        before = {key: lines.sent_bytes(host) for key, host in hosts.items()}
        time.sleep(QUIET_S)
        sent = {key: lines.sent_bytes(host) - before[key] for key, host in hosts.items()}
        for (name, n), count in sent.items():
            ratio = count / sent["turned off", n]
            print(f"{name}, {'home' if n else 'server'}: {count / QUIET_S:.0f} bytes/s, {ratio:.2f} times")


def quiet(folder: Path, _: int) -> None:
    """A server and three hosts in two homes, from the first join until QUIET_S after all pairs have talked."""
    with sites(folder) as site:
        containers = site.containers("blue")
        talk(*containers)
        time.sleep(QUIET_S)
        silent = [(a.name, b.name) for a in containers for b in containers if a != b and not answers(a, b)]
        print(f"after {QUIET_S} s: suspicions and alarms: {complaints(*site.hosts)}; silent pairs: {silent}")


def home(folder: Path, _: int) -> None:
    """The idle traffic of one host and its server, for each kind of connection at once."""
    kinds: dict[str, Callable[[Sites, Host], object]] = {
        "plain": lambda *_: None,
        "PPPoE": lines.pppoe,
        "320 ms": lambda site, host: lines.LongLine(site, host, 320),
        "PPPoE and 650 ms": lambda site, host: (lines.pppoe(site, host), lines.LongLine(site, host, 650)),
    }
    with ExitStack() as stack:
        labs = {}
        for key in itertools.product((4, 6), kinds):
            family, kind = key
            (own := folder / str(len(labs))).mkdir()
            layout, families = ((Home(1, (2,)),), {}) if family == 4 else ((), {1: 6, 2: 6})
            labs[key] = site = stack.enter_context(sites(own, 2, layout, families=families, bare=True))
            kinds[kind](site, site.hosts[1])
            for host in site.hosts:
                site.join(host)
        time.sleep(15)
        for site in labs.values():
            talk(*site.containers("blue"))
        time.sleep(60)
        before = {key: lines.sent_bytes(site.hosts[1]) for key, site in labs.items()}
        time.sleep(QUIET_S)
        sent = {key: lines.sent_bytes(site.hosts[1]) - before[key] for key, site in labs.items()}
        for (family, kind), count in sent.items():
            ratio = count / sent[family, "plain"]
            alarms = [line for host in labs[family, kind].hosts for line in host.status()["health"]]
            print(f"IPv{family}, {kind}: {count / QUIET_S:.0f} bytes/s, {ratio:.2f} times; {alarms}")


def renamed(folder: Path, rounds: int) -> None:
    """Two homes without a server. The first gets a new address, and its name follows up to a minute later."""
    with sites(folder, 3, (Home(1, (1,)), Home(2, (2, 3), random_ports=True)), bare=True) as site:
        first, *others = site.hosts
        lines.forward_ports(site, first)
        lines.publish(site.hosts, site.public(first))
        site.join(first)
        for host in others:
            site.join(host, token=lines.named_token(first))
        containers, seconds = site.containers("blue"), []
        for _ in range(rounds):
            talk(*containers)
            time.sleep(10)
            site.redial(first)
            time.sleep(random.uniform(0, 60))
            lines.publish(others, site.public(first))
            seconds.append(resumed_s(*containers[:2]))
    show("new address of a dynamic DNS name", seconds, "s", "to reach: 60")


PARTS: dict[str, Callable[[Path, int], None]] = {
    part.__name__: part for part in (resume, throughput, direct, idle, quiet, home, renamed)
}


def main() -> None:
    """Run the chosen parts, each in a lab of its own."""
    options = argparse.ArgumentParser()
    options.add_argument("parts", nargs="*", metavar="|".join(PARTS))
    options.add_argument("--rounds", type=int, default=5)
    chosen = options.parse_args()
    if unknown := {*chosen.parts} - PARTS.keys():
        options.error(f"no such part: {', '.join(sorted(unknown))}")
    for name in chosen.parts or PARTS:
        with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder:
            PARTS[name](Path(folder), chosen.rounds)


if __name__ == "__main__":
    with signals_raised():
        main()
