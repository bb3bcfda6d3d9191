"""How full conntrack and the dynamic nftables sets get with 200 outside connections a second.

    python tests/bench/bench_steady.py [--usual-timeouts] [--minutes N]

Two servers, of which one is isolated, each get that load: half through a published port, and half through a service on a third host, in IPv4 and
IPv6. Every connection has a client address of its own. 5 % of the clients never close, 0.5 % vanish while idle, and 0.5 % before the answer.

meshd and conntrack keep their real timeouts. The servers give up within seconds, so the tables stop growing within the run's 13 minutes. With
--usual-timeouts they close idle connections after 75 seconds and retransmit for as long as Linux does by default, and the run takes 30 minutes.

"peak" is measured, with a set's IPv4 and IPv6 entries added up. "steady" adds the connections that a server with the usual timeouts would still hold,
and the expired elements that a set may hold unlisted until its next scan. Conntrack's own count, which includes expired entries, is in a row of its own.
That count can be higher on a real host, because each dump of the table deletes the expired entries.
"""

import argparse
import ipaddress
import math
import re
import resource
import socket
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import cpu_s, resident_mb

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces.process import signals_raised
from meshd.system.kernel.firewall import conntrack, nftelements
from meshd.system.kernel.host import sysctls
from meshd.system.kernel.netlink.frames import split_messages
from meshd.system.kernel.netlink.netlink import NETLINK_NETFILTER, Netlink
from tests.support.sockets import connect, entered, listen

RATE = 200
KINDS = ["sleeps"] * 10 + ["vanishes idle", "vanishes early"] + ["closes"] * 188  # one second's clients
IDLE_S = 75  # nginx's keepalive_timeout
HELD_S = {"sleeps": IDLE_S, "vanishes idle": IDLE_S + 105, "vanishes early": 925}  # with the usual timeouts
CLIENTS = {4: ipaddress.ip_network("100.64.0.0/10"), 6: ipaddress.ip_network("2001:db8:ff::/64")}
# Such an address at the start of a set's key, or after the name of a bridge port.
CLIENT_IN_KEY = re.compile(rb"(?s)(?:m.{15})?(\x64[\x40-\x7f]..|\x20\x01\x0d\xb8\x00\xff.{10})")
CONNTRACK_SIZES = (65_536, 262_144)
SAMPLE_S = 55  # not a divisor of the clean-ups' intervals
TCP_REPAIR = 19  # a socket in this mode closes without a packet


