"""Containers receive the same bytes, in the same order, and the same errors, with and without acceleration.

Each scenario runs without acceleration, and then in every other mode. The counters show that it took the paths
that it is meant to test."""

import errno
import itertools
import random
import socket
import struct
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from tests.kernel import handmade
from tests.kernel.acceleration import crafted
from tests.kernel.acceleration.crafted import (
    ACK,
    ETH_BYTES,
    FIN,
    IP_BYTES,
    PSH,
    RST,
    SYN,
    TCP,
    UDP,
    Frame,
    Tap,
)
from tests.kernel.acceleration.overlay import (
    FAST,
    MODES,
    MTU,
    NIC,
    PORT,
    SILENT_PORT,
    VXLAN_PORT,
    read_exactly,
)
from tests.kernel.iproute2 import ip_batch
from tests.kernel.onehost import VNI, ip
from tests.support.safety import promise

LONG_WIRES = (
    "checksum-complete",
    "offloads",
    "offloads without br_netfilter",
    "no-offloads",
    "router",
    "virtio_net",
    "e1000",
)
WIRES = ["gro", *(pytest.param(wire, marks=pytest.mark.long) for wire in LONG_WIRES)]

pytestmark = pytest.mark.parametrize("version", [4, 6])
on_ipv4_wires = pytest.mark.parametrize("overlay", WIRES, indirect=True)
on_all_wires = pytest.mark.parametrize(
    "overlay", [*WIRES, pytest.param("ipv6", marks=pytest.mark.long)], indirect=True
)

CLOSED_PORT, FIRST_SOURCE_PORT = 7778, 20000
UDP_SEGMENT = 103
REPEATS = 4  # a flow's first packet is sampled, and the next may have to follow it through the kernel
DATA = random.Random(1).randbytes(300_000)


def compare(overlay, scenario):
    """Check that a scenario returns the same in all modes. Return that, and the counts of the mode "on"."""
    overlay.restart("off")
    expected = scenario()
    counts = {}
    for mode in [*MODES][1:]:
        overlay.restart(mode)
        with overlay.counting() as counts[mode]:
            assert scenario() == expected, mode
    return expected, counts["on"]


def assert_accelerated(overlay, counted):
    assert all(
        counted[path] for path in (("encapsulated", "decapsulated") if overlay.tunnels else ("redirected",))
    ), counted


class Case(NamedTuple):
    frames: list[Frame]
    fast: bool  # the frames may skip the bridge
    delivered: bool | None  # a UDP socket receives them; None if that depends on the kernel or the wire
    same_frames: bool = True  # even a packet capture in the container sees no difference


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
    """Send each case's frames in all modes. Return the frames and the datagrams that arrive, by case.

    ``fast_paths`` are the counters of ``host`` that exactly the fast cases must raise in the last mode."""
    fast = set()

    def scenario():
        seen = {}
        fast.clear()
        with Tap(receiver.netns, "eth0") as tap, receiver.socket(version, port=PORT) as listener:
            for name, case in cases.items():
                with overlay.counting(host) as counted:
                    for _ in range(REPEATS):
                        sender.send(*case.frames)
                        overlay.settle(receiver)
                frames = frames_at(tap)
                seen[name] = (frames if case.same_frames else [], crafted.waiting(listener))
                if case.delivered is False:
                    with promise("a forged or invalid packet is dropped"):
                        assert not seen[name][1], name
                if any(counted[path] for path in fast_paths):
                    fast.add(name)
        return seen

    seen, _ = compare(overlay, scenario)
    assert fast == {name for name, case in cases.items() if case.fast}
    decided = {name: case.delivered for name, case in cases.items() if case.delivered is not None}
    assert {name: len(seen[name][1]) for name in decided} == {
        name: REPEATS * yes for name, yes in decided.items()
    }
    return seen


