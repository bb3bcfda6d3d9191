"""What the firewall does with packets that a host routes or takes, for each kind of network and both families.

Each network is one veth pair with a bridge's name. Packets are made by hand at the far ends, and looked for there and in
the host. An address is written as its network and its last number: the host is 1 everywhere, lan3 is another member."""

import contextlib
import os
import socket
import struct
import time
from ipaddress import ip_address

import pytest

from meshd.core.plan import firewall, firewall_elements
from meshd.model import Endpoint, Network
from tests.kernel import handmade as frames
from tests.kernel.onehost import WAIT_S, token
from tests.support.safety import promise

NETWORKS = {
    "blue": {},
    "red": {},
    "dark": {"internal": True},
    "routed": {},
    "apart": {"options": {"isolate-ports": "yes"}},
}
DEVICES = {name: f"mo{name}" for name in NETWORKS} | {"lan": "lan"}
PUBLISHED = {"blue2": 8001, "routed2": 8002, "apart2": 8003, "dark2": 8004}
"""The host's port that leads to port 80 of each. Port 8005 of lan1 alone leads to red2."""
MAC = bytes.fromhex("020000000001")

WAYS = {
    # between containers
    "udp blue2:1 blue3:80": "blue2 blue3:80",
    "udp blue2:2 red2:80": "dropped",
    "udp apart2:3 apart3:80": "dropped",
    "udp dark2:4 dark3:80": "dark2 dark3:80",
    "udp dark2:5 routed2:80": "dropped",
    # out, and the answer
    "udp blue2:2000 lan2:80": "lan1 lan2:80",
    "udp lan2:80 lan1:2000": "lan2 blue2:2000",
    "udp dark2:6 lan2:80": "dropped",
    "udp blue2:7 lan3:4789": "dropped",
    "udp blue2:8 lan3:7947": "dropped",
    "tcp blue2:9 lan3:7947": "dropped",
    "tcp blue2:10 lan2:80": "lan1 lan2:80 clamped",
    # in
    "udp lan2:11 blue2:80": "dropped",
    "ping lan2:12 blue2:0": "dropped",
    "tcp lan2:13 lan3:80": "lan2 lan3:80",
    # published ports
    "udp lan2:14 lan1:8001": "lan2 blue2:80",
    "tcp lan2:15 lan1:8001": "lan2 blue2:80 clamped",
    "udp lan2:16 lan3:8001": "lan2 lan3:8001",
    "udp lan2:17 lan1:8004": "dropped",
    "udp lan2:18 lan1:8005": "lan2 red2:80",
    "udp lan2:19 red1:8005": "taken",
    "udp red2:20 lan1:8001": "red2 blue2:80",
    "udp blue2:80 red2:20": "lan1 red2:20",
    "udp blue3:21 lan1:8001": "blue1 blue2:80",
    "udp apart3:22 lan1:8003": "apart1 apart2:80",
    # addresses that are known outside
    "udp routed2:23 lan2:80": "routed2 lan2:80",
    "udp routed2:24 lan3:80": "lan1 lan3:80",
    "udp lan2:25 routed2:80": "lan2 routed2:80",
    "udp lan2:26 routed2:81": "dropped",
    "ping lan2:27 routed2:0": "lan2 routed2",
    "udp red2:28 routed2:80": "red2 routed2:80",
    "udp routed2:80 red2:28": "routed2 red2:28",
    "udp routed2:80 red2:29": "dropped",
    # to the host
    "udp blue2:30 blue1:80": "taken",
    "udp blue2:31 blue1:7947": "dropped",
    "tcp blue2:32 blue1:7947": "dropped",
    "udp blue2:33 blue1:4789": "dropped",
    "udp lan3:34 lan1:7947": "taken",
    "udp dark2:35 lan1:80": "dropped",
    "udp dark2:36 lan1:7953": "dropped",
    "udp dark2:37 names:7953": "taken",
    "tcp dark2:38 names:7953": "taken",
    "udp blue2:39 names:80": "dropped",
}
"""In this order: an answer needs its question."""

LOOPBACK = {"udp blue2:40 loop:80": "dropped", "udp loop:41 blue1:80": "dropped"}


