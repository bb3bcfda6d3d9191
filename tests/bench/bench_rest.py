"""What a daemon costs while nothing happens, beside a serf agent on each of the same hosts, and how soon all hosts know
of a change. Prints; asserts nothing.

    python tests/bench/bench_rest.py [--hosts 16] [--seconds 120]

Both run at the same time. Bytes and packets are what leaves a host, counted by its packet filter, with IP headers and
whatever goes over TCP. They are counted twice: without endpoints, and with one overlay endpoint on each host, so that
the hosts probe their paths. A change is timed from the request until the last host has told of it as an event. A
crash is timed from the moment at which a host's link goes down until both programs' logs on all other hosts report it.

CPU time includes child processes. Each kind of change is timed 20 times, and a crash 7 times.
"""

import argparse
import base64
import contextlib
import json
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Container, Iterator
from pathlib import Path

from benchlib import Unix, cpu_s, resident_mb, show

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.namespaces.process import signals_raised
from tests.support.faults import without_its_card

PORTS = {"meshd": "{ 7947, 4789 }", "serf": "7946"}
SETTLE_S = 30.0  # paths are measured, and serf has compared its state with another's
CHANGES = 20
CHANGE_EVERY_S = 0.5
JOIN_S = 60.0
CRASHES = 7
RECOVER_S = 15.0  # for the health scores of both programs to recover
RULES = "".join(
    f"meta l4proto {{ tcp, udp }} th {end}port {port} counter name {name} accept; "
    for name, port in PORTS.items()
    for end in "ds"
)
COUNT = f"""table inet rest {{
  counter meshd {{ }}
  counter serf {{ }}
  chain out {{ type filter hook output priority 0; oifname "lo" accept; {RULES} }}
}}
"""


def changes(hosts: list[Host]) -> None:
    """Make networks and change their labels, one at a time."""
    first = Unix(hosts[0].socket)
    steps = (
        ("new network", "network-created", lambda name: first.call("POST", "/v1/networks", {"name": name})),
        (
            "changed label",
            "network-updated",
            lambda name: first.call("PATCH", f"/v1/networks/{name}", {"labels": {"tier": "web"}}),
        ),
    )
    for what, kind, change in steps:
        begun = {}
        for number in range(CHANGES):
            begun[f"n{number}"] = time.time()
            change(f"n{number}")
            time.sleep(CHANGE_EVERY_S)
        told = [arrivals(host, kind, begun) for host in hosts]
        took = [1000 * (max(each[name] for each in told) - at) for name, at in begun.items()]
        show(f"{what} -> known to the last of {len(hosts)} hosts", took, "ms")


def arrivals(host: Host, kind: str, names: Container[str]) -> dict[str, float]:
    """Return when a host told of each network, unix seconds."""
    return {e["network"]: e["time"] for e in host.events() if e["kind"] == kind and e["network"] in names}


@contextlib.contextmanager
def serf(hosts: list[Host]) -> Iterator[list[int]]:
    """Run a serf agent on each host, and yield their pids. Like meshd, they encrypt their gossip."""
    encrypt = f"-encrypt={base64.b64encode(secrets.token_bytes(32)).decode()}"
    with contextlib.ExitStack() as stack:
        agents = []
        for host in hosts:
            join = f"-retry-join={hosts[0].address}"
            argv = host.argv("serf", "agent", f"-node={host.name}", f"-bind={host.address}", join, encrypt)
            log = stack.enter_context((host.dir / "serf.log").open("w"))
            agent = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=log)
            stack.callback(agent.wait)
            stack.callback(agent.terminate)
            agents.append(agent.pid)
        wait_for_serf(hosts)
        yield agents


def wait_for_serf(hosts: list[Host]) -> None:
    """Wait until all serf agents see each other alive."""

    def joined() -> bool:
        seen = (host.run("serf", "members", "-status=alive").stdout.splitlines() for host in hosts)
        return all(len(alive) == len(hosts) for alive in seen)

    wait_for("serf agents see each other", 3 * JOIN_S, joined)