def container_cases(overlay, receiver, version):
    """Return the frames that the client might send, each case in a flow of its own."""
    client, ports = overlay.client, itertools.count(FIRST_SOURCE_PORT)
    other = overlay.neighbour if receiver is overlay.server else overlay.server
    macs, ips = (client.mac, receiver.mac), (client.ip[version], receiver.ip[version])
    transport_at, largest = ETH_BYTES + IP_BYTES[version], MTU - IP_BYTES[version] - 8

    def udp(size=100, *, macs=macs, ips=ips, source=None, **state):
        return crafted.build(macs, ips, UDP, handmade.udp(source or next(ports), PORT, DATA[:size]), **state)

    def tcp(size, flags=ACK, *, macs=macs, ips=ips, **state):
        return crafted.build(
            macs, ips, TCP, crafted.tcp(next(ports), SILENT_PORT, DATA[:size], flags=flags), **state
        )

    def whole(size=100):
        return udp(size, offloaded=False)

    def tagged(frame):
        return Frame(frame.data[:12] + struct.pack(">HH", handmade.VLAN, 5) + frame.data[12:])

    fast = {f"UDP of {size}": Case([udp(size)], True, True) for size in (0, 1, 17, 69, 512, largest)}
    fast |= {f"TCP of {size}": Case([tcp(size)], True, False) for size in (0, 1, largest - 12)}
    fast |= {
        f"traffic class {value:#x}": Case([crafted.with_traffic_class(udp(), value)], True, True)
        for value in (1, 2, 3, 0xB8)
    }
    fast |= {
        "TCP with PSH": Case([tcp(50, ACK | PSH)], True, False),
        "UDP with a complete checksum": Case([whole()], True, True),
        "TCP with a complete checksum": Case([tcp(101, offloaded=False)], True, False),
        "UDP with a wrong checksum": Case([whole().patched(transport_at + 9, b"??")], True, None),
        "TCP with a wrong checksum": Case(
            [tcp(99, offloaded=False).patched(transport_at + 30, b"??")], True, False
        ),
        "UDP without a checksum": Case([whole().patched(transport_at + 6, bytes(2))], True, version == 4),
        "UDP shorter than its packet": Case(
            [whole().patched(transport_at + 4, struct.pack(">H", 50))], True, None
        ),
        "a hop limit of 1": Case(
            [crafted.with_ipv4(udp(), 8, b"\1") if version == 4 else udp().patched(21, b"\1")], True, True
        ),
    }
    fast |= {
        f"TCP with the flags {flags:#x}": Case([tcp(0, flags)], True, False)
        for flags in (SYN, SYN | ACK, FIN | ACK, RST, SYN | FIN)
    }
    unknown = ip("10.77.0.99" if version == 4 else "fd77::99")
    dhcp = 67 if version == 4 else 547
    slow = {
        "a padded frame": Case([Frame(whole().data + bytes(6))], False, True),
        "a truncated frame": Case([Frame(whole().data[:-6])], False, False),
        "a truncated header": Case([Frame(whole().data[: transport_at + 3])], False, False),
        "a wrong IP version": Case([whole().patched(ETH_BYTES, b"\x55")], False, False),
        "fragments": Case(crafted.fragments(whole(2000), 1200), False, True),
        "fragments in reverse": Case(crafted.fragments(whole(2000), 1200)[::-1], False, True),
        "a VLAN tag": Case([tagged(whole())], False, False),
        "a DHCP server's port": Case([udp(source=dhcp)], False, False),
        "an unknown source address": Case([udp(ips=(unknown, ips[1]))], False, False),
        "another container's address": Case([udp(ips=(other.ip[version], ips[1]))], False, False),
        "another container's MAC": Case([udp(macs=(other.mac, macs[1]))], False, False),
        "another container's MAC and address": Case(
            [udp(macs=(other.mac, macs[1]), ips=(other.ip[version], ips[1]))], False, False
        ),
        "forged SYNs": Case(
            [
                tcp(0, SYN, macs=(mac, macs[1]), ips=(source, ips[1]))
                for mac, source in itertools.product((macs[0], other.mac), (unknown, other.ip[version]))
            ],
            False,
            False,
        ),
        "the receiver's address at another MAC": Case([udp(macs=(macs[0], other.mac))], False, False),
        "the sender's own address and MAC": Case(
            [udp(macs=(macs[0], macs[0]), ips=(ips[0], ips[0]))], False, False
        ),
    }
    if version == 4:
        padded = tuple(address + bytes(12) for address in ips)
        slow["a wrong header checksum"] = Case([whole().patched(ETH_BYTES + 10, b"??")], False, False)
        slow["IPv6 with the bytes of IPv4 addresses"] = Case([udp(ips=padded)], False, False)
        slow["IP options"] = Case([with_options(whole())], False, True)
    else:
        slow["an extension header"] = Case([with_options(whole())], False, True)
    return fast | slow


