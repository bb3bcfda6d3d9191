"""The cost of attaching a guest, and the silence of one that migrates, as the host fills with guests.

    python tests/bench/bench_many_guests.py

A veth pair stands for each guest's tap, so the silence leaves out a hypervisor's own pause.
"""

import re
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from benchlib import Unix, cpu_us, show

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from meshctl.namespaces.process import signals_raised
from tests.support.guests import Guest

SIZES = (10, 100, 300)
ROUNDS = 7
SETTLE_S = 0.3  # the work that an attach causes later counts too


def attach(host: Host, idle: str, number: int) -> None:
    """Attach a silent guest, whose interface is in the namespace ``idle``."""
    wires.batch(idle, [f"link add name idle{number} up type veth peer name idle{number} netns {host.ns}"])
    mac = f"52:54:00:01:{number >> 8:02x}:{number & 255:02x}"
    body = {"network": "blue", "tap": f"idle{number}", "mac": mac, "name": f"idle{number}"}
    Unix(host.socket).call("POST", "/v1/guests", body)


def attach_cost_ms(host: Host, idle: str, number: int) -> float:
    """Return the CPU time that the daemon needs for one more guest."""
    before = cpu_us([host])
    attach(host, idle, number)
    time.sleep(SETTLE_S)
    return (cpu_us([host]) - before) / 1000


def silence_s(caller: str, guest: Guest, to: Host) -> float:
    """Migrate a guest, and return the longest pause between its answers to pings."""
    command = ["ip", "netns", "exec", caller, "ping", "-nD", "-i", "0.005", "-w", "120", guest.v4]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, pipesize=1 << 20) as ping:
        try:
            old, tap = guest.tap, guest.new_tap(to)
            guest.attach(to, "blue", tap, "--takeover")
            time.sleep(SETTLE_S)  # stands for the transfer of memory
            guest.resume(to, tap)
            time.sleep(2)  # polling for the endpoint would keep the daemon busy
            guest.wait_on(to)
            guest.delete_tap(old)
        finally:
            ping.terminate()
        times = [float(each) for each in re.findall(r"(?m)^\[([\d.]+)\] 64 bytes", ping.communicate()[0])]
    return max(later - earlier for earlier, later in pairwise(times))


def main() -> None:
    """Fill the first host, and measure at each size."""
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as made, ExitStack() as stack:
        lab = Lab.up(3, Path(made) / "lab")
        stack.callback(lab.down)
        full, other, third = lab.hosts
        full.json("network", "create", "blue")
        for host in lab.hosts:
            host.wait_network("blue")
        caller = lab.container("caller")
        third.json("attach", "blue", "--netns", caller)
        guest = Guest(lab, stack).start(other, "blue")
        idle = lab.container("idle")
        wires.set_sysctls(idle, {"ipv6/conf/default/disable_ipv6": "1"})
        attached = 0
        smallest = 0.0
        for size in SIZES:
            for number in range(attached, size - ROUNDS):
                attach(full, idle, number)
            time.sleep(2)
            costs = [attach_cost_ms(full, idle, number) for number in range(size - ROUNDS, size)]
            attached = size
            smallest = smallest or statistics.median(costs)
            show(
                f"attach at {size} guests, CPU",
                costs,
                "ms",
                f"{statistics.median(costs) / smallest:.2f} times",
            )
            silences = []
            for _ in range(ROUNDS):
                silences.append(silence_s(caller, guest, full))
                guest.migrate(other)
            show(f"migration to {size} guests, silence", silences, "s")
            before = cpu_us([full])
            time.sleep(30)
            print(f"idle with {size} guests: {(cpu_us([full]) - before) / 300_000:.2f} % of a core")


if __name__ == "__main__":
    with signals_raised():
        main()
