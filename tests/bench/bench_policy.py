"""What network policy costs, how fast a removed rule takes effect, and whether a new container is ever open.

    python tests/bench/bench_policy.py [packets] [tracking] [scale] [removal] [repair] [start] [--hosts 16] [--containers 1000]

Prints each figure beside its target, and asserts only that the measured setup does what it claims.

``tracking`` compares with hosts that lack the policy's tables, and ``packets`` with hosts that have no
isolated endpoints. So the cost of isolation includes the step from the short rules that only track
connections to the full ones. Both give the CPU time of a round trip between two hosts without the daemons'
own time, as the median of 101 rounds. A short connection opens, makes one round trip and closes. The 10,000
rules of ``scale`` select peers by name.
"""

import argparse
import contextlib
import ipaddress
import itertools
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import show
from pairs import netfilter_modes, use_ordinary_path

from meshctl.client import Client
from meshctl.commands.attach import attach_namespace, remove_endpoint
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces.netns import call_in_namespace, open_namespace
from meshctl.namespaces.process import signals_raised
from meshd.system.kernel.namespace import Namespace
from tests.support.policy import Model, port
from tests.support.sockets import socket_in

TRIP_PORT = 7777  # as in trips.c
ALLOWED, FORBIDDEN = 7000, 7001
# For each kind of trips.c: its title, and the trips in a round.
TRAFFIC = {"rr": ("TCP", 300), "udp": ("UDP", 300), "crr": ("short TCP connection", 30)}
SIZES = (10, 10_000)
NETLINK_NETFILTER, NFNLGRP_NFTABLES = 12, 7


@contextlib.contextmanager
def cluster(folder, hosts):
    """Yield a lab with the network "blue"."""
    lab = Lab.up(hosts, Path(tempfile.mkdtemp(dir=folder)) / "lab")
    try:
        use_ordinary_path(lab)
        lab.hosts[0].json("network", "create", "blue", "--subnet", "10.77.0.0/16")
        for host in lab.hosts:
            host.wait_network("blue")
        yield lab
    finally:
        lab.down()


def client_of(host):
    return Client(str(host.socket))


def attach(host, ns, app, **more):
    """Attach a namespace with the label app=APP. Return the endpoint's id and address."""
    with open_namespace(f"/run/netns/{ns}") as namespace:
        made = attach_namespace(client_of(host), namespace, "blue", {"labels": {"app": app}, **more})
    return made["id"], made["ips"][0].partition("/")[0]


def isolate(lab, select, **directions):
    client_of(lab.hosts[0]).post(
        "policy", "isolations", body={"network": "blue", "select": select, **directions}
    )


def allow(lab, source, destination, *ports):
    """Add a rule, and return its id."""
    body = {"network": "blue", "from": source, "to": destination, "ports": ports}
    return client_of(lab.hosts[0]).post("policy", "rules", body=body)[1]["entries"][0]["id"]


def call_in(ns, function):
    with open_namespace(f"/run/netns/{ns}") as namespace:
        return call_in_namespace(namespace.fd, namespace.path, function)


def compare_trips(folder, title, baseline, others):
    """Print the CPU time of a 64-byte round trip for each of ``others``, a mapping name -> (pair, target)."""
    program = folder / "trips"
    if not program.exists():
        subprocess.run(["cc", "-O2", "-o", program, Path(__file__).with_name("trips.c")], check=True)
    pairs = [",".join(pair) for pair in (baseline, *(pair for pair, _ in others.values()))]
    for kind, (traffic, count) in TRAFFIC.items():
        output = subprocess.run(
            [program, kind, str(count), "101", *pairs], capture_output=True, text=True, check=True
        )
        base, *rest = ([int(ns) for ns in line.split()] for line in output.stdout.splitlines())
        print(f"{title}, {traffic}: {statistics.median(base) / 1000:.1f} us")
        for (name, (_, target)), times in zip(others.items(), rest, strict=True):
            low, middle, high = statistics.quantiles((a / b for a, b in zip(times, base, strict=True)), n=4)
            print(
                f"    {name:<42} {middle:.3f}  (quartiles {low:.3f} to {high:.3f})  target {target}",
                flush=True,
            )


