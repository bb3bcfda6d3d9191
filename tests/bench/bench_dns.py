"""Measures the name server beside dnsmasq on the same host. Prints figures and asserts nothing.

    python tests/bench/bench_dns.py

Both servers answer 1,000 names from memory, and relay other names with their cache off. Rates are answers per
CPU second of the server, because the client runs on the same cores. Full load favours meshd, which then handles
queries in batches, so both servers are also measured at the same light load. Only meshd's queries pass through
NAT, because the redirect is part of its cost.

Open queries from one client port share a socket and a conntrack lookup. With 200 ports, as with most
resolvers, nearly every query needs its own. The lab has three hosts, and the manual has the medians of five
runs.
"""

import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench_scale import give_endpoints, wait_ready
from benchlib import Unix, cpu_s, show

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.namespaces.process import signals_raised
from meshd.core.plan.names import NAME_SERVERS

NAMES, ROUNDS, SECONDS, TRIALS = 1000, 5, 3, 20
LIGHT_RATE = 2000  # queries per second
DNSMASQ_PORT = 5353
SITE = wires.address(wires.GATEWAY_NUMBER)

FLOOD = """
import socket, sys
server, domain = sys.argv[1:]
tail = b"".join(bytes([len(label)]) + label.encode() for label in domain.split(".")) + b"\\0\\0\\1\\0\\1"
sock = socket.socket(type=socket.SOCK_DGRAM)
for number in range(20_000_000):
    sock.sendto(b"id\\1\\0\\0\\1\\0\\0\\0\\0\\0\\0\\10%08d" % number + tail, (server, 53))
"""
"""Sends queries for new names without waiting for replies."""

WAIT = """
import sys, time, dns.message, dns.query
server, = sys.argv[1:]
print(flush=True)
for name in map(str.strip, sys.stdin):
    while not dns.query.udp(dns.message.make_query(name, "A"), server, timeout=5).answer:
        time.sleep(0.0005)
    print(time.clock_gettime(time.CLOCK_MONOTONIC), flush=True)
"""
"""Prints when each name that it reads was first answered."""


def inside(ns: str, *command: str) -> list[str]:
    """Return what runs a command in a namespace."""
    return ["ip", "netns", "exec", ns, *command]


def attach(lab: Lab, host: Host, name: str) -> tuple[str, str]:
    """Attach a container; return its namespace and its gateway."""
    ns = lab.container(name)
    host.json("attach", "big", "--netns", f"/run/netns/{ns}", "--name", name)
    return ns, host.json("network", "inspect", "big")["gateways"][0]


class Run(NamedTuple):
    """The outcome of one run of dnsperf."""

    answered: int
    lost: int
    p99_ms: float


def perf(ns: str, server: str, port: int, questions: Path, rate: int = 0, sockets: int = 1) -> Run:
    """Send queries for SECONDS, as fast as they are answered or ``rate`` per second."""
    limit = ["-Q", str(rate)] if rate else []
    limit += ["-c", str(sockets)]
    argv = inside(
        ns, "dnsperf", "-s", server, "-p", str(port), "-d", str(questions), "-l", str(SECONDS), "-v", *limit
    )
    said = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    took = sorted(float(line.split()[-1]) for line in said.splitlines() if line.startswith("> NOERROR"))
    sent = int(re.findall(r"Queries sent: +(\d+)", said)[0])
    return Run(len(took), sent - len(took), 1000 * took[int(0.99 * len(took))] if took else 0.0)


@contextmanager
def running(argv: Sequence[str]) -> Iterator[int]:
    """Run a program in the background and yield its process id."""
    with subprocess.Popen(argv) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def dnsmasq(address: str, port: int, *options: str) -> list[str]:
    """Return the command line of a dnsmasq that reads none of this machine's files."""
    return [
        "dnsmasq", "-k", "-p", str(port), f"--listen-address={address}", "--bind-interfaces", "--no-hosts",
        "--no-resolv", "-u", "root", "--pid-file=", "--conf-file=/dev/null", *options,
    ]  # fmt: skip


