"""An overlay delivers what a plain cable delivers, whatever the hosts' offload settings, br_netfilter and firewalls.

The same traffic runs between two containers on an overlay and between two namespaces joined by a veth pair."""

import os
import random
import socket
import struct
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.namespaces import netns
from tests import ethtool

pytestmark = pytest.mark.long

WAIT_S = 30
PORT = 7000
DATAGRAM_SIZES = (1, 68, 69, 512, 1300, 4000, 20_000)  # the last two are fragmented
STREAM_BYTES = 300_000

OFFLOADS = {
    # The receiver gets CHECKSUM_PARTIAL and verifies nothing.
    "on": {ethtool.ETHTOOL_STXCSUM: 1, ethtool.ETHTOOL_SGRO: 0},
    # It gets CHECKSUM_NONE, and CHECKSUM_COMPLETE once it has verified the tunnel's checksum.
    "off": {ethtool.ETHTOOL_STXCSUM: 0, ethtool.ETHTOOL_SGRO: 0},
    # GRO verifies both checksums and marks the packet CHECKSUM_UNNECESSARY.
    "off-with-gro": {ethtool.ETHTOOL_STXCSUM: 0, ethtool.ETHTOOL_SGRO: 1},
}

FIREWALLS = {
    "none": ("accept", ""),
    "like-kube-proxy": ("accept", "ct state invalid drop"),
    "like-docker": ("drop", ""),
    "like-ufw": ("drop", "ct state established,related accept; ct state invalid drop"),
}
"""The policy and the rules of another program's forward chain."""


class End(NamedTuple):
    ns: str
    ips: list[str]


def within(ns, work, *args):
    fd = os.open(f"/run/netns/{ns}", os.O_RDONLY)
    try:
        return netns.call_in_namespace(fd, ns, lambda: work(*args))
    finally:
        os.close(fd)


def new_socket(end, ip, kind, protocol=0):
    sock = within(end.ns, socket.socket, socket.AF_INET6 if ":" in ip else socket.AF_INET, kind, protocol)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.settimeout(WAIT_S)
    return sock


def payload(size):
    return random.Random(size).randbytes(size)


def datagrams(client, server, ip):
    """Return the datagrams that the server receives, and their echoes as the client receives them."""
    with new_socket(client, ip, socket.SOCK_DGRAM) as near, new_socket(server, ip, socket.SOCK_DGRAM) as far:
        far.bind((ip, PORT))
        received = []
        for size in DATAGRAM_SIZES:
            near.sendto(payload(size), (ip, PORT))
            data, sender = far.recvfrom(65_535)
            far.sendto(data, sender)
            received += [data, near.recv(65_535)]
        return received


def pings(client, ip):
    """Return the payloads of echo replies. The kernel gives a ping socket only those with a right checksum."""
    protocol, request = (socket.IPPROTO_ICMPV6, 128) if ":" in ip else (socket.IPPROTO_ICMP, 8)
    with new_socket(client, ip, socket.SOCK_DGRAM, protocol) as sock:
        received = []
        for size in DATAGRAM_SIZES:
            sock.sendto(struct.pack("B7x", request) + payload(size), (ip, 0))
            received.append(sock.recv(65_535)[8:])
        return received


@contextmanager
def connection(client, server, ip):
    """Yield a function that sends a stream in each direction of one TCP connection, and returns what arrived."""
    with ExitStack() as stack:
        listener = stack.enter_context(new_socket(server, ip, socket.SOCK_STREAM))
        listener.bind((ip, PORT))
        listener.listen()
        near = stack.enter_context(new_socket(client, ip, socket.SOCK_STREAM))
        near.connect((ip, PORT))
        far = stack.enter_context(listener.accept()[0])
        far.settimeout(WAIT_S)
        pool = stack.enter_context(ThreadPoolExecutor(1))

        def send(sender, receiver):
            pool.submit(sender.sendall, payload(STREAM_BYTES))
            with receiver.makefile("rb") as stream:
                return stream.read(STREAM_BYTES)

        yield lambda: [send(near, far), send(far, near)]


def traffic(client, server):
    received = []
    for ip in server.ips:
        with connection(client, server, ip) as exchange:
            received += [*exchange(), *datagrams(client, server, ip), *pings(client, ip)]
    return received


def checksum_errors(end):
    counters = subprocess.run(
        ["ip", "netns", "exec", end.ns, "nstat", "-asz", "*CsumErrors"],
        capture_output=True,
        text=True,
        check=True,
    )
    counts = dict(line.split()[:2] for line in counters.stdout.splitlines()[1:])
    assert "UdpInCsumErrors" in counts
    return {name: count for name, count in counts.items() if count != "0"}


