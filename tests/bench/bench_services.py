"""The cost of services, and how fast they follow their backends. Prints; asserts nothing.

python tests/bench/bench_services.py [packets] [scale] [published] [firewall] [updates] [reaction] [endings]

  packets    CPU time of a round trip through a service, and beside one, against hosts without services
  scale      CPU time of a packet, a connection and a change among 10,000 services, against 10
  published  requests per second and CPU time through a published port, against HAProxy in TCP mode on that host
  firewall   CPU time of a published port whose connections the host's firewall judges, against one that skips it
  updates    requests lost in a rolling update of 10 backends, and while all daemons restart
  reaction   time until no new connection on 16 hosts goes to a drained, sick or hung backend, or to a dead host
  endings    time until each host knows that a container has ended or a path is cut, and connections lost after that

In ``published``, each figure is the median of five rounds. HAProxy has one thread and writes no log. It
reaches its backend through a meshd overlay, so both sides pay for that network. The client, the backend and
both hosts share the cores, so all their work counts on both sides. For the figure of the called host alone,
that host gets a core of its own, which leaves out the extra work on the backend's host. With a single
connection, HAProxy has to wake up for every message, which explains part of that result. The single DNAT rule
masquerades. The largest cost of a published request is that the backend's host routes and tracks both
directions, so that replies return through the called host.

In ``firewall``, both hosts have the same firewall. One got it after its daemon had stopped, and so has no gate.

The manual has five rounds of ``endings``. That part does not count a connection that starts before the host
has updated its kernel: it can still choose the lost backend, and its second SYN goes to another one.
"""

import argparse
import itertools
import os
import re
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchlib import Unix, cpu_us, show
from pairs import netfilter_modes, use_ordinary_path

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.namespaces.process import signals_raised

sys.path.append(str(Path(__file__).parents[2]))
from tests.support.sockets import Server, ask, socket_in

TRIPS_PORT = "7777"  # trips.c
WAIT_S = 120.0
POLL_S = 0.01
CONNECT_S = 0.5  # shorter than the wait for a second SYN, which may go to another backend
RETRIED_S = 3.5  # long enough for the third SYN
PLAIN_NAT = """\
table ip plain {{
    chain pre {{ type nat hook prerouting priority dstnat; tcp dport {port} dnat to {backend}:8000; }}
    chain post {{ type nat hook postrouting priority srcnat; ip daddr {backend} masquerade; }}
}}
"""
INPUT_RULES = """
table inet host {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established,related accept
        iif lo accept
        tcp dport { 22, 8080, 8081 } accept
    }
}"""
HANG = "table ip hang { chain input { type filter hook input priority 0; tcp dport 8000 drop; }; }"
CUT = """\
table bridge cut {{
    chain forward {{
        type filter hook forward priority 0; iifname {{ p1, p3 }} oifname {{ p1, p3 }} {packets} drop
    }}
}}
"""
HAPROXY = """\
global
    nbthread 1
defaults
    mode {mode}
    timeout connect 5s
    timeout client 30s
    timeout server 30s
listen only
    bind :{port}
    {action}
"""


class End(NamedTuple):
    """An endpoint."""

    ns: str
    name: str
    ip: str
    id: str


class Site:
    """A lab with the overlay network blue."""

    def __init__(self, stack, hosts):
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="meshd-bench-")))
        self.lab = Lab.up(hosts, self.folder / "lab")
        stack.callback(self.lab.down)
        use_ordinary_path(self.lab)
        self.hosts, self._stack, self._numbers = self.lab.hosts, stack, itertools.count(1)
        self.network("blue", "--subnet", "10.80.0.0/16")

    def network(self, name, *flags):
        self.hosts[0].json("network", "create", name, *flags)
        for host in self.hosts:
            host.wait_network(name)

    def attach(self, host, app="", network="blue"):
        name = f"e{next(self._numbers)}"
        ns, label = self.lab.container(name), ("--label", f"app={app}") if app else ()
        found = host.json("attach", network, "--netns", ns, "--name", name, *label)
        return End(ns, name, found["ips"][0].partition("/")[0], found["id"])

    def serve(self, end):
        return self._stack.enter_context(closing(Server(end.ns, end.name)))

    def create(self, name, app, *ports, **settings):
        """Create a service, and return its address."""
        body = {"network": "blue", "name": name, "selector": [f"app={app}"], "ports": ports, **settings}
        return call(self.hosts[0], "POST", "/v1/services", body)["ips"][0]

    def wait_ready(self, name, count):
        """Wait until all hosts have programmed this many ready backends of a service."""

        def ready(host):
            found = [each for each in host.get("services") if each["name"] == name]
            return [one["state"] for each in found for one in each["backends"]].count("ready") == count

        for host in self.hosts:
            wait_for(f"{count} ready backends on {host.name}", WAIT_S, lambda host=host: ready(host))
        for host in self.hosts:
            host.wait_in_sync()