class Router:
    def __init__(self, host, far, family, stack):
        self.host, self.v4 = host, family == 4
        form, bits = ("10.{}.0.{}", "24") if self.v4 else ("fd0{}::{}", "64 nodad")
        self.texts = {
            f"{name}{last}": form.format(n, last) for n, name in enumerate(DEVICES) for last in (1, 2, 3)
        }
        self.texts |= {"names": "169.254.53.53", "loop": "127.0.0.2"} if self.v4 else {"names": "fd53::53"}
        self.ips = {name: ip_address(text).packed for name, text in self.texts.items()}
        knobs = (
            "ipv4.ip_forward",
            "ipv6.conf.all.forwarding",
            "ipv4.conf.all.route_localnet",
            "ipv4.conf.all.accept_local",
        )
        lax = (f"net.ipv4.conf.{which}.rp_filter=0" for which in ("all", "default"))
        host.run("sysctl", "-qw", *(f"net.{knob}=1" for knob in knobs), *lax)
        script = "".join(
            f"link add {device} address {MAC.hex(':')} arp off up type veth peer name {name} netns {far.name}\n"
            f"addr add dev {device} {self.texts[f'{name}1']}/{bits}\n"
            for name, device in DEVICES.items()
        )
        host.run("ip", "-batch", "-", input=f"{script}addr add {self.texts['names']} dev lo\n")
        far.run("ip", "-batch", "-", input="".join(f"link set dev {name} up\n" for name in DEVICES))
        rules = firewall.render(gossip_port=7947, vxlan_port=4789).splitlines(keepends=True)
        without_gate = "".join(line for line in rules if "# with ip _gate" not in line)
        host.run("nft", "-f", "-", input=firewall.script_with_elements(without_gate, self.elements()))
        deadline = time.monotonic() + WAIT_S
        while any(
            link["operstate"] != "UP"
            for each in (host, far)
            for link in each.json("ip", "-j", "link", "show", "type", "veth")
        ):
            assert time.monotonic() < deadline  # a device sends once the kernel has noticed its carrier
        self.kind, self.inet = (frames.IP, socket.AF_INET) if self.v4 else (frames.IP6, socket.AF_INET6)
        self.protocols = {"udp": 17, "tcp": 6, "ping": 1 if self.v4 else 58}
        self.wire = stack.enter_context(
            far.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(self.kind))
        )
        self.wire.settimeout(WAIT_S)
        self.taken = {
            word: stack.enter_context(
                host.call(socket.socket, self.inet, socket.SOCK_RAW | socket.SOCK_NONBLOCK, number)
            )
            for word, number in self.protocols.items()
        }
        far.call(
            os.sched_setaffinity, 0, {min(os.sched_getaffinity(0))}
        )  # on one processor packets keep their order

    def elements(self):
        def endpoint(name, *published):
            return Endpoint(b"", b"", name, 2, (self.ips[name],), MAC, "eth0", published=published)

        found = firewall_elements.member_vtep_elements([self.ips["lan3"]])
        for name, more in NETWORKS.items():
            found |= firewall_elements.network_elements(DEVICES[name], Network(name, "bridge", (), **more))
        for name, port in PUBLISHED.items():
            found |= firewall_elements.published_port_elements(
                endpoint(name, f"{port}:80/udp", f"{port}:80/tcp")
            )
        lan1 = self.texts["lan1"] if self.v4 else f"[{self.texts['lan1']}]"
        found |= firewall_elements.published_port_elements(endpoint("red2", f"{lan1}:8005:80/udp"))
        return found | firewall_elements.no_masquerade_elements(endpoint("routed2", "8002:80/udp"), {4, 16})

    def send(self, way):
        word, source, sport, target, dport = way.replace(":", " ").split()
        mark, ends, ports = token(), (self.ips[source], self.ips[target]), (int(sport), int(dport))
        if word == "ping":
            echo = struct.pack("!BxHHH", 8 if self.v4 else 128, 0, *ports) + mark
            packet = (frames.ip4 if self.v4 else frames.ip6)(*ends, echo, self.protocols[word])
        else:
            syn = struct.pack("!HHIIBBHHHBBH", *ports, 1, 0, 6 << 4, 2, 1000, 0, 0, 2, 4, 9000) + mark
            packet = frames.checked(
                *ends, self.protocols[word], syn if word == "tcp" else frames.udp(*ports, mark)
            )
        self.wire.sendto(packet, ("blue" if source == "loop" else source[:-1], self.kind, 0, 0, MAC))
        return word, mark

    def outcome(self, word, mark):
        """Say what has become of a packet by the time that a later one has passed."""
        _, later = self.send("udp lan2:9 lan3:9")
        found = "dropped"
        while not self.carries(packet := self.wire.recv(2048), "udp", later):
            if self.carries(packet, word, mark):
                found = self.told(packet, word)
        with contextlib.suppress(BlockingIOError):
            while mark not in self.taken[word].recv(2048):
                pass
            return "taken"
        return found

    def carries(self, packet, word, mark):
        return mark in packet and packet[9 if self.v4 else 6] == self.protocols[word]

    def told(self, packet, word):
        source, target, port, mss = struct.unpack_from(
            "!12x4s4s2xH18xH" if self.v4 else "!8x16s16s2xH18xH", packet + bytes(9)
        )
        names = {ip: name for name, ip in self.ips.items()}
        more = "" if word == "ping" else f":{port} clamped" if word == "tcp" and mss < 1500 else f":{port}"
        return f"{names[source]} {names[target]}{more}"

    def from_host(self, address, port):
        with self.host.call(socket.socket, self.inet, socket.SOCK_DGRAM) as sock:
            sock.sendto(mark := token(), (address, port))
        return self.outcome("udp", mark)


@pytest.mark.parametrize("family", [4, 6])
def test_a_packet_gets_only_where_its_networks_allow_and_with_the_right_source(make_netns, family):
    host, far = make_netns(), make_netns()
    ways = WAYS | (LOOPBACK if family == 4 else {})
    with contextlib.ExitStack() as stack:
        router = Router(host, far, family, stack)
        found = far.call(lambda: {way: router.outcome(*router.send(way)) for way in ways})
        with promise("networks are isolated"):
            assert not [way for way in ways if ways[way] == "dropped" != found[way]]
        assert found == ways
        assert far.call(router.from_host, router.texts["lan1"], 8001) == "lan1 blue2:80"
        assert far.call(router.from_host, router.texts["blue1"], 80) == "taken"
        loopback, outcome = ("127.0.0.1", "blue1 blue2:80") if family == 4 else ("::1", "taken")
        assert far.call(router.from_host, loopback, 8001) == outcome