def allow_ping_sockets(end):
    wires.set_sysctls(end.ns, {"ipv4/ping_group_range": "0 0"})
    return end


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    made = Lab.up(2, tmp_path_factory.mktemp("delivery") / "lab")
    yield made
    made.down()


@pytest.fixture(scope="module")
def over_a_cable(lab):
    ends = [End(lab.container(f"cable{n}"), [f"10.99.0.{n}", f"fd99::{n}"]) for n in (1, 2)]
    wires.batch(ends[0].ns, [f"link add eth0 type veth peer name eth0 netns {ends[1].ns}"])
    for ns, (v4, v6) in ends:
        wires.batch(
            ns, [f"addr add {v4}/24 dev eth0", f"addr add {v6}/64 dev eth0 nodad", "link set eth0 up"]
        )
    return traffic(*map(allow_ping_sockets, ends))


@pytest.fixture(scope="module")
def containers(lab):
    lab.hosts[0].json("network", "create", "blue", "--ipv6")
    ends = []
    for host in lab.hosts:
        host.wait_network("blue")
        ns = lab.container(f"blue{host.number}")
        ips = host.json("attach", "blue", "--netns", f"/run/netns/{ns}")["ips"]
        ends.append(allow_ping_sockets(End(ns, [ip.partition("/")[0] for ip in ips])))
    return ends


def configure(lab, offload, br_netfilter, firewall):
    if br_netfilter and not Path("/proc/sys/net/bridge").exists():
        subprocess.run(["sh", "-c", "modprobe br_netfilter"], check=False)
        if not Path("/proc/sys/net/bridge").exists():
            pytest.skip("needs br_netfilter")
    policy, rules = FIREWALLS[firewall]
    chain = f"chain filter_forward {{ type filter hook forward priority 0; policy {policy}; {rules}\n}}"
    for host in lab.hosts:
        for command, value in OFFLOADS[offload].items():
            within(host.ns, ethtool.switch, "eth0", command, value)
        if Path("/proc/sys/net/bridge").exists():
            tables = ("iptables", "ip6tables")
            wires.set_sysctls(host.ns, {f"bridge/bridge-nf-call-{t}": str(int(br_netfilter)) for t in tables})
        done = host.run("nft", f"table inet other; delete table inet other; table inet other {{ {chain}\n}}")
        assert done.returncode == 0, done.stderr
    for host in lab.hosts:
        host.wait_in_sync()


def combinations():
    for offload in OFFLOADS:
        for br_netfilter, firewall in [(False, "like-ufw"), *((True, name) for name in FIREWALLS)]:
            yield offload, br_netfilter, firewall


@pytest.mark.parametrize(("offload", "br_netfilter", "firewall"), list(combinations()))
def test_containers_receive_what_a_cable_delivers(
    lab, containers, over_a_cable, offload, br_netfilter, firewall
):
    configure(lab, offload, br_netfilter, firewall)
    assert traffic(*containers) == over_a_cable
    assert [checksum_errors(end) for end in containers] == [{}, {}]


def test_conntrack_sees_all_of_a_connection_so_it_outlasts_the_daemons(lab, containers):
    configure(lab, "on", True, "like-kube-proxy")
    client, server = containers
    with ExitStack() as stack:
        for host in lab.hosts:  # now any packet of a connection whose handshake conntrack missed is invalid
            wires.set_sysctls(host.ns, {"netfilter/nf_conntrack_tcp_loose": "0"})
        exchanges = [stack.enter_context(connection(client, server, ip)) for ip in server.ips]
        before = [exchange() for exchange in exchanges]
        for host in lab.hosts:
            host.stop()
            stack.callback(host.start)
        assert [exchange() for exchange in exchanges] == before == [[payload(STREAM_BYTES)] * 2] * 2


def test_a_hosts_whole_ruleset_loads_where_none_of_its_devices_exist(lab, containers):
    deadline = time.monotonic() + WAIT_S  # a restarted daemon adds the DNS redirect after it is ready
    while (
        "meshd_names" not in lab.hosts[0].run("nft", "list", "tables").stdout and time.monotonic() < deadline
    ):
        time.sleep(0.1)
    saved = lab.hosts[0].run("nft", "list", "ruleset").stdout
    assert "table inet meshd_names" in saved
    rebooted = ["ip", "netns", "exec", lab.container("rebooted"), "nft", "-f", "-"]
    done = subprocess.run(rebooted, input=saved, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
