"""For how long a service's LAN addresses are not served when their holder loses power, is drained, or when
`apply` gives them to another service. A client with a warm neighbour cache connects all the time.

    bench_lanaddress.py [ROUNDS [HOSTS]]

The client connects every 10 ms, and each host has a backend. The manual has ten rounds.
"""

import random
import sys
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

from benchlib import show

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from tests.support.lab_lanaddress import ADDRESSES, cut_off, serves, wait_for_holder, wait_until_served
from tests.support.sockets import Server

PAUSE_S = 0.01
GAPS = defaultdict(list)


@contextmanager
def measured(lab, what):
    """Note each address's longest time between two answers."""
    stop = threading.Event()

    def ask(ip):
        last, longest = time.monotonic(), 0.0
        while not stop.wait(PAUSE_S):
            if serves(lab.lan, ip):
                last, longest = time.monotonic(), max(longest, time.monotonic() - last)
        GAPS[f"{what}, IPv{6 if ':' in ip else 4}"].append(max(longest, time.monotonic() - last))

    wait_until_served(lab.lan)
    threads = [threading.Thread(target=ask, args=(ip,)) for ip in ADDRESSES]
    for thread in threads:
        thread.start()
    try:
        time.sleep(1 + random.random())  # at any moment of the gossip's period
        yield
        wait_until_served(lab.lan)
        time.sleep(1)
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def one_round(lab, name, next_name):
    holder, one = wait_for_holder(lab.hosts, name), lab.hosts[0]
    with measured(lab, "power loss"), ExitStack() as off:
        off.enter_context(cut_off(lab, holder))
        holder.kill()
        wait_for_holder([host for host in lab.hosts if host is not holder], name)
        wires.batch(holder.ns, [f"address flush to {ip}" for ip in ADDRESSES])  # as a boot does
    holder.start()
    for host in lab.hosts:
        host.wait_alive(len(lab.hosts))
    holder = wait_for_holder(lab.hosts, name)
    with measured(lab, "drain"):
        holder.json("drain")
    holder.json("undrain")
    file = one.dir / "cluster.toml"
    file.write_text(one.meshctl("export").stdout.replace(f"service.{name}", f"service.{next_name}"))
    with measured(lab, "apply, to another service"):
        one.json("apply", "-f", str(file), "--prune")


def main(rounds=10, hosts=3):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        lab = Lab.up(hosts, Path(folder) / "lab")
        stack.callback(lab.down)
        lab.hosts[0].json("network", "create", "blue", "--ipv6")
        for host in lab.hosts:
            host.wait_network("blue")
            ns = lab.container(host.name)
            host.json("attach", "blue", "--netns", f"/run/netns/{ns}", "--label", "app=web")
            stack.enter_context(closing(Server(ns, host.name)))
        flags = ["--select=app=web", "--port=80:8000", "--publish=8080:80"]
        lab.hosts[0].json(
            "service", "create", "blue", "web0", *flags, *(f"--lan-address={ip}" for ip in ADDRESSES)
        )
        for number in range(rounds):
            one_round(lab, f"web{number}", f"web{number + 1}")
    for what, gaps in sorted(GAPS.items()):
        show(what, gaps, "s")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
