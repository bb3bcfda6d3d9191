"""Runs a scenario in each mode of an overlay, and requires the same result as without acceleration."""

import itertools
import random
import socket
import struct
from typing import NamedTuple

from tests.kernel import handmade
from tests.kernel.acceleration import crafted
from tests.kernel.acceleration.crafted import (
    ACK,
    ETH_BYTES,
    IP_BYTES,
    SYN,
    TCP,
    UDP,
    Frame,
    Tap,
)
from tests.kernel.acceleration.overlay import (
    MODES,
    NIC,
    PORT,
    SILENT_PORT,
    VXLAN_PORT,
    read_exactly,
)
from tests.kernel.onehost import VNI, ip
from tests.support.safety import promise

CLOSED_PORT, FIRST_SOURCE_PORT = 7778, 20000
TUNNEL_BYTES = 50
REPEATS = 4  # a flow's first packet is sampled, and the next may have to follow it through the kernel
DATA = random.Random(1).randbytes(300_000)


def compare(overlay, scenario):
    """Check that a scenario returns the same in all modes. Return that, and the counts of the last mode."""
    overlay.restart("off")
    expected = scenario()
    counts = {}
    for mode in [*MODES][1:]:
        overlay.restart(mode)
        with overlay.counting() as counts[mode]:
            assert scenario() == expected, mode
    return expected, counts[mode]


def assert_accelerated(overlay, counted):
    assert all(
        counted[path] for path in (("encapsulated", "decapsulated") if overlay.tunnels else ("redirected",))
    ), counted


class Case(NamedTuple):
    frames: list[Frame]
    fast: bool  # the frames may skip the bridge
    delivered: bool | None  # a UDP socket receives them; None if that depends on the kernel or the wire
    same_frames: bool = True  # even a packet capture in the container sees no difference


class Arrivals(NamedTuple):
    frames: list[bytes]
    datagrams: list[bytes]
    resets: int  # the answers to TCP segments for a closed port; a damaged segment gets none


def frames_at(tap):
    """Return a tap's new frames, without multicast and those of ``Overlay.settle``.

    br_netfilter gives IPv6 fragments a random id, which is blanked."""
    frames = [
        each for each in tap.received() if not each[0] & 1 and each[34:40] != struct.pack(">HHH", 53, 53, 8)
    ]
    return [
        crafted.patch(each, 58, bytes(4)) if each[12:14] + each[20:21] == b"\x86\xdd," else each
        for each in frames
    ]


def compare_cases(overlay, sender, receiver, version, cases, host, fast_paths):
    """Send each case's frames in all modes. Return what arrives, by case.

    ``fast_paths`` are the counters of ``host`` that exactly the fast cases must raise in the last mode."""
    fast = set()

    def scenario():
        seen = {}
        fast.clear()
        with Tap(receiver.netns, "eth0") as tap, receiver.socket(version, port=PORT) as listener:
            for name, case in cases.items():
                resets = tcp_counter(receiver, "OutRsts")
                with overlay.counting(host) as counted:
                    for _ in range(REPEATS):
                        sender.send(*case.frames)
                        overlay.settle(receiver)
                frames = frames_at(tap)
                resets = tcp_counter(receiver, "OutRsts") - resets
                seen[name] = Arrivals(frames if case.same_frames else [], crafted.waiting(listener), resets)
                if case.delivered is False:
                    with promise("a forged or invalid packet is dropped"):
                        assert not seen[name].datagrams, name
                if any(counted[path] for path in fast_paths):
                    fast.add(name)
        return seen

    seen, _ = compare(overlay, scenario)
    assert fast == {name for name, case in cases.items() if case.fast}
    decided = {name: case.delivered for name, case in cases.items() if case.delivered is not None}
    assert {name: len(seen[name].datagrams) for name in decided} == {
        name: REPEATS * yes for name, yes in decided.items()
    }
    return seen


class Wrapper:
    """Builds the client's packets for the server, and wraps them in VXLAN.

    Each packet begins a new flow, unless ``source_port`` is given."""

    def __init__(self, overlay, version, source_port=0):
        self._overlay, self._version = overlay, version
        self._ports = itertools.repeat(source_port) if source_port else itertools.count(FIRST_SOURCE_PORT)
        router = overlay.router
        next_hop = router.json("ip", "-j", "link", "show", "to1")[0]["address"] if router else ""
        self.macs = (
            overlay.first.mac(NIC),
            bytes.fromhex(next_hop.replace(":", "")) or overlay.second.mac(NIC),
        )
        self.vteps = (ip(overlay.first.address), ip(overlay.second.address))

    def udp(self, size=100, *, source=None, offloaded=False):
        return self._build(source, UDP, handmade.udp(next(self._ports), PORT, DATA[:size]), offloaded)

    def tcp(self, port, size, flags=ACK, *, offloaded=False):
        return self._build(
            None, TCP, crafted.tcp(next(self._ports), port, DATA[:size], flags=flags), offloaded
        )

    def wrap(
        self, frame=None, *, vni=VNI, header=None, vteps=None, macs=None, port=VXLAN_PORT, offloaded=False
    ):
        payload = handmade.vxlan(vni, (frame or self.udp()).data)
        payload = crafted.patch(payload, 0, header) if header else payload
        datagram = handmade.udp(50000, port, payload)
        return crafted.build(macs or self.macs, vteps or self.vteps, UDP, datagram, offloaded=offloaded)

    def _build(self, source, protocol, segment, offloaded):
        source, server = source or self._overlay.client, self._overlay.server
        ips = (source.ip[self._version], server.ip[self._version])
        return crafted.build((source.mac, server.mac), ips, protocol, segment, offloaded=offloaded)