def rates(lab: Lab, folder: Path) -> None:
    """Compare throughput and latency, then measure a container whose neighbour floods."""
    host = lab.hosts[0]
    ns, gateway = attach(lab, host, "asker")
    names = [f"{each['name']}.big.mesh.internal" for each in host.get("endpoints")]
    (folder / "hosts").write_text(
        "".join(f"10.9.{n >> 8}.{n & 255} {name}\n" for n, name in enumerate(names))
    )
    (folder / "cluster").write_text("".join(f"{name} A\n" for name in names))
    (folder / "relayed").write_text("".join(f"host{n}.example.org A\n" for n in range(100_000)))
    site = inside(wires.lan_namespace(lab.id), *dnsmasq(SITE, 53, "--address=/example.org/203.0.113.1"))
    options = f"--addn-hosts={folder}/hosts", f"--server={SITE}", "--cache-size=0"
    with running(site), running(host.argv(*dnsmasq(gateway, DNSMASQ_PORT, *options))) as peer:
        host.run("sh", "-c", f"echo nameserver {SITE} >/etc/resolv.conf")  # the lab host's own file
        wait_for("queries are redirected", 30, lambda: SITE in host.run("nft", "list", "ruleset").stdout)
        time.sleep(1)
        servers = {"meshd": (host.pid, SITE, 53), "dnsmasq": (peer, gateway, DNSMASQ_PORT)}
        compare("cluster", ns, servers, folder / "cluster")
        compare("relayed", ns, servers, folder / "relayed")
        compare("relayed, 200 ports", ns, servers, folder / "relayed", 200)
        flooder, _ = attach(lab, host, "flooder")
        for flooded, kind in (("mesh.internal", "cluster"), ("example.org", "relayed")):
            with running(inside(flooder, sys.executable, "-c", FLOOD, SITE, flooded)):
                runs = [perf(ns, SITE, 53, folder / kind, 200) for _ in range(ROUNDS)]
            lost = f"lost {sum(run.lost for run in runs)} of {sum(run.lost + run.answered for run in runs)}"
            show(f"{kind}: p99 while a neighbour floods", [run.p99_ms for run in runs], "ms", lost)


def compare(
    what: str, ns: str, servers: Mapping[str, tuple[int, str, int]], questions: Path, sockets: int = 1
) -> None:
    """Print answers per CPU second at full and at light load. ``servers``: process id, address and port."""
    for load, rate in (("full load", 0), (f"{LIGHT_RATE}/s", LIGHT_RATE)):
        found: dict[str, list[float]] = {each: [] for each in servers}
        late: dict[str, list[float]] = {each: [] for each in servers}
        for _ in range(ROUNDS):
            for each, (pid, server, port) in servers.items():
                used = cpu_s(pid)
                run = perf(ns, server, port, questions, rate, sockets)
                found[each].append(run.answered / max(cpu_s(pid) - used, 0.01))
                late[each].append(run.p99_ms)
        for each in servers:
            show(f"{what}, {load}: answers per CPU second, {each}", found[each], "/s")
            if rate:
                show(f"{what}, {load}: p99, {each}", late[each], "ms")
        medians = [statistics.median(values) for values in found.values()]
        print(f"  meshd / dnsmasq: {medians[0] / medians[1]:.2f}", flush=True)


def news(lab: Lab) -> None:
    """Find out how long after an attach was answered other hosts' containers are told the new name."""
    first, *others = lab.hosts
    askers = [attach(lab, host, f"waits{number}")[0] for number, host in enumerate(others)]
    api, network = Unix(first.socket), "big"
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    argv = [inside(ns, sys.executable, "-c", WAIT, NAME_SERVERS[0]) for ns in askers]
    waiting = [
        subprocess.Popen(each, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for each in argv
    ]
    took = []
    for each in waiting:
        assert each.stdin
        assert each.stdout
        each.stdout.readline()
    for trial in range(TRIALS):
        for each in waiting:
            each.stdin.write(f"new{trial}.big.mesh.internal\n")  # type: ignore[union-attr]
            each.stdin.flush()  # type: ignore[union-attr]
        time.sleep(0.2)
        netns = {"cookie": 1_000_000 + trial, "boot_id": boot_id, "path": f"/bench-{trial}"}
        api.call("POST", "/v1/endpoints", {"network": network, "name": f"new{trial}", "netns": netns})
        answered = time.clock_gettime(time.CLOCK_MONOTONIC)
        known = max(float(each.stdout.readline()) for each in waiting)  # type: ignore[union-attr]
        took.append(1000 * (known - answered))
    for each in waiting:
        each.kill()
        each.wait()
    show("a new name on the last host, after attach was answered", took, "ms")


def main() -> None:
    """Run both parts."""
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as made:
        folder = Path(made)
        lab = Lab.up(3, folder / "lab")
        try:
            host = lab.hosts[0]
            host.json("network", "create", "big", "--subnet", "10.9.0.0/16")
            network = host.json("network", "inspect", "big")["id"]
            host.stop()
            give_endpoints(host, NAMES, bytes.fromhex(network))
            host.begin()
            wait_ready(host)
            rates(lab, folder)
            news(lab)
        finally:
            lab.down()


if __name__ == "__main__":
    with signals_raised():
        main()