def packets(folder, _options):
    """Round trips between two hosts that have isolated endpoints, against two hosts that have none."""
    with cluster(folder, 4) as lab:

        def pair(hosts, *apps):
            names = [lab.container(f"{app}{host.number}") for host, app in zip(hosts, apps, strict=True)]
            addresses = [attach(*each)[1] for each in zip(hosts, names, apps, strict=True)]
            return *names, addresses[1]

        isolate(lab, "app=db")
        for source, destination in (("app=web", "app=db"), ("app=front", "app=back")):
            allow(lab, source, destination, str(TRIP_PORT), f"{TRIP_PORT}/udp")
        for app in ("front", "back"):
            isolate(lab, f"app={app}", ingress=True, egress=True)
        baseline = pair(lab.hosts[2:], "open", "open")
        others = {
            "to an isolated endpoint": (pair(lab.hosts[:2], "web", "db"), 1.25),
            "not isolated, beside isolated endpoints": (pair(lab.hosts[:2], "open", "open"), 1.05),
            "both ends isolated in both directions": (pair(lab.hosts[:2], "front", "back"), "none"),
        }
        watched = [host.run("nft", "list set bridge meshd_policy m_watched").stdout for host in lab.hosts]
        assert ["elements" in each for each in watched] == [True] * 2 + [False] * 2
        for mode in netfilter_modes(lab):
            compare_trips(folder, f"hosts without policy, br_netfilter {mode}", baseline, others)


def tracking(folder, _options):
    """Round trips between two hosts without any policy, against two that also lack its tables."""
    with cluster(folder, 4) as lab:
        names = [lab.container(f"open{host.number}") for host in lab.hosts]
        addresses = [attach(host, ns, "open")[1] for host, ns in zip(lab.hosts, names, strict=True)]
        for host in lab.hosts:
            host.wait_in_sync()
        # The other two daemons keep running, because the kernel copies packets only to a listener.
        for host in lab.hosts[2:]:
            host.stop()  # it would restore the tables
            deletion = "delete table bridge meshd_policy"
            assert host.run("nft", deletion).returncode == 0
        tracked = {"with connection tracking": ((*names[:2], addresses[1]), "1.04 for TCP")}
        for mode in netfilter_modes(lab):
            title = f"without the tables, br_netfilter {mode}"
            compare_trips(folder, title, (*names[2:], addresses[3]), tracked)


class Crowd(Model):
    """A bridge with a client, an isolated and an open server, and ``size`` remote peers that each have a rule."""

    def __init__(self, lab, stack, size):
        super().__init__()
        host, *containers = (lab.container(f"{role}{size}") for role in ("host", "client", "server", "open"))
        self.pair, self.open_pair = (*containers[:2], "10.7.0.3"), (*containers[::2], "10.7.0.4")
        wires.batch(host, ["link add mo0 up type bridge"])
        for number, ns in zip((2, 3, 4), containers, strict=True):
            wires.batch(host, [f"link add {port(number)} up master mo0 type veth peer name eth0 netns {ns}"])
            wires.batch(ns, ["link set eth0 up", f"address add 10.7.0.{number}/16 dev eth0"])
        self.endpoint(2, "app=web")
        self.endpoint(3, "app=db")
        self.endpoint(4)
        self.isolate("app=db")
        self.allow("app=web", "app=db", f"{TRIP_PORT}/tcp", f"{TRIP_PORT}/udp")
        for number in range(10, 10 + size):
            self.endpoint(number, local=False)
            self.allow(f"c{number}", "app=db", f"{number}/tcp")
        kernel = stack.enter_context(call_in(host, Namespace))
        self.in_kernel = kernel.tables_of(self.tables)
        call_in(host, self.write)  # opens the netlink socket in that namespace, where it stays

    def write(self):
        changes = self.tables.take_changes()
        assert changes
        self.in_kernel.change(changes)

    def change_rule(self):
        rule = self.allow("c2", "app=db", "9/tcp")
        self.write()
        self.remove(rule)
        self.write()

    def change_peer(self):
        self.endpoint(9, "app=web", local=False)
        self.write()
        self.remove_endpoint(9)
        self.write()


