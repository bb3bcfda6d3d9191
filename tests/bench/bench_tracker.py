"""What a repair and a clean-up cost on a host that tracks many connections.

    python tests/bench/bench_tracker.py [--entries 262000] [--set open_in4]

The entries belong to an isolated container. Each row has the time, the peak of the memory of the daemon and its nft processes,
and the daemon's longest delay in answering GET /v1/version. A daemon copies and cleans up the sets when it starts.

Beyond that memory, the daemon's unit is charged for the copy in /run/meshd, and for the entries that it
restores. The manual has one run for each IP version.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import cpu_s, resident_mb

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.namespaces.process import signals_raised
from meshd.features.policy.nftables.tracking import LASTING_MAX
from tests.support import tracked
from tests.support.sockets import Server, ask, connect, exchange

LIMIT_S = 300


def memory_mb(pid):
    total = resident_mb(pid)
    with suppress(OSError, KeyError):  # a thread or a child may end meanwhile
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children.read_text().split():
                if Path(f"/proc/{child}/comm").read_text() == "nft\n":
                    total += resident_mb(child)
    return total


def measure(host, what, work):
    began = time.monotonic()
    peak_mb = delay_s = 0
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(work)
        while not running.done():
            asked = time.monotonic()
            host.get("version")
            delay_s = max(delay_s, time.monotonic() - asked)
            peak_mb = max(peak_mb, memory_mb(host.pid))
            time.sleep(0.02)
    took_s = running.result() or time.monotonic() - began
    print(f"{what:<50} {took_s:5.1f} s {peak_mb:4.0f} MB {1000 * delay_s:4.0f} ms", flush=True)


def until_idle(host):
    """Wait until the daemon has done little for six seconds, and return the seconds before those."""
    began = busy_at = time.monotonic()
    while time.monotonic() < min(busy_at + 6, began + LIMIT_S):
        before = cpu_s(host.pid)
        time.sleep(0.5)
        if cpu_s(host.pid) - before > 0.08:
            busy_at = time.monotonic()
    return busy_at - began + 0.01


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=262_000)
    parser.add_argument("--set", default="open_in4")
    options = parser.parse_args()
    with signals_raised(), tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        lab = Lab.up(2, Path(folder, "lab"))
        stack.callback(lab.down)
        host = lab.hosts[0]  # with a peer, it is in sync soon after a start
        host.json("network", "create", "blue", "--ipv6")
        web, app = lab.container("web"), lab.container("app")
        host.json("attach", "blue", "--netns", f"/run/netns/{app}")
        endpoint = host.json("attach", "blue", "--netns", f"/run/netns/{web}", "--name", "web")
        address = endpoint["ips"][0].partition("/")[0]
        stack.enter_context(closing(Server(web, "web")))
        host.json("policy", "allow", "blue", "--from", "*", "--to", "web", "--port", "8000")
        host.json("policy", "isolate", "blue", "--select", "web", "--ingress", "--egress")
        pooled = stack.enter_context(connect(app, address, 8000, seconds=LIMIT_S))

        def repair(command):
            host.run("nft", command)
            wait_for("a call", LIMIT_S, lambda: ask(app, address, 8000, seconds=0.05)[0] == "web", 0.01)

        def repair_twice():
            for command in ("flush ruleset", "flush table bridge meshd_policy"):
                measure(host, f"  {command}, until a call", lambda command=command: repair(command))
                measure(host, "    the rest of the repair", lambda: until_idle(host))
                exchange(pooled)

        def start_with(what, count, idle_s=0):
            host.stop()
            host.run("nft", f"flush set bridge meshd_policy m_{options.set}")
            tracked.prefill(host.ns, options.set, f"mh{endpoint['id'][:8]}", count, idle_s)
            host.start()
            measure(host, f"{what} {count:,} entries", lambda: until_idle(host))
            print(f"  {len(tracked.entries(host.ns, [options.set])):,} are left")

        print("a fresh host")
        repair_twice()
        start_with("checking", options.entries)
        pooled = stack.enter_context(connect(app, address, 8000, seconds=LIMIT_S))
        repair_twice()
        print(f"  {len(tracked.entries(host.ns, [options.set])):,} were restored")
        start_with("cutting back", LASTING_MAX)
        start_with("deleting the dead among", LASTING_MAX, idle_s=3600)


if __name__ == "__main__":
    main()