class Server:
    """A container that serves outside clients through its own host and through the host ``entry``."""

    def __init__(self, lab, stack, entry, host, *, isolated, usual):
        self._lan, port = lab.lan, 8080 + host.number
        self._ways = [
            (v, wires.address(h.number, v), p) for v in CLIENTS for h, p in ((host, 80), (entry, port))
        ]
        self._stack, self._idle, self._idle_s = stack, deque(), IDLE_S if usual else 1
        network, ns = f"net{host.number}", lab.container(f"web{host.number}")
        host.json("network", "create", network, "--ipv6")
        host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", "web", "--publish", "80:80")
        host.json("service", "create", network, "web", "--port", "80", "--publish", f"{port}:80")
        if isolated:
            host.json("policy", "allow", network, "--from", "outside", "--to", "*", "--port", "80")
            host.json("policy", "isolate", network)
        if not usual:
            wires.set_sysctls(ns, {"ipv4/tcp_retries2": "5", "ipv4/tcp_orphan_retries": "4"})
        self._listener = stack.enter_context(listen(ns, 80))

    def call(self, number):
        """Play both ends of a connection."""
        kind, (version, *way) = KINDS[number % RATE], self._ways[number // RATE % len(self._ways)]
        client = connect(
            self._lan, *way, source=(str(CLIENTS[version][number + 1]), 49_152 + number % 16_384)
        )
        server = self._listener.accept()[0]
        server.settimeout(client.gettimeout())
        client.sendall(b"?")
        assert server.recv(1) == b"?"
        if kind == "vanishes early":
            vanish(client)
            self._stack.enter_context(server).sendall(b"!")  # it stays open until TCP gives up
            return
        server.sendall(b"!")
        assert client.recv(1) == b"!"
        if kind == "closes":
            for end in (client, server) if number % 2 else (server, client):
                end.close()
            return
        if kind == "vanishes idle":
            vanish(client)
        self._idle.append((time.monotonic() + self._idle_s, client, server))

    def close_idle(self):
        while self._idle and self._idle[0][0] <= time.monotonic():
            _, client, server = self._idle.popleft()
            server.close()
            if client.fileno() >= 0:
                assert client.recv(1) == b""
                vanish(client)


def vanish(client):
    """Acknowledge what has arrived, and never send again."""
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    client.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    client.close()


def send_load(servers, began, seconds, stopped):
    """Call the servers at a fixed rate. Return the most seconds by which a call was late."""
    late_s = 0
    for number in range(seconds * RATE):
        ahead_s = began + number / RATE - time.monotonic()
        late_s = max(late_s, -ahead_s)
        if stopped.wait(ahead_s):
            break
        for server in servers:
            server.call(number)
            server.close_idle()
    return late_s


def dynamic_sets(host):
    """Yield each dynamic set's family, table, name, size, and the interval of its scans."""
    ruleset = host.run("nft", "--terse", "list", "ruleset").stdout
    for family, table, sets in re.findall(r"(?ms)^table (\w+) (\w+) \{(.*?)^\}", ruleset):
        for name, body in re.findall(r"(?ms)^\t(?:set|map) (\w+) \{(.*?)^\t\}", sets):
            if "dynamic" in body:
                size, scan = re.search(r"size (\d+)", body), re.search(r"gc-interval (\d+)([sm])", body)
                scan_s = int(scan[1]) * {"s": 1, "m": 60}[scan[2]] if scan else 1
                yield family, table, name, int(size[1]) if size else math.inf, scan_s


def first_client(keys):
    """Return the number of the earliest connection whose client's address is in these keys, or None."""
    numbers = [int.from_bytes(found[1]) % 2**22 for found in map(CLIENT_IN_KEY.match, keys) if found]
    return min(numbers, default=None)


class Tables:
    """The largest sizes that one host's tables have had."""

    def __init__(self, stack, host, role):
        self.host, self.role = host, role
        self._peaks, self._sets, self._oldest_s = Counter(), {}, Counter()
        with entered(host.ns):
            self._link = stack.enter_context(closing(Netlink(NETLINK_NETFILTER)))

    def _dump(self, request):
        chunks = []
        self._link.dump_once(request, chunks.append)
        return chunks

    def count(self):
        with entered(self.host.ns):
            self._peaks |= Counter({"conntrack, with expired": sysctls.read(f"{sysctls.CONNTRACK}count")})

    def sample(self, elapsed_s):
        """Read the tables, and return the entries of conntrack and of the tracker."""
        chunks = self._dump(conntrack.pack_ctnetlink_request(conntrack.IPCTNL_MSG_CT_GET, 0))
        sizes = Counter(conntrack=sum(1 for chunk in chunks for _ in split_messages(chunk)))
        for family, table, name, size, scan_s in dynamic_sets(self.host):
            chunks = self._dump(nftelements.dump_request(family, table, name))
            keys = [key for chunk in chunks for key, _ in nftelements.parse_lifetimes(chunk)]
            row = f"{table} {name.rstrip('46')}"
            self._sets[row] = size, scan_s
            sizes[row] += len(keys)
            if (first := first_client(keys)) is not None:
                self._oldest_s[row] = max(self._oldest_s[row], elapsed_s - first / RATE)
        self._peaks |= sizes
        return f"{sizes['conntrack']}/{sizes['meshd_policy m_open_in']}"

    def report(self, held):
        pid = self.host.pid
        print(f"\n{self.role}: daemon {cpu_s(pid):.0f} s of CPU time, {resident_mb(pid, 'VmHWM'):.0f} MB")
        for row, peak in sorted(self._peaks.items()):
            *limits, scan_s = self._sets.get(row, (*CONNTRACK_SIZES, 0))
            follows_load = row in self._oldest_s or peak > RATE
            steady = peak + (held + RATE * scan_s if follows_load else 0)
            shares = ", ".join(f"{steady / limit:.0%} of {limit:,}" for limit in limits)
            oldest = f"; oldest connection {self._oldest_s[row]:.0f} s" if row in self._oldest_s else ""
            print(f"  {row:<32} peak {peak:6}  steady <= {steady:6}  {shares}{oldest}")
        print(f"  {len(self._sets.keys() - self._peaks.keys())} other dynamic sets stayed empty")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--usual-timeouts", action="store_true", dest="usual")
    parser.add_argument("--minutes", type=int)
    options = parser.parse_args()
    seconds = 60 * (options.minutes or (30 if options.usual else 13))
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with signals_raised(), tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        lab = Lab.up(3, Path(folder, "lab"))
        stack.callback(lab.down)
        wires.batch(
            lab.lan, ["link set lo up", *(f"route add local {each} dev lo" for each in CLIENTS.values())]
        )
        wires.set_sysctls(lab.lan, {"ipv6/ip_nonlocal_bind": "1"})
        silent = "chain out { type filter hook output priority 0; tcp flags rst drop; }"
        wires.nft(lab.lan, f"table inet vanished {{ {silent}; }}")
        entry, plain, isolated = lab.hosts
        servers = [
            Server(lab, stack, entry, host, isolated=host is isolated, usual=options.usual)
            for host in (plain, isolated)
        ]
        roles = {entry: "entry host", plain: "server's host", isolated: "isolated server's host"}
        hosts = [Tables(stack, host, role) for host, role in roles.items()]
        for host in lab.hosts:
            host.wait_in_sync()
        print("entries in conntrack/in the tracker:", " | ".join(each.role for each in hosts))
        began, stopped = time.monotonic(), threading.Event()
        load = stack.enter_context(ThreadPoolExecutor(1)).submit(send_load, servers, began, seconds, stopped)
        stack.callback(stopped.set)
        sample_at = SAMPLE_S
        while not wait([load], timeout=1).done:
            for each in hosts:
                each.count()
            if time.monotonic() - began >= sample_at:
                sizes = [f"{each.sample(time.monotonic() - began):>13}" for each in hosts]
                print(f"{sample_at:5} s", *sizes, flush=True)
                sample_at += SAMPLE_S
        late_s = load.result()
        print(f"calls were up to {late_s:.1f} s late; catching up adds up to {late_s * RATE:.0f} to a peak")
        print(
            f"{seconds * RATE / (time.monotonic() - began):.0f} connections a second to each server; none failed"
        )
        for each in hosts:
            each.report(0 if options.usual else sum(HELD_S.get(kind, 0) for kind in KINDS))


if __name__ == "__main__":
    main()