def scale(folder, _options):
    """A packet and a change among 10,000 rules and peers, against 10. The daemon's code runs in this process."""
    with cluster(folder, 1) as lab, contextlib.ExitStack() as stack:
        few, many = (Crowd(lab, stack, size) for size in SIZES)
        compare_trips(folder, "a packet among 10", few.pair, {"among 10,000": (many.pair, 1.2)})
        compare_trips(
            folder, "not isolated, among 10", few.open_pair, {"among 10,000": (many.open_pair, 1.2)}
        )
        for what, change in (("rule", Crowd.change_rule), ("peer", Crowd.change_peer)):
            times = {few: [], many: []}
            for _ in range(200):
                for crowd, some in times.items():
                    began = time.thread_time()
                    change(crowd)
                    some.append((time.thread_time() - began) * 1e6 / 2)
            small, large = map(statistics.median, times.values())
            print(
                f"CPU time to add or remove a {what}: {small:.0f} us among 10, {large:.0f} us among 10,000: ",
                end="",
            )
            print(f"{large / small:.2f}  target 1.2")


def nftables_events():
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    sock.bind((0, 1 << (NFNLGRP_NFTABLES - 1)))
    return sock


def udp_socket(stack, ns, number=0):
    sock = stack.enter_context(socket_in(ns, "0.0.0.0", "udp"))
    sock.bind(("0.0.0.0", number))
    sock.setblocking(False)
    return sock


def drain(sock):
    """Read all waiting datagrams, and return their number."""
    for count in range(1_000_000):
        try:
            sock.recv(1 << 16)
        except BlockingIOError:
            return count
    raise RuntimeError("the socket never runs empty")


def removal(folder, options):
    """The time from the request that removes a rule until the last host's kernel has committed the change."""
    with cluster(folder, options.hosts) as lab, contextlib.ExitStack() as stack:
        isolate(lab, "app=db")
        web, servers = lab.container("web"), {}
        attach(lab.hosts[0], web, "web")
        caller = udp_socket(stack, web)
        for host in lab.hosts:
            ns = lab.container(f"db{host.number}")
            servers[attach(host, ns, "db")[1]] = udp_socket(stack, ns, ALLOWED)
        events = [stack.enter_context(call_in(host.ns, nftables_events)) for host in lab.hosts]
        pool, committed, confirmed = stack.enter_context(ThreadPoolExecutor(1)), [], []

        def reached():
            for address in servers:
                caller.sendto(b"?", (address, ALLOWED))
            time.sleep(0.2)
            return sum(map(drain, servers.values()))

        for _ in range(20):
            rule = allow(lab, "app=web", "app=db", f"{ALLOWED}/udp")
            assert reached() == len(servers)
            for sock in events:
                sock.setblocking(False)
                drain(sock)
            waiting, began = set(events), time.perf_counter()
            answer = pool.submit(client_of(lab.hosts[0]).delete, "policy", "entries", rule)
            while waiting:
                ready = select.select(waiting, [], [], 30)[0]
                assert ready, "a host did not remove the rule"
                waiting.difference_update(ready)
            committed.append(1000 * (time.perf_counter() - began))
            answer.result()
            confirmed.append(1000 * (time.perf_counter() - began))
            assert reached() == 0
        show(f"a removed rule is in force on {options.hosts} hosts", committed, "ms", "target 100")
        show("... and all have confirmed it", confirmed, "ms")