def with_options(frame):
    """Add IPv4 options or IPv6 destination options that only pad."""
    data = frame.data
    if data[ETH_BYTES] >> 4 == 6:
        head = crafted.patch(data[:54], 18, struct.pack(">HB", len(data) - 54 + 8, 60))
        return Frame(head + bytes([UDP, 0, 1, 4, 0, 0, 0, 0]) + data[54:])
    header = (
        struct.pack(">BBH", 0x46, 0, len(data) - ETH_BYTES + 4)
        + data[18:24]
        + bytes(2)
        + data[26:34]
        + b"\1" * 4
    )
    return Frame(data[:ETH_BYTES] + crafted.patch(header, 10, crafted.checksum(header)) + data[34:])


@pytest.mark.parametrize("to", ["server", "neighbour"])
@on_all_wires
def test_frames_from_a_container(overlay, version, to):
    receiver = getattr(overlay, to)
    with Tap(overlay.client.netns, "eth0") as sender:
        cases = container_cases(overlay, receiver, version)
        seen = compare_cases(overlay, sender, receiver, version, cases, overlay.first, FAST)
    assert len(seen["TCP of 1"][0]) == REPEATS
    with promise("a forged or invalid packet is dropped"):
        assert not seen["another container's MAC and address"][0]
        assert not seen["forged SYNs"][0]


def underlay_cases(overlay, version):
    """Return the VXLAN packets that the second host might receive, with the client's datagrams in them."""
    client, server, ports = overlay.client, overlay.server, itertools.count(FIRST_SOURCE_PORT)
    next_hop = overlay.router.json("ip", "-j", "link", "show", "to1")[0]["address"] if overlay.router else ""
    macs = (overlay.first.mac(NIC), bytes.fromhex(next_hop.replace(":", "")) or overlay.second.mac(NIC))
    vteps = (ip(overlay.first.address), ip(overlay.second.address))

    def inner(size=100, source=client):
        ends, datagram = (
            (source.ip[version], server.ip[version]),
            handmade.udp(next(ports), PORT, DATA[:size]),
        )
        return crafted.build((source.mac, server.mac), ends, UDP, datagram, offloaded=False)

    def syn():
        ends, segment = (
            (client.ip[version], server.ip[version]),
            crafted.tcp(next(ports), SILENT_PORT, b"", flags=SYN),
        )
        return crafted.build((client.mac, server.mac), ends, TCP, segment, offloaded=False)

    def wrapped(frame=None, *, vni=VNI, header=None, vteps=vteps, macs=macs, port=VXLAN_PORT):
        payload = handmade.vxlan(vni, (frame or inner()).data)
        payload = crafted.patch(payload, 0, header) if header else payload
        return crafted.build(macs, vteps, UDP, handmade.udp(50000, port, payload), offloaded=False)

    def marked(outer_class, inner_class):
        return crafted.with_traffic_class(
            wrapped(crafted.with_traffic_class(inner(), inner_class)), outer_class
        )

    inner_at, intact = 50 + ETH_BYTES, wrapped()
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
        "outer options": Case([with_options(wrapped())], False, True),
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


@on_ipv4_wires
def test_packets_from_the_underlay(overlay, version):
    with Tap(overlay.first.netns, NIC) as sender:
        cases = underlay_cases(overlay, version)
        seen = compare_cases(
            overlay, sender, overlay.server, version, cases, overlay.second, ["decapsulated"]
        )
    assert seen["a damaged payload"][1] == [DATA[:100]] * REPEATS


@pytest.mark.parametrize("overlay", ["offloads"], indirect=True)
def test_packets_whose_headers_are_outside_the_linear_part(overlay, version):
    with ExitStack() as stack:
        sender = crafted.PagedSender(stack, overlay.first.netns, NIC)
        cases = underlay_cases(overlay, version)
        compare_cases(overlay, sender, overlay.server, version, cases, overlay.second, ["decapsulated"])


@on_all_wires
def test_tcp_streams(overlay, version):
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
    counts = []
    for each in (overlay.client, overlay.server):
        with each.netns.call(open, "/proc/thread-self/net/snmp") as file:
            names, numbers = (line.split() for line in file if line.startswith("Tcp:"))
        counts.append(numbers[names.index("InCsumErrors")])
    return counts


@on_all_wires
def test_datagrams_that_are_segmented_or_fragmented(overlay, version):
    single, segmented, fragmented = (100, 0), (3500, 1000), (4000, 0)
    sends = [single] * REPEATS + [segmented, single, segmented, single, fragmented, single, segmented]

    def scenario():
        with overlay.server.socket(version, port=PORT) as server, overlay.client.socket(version) as client:
            for at, (size, segment) in enumerate(sends):
                client.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, segment)
                client.sendto(DATA[at : at + size], server.getsockname())
                overlay.settle()
            return crafted.waiting(server)

    seen, counted = compare(overlay, scenario)
    assert b"".join(seen) == b"".join(DATA[at : at + size] for at, (size, _) in enumerate(sends))
    assert len(seen) == len(sends) + 3 * sends.count(segmented)
    assert_accelerated(overlay, counted)


