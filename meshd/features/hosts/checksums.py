"""Detects broken checksum offload for overlay packets.

Some NICs and hypervisors compute checksums inside a tunnel incorrectly. Pings then pass, but TCP and UDP do
not.

The test needs an overlay on which two hosts have addresses of their own, because meshd does not probe
containers. This host sends a UDP packet to a closed port on the other host, whose kernel replies "port
unreachable" only if the checksum is right.

If no reply comes, a control packet that bypasses offload shows whether the path is simply blocked. Over IPv4
the control packet has no checksum, so the test covers the whole path. IPv6 requires a checksum, so this
host's kernel computes it, and the test covers only this host's NIC.

Segmentation offload (TSO, UDP_SEGMENT) is not tested. TCP does not answer without a connection, and user
space cannot see whether the NIC or the kernel segmented UDP inside a tunnel.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Literal

import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.model import HostId, NetworkId, text_first, text_ip
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.kernel.host.offload import CHECKSUMS, TUNNELS, Device

OFFLOAD_PORT = 9  # the discard service (RFC 863): usually closed, and it never replies if it is open

OFFLOAD_PERIOD_S = 5.0  # interval between tests; each sends 2 packets to one host, over IPv4 or IPv6
# Checksums count as wrong once this many test packets are lost while packets without offload arrive.
OFFLOAD_TRIES = 3
OFFLOAD_ANSWER_S = 0.5  # how long to wait for "port unreachable", which takes one round trip

Outcome = Literal["right", "wrong", "untested"]
ALARM = AlarmKind("checksum-offload", check="checksums")
FAMILIES = {4: "IPv4", 16: "IPv6"}  # family names, by address length in bytes
SO_NO_CHECK = 11  # asm-generic/socket.h
_PAYLOAD = b"meshd: are checksums right?"

# What one test covers: a host, and an IP version given as the address length in bytes.
Way = tuple[HostId, int]


class ChecksumOffloadTester:
    """Tests checksum offload towards each host in turn. ``devices`` are the underlay's NICs, if known."""

    def __init__(self) -> None:
        self.devices: Sequence[Device] = ()
        self._found: dict[Way, Outcome] = {}
        self._tested_at: dict[Way, float] = {}  # when each pair of host and IP version was last tested

    async def run(self, cluster: Cluster) -> None:
        """Test one host and family at a time, for ever."""
        while True:
            await self.check_next_host(cluster, send_checksum_probe)
            if not self._found:
                await cluster.activity.wait_for_activity()
            await trio.sleep_until(wakeups.aligned_deadline_after(OFFLOAD_PERIOD_S))

    async def check_next_host(
        self, cluster: Cluster, ask: Callable[[bytes, bytes, bool], Awaitable[bool]]
    ) -> None:
        """Test checksum offload towards the next host in turn, and raise or clear the alarm.

        ``ask`` sends one test packet and returns whether it was accepted.
        """
        ways = dict(_paths_to_test(cluster))
        for seen in (self._found, self._tested_at):
            for way in seen.keys() - ways.keys():
                del seen[way]
        if ways:
            way = min(ways, key=lambda way: (self._tested_at.get(way, 0.0), way))
            self._found[way] = await check_path_checksums(*ways[way], ask)
            self._tested_at[way] = cluster.clock.now()
        wrong = self._hosts("wrong", cluster.host_name)
        cluster.alarms.update(ALARM, checksum_alarm(self.devices, wrong) if wrong else None)

    @property
    def outcome(self) -> Outcome:
        """The overall result: "wrong" if any test failed, else "right" if any passed, else "untested"."""
        outcomes: tuple[Outcome, ...] = ("wrong", "right")
        return next((each for each in outcomes if each in self._found.values()), "untested")

    def detail(self, name: Callable[[HostId], str]) -> str:
        """Return one line that lists the hosts by the result of their checksum test."""
        tried = {each: self._hosts(each, name) for each in ("wrong", "right", "untested")}
        if not self._found:
            return "this host and another live host have no addresses of their own on one overlay"
        words = {"wrong": "wrong at", "right": "right at", "untested": "no answer from"}
        return "; ".join(f"{words[each]} {text_first(hosts)}" for each, hosts in tried.items() if hosts)

    def _hosts(self, outcome: str, name: Callable[[HostId], str]) -> list[str]:
        """Name the hosts whose test had this outcome, with "(IPv4)" or "(IPv6)" if the two tests differed."""
        ways = [way for way, found in self._found.items() if found == outcome]
        several = {host for (host, _), found in self._found.items() if found != outcome}
        return sorted({name(h) + (f" ({FAMILIES[family]})" if h in several else "") for h, family in ways})