def repair(folder, _options):
    """How long an isolated endpoint is cut off after `nft flush ruleset`, as a stream of allowed datagrams shows."""
    with cluster(folder, 1) as lab, contextlib.ExitStack() as stack:
        (host,), web, db, gaps = lab.hosts, lab.container("web"), lab.container("db"), []
        isolate(lab, "app=db")
        allow(lab, "app=web", "app=db", f"{ALLOWED}/udp")
        attach(host, web, "web")
        address = attach(host, db, "db")[1]
        caller, server = udp_socket(stack, web), udp_socket(stack, db, ALLOWED)
        for _ in range(10):
            arrivals, end = [time.perf_counter()], time.perf_counter() + 2
            with subprocess.Popen(host.argv("nft", "flush", "ruleset")):
                while time.perf_counter() < end:
                    caller.sendto(b"?", (address, ALLOWED))
                    time.sleep(0.001)
                    if drain(server):
                        arrivals.append(time.perf_counter())
            assert arrivals[-1] > end - 0.2, "the table was not restored"
            gaps.append(1000 * max(later - earlier for earlier, later in itertools.pairwise(arrivals)))
        show("cut off after nft flush ruleset", gaps, "ms")


def start(folder, options):
    """Containers that send, and are sent to, from before their attach until after their detach."""
    with cluster(folder, 2) as lab, contextlib.ExitStack() as stack:
        isolate(lab, "app=new", ingress=True, egress=True)
        allow(lab, "app=new", "app=old", f"{ALLOWED}/udp")
        allow(lab, "app=old", "app=new", f"{ALLOWED}/udp")
        olds = {}
        for host in lab.hosts:
            ns = lab.container(f"old{host.number}")
            olds[attach(host, ns, "old")[1]] = {n: udp_socket(stack, ns, n) for n in (0, ALLOWED, FORBIDDEN)}
        received, silent = dict.fromkeys((ALLOWED, FORBIDDEN), 0), 0
        for number in range(options.containers):
            before = received[ALLOWED]
            live_briefly(lab, olds, number, received)
            silent += received[ALLOWED] == before
        print(
            f"{options.containers} containers: {received[FORBIDDEN]} forbidden packets delivered, target 0; ",
            end="",
        )
        print(f"{received[ALLOWED]} allowed ones of the same senders; {silent} containers exchanged none")


def live_briefly(lab, olds, number, received):
    """Attach and detach one container while packets fly, and count them in ``received`` by their port."""
    ns, address, host = (
        lab.container(f"new{number}"),
        str(ipaddress.ip_address("10.77.1.0") + number),
        lab.hosts[0],
    )
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["ip", "netns", "delete", ns], check=True)
        own, stop = {n: udp_socket(stack, ns, n) for n in (0, ALLOWED, FORBIDDEN)}, threading.Event()
        routes = [(own[0], ip) for ip in olds] + [(sockets[0], address) for sockets in olds.values()]

        def count():
            for sockets in (own, *olds.values()):
                for each in received:
                    received[each] += drain(sockets[each])

        def flood():
            while not stop.wait(0.0002):
                for sock, ip in routes:
                    for each in (FORBIDDEN, ALLOWED):
                        with contextlib.suppress(OSError):  # no route before the attach and after the detach
                            sock.sendto(b"!", (ip, each))
                count()

        sender = threading.Thread(target=flood)
        sender.start()
        stack.callback(count)
        stack.callback(sender.join)
        stack.callback(stop.set)
        id_, _ = attach(host, ns, "new", ips=[address])
        time.sleep(0.005)
        remove_endpoint(client_of(host), id_)


def main():
    parts = {part.__name__: part for part in (packets, tracking, scale, removal, repair, start)}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(parts))
    parser.add_argument("--hosts", type=int, default=16)
    parser.add_argument("--containers", type=int, default=1000)
    options = parser.parse_args()
    if unknown := set(options.parts) - parts.keys():
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory(prefix="meshd-bench-") as folder:
        for name in options.parts or parts:
            parts[name](Path(folder), options)


if __name__ == "__main__":
    with signals_raised():  # so that the labs are removed when the run is ended
        main()