@on_all_wires
def test_a_burst_of_large_and_small_segments_keeps_its_order(overlay, version):
    """The sender's NIC holds the segments and releases them together, so that they arrive in one interrupt."""
    client, server = overlay.client, overlay.server
    sizes = [100] * REPEATS + [3000, 100, 100, 100, 2000, 100] * 5
    shape = ("tc", "qdisc", "replace", "dev", NIC, "root", "tbf", "limit", "1mb")

    def scenario():
        overlay.first.netns.run(*shape, "rate", "1kbit", "burst", "5000")
        try:
            with Tap(client.netns, "eth0") as sender, Tap(server.netns, "eth0") as receiver:
                for at, size in zip(itertools.accumulate(sizes, initial=0), sizes, strict=False):
                    segment = crafted.tcp(FIRST_SOURCE_PORT, SILENT_PORT, DATA[at : at + size], at, ACK | PSH)
                    ends = (client.mac, server.mac), (client.ip[version], server.ip[version])
                    sender.send(crafted.build(*ends, TCP, segment, segment_bytes=1000 if size > 1000 else 0))
                overlay.first.netns.run(*shape, "rate", "10gbit", "burst", "1mb")
                overlay.settle()
                return b"".join(each[ETH_BYTES + IP_BYTES[version] + 20 :] for each in frames_at(receiver))
        finally:
            overlay.first.netns.run("tc", "qdisc", "del", "dev", NIC, "root")

    seen, counted = compare(overlay, scenario)
    assert seen == DATA[: sum(sizes)]
    assert counted["encapsulated" if overlay.tunnels else "redirected"]


def error_of(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return error.errno
    return 0


@on_all_wires
def test_closed_ports_are_reported_through_a_stateful_firewall(overlay, version):
    closed = (overlay.server.text[version], CLOSED_PORT)

    def scenario():
        with overlay.client.socket(version) as udp, overlay.client.socket(version, socket.SOCK_STREAM) as tcp:
            udp.connect(closed)
            errors = [(udp.send(b"?"), error_of(udp.recv, 1))[1] for _ in range(REPEATS)]
            return [*errors, error_of(tcp.connect, closed)]

    stateful = "type filter hook forward priority 0; ct state invalid drop"
    with overlay.first.chain(stateful), overlay.second.chain(stateful):
        seen, counted = compare(overlay, scenario)
    assert seen == [errno.ECONNREFUSED] * (REPEATS + 1)
    assert counted["encapsulated" if overlay.tunnels else "redirected"]
    assert not counted["tracked"]


@on_all_wires
@pytest.mark.parametrize("limit", ["mtu 1400", "mtu lock 1400"])
def test_a_container_learns_the_path_mtu(overlay, version, limit):
    """The limit is a router's on the wire that has one, and otherwise that of the first host's route."""
    first, client = overlay.first, overlay.client
    level, option = (socket.IPPROTO_IP, 14) if version == 4 else (socket.IPPROTO_IPV6, 24)  # IP_MTU, IPV6_MTU
    limiter, device = (overlay.router, "to2") if overlay.router else (first.netns, NIC)

    def scenario():
        try:
            with overlay.server.socket(version, port=PORT) as server, client.socket(version) as sender:
                sender.connect(server.getsockname())
                errors = []
                for size in [100] * REPEATS + [MTU - 60] * 3 + [100] * 2:
                    errors.append(error_of(sender.send, DATA[:size]))
                    overlay.settle()
                    errors.append(sender.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
                return errors, sender.getsockopt(level, option), crafted.waiting(server)
        finally:
            for netns in (first.netns, client.netns):
                netns.run("ip", "route", "flush", "cache")
                netns.run("ip", "-6", "route", "flush", "cache")

    ip_batch(limiter, f"route add {overlay.second.address} dev {device} {limit}")
    try:
        (errors, mtu, received), counted = compare(overlay, scenario)
    finally:
        ip_batch(limiter, f"route del {overlay.second.address}")
    assert errno.EMSGSIZE in errors
    assert mtu == 1400 - (50 if overlay.tunnels else 70)
    assert DATA[: MTU - 60] in received
    assert counted["encapsulated" if overlay.tunnels else "redirected"]