def crashes(hosts: list[Host]) -> None:
    """Cut off one host after another, and time how long meshd and serf take to report that on all others."""
    took: dict[str, list[float]] = {name: [] for name in PORTS}
    for victim in hosts[-CRASHES:]:
        others = [host for host in hosts if host is not victim]
        reports = {
            "meshd": (rf"member-failed +host={victim.name} ", [host.log for host in others]),
            "serf": (f"EventMemberFailed: {victim.name} ", [host.dir / "serf.log" for host in others]),
        }
        start_of = {log: log.stat().st_size for _, logs in reports.values() for log in logs}
        with without_its_card(victim):
            began = time.monotonic()
            while reports:
                if time.monotonic() - began > JOIN_S:
                    raise RuntimeError(f"{' and '.join(reports)} did not report {victim.name}")
                time.sleep(0.05)
                for name, (pattern, logs) in list(reports.items()):
                    if all(re.search(pattern.encode(), log.read_bytes()[start_of[log] :]) for log in logs):
                        took[name].append(time.monotonic() - began)
                        del reports[name]
        for host in hosts:
            host.wait_alive(len(hosts))
        wait_for_serf(hosts)
        time.sleep(RECOVER_S)
    for name, times in took.items():
        show(f"{name}: crash -> known to the last of {len(hosts) - 1} hosts", times, "s")


def at_rest(hosts: list[Host], agents: list[int], seconds: float, what: str) -> None:
    """Count what leaves each host and the CPU time of its daemons and their child processes."""
    pids = {"meshd": [host.pid for host in hosts], "serf": agents}

    def counters(name: str) -> tuple[float, ...]:
        return *traffic(hosts, name), *(cpu_s(pid, children=True) for pid in pids[name])

    time.sleep(SETTLE_S)
    before = {name: counters(name) for name in PORTS}
    time.sleep(seconds)
    print(f"{len(hosts)} hosts at rest {what} for {seconds:.0f} s, a daemon and second:")
    for name in PORTS:
        now = counters(name)
        packets, octets, *used = (after - was for after, was in zip(now, before[name], strict=True))
        each = seconds * len(hosts)
        print(
            f"  {name:6} {octets / each:7.0f} bytes {packets / each:6.2f} packets {1000 * sum(used) / each:6.2f} ms of CPU"
            f"; {max(map(resident_mb, pids[name])):.0f} MB"
            f", of which {max(resident_mb(pid, 'RssAnon') for pid in pids[name]):.0f} MB are not mapped files"
        )


def traffic(hosts: list[Host], name: str) -> tuple[int, int]:
    """Count the packets and bytes that a daemon has sent, all hosts together."""
    packets = octets = 0
    for host in hosts:
        counter = json.loads(host.run("nft", "-j", "list", "counter", "inet", "rest", name).stdout)[
            "nftables"
        ][-1]["counter"]
        packets, octets = packets + counter["packets"], octets + counter["bytes"]
    return packets, octets


def broken_paths(hosts: list[Host]) -> None:
    """Close the first host's VXLAN port, and time how long each other host takes to report its path."""
    closed = "table inet closed { chain c { type filter hook input priority 0; udp dport 4789 drop; }; }"
    hosts[0].run("nft", closed)
    began, took = time.time(), []
    for host in hosts[1:]:
        wait_for("it is reported", 6 * len(hosts) + 30, lambda host=host: host.get("status")["health"])
        took += [each["time"] - began for each in host.events() if each.get("alarm") == "broken-path"][:1]
    show("established path broken -> reported by its sender", took, "s")


def main() -> None:
    """Measure at rest, then changes."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hosts", type=int, default=16)
    parser.add_argument("--seconds", type=float, default=120.0)
    options = parser.parse_args()
    if shutil.which("serf") is None:
        sys.exit("serf is not installed: .ci/setup bench")
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder:
        lab = Lab.up(options.hosts, Path(folder) / "lab")
        try:
            changes(lab.hosts)
            with serf(lab.hosts) as agents:
                for host in lab.hosts:
                    subprocess.run(host.argv("nft", "-f", "-"), input=COUNT, text=True, check=True)
                at_rest(lab.hosts, agents, options.seconds, "without endpoints")
                for host in lab.hosts:
                    host.json("attach", "n0", "--netns", f"/run/netns/{lab.container(host.name + 'c')}")
                at_rest(lab.hosts, agents, options.seconds, "with an endpoint each")
                crashes(lab.hosts)
            broken_paths(lab.hosts)
        finally:
            lab.down()


if __name__ == "__main__":
    with signals_raised():  # what was made goes, also when it is ended
        main()
