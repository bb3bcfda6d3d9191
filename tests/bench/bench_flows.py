"""How long `meshctl flows` takes on three hosts with many open connections, and how late the daemons run meanwhile.

    python tests/bench/bench_flows.py [--connections 50000] [--containers 30]

Each container calls one on the next host, half of the time through a service. For comparison, `nft` lists the same sets on all hosts at once.
A daemon's delay is the time that it takes to answer GET /v1/version, in the event loop that also runs the gossip.

The two commands do different work: `nft` prints every connection, whereas `flows` prints only their totals.
The manual has the medians of seven runs.
"""

import argparse
import multiprocessing
import resource
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import resident_mb, show

from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised
from tests.support.sockets import ask, both_ends, listen

RUNS = 7
LIMIT_S = 900
PORT = 8000


def hold(caller, callee, addresses, count, ready):
    """Open connections and keep them. This needs a process of its own, because of the limit on open files."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with ExitStack() as stack, listen(callee, PORT) as listener:
        for number in range(count):
            both_ends(stack, listener, caller, addresses[number % 2], PORT, source=("", 10_000 + number))
        ready.set()
        time.sleep(LIMIT_S)


def connect_all(lab, stack, containers, connections):
    lab.hosts[0].json("network", "create", "blue")
    spaces, addresses = [], []
    for number in range(containers):
        host, name = lab.hosts[number % 3], f"c{number}"
        host.wait_network("blue")
        spaces.append(lab.container(name))
        endpoint = host.json("attach", "blue", "--netns", f"/run/netns/{spaces[-1]}", "--name", name)
        service = host.json("service", "create", "blue", name, "--port", str(PORT))
        addresses.append([each["ips"][0].partition("/")[0] for each in (endpoint, service)])
    for host in lab.hosts:
        host.wait_in_sync()
    forking = multiprocessing.get_context("fork")
    for number in range(containers):
        ready, count = forking.Event(), len(range(number, connections, containers))
        child = forking.Process(
            target=hold, args=(spaces[number - 1], spaces[number], addresses[number], count, ready)
        )
        child.start()
        stack.callback(child.kill)
        assert ready.wait(120)
    return spaces, addresses[-1][0]


def timed(work, *arguments):
    began = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - began


def measure(lab, what, work):
    times, delays = [], []
    with ThreadPoolExecutor(1) as pool:
        for _ in range(RUNS):
            running = pool.submit(timed, work)
            while not running.done():
                delays += [1000 * timed(host.get, "version") for host in lab.hosts]
                time.sleep(0.02)
            times.append(running.result())
    show(what, times, "s")
    show("  a daemon's delay meanwhile", delays, "ms")


def list_sets(lab):
    script = " && ".join(f"nft list set bridge meshd_policy m_open_{way}4" for way in ("in", "out"))
    children = [
        subprocess.Popen(host.argv("sh", "-c", script), stdout=subprocess.DEVNULL) for host in lab.hosts
    ]
    assert not any(child.wait(LIMIT_S) for child in children)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--connections", type=int, default=50_000)
    parser.add_argument("--containers", type=int, default=30)
    options = parser.parse_args()
    with signals_raised(), tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        lab = Lab.up(3, Path(folder, "lab"))
        stack.callback(lab.down)
        spaces, closed_address = connect_all(lab, stack, options.containers, options.connections)
        first = lab.hosts[0]
        before_mb, answers = resident_mb(first.pid), []
        measure(lab, "idle", lambda: time.sleep(1))
        measure(lab, "meshctl flows", lambda: answers.append(first.json("flows")))

        def with_a_failure():
            for caller in spaces[:3]:
                ask(caller, closed_address, 9)
            assert first.json("flows")["flows"][0]["unanswered"]

        measure(lab, "meshctl flows, with a refused call on each host", with_a_failure)
        measure(lab, "nft list set", lambda: list_sets(lab))
        print("connections counted:", *(sum(flow["open"] for flow in each["flows"]) for each in answers))
        print("warnings:", answers[-1]["warnings"])
        print("suspicions:", sum("suspect" in each["kind"] for host in lab.hosts for each in host.events()))
        print(f"host1's daemon grew from {before_mb:.0f} to {resident_mb(first.pid):.0f} MB")


if __name__ == "__main__":
    main()