def call(host, method, target, body=None):
    with closing(Unix(host.socket)) as api:
        return api.call(method, target, body)


def print_ratio(what, values, baseline, unit, target):
    """Print the medians of two series that took turns, and the quartiles of their ratios."""
    low, middle, high = statistics.quantiles([a / b for a, b in zip(values, baseline, strict=True)], n=4)
    print(
        f"{what:<58} {statistics.median(values):9.1f} against {statistics.median(baseline):9.1f} {unit:<6}"
        f" ratio {middle:.3f} ({low:.3f} to {high:.3f})  target: {target}",
        flush=True,
    )


def trips_program(folder):
    program = folder / "trips"
    if not program.exists():
        subprocess.run(["cc", "-O2", "-o", program, Path(__file__).with_name("trips.c")], check=True)
    return program


def round_trips(folder, pairs):
    """Return each pair's CPU microseconds per TCP round trip. A pair is (client, server, called address)."""
    texts = [f"{client.ns},{server.ns},{server.ip},{called}" for client, server, called in pairs]
    command = [trips_program(folder), "rr", "300", "101", *texts]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    return [[int(ns) / 1000 for ns in line.split()] for line in done.stdout.splitlines()]


def packets(stack, _):
    bare, site = Site(stack, 2), Site(stack, 2)
    plain, beside = ([each.attach(host) for host in each.hosts] for each in (bare, site))
    client, backend = site.attach(site.hosts[0]), site.attach(site.hosts[1], "web")
    address = site.create("web", "web", TRIPS_PORT)
    site.wait_ready("web", 1)
    pairs = [(*plain, plain[1].ip), (client, backend, address), (*beside, beside[1].ip)]
    for mode in netfilter_modes(bare.lab, site.lab):
        direct, through, uninvolved = round_trips(site.folder, pairs)
        print_ratio(f"round trip through a service, br_netfilter {mode}", through, direct, "us", 1.5)
        print_ratio(f"round trip without a service, br_netfilter {mode}", uninvolved, direct, "us", 1.03)
    site.create("open", "web", "80", published=["8080:80"])
    site.wait_ready("open", 1)
    for mode in netfilter_modes(bare.lab, site.lab):
        direct, uninvolved = round_trips(site.folder, pairs[::2])
        print_ratio(
            f"the same while a port is published, br_netfilter {mode}", uninvolved, direct, "us", 1.03
        )


def scale(stack, options):
    sites, pairs = [Site(stack, 2), Site(stack, 2)], []
    for site, count in zip(sites, (10, options.services), strict=True):
        client, backend = site.attach(site.hosts[0]), site.attach(site.hosts[1], "web")
        site.attach(site.hosts[1], "other")
        site.serve(backend)
        for number in range(count - 1):
            site.create(f"other{number}", "other", "80")
        pairs.append((client, backend, site.create("web", "web", TRIPS_PORT, "8000")))
        site.wait_ready("web", 1)
    among = f"among {options.services} services"
    for mode in netfilter_modes(*(site.lab for site in sites)):
        few, many = round_trips(sites[0].folder, pairs)
        print_ratio(f"round trip {among}, br_netfilter {mode}", many, few, "us", 1.2)

    def connection(_, pair):
        begun = time.thread_time()
        ask(pair[0].ns, pair[2], 8000)
        return (time.thread_time() - begun) * 1e6

    def drain(site, pair):
        begun = cpu_us(site.hosts)
        for verb in ("drain", "undrain"):
            call(site.hosts[1], "POST", f"/v1/endpoints/{verb}/{pair[1].id}", {})
        return (cpu_us(site.hosts) - begun) / 2

    def create(site, _):
        begun = cpu_us(site.hosts)
        site.create("brief", "web", "80")
        call(site.hosts[0], "DELETE", "/v1/services/brief")
        return (cpu_us(site.hosts) - begun) / 2

    for what, measure in (
        ("new connection", connection),
        ("backend drained", drain),
        ("service added", create),
    ):
        rounds = [[measure(*each) for each in zip(sites, pairs, strict=True)] for _ in range(201)]
        few, many = zip(*rounds, strict=True)
        print_ratio(f"{what} {among}", many, few, "us", 1.2)


