"""The internet connections of a lab's sites (sites.py): long ones, DSL lines, and routers that forward ports."""

import fcntl
import json
import os
import select
import struct
import subprocess
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from meshctl.lab import homes, wires
from tests.support.sockets import entered

TUN = Path("/dev/net/tun")
TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
PPPOE_MTU = 1492
NAME = "home.example"


def _port(host):
    """Name the port of the internet's bridge that leads to a host's site."""
    return f"r{host.home.number}" if host.home else f"p{host.number}"


def _taps(namespace, names):
    """Create TAP devices in a namespace, and return their file descriptors."""
    if not TUN.exists():
        subprocess.run(["modprobe", "tun"], check=True)
    with entered(namespace):
        opened = [os.open(TUN, os.O_RDWR) for _ in names]
    for tap, name in zip(opened, names, strict=True):
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
    return opened


class LongLine:
    """Adds ``round_trip_ms``, which may be changed, to a site's connection. Not every kernel has netem."""

    def __init__(self, site, host, round_trip_ms):
        self.round_trip_ms = round_trip_ms
        port = _port(host)
        self._taps = _taps(site.lab.lan, [f"{port}in", f"{port}out"])
        self._closed = False
        self._thread = threading.Thread(target=self._carry, daemon=True)
        self._thread.start()
        site.stack.callback(self._close)
        wires.batch(site.lab.lan, [
            f"link add {port}line up type bridge mcast_snooping 0",
            f"link set {port}in master {port}line up",
            f"link set {port}out master {wires.LAN_BRIDGE} up",
            f"link set {port} master {port}line",
        ])  # fmt: skip

    def _carry(self):
        opposite, queue = dict(zip(self._taps, reversed(self._taps), strict=True)), deque()
        while not self._closed:
            wait_s = max(0, queue[0][0] - time.monotonic()) if queue else 0.2
            for tap in select.select(self._taps, [], [], wait_s)[0]:
                due = time.monotonic() + self.round_trip_ms / 2000
                queue.append((due, opposite[tap], os.read(tap, 65536)))
            while queue and queue[0][0] <= time.monotonic():
                with suppress(OSError):  # the device is not up yet
                    os.write(*queue.popleft()[1:])

    def _close(self):
        self._closed = True
        self._thread.join()
        for tap in self._taps:
            os.close(tap)


def pppoe(site, host):
    """Limit a site's connection to 1,492 bytes. Only a home's router reports larger packets, on their way out."""
    if host.home:
        wires.batch(site.switch(host), [f"link set {homes.WAN} mtu {PPPOE_MTU}"])
    clamp = "tcp flags syn tcp option maxseg size set 1432"  # as DSL routers do
    limit = f"meta l4proto != tcp meta length > {PPPOE_MTU} drop"  # TCP packets are not yet segmented here
    rules = "".join(
        f'{way} "{_port(host)}" {rule}; ' for way in ("iifname", "oifname") for rule in (clamp, limit)
    )
    chain = f"chain line {{ type filter hook forward priority 0; {rules} }};"
    wires.nft(site.lab.lan, f"table bridge pppoe{host.number} {{ {chain} }}")


def add_outer_router(site, host):
    """Put a second NAT router, without a firewall of its own, between a home's router and the internet."""
    inner, outer = site.switch(host), site.lab.container(f"outer{host.home.number}")
    wires.set_sysctls(outer, {"ipv4/ip_forward": "1"})
    wires.batch(inner, [
        f"link set {homes.WAN} netns {outer}",
        f"link add {homes.WAN} up type veth peer name lan netns {outer}",
        f"addr add 100.64.0.2/24 dev {homes.WAN}",
        "route add default via 100.64.0.1",
    ])  # fmt: skip
    wires.batch(outer, [
        "link set lan up",
        "addr add 100.64.0.1/24 dev lan",
        f"link set {homes.WAN} up",
        f"addr add {site.public(host)}/24 dev {homes.WAN}",
    ])  # fmt: skip
    wires.nft(outer, homes.RULES.format(wan=homes.WAN, ports="") + "flush chain ip home input")


def forward_ports(site, host):
    """Make a home's router forward the ports of gossip and WireGuard to a host."""
    wires.nft(site.switch(host), f"""
        add chain ip home forwarded {{ type nat hook prerouting priority dstnat; }}
        add rule ip home forwarded iifname "{homes.WAN}" udp dport {{ 7947, 17947 }} dnat to {host.address}
        add rule ip home forwarded iifname "{homes.WAN}" tcp dport 7947 dnat to {host.address}
        insert rule ip home forward ct status dnat accept
    """)  # fmt: skip


def publish(hosts, address):
    """Point the dynamic DNS name at an address, in these lab hosts' own /etc/hosts."""
    for host in hosts:
        assert not host.run("sh", "-c", f"echo '{address} {NAME}' >/etc/hosts").returncode


def named_token(host):
    """Return a token that leads to a host by its dynamic DNS name."""
    return host.json("token", "--address", NAME)["token"]


def received_bytes(host):
    """Return the bytes that a host has received, with Ethernet headers and ARP."""
    return _counters(host)["rx"]["bytes"]


def sent_bytes(host):
    """Return the bytes that a host has sent, with Ethernet headers and ARP."""
    return _counters(host)["tx"]["bytes"]


def _counters(host):
    (link,) = json.loads(wires.ip("-n", host.ns, "-s", "-j", "link", "show", "eth0"))
    return link["stats64"]