def _paths_to_test(tables: Tables) -> Iterator[tuple[Way, tuple[bytes, bytes]]]:
    """Yield each live peer and IP version to test, with the two hosts' --host-access addresses."""
    alive = set(tables.alive()) - {tables.me}
    for id_, network in tables.networks.items():
        if network.driver != "overlay" or not tables.attachments.host_access():
            continue
        mine = _host_access_addresses(tables, id_, tables.me)
        for host in sorted(alive & tables.endpoints.count_by_host(id_).keys()) if mine else ():
            theirs = _host_access_addresses(tables, id_, host)
            for family in mine.keys() & theirs.keys():
                yield (host, family), (mine[family], theirs[family])


def _host_access_addresses(tables: Tables, network: NetworkId, host: HostId) -> dict[int, bytes]:
    """Return the addresses of a host's --host-access endpoint on a network, keyed by length in bytes."""
    for id_ in tables.endpoints.at(network, host):
        endpoint = tables.endpoints[id_]
        if kind_of(endpoint) is EndpointKind.HOST:
            return {len(ip): ip for ip in endpoint.ips}
    return {}


async def check_path_checksums(
    source: bytes, target: bytes, ask: Callable[[bytes, bytes, bool], Awaitable[bool]]
) -> Outcome:
    """Test whether packets from ``source`` reach ``target`` with correct checksums.

    They count as wrong only if the packet with an offloaded checksum is lost OFFLOAD_TRIES times, while a
    control packet without offload is answered before and after each try.
    """
    if await ask(source, target, True):
        return "right"
    for _ in range(OFFLOAD_TRIES):
        if not await ask(source, target, False):
            return "untested"
        if await ask(source, target, True):
            return "right"
    return "wrong" if await ask(source, target, False) else "untested"


async def send_checksum_probe(source: bytes, target: bytes, offload: bool) -> bool:
    """Send one packet to a host's overlay address, and return whether its kernel accepted it.

    With ``offload``, the NIC computes the checksum as usual. Without ``offload``, an IPv4 packet is sent with
    no checksum, and an IPv6 packet is written in two pieces, which makes the kernel compute the checksum
    (ip6_output.c, __ip6_append_data). A ping would also bypass offload, but needs a permission
    (ping_group_range).
    """
    family = trio.socket.AF_INET if FAMILIES[len(source)] == "IPv4" else trio.socket.AF_INET6
    try:
        with trio.socket.socket(family, trio.socket.SOCK_DGRAM) as sock:
            await sock.bind((text_ip(source), 0))
            await sock.connect((text_ip(target), OFFLOAD_PORT))
            if offload:
                await sock.send(_PAYLOAD)
            elif family == trio.socket.AF_INET:
                sock.setsockopt(trio.socket.SOL_SOCKET, SO_NO_CHECK, 1)
                await sock.send(_PAYLOAD)
            else:
                await sock.send(_PAYLOAD[:1], trio.socket.MSG_MORE)
                await sock.send(_PAYLOAD[1:])
            with trio.move_on_after(OFFLOAD_ANSWER_S):
                await sock.recv(1)
                return True  # a process listens on that port and received the packet
    except ConnectionRefusedError:
        return True
    except OSError:
        return False  # the source address or its route is being added or removed, or file descriptors ran out
    return False


def checksum_alarm(devices: Sequence[Device], wrong: Sequence[str]) -> Alarm:
    """Return the alarm about wrong checksums, with the ethtool commands that disable offload."""
    off = [
        shell.quote_command("ethtool", "-K", each.name)
        + "".join(f" {name} off" for name in CHECKSUMS + TUNNELS if name in each.active)
        for each in devices
        if each.active
    ]
    by = ", ".join(f"{each.name} ({each.driver})" if each.driver else each.name for each in devices)
    hint = (
        "" if off else "no NIC on this host has checksum offload enabled: check the devices between the hosts"
    )
    where = text_first(wrong)
    return ALARM(
        f"overlay packets sent through {by or 'this host'} arrive at {where} with wrong checksums: "
        "TCP and UDP traffic is dropped",
        hint,
        remedy=" && ".join(off),
    )