@contextmanager
def haproxy(ns, path, **settings):
    path.write_text(HAPROXY.format(**settings))
    with subprocess.Popen(["ip", "netns", "exec", ns, "haproxy", "-db", "-q", "-f", path]) as process:
        try:
            wait_for("HAProxy", WAIT_S, lambda: listens(ns, settings["port"]))
            yield process
        finally:
            process.kill()


def listens(ns, port):
    return bool(wires.ip("netns", "exec", ns, "ss", "-Hltn", f"sport = :{port}").strip())


def used_s(servers):
    """Return the CPU seconds of the servers, and of the programs that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return children.ru_utime + children.ru_stime + cpu_us(servers) / 1e6


def run_wrk(ns, url, flags):
    """Return the number of requests, and their rate."""
    command = ["ip", "netns", "exec", ns, "wrk", "-t1", "-c32", *flags, url]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    if "errors" in output or "Non-2xx" in output:
        print(output)
    return int(re.search(r"(\d+) requests in", output)[1]), float(
        re.search(r"Requests/sec:\s+(\S+)", output)[1]
    )


def request_rates(ns, url, flags, servers):
    """Return the requests per second of wall time, and per second of CPU time of wrk and the servers."""
    begun = used_s(servers)
    requests, rate = run_wrk(ns, url, ("-d1s", *flags))
    return rate, requests / (used_s(servers) - begun)


@contextmanager
def own_cpu(site, proxy, others):
    """Give the first host a CPU of its own, as on a real machine. Yields that CPU's number.

    A veth hands each packet to its receiver on the sender's CPU, unless receive packet steering names another.
    """
    allowed = os.sched_getaffinity(0)
    rest, cpu = sorted(allowed)[:2]

    def place(host_cpus, other_cpus, host_mask, lan_mask):
        os.sched_setaffinity(proxy.pid, host_cpus)
        for pid in (0, *(each.pid for each in others)):
            os.sched_setaffinity(pid, other_cpus)
        for ns, device, mask in ((site.hosts[0].ns, "eth0", host_mask), (site.lab.lan, "p1", lan_mask)):
            script = (
                f"for queue in /sys/class/net/{device}/queues/rx-*; do echo {mask:x} > $queue/rps_cpus; done"
            )
            wires.ip("netns", "exec", ns, "sh", "-ec", script)

    place({cpu}, {rest}, 1 << cpu, 1 << rest)
    try:
        yield cpu
    finally:
        place(allowed, allowed, 0, 0)


def requests_per_busy_second(cpu, ns, url):
    """Return the requests on open connections for each second in which that CPU was busy."""

    def busy_s():
        line = next(
            line for line in Path("/proc/stat").read_text().splitlines() if line.startswith(f"cpu{cpu} ")
        )
        idle, waiting, _, _, stolen = map(int, line.split()[4:9])
        return time.monotonic() - (idle + waiting + stolen) / os.sysconf("SC_CLK_TCK")

    begun = busy_s()
    return run_wrk(ns, url, ("-d2s",))[0] / (busy_s() - begun)


def trip_rate(program, way, proxy):
    """Return the round trips of one connection per second of CPU time of trips.c and the proxy.

    All run on one CPU, which spares the proxy the cost of waking another.
    """
    cpu, count = min(os.sched_getaffinity(0)), 1000
    os.sched_setaffinity(proxy.pid, {cpu})
    command, begun = ["taskset", "-c", str(cpu), program, "rr", str(count), "1", way], used_s([proxy])
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return 2 * count / (used_s([proxy]) - begun)  # trips.c adds a round to warm up


def published(stack, options):
    if not (shutil.which("haproxy") and shutil.which("wrk")):
        print("published: needs haproxy and wrk")
        return
    site = Site(stack, 2)
    site.network("proxied", "--host-access")
    site.attach(site.hosts[0], network="proxied")  # gives the host its own address there, for HAProxy
    # Otherwise closed connections use up wrk's and HAProxy's source ports.
    for ns in (site.lab.lan, site.hosts[0].ns):
        wires.set_sysctls(ns, {"ipv4/tcp_max_tw_buckets": "1000"})
    for number, where in ((1, "another host"), (0, "the called host")):
        print(f"The backend is on {where}:")
        compare_with_haproxy(stack, site, number, options.rounds)


def compare_with_haproxy(stack, site, number, rounds):
    """Publish a backend of the host ``number``, put HAProxy before an equal one, and call the first host."""
    entry, lan, app = site.hosts[0], site.lab.lan, f"web{number}"
    ours, theirs = site.attach(site.hosts[number], app), site.attach(site.hosts[number], network="proxied")
    our_http, their_http, our_trips, their_trips = range(8080 + 4 * number, 8084 + 4 * number)

    def start(ns, mode, port, action):
        path = site.folder / f"{ns}-{port}"
        return stack.enter_context(haproxy(ns, path, mode=mode, port=port, action=action))

    servers = [start(end.ns, "http", 8000, "http-request return status 200") for end in (ours, theirs)]
    http_proxy = start(entry.ns, "tcp", their_http, f"server web {theirs.ip}:8000")
    proxy = start(entry.ns, "tcp", their_trips, f"server web {theirs.ip}:{TRIPS_PORT}")
    site.create(app, app, "80:8000", TRIPS_PORT, published=[f"{our_http}:80", f"{our_trips}:{TRIPS_PORT}"])
    site.wait_ready(app, 1)
    urls = [(lan, f"http://{entry.address}:{port}/") for port in (our_http, their_http)]
    if remote := site.hosts[number] is not entry:
        # The least that a balancer can do is one DNAT rule, which hides the client's address. It needs a backend
        # of its own, or its connections would collide with HAProxy's closed ones.
        plain = site.attach(site.hosts[number], network="proxied")
        servers.append(start(plain.ns, "http", 8000, "http-request return status 200"))
        wires.ip("netns", "exec", entry.ns, "nft", PLAIN_NAT.format(port=8079, backend=plain.ip))
        urls.append((lan, f"http://{entry.address}:8079/"))
    program, target = trips_program(site.folder), "at least 1.5"
    ways = [
        f"{lan},{end.ns},{end.ip},{entry.address},{port}"
        for end, port in ((ours, our_trips), (theirs, their_trips))
    ]
    for mode in netfilter_modes(site.lab):
        for what, flags in (("open connections", ()), ("a connection each", ("-H", "Connection: close"))):
            rates = [
                [request_rates(*url, flags, [*servers, http_proxy]) for url in urls] for _ in range(rounds)
            ]
            for at, unit in enumerate(("/s", "/CPU s")):
                mine, proxied, *limit = zip(*([rate[at] for rate in each] for each in rates), strict=True)
                print_ratio(f"requests, {what}, br_netfilter {mode}", mine, proxied, unit, target)
                for each in limit:
                    print_ratio("  the limit: a single DNAT rule", each, proxied, unit, "none")
        if remote and len(os.sched_getaffinity(0)) > 1:
            with own_cpu(site, http_proxy, servers) as cpu:
                rates = [[requests_per_busy_second(cpu, *url) for url in urls[:2]] for _ in range(rounds)]
            what = f"requests by the called host's own CPU, br_netfilter {mode}"
            print_ratio(what, *zip(*rates, strict=True), "/CPU s", target)
        rates = [[trip_rate(program, way, proxy) for way in ways] for _ in range(rounds)]
        mine, proxied = zip(*rates, strict=True)
        print_ratio(f"round trips of a minimal client, br_netfilter {mode}", mine, proxied, "/CPU s", target)


@contextmanager
def load(what, ways):
    """Make requests on new connections from one thread for each (namespace, address, port)."""
    stop, counts = threading.Event(), [Counter() for _ in ways]

    def run(way, count):
        while not stop.wait(0.002):
            answer = ask(*way, seconds=2)
            count[answer if isinstance(answer, str) else "answered"] += 1

    threads = [threading.Thread(target=run, args=each) for each in zip(ways, counts, strict=True)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    total = sum(counts, Counter())
    lost = total.total() - total["answered"]
    print(f"{what:<58} {lost} of {total.total()} requests lost {dict(total)}  target: 0", flush=True)


def firewall(stack, _):
    ways = {"a container's port": [], "a service's port": []}
    for is_judged in (True, False):
        site = Site(stack, 1)
        (host,) = site.hosts
        if is_judged:
            host.run("nft", INPUT_RULES).check_returncode()
        server = site.lab.container("server")
        found = host.json("attach", "blue", "--netns", server, "--publish", f"8080:{TRIPS_PORT}")
        backend = site.attach(host, "web")
        site.create("web", "web", TRIPS_PORT, published=[f"8081:{TRIPS_PORT}"])
        site.wait_ready("web", 1)
        host.stop()
        if not is_judged:
            host.run("nft", INPUT_RULES).check_returncode()
        servers = ((server, found["ips"][0].partition("/")[0], 8080), (backend.ns, backend.ip, 8081))
        for pairs, (ns, ip, port) in zip(ways.values(), servers, strict=True):
            pairs.append(f"{site.lab.lan},{ns},{ip},{wires.address(1)},{port}")
    for kind, what, target in (("rr", "round trip", 1.0), ("crr", "new connection", 1.15)):
        for way, pairs in ways.items():
            command = [trips_program(site.folder), kind, "100", "101", *pairs]
            lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
            judged, skipping = ([int(ns) / 1000 for ns in line.split()] for line in lines)
            print_ratio(f"{what} to {way}", judged, skipping, "us", target)


def updates(stack, _):
    site = Site(stack, 3)
    hosts = [site.hosts[number % 3] for number in range(10)]
    backends = [(end := site.attach(host, "web"), site.serve(end)) for host in hosts]
    address = site.create("web", "web", "80:8000", published=["8080:80"], check="tcp")
    ways = [(site.attach(host).ns, address, 80) for host in site.hosts]
    ways += [(site.lab.lan, host.address, 8080) for host in site.hosts]
    site.wait_ready("web", 10)
    with load("rolling update of 10 backends", ways):
        for host, (old, server) in zip(hosts, backends, strict=True):
            site.serve(site.attach(host, "web"))
            site.wait_ready("web", 11)
            host.json("endpoint", "drain", old.id, "--wait")
            server.close()
            call(host, "DELETE", f"/v1/endpoints/{old.id}")
    with load("all daemons killed and restarted, in turn", ways):
        for host in site.hosts:
            host.kill()
            host.start()
            site.wait_ready("web", 10)


def seconds_until_avoided(clients, address, healthy, fault):
    """Cause a fault, and return when the last connection began that the healthy backend did not answer."""
    begun = time.monotonic()
    thread, last, streak = threading.Thread(target=fault), begun, 0
    thread.start()
    for client in itertools.cycle(clients):
        now = time.monotonic()
        if ask(client.ns, address, 80, seconds=0.1)[0] == healthy.name:
            streak += 1
        else:
            last, streak = now, 0
        if now > begun + WAIT_S or (streak > 20 * len(clients) and not thread.is_alive()):
            break
    thread.join()
    return last - begun


def reaction(stack, options):
    site = Site(stack, options.hosts)
    *others, victim = site.hosts
    clients = [site.attach(host) for host in others]
    healthy, faulty = site.attach(others[0], "web"), site.attach(victim, "web")
    site.serve(healthy)
    server = site.serve(faulty)
    address = site.create("web", "web", "80:8000", check="tcp")
    took = {"drained backend": [], "sick backend": [], "hung backend": [], "dead host": []}

    def measure(what, fault):
        site.wait_ready("web", 2)
        took[what].append(seconds_until_avoided(clients, address, healthy, fault))

    def in_faulty(command):
        wires.ip("netns", "exec", faulty.ns, "nft", command)

    def power_off():
        wires.batch(site.lab.lan, [f"link set p{victim.number} nomaster"])
        victim.kill()

    for _ in range(options.rounds):
        measure("drained backend", lambda: call(victim, "POST", f"/v1/endpoints/drain/{faulty.id}", {}))
        call(victim, "POST", f"/v1/endpoints/undrain/{faulty.id}", {})
        measure("sick backend", server.close)
        server = site.serve(faulty)
        measure("hung backend", lambda: in_faulty(HANG))
        in_faulty("delete table ip hang")
        measure("dead host", power_off)
        wires.batch(site.lab.lan, [f"link set p{victim.number} master {wires.LAN_BRIDGE}"])
        victim.start()
    for (what, values), target in zip(took.items(), (0.1, 2.5, 2.5, 5), strict=True):
        show(f"{options.hosts} hosts avoid a {what}", values, "s", f"target: {target}")


@contextmanager
def attempts(ways):
    """Keep opening connections without waiting for them. Yields a list of (host, start time, outcome).

    ``ways`` holds (host that chooses the backend, namespace, address, port).
    """
    stop, pending, retrying, results = threading.Event(), deque(), deque(), []

    def settle(queue, seconds, outcome):
        while queue and queue[0][1] < time.monotonic() - seconds:
            host, begun, connection = attempt = queue.popleft()
            try:
                connection.getpeername()
            except OSError:
                if queue is pending:
                    retrying.append(attempt)
                    continue
                results.append((host, begun, "lost"))
            else:
                results.append((host, begun, outcome))
            connection.close()

    def run():
        while not stop.is_set() or pending or retrying:
            for host, ns, ip, port in () if stop.is_set() else ways:
                connection = socket_in(ns, ip)
                connection.setblocking(False)
                pending.append((host, time.monotonic(), connection))
                connection.connect_ex((ip, port))
            settle(pending, CONNECT_S, "connected")
            settle(retrying, RETRIED_S, "retried")
            time.sleep(POLL_S)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield results
    finally:
        stop.set()
        thread.join()


def times_known(hosts, backend):
    """Return when each host was first seen to report that a backend is not ready."""
    known, deadline = {}, time.monotonic() + WAIT_S
    while len(known) < len(hosts):
        if time.monotonic() > deadline:
            raise TimeoutError(backend)
        for host in {*hosts} - known.keys():
            listed = call(host, "GET", "/v1/services/web")["backends"]
            if not any(each["id"] == backend.id and each["state"] == "ready" for each in listed):
                known[host] = time.monotonic()
        time.sleep(POLL_S)
    return known


def endings(stack, options):
    """The service has no health check, so only the container's device and the path probes can tell."""
    site = Site(stack, 3)
    first, second, victim = site.hosts
    site.serve(site.attach(second, "web"))
    address = site.create("web", "web", "80:8000", published=["8080:80"])
    ways = [(host, site.attach(host).ns, address, 80) for host in site.hosts]
    ways += [(host, site.lab.lan, host.address, 8080) for host in site.hosts]
    took, after = {}, {}

    def measure(what, hosts, backend, fault):
        site.wait_ready("web", 2)
        with attempts([way for way in ways if way[0] in hosts]) as results:
            begun = time.monotonic()
            fault()
            known = times_known(hosts, backend)
            time.sleep(1)
        for host, when in known.items():
            took.setdefault(f"{what}, known {'there' if host is victim else 'elsewhere'}", []).append(
                when - begun
            )
        lost = [when - begun for _, when, outcome in results if outcome != "connected"]
        took.setdefault(f"{what}, last first SYN lost", []).append(max(lost, default=0))
        later = (outcome for host, when, outcome in results if when > known[host])
        after.setdefault(what, Counter()).update(later)

    def end_container(backend, server):
        server.close()
        wires.ip("netns", "delete", backend.ns)

    def in_lan(command):
        wires.ip("netns", "exec", site.lab.lan, "nft", command)

    for _ in range(options.rounds):
        backend = site.attach(victim, "web")
        measure("container ended", site.hosts, backend, partial(end_container, backend, site.serve(backend)))
        call(victim, "DELETE", f"/v1/endpoints/{backend.id}")
    site.serve(backend := site.attach(victim, "web"))
    for _ in range(options.rounds):
        for what, packets in (("VXLAN blocked", "udp dport 4789"), ("link cut", "")):
            measure(what, [first], backend, partial(in_lan, CUT.format(packets=packets)))
            in_lan("delete table bridge cut")
    for what, values in took.items():
        show(what, values, "s", "target: 1" if what.startswith("container") else "")
    for what, count in after.items():
        outcomes = f"{count['lost']} of {count.total()}; {count['retried']} needed another SYN"
        print(f"{what + ', lost once it was known':<50} {outcomes}  target: 0")


PARTS = {part.__name__: part for part in (packets, scale, published, firewall, updates, reaction, endings)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument("--services", type=int, default=10_000)
    parser.add_argument("--hosts", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if unknown := set(options.parts) - PARTS.keys():
        parser.error(f"no such part: {min(unknown)}")
    for name in options.parts or PARTS:
        with ExitStack() as stack:
            PARTS[name](stack, options)


if __name__ == "__main__":
    with signals_raised():
        main()
