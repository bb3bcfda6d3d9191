"""A host with two containers, programmed as the plan says, and a LAN with another member and a stranger on it; frames
that are sent there by hand, and looked for where they would arrive."""

import ipaddress
import itertools
import socket
import time

from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.view import View
from meshd.model import Attachment, Endpoint, HostFacts, Network, Subnet
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch
from tests.kernel.layout import make_pair

ME, FRIEND = bytes([0xA1]) * 16, bytes([0xB2]) * 16
NETWORK = bytes(range(16))
MARK = "0badcafe"
VNI = 5001
WAIT_S = 60.0
_tokens = itertools.count(1)


def ip(text):
    return ipaddress.ip_address(text).packed


def end(n):
    return bytes([0xE0 + n]) * 16


UNDERLAY = {
    4: {
        "here": "192.0.2.1",
        "friend": "192.0.2.2",
        "friend's other": "192.0.2.3",
        "stranger": "192.0.2.9",
        "prefix": 24,
    },
    6: {
        "here": "2001:db8::1",
        "friend": "2001:db8::2",
        "friend's other": "2001:db8::3",
        "stranger": "2001:db8::9",
        "prefix": 64,
    },
}


def view(family=4, allow="", encrypted=False, **published):
    """Two endpoints here, a third on the friend's host."""
    options = ({"allow": allow} if allow else {}) | ({"encrypted": "yes"} if encrypted else {})
    subnets = (Subnet("10.77.0.0/24", "10.77.0.1"), Subnet("fd77::/64", "fd77::1"))
    hosts = {
        host: HostFacts(name, ip(UNDERLAY[family][name]), 4789, 1500)
        for host, name in ((ME, "here"), (FRIEND, "friend"))
    }
    hosts[FRIEND] = replace(hosts[FRIEND], nic_addresses=(ip(UNDERLAY[family]["friend's other"]),))
    endpoints, attachments = {}, {}
    for n, host in ((1, ME), (2, ME), (3, FRIEND)):
        ips = (ip(f"10.77.0.1{n}"), ip(f"fd77::1{n}"))
        endpoints[end(n)] = Endpoint(
            NETWORK,
            host,
            f"e{n}",
            n,
            ips,
            names.endpoint_mac(end(n)),
            "eth0",
            published=published.get(f"e{n}", ()),
        )
        if host == ME:
            attachments[end(n)] = Attachment("boot", n, "/ns", "eth0", names.veth(end(n)), names.peer(end(n)))
    networks = {NETWORK: Network("blue", "overlay", subnets, vni=VNI, mtu=1400, options=options)}
    return View(ME, MARK, networks, endpoints, hosts, attachments, 4789, 7947)


class Site:
    """A host with two containers, programmed as the plan says, and a LAN with a friend and a stranger on it."""

    def __init__(self, make_netns, family, **more):
        self.family = family
        self.host, self.lan = make_netns(), make_netns()
        self.boxes = {n: make_netns() for n in (1, 2)}
        where = UNDERLAY[family]
        nodad = "nodad" if family == 6 else ""
        ip_batch(
            self.host,
            f"link add u0 type veth peer name u1 netns {self.lan.name}",
            f"addr add {where['here']}/{where['prefix']} dev u0 {nodad}",
            "link set u0 up",
        )
        others = (f"addr add {where[who]}/{where['prefix']} dev u1 {nodad}" for who in ("friend", "stranger"))
        ip_batch(self.lan, *others, "link set u1 up")
        self.view = view(family, **more)
        self.bridge = names.bridge(NETWORK)
        self.kernel = self.host.call(Namespace)
        want = desired_kernel_state(self.view)
        for n in (1, 2):
            link = want.links[names.veth(end(n))]
            bare = type(link)(link.name, "veth", link.alias, link.mtu)
            self.host.call(make_pair, self.kernel, bare, names.peer(end(n)), self.mac(n), 1400)
        have = self.host.call(self.kernel.dump, MARK).ours
        assert self.host.call(self.kernel.apply, diff(want, have, deletions=True)) == []
        for n, box in self.boxes.items():
            self.host.run("ip", "link", "set", names.peer(end(n)), "netns", box.name, "name", "eth0")
            box.run("ip", "link", "set", "eth0", "up")
        deadline = time.monotonic() + WAIT_S
        while not all(self.forwards(n) for n in self.boxes):  # the bridge hears of the carrier a moment later
            assert time.monotonic() < deadline
            time.sleep(0.01)

    def forwards(self, n):
        (port,) = self.host.json("bridge", "-j", "link", "show", "dev", names.veth(end(n)))
        return port["state"] == "forwarding"

    def close(self):
        self.kernel.close()

    def mac(self, n):
        return self.view.endpoints[end(n)].mac

    def v4(self, n):
        return self.view.endpoints[end(n)].ips[0]

    def v6(self, n):
        return self.view.endpoints[end(n)].ips[1]


def packet_socket(netns, device):
    def work():
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
        sock.bind((device, 0))
        sock.settimeout(WAIT_S)
        return sock

    return netns.call(work)


def token():
    return b"frame-%08d" % next(_tokens)


def arrives(listener, send, honest):
    """Send a frame made by ``send(token)`` and then ``honest(token)``; say whether the first came before the second."""
    first, second = token(), token()
    send(first)
    honest(second)
    seen = False
    while True:
        data = listener.recv(2048)
        seen |= first in data
        if second in data:
            return seen