def underlay_cases(overlay, version):
    """Return the VXLAN packets that the second host might receive, with the client's datagrams in them."""
    wrapper, server = Wrapper(overlay, version), overlay.server
    inner, wrapped, macs, vteps = wrapper.udp, wrapper.wrap, wrapper.macs, wrapper.vteps

    def syn():
        return wrapper.tcp(SILENT_PORT, 0, SYN)

    def marked(outer_class, inner_class):
        return crafted.with_traffic_class(
            wrapped(crafted.with_traffic_class(inner(), inner_class)), outer_class
        )

    inner_at, intact = TUNNEL_BYTES + ETH_BYTES, wrapped()
    return {
        "a plain packet": Case([wrapped()], True, True),
        "a short packet": Case([wrapped(inner(1))], True, True),
        "a SYN": Case([wrapped(syn())], True, False),
        "a SYN with another VNI": Case([wrapped(syn(), vni=VNI + 1)], False, False),
        "a stranger's SYN": Case([wrapped(syn(), vteps=(ip("192.0.2.99"), vteps[1]))], False, False),
        "ECN in both headers": Case([marked(2, 2)], True, True),
        # Without acceleration the host drops the damaged packet, and with it the container's kernel does.
        "a damaged payload": Case(
            [intact, intact.patched(inner_at + 100, b"??")], True, True, same_frames=False
        ),
        "a congestion mark": Case([marked(3, 2)], False, True),
        "a congestion mark without ECN": Case([marked(3, 0)], False, False),
        "a changed ECN codepoint": Case([marked(1, 2)], False, True),
        "no tunnel checksum": Case([wrapped().patched(40, bytes(2))], False, True),
        "a wrong tunnel checksum": Case([wrapped().patched(40, b"??")], False, None),
        "a damaged inner header": Case([wrapped().patched(inner_at + 1, b"\x40")], False, None),
        "no inner checksum": Case(
            [wrapped(inner().patched(ETH_BYTES + IP_BYTES[version] + 6, bytes(2)))], False, version == 4
        ),
        "a wrong outer header checksum": Case([wrapped().patched(24, b"??")], False, False),
        "outer fragments": Case(crafted.fragments(wrapped(inner(1000)), 512), False, True),
        "outer options": Case([crafted.with_options(wrapped())], False, True),
        "padding": Case(
            [Frame(wrapped().data + bytes(4))], bool(overlay.router), True
        ),  # a router removes it
        "another VNI": Case([wrapped(vni=VNI + 1)], False, False),
        "another UDP port": Case([wrapped(port=VXLAN_PORT + 5)], False, False),
        "no VNI flag": Case([wrapped(header=bytes(4))], False, False),
        "reserved flags": Case([wrapped(header=b"\x88\0\0\1")], False, False),
        "a stranger's address": Case([wrapped(vteps=(ip("192.0.2.99"), vteps[1]))], False, False),
        "another host's address": Case([wrapped(vteps=(vteps[0], ip("192.0.2.98")))], False, False),
        "another host's MAC": Case([wrapped(macs=(macs[0], b"\2nobod"))], False, False),
        "the receiver as the source": Case([wrapped(inner(source=server))], False, False),
    }


def compare_received(overlay, sender, version, cases):
    """Compare cases that reach the second host's NIC."""
    return compare_cases(overlay, sender, overlay.server, version, cases, overlay.second, ["decapsulated"])


def compare_streams(overlay, version):
    """Compare a TCP connection that carries small and large writes in both directions."""
    sizes = (1, 1, 64, 64, 1300, 5000, 64, len(DATA), 64, 64, 64)

    def scenario():
        with overlay.connection(version, socket.SOCK_STREAM) as (client, server):
            received = []
            for size, (one, other) in itertools.product(sizes, ((client, server), (server, client))):
                one.sendall(DATA[:size])
                received.append(read_exactly(other, size) == DATA[:size])
            client.shutdown(socket.SHUT_WR)
            return received, server.recv(1), damaged_segments(overlay)

    before = damaged_segments(overlay)
    seen, counted = compare(overlay, scenario)
    assert seen == ([True] * 2 * len(sizes), b"", before)
    assert_accelerated(overlay, counted)
    assert counted["redirected"], "no large segments were sent"
    assert not counted["tracked"]


def damaged_segments(overlay):
    """Return the containers' counts of TCP checksum errors, which retransmissions would hide."""
    return [tcp_counter(each, "InCsumErrors") for each in (overlay.client, overlay.server)]


def tcp_counter(container, name):
    with container.netns.call(open, "/proc/thread-self/net/snmp") as file:
        names, numbers = (line.split() for line in file if line.startswith("Tcp:"))
    return int(numbers[names.index(name)])
