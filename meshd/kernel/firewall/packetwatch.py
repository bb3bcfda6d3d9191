"""Traces selected packets in this namespace, to find how far they get and which rule drops them.

A temporary table marks the packets, and the kernel then reports every chain and rule that they meet
(nftrace). The table never changes a packet's verdict. It marks packets only up to a quota, so neither a busy
connection nor a leftover table has any cost. Drops by iptables-legacy are not reported, but show as a packet
that never reaches the next hook.

All calls block; use one thread at a time. Layout: linux/netfilter/nf_tables.h.
"""

import contextlib
import errno
import socket
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshd.errors import KernelError
from meshd.kernel.firewall import nftelements, nfttool
from meshd.kernel.firewall.nft import Firewall
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.netlink.own_events import Echoes
from meshd.model import text_ip
from meshd.plan.elements import PREFIX

SUFFIX = "_watch_"
"""Part of the table's name. Earlier versions would mistake a table called meshd for their own."""

PROBE_PORT = 9  # discard (RFC 863): UDP packets to it are probes

NFNLGRP_NFTRACE = 9
NFT_MSG_TRACE = 17
NFTA_TRACE_TABLE, NFTA_TRACE_CHAIN, NFTA_TRACE_RULE_HANDLE = 1, 2, 3
NFTA_TRACE_VERDICT, NFTA_TRACE_ID, NFTA_TRACE_POLICY = 5, 6, 16
NFTA_VERDICT_CODE = 1
RECEIVE_BYTES = 1 << 20
READS_MAX = 100_000  # far more events than the buffer holds; ends the reading if new ones keep arriving
_FAMILIES = {number: name for name, number in nftelements.FAMILIES.items()}

_MARK = "quota until 64 kbytes meta nftrace set 1"
_FIRST, _LAST = -350, 350
_STAGES = {
    "arrives": ("prerouting", _FIRST),
    "routed": ("forward", _FIRST),
    "taken": ("input", _LAST),
    "sent": ("output", _FIRST),
    "leaves": ("postrouting", _LAST),
}
"""The hook and priority of each base chain.

Chains that run first on their hook mark packets. Chains that run last see only packets that no other chain
has dropped.
"""
_FAMILIES_WATCHED = {"inet": _STAGES, "bridge": {"arrives": _STAGES["arrives"]}}


class Sight(NamedTuple):
    """The result of tracing one flow."""

    # The keys of _STAGES that its packets reached.
    stages: frozenset[str] = frozenset()
    # The rule that dropped a packet, in nft syntax with its chain and table, or "".
    dropped: str = ""


class PacketWatch:
    """The running traces of one namespace. Their tables' names start with ``table``."""

    def __init__(self, firewall: Firewall, echoes: Echoes, table: str) -> None:
        self._firewall = firewall
        self._echoes = echoes
        self._table = table + SUFFIX
        self._watches: dict[str, socket.socket] = {}

    def begin(self, name: str, flows: Mapping[str, Sequence[str]]) -> None:
        """Start a trace. Raises KernelError.

        ``flows`` maps each flow's name to nft match expressions. A packet that matches any of them belongs to
        the flow.
        """
        try:
            events = netlink.open_socket(netlink.NETLINK_NETFILTER, RECEIVE_BYTES)
        except OSError as error:
            raise KernelError("watching packets", errno=error.errno or 0, words=str(error)) from None
        self._watches[name] = events
        try:
            events.setblocking(False)
            self._sweep()
            events.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, NFNLGRP_NFTRACE)
            self._firewall.run(self._no_table(name) + self._text(name, flows))
        except (OSError, KernelError):
            self.end(name)
            raise

    def end(self, name: str) -> dict[str, Sight]:
        """End a trace, and return the result for each flow. A trace that has already ended has no results.

        Raises KernelError if the events cannot be read. The trace's tables are deleted even then.
        """
        events = self._watches.pop(name, None)
        if events is None:
            return {}
        try:
            seen = _sights(_read(events), self._table + name)
        finally:
            events.close()
            with contextlib.suppress(KernelError):
                self._firewall.run(self._no_table(name))
        return {
            flow: Sight(frozenset(stages), self._rule(*drops[0]) if drops else "")
            for flow, (stages, drops) in seen.items()
        }

    def _sweep(self) -> None:
        """Delete trace tables that a killed daemon left behind."""
        found = {
            table.removeprefix(self._table)
            for table in self._firewall.tables()
            if table.startswith(self._table)
        }
        if left := sorted(found - self._watches.keys()):
            self._firewall.run("".join(map(self._no_table, left)))

    def _text(self, name: str, flows: Mapping[str, Sequence[str]]) -> str:
        jumps = [f"{match} goto {PREFIX}{flow}" for flow, matches in flows.items() for match in matches]
        parts: list[str] = []
        for family, stages in _FAMILIES_WATCHED.items():
            parts.append(f"table {family} {self._table}{name} {{")
            parts += [f"chain {PREFIX}{flow} {{\n{_MARK}\n}}" for flow in flows]
            for chain, (hook, priority) in stages.items():
                parts += [f"chain {PREFIX}{chain} {{", f"type filter hook {hook} priority {priority};"]
                parts += [*(jumps if priority == _FIRST else ()), "}"]
            parts.append("}")
        return "\n".join(parts) + "\n"

    def _no_table(self, name: str) -> str:
        tables = [f"{family} {self._table}{name}" for family in _FAMILIES_WATCHED]
        return "".join(f"table {table}\ndelete table {table}\n" for table in tables)

    def _rule(self, family: str, table: str, chain: str, handle: int) -> str:
        """Describe the rule that dropped a packet or, if ``handle`` is 0, the chain's policy."""
        where = f"chain {chain} of table {family} {table}"
        if not handle:
            return f"policy drop in {where}"
        try:
            listed = nfttool.run(self._echoes, ["-a", "-s", "list", "chain", family, table, chain])
        except KernelError:  # the chain's name is an nft keyword, or the chain is gone
            return f"a rule in {where}"
        rule, mark = "a rule", f" # handle {handle}"
        for line in listed.splitlines():
            if line.endswith(mark):
                rule = f"'{line.removesuffix(mark).strip()}'"
        return f"{rule} in {where}"


class _Event(NamedTuple):
    """One nftrace event."""

    family: str
    table: str
    chain: str
    handle: int
    # The kernel's trace id for the packet.
    packet: int
    # Negative if the packet merely continues to another rule.
    verdict: int


def _read(events: socket.socket) -> Iterator[_Event]:
    """Yield the trace events that have arrived so far. Raises KernelError."""
    for _ in range(READS_MAX):
        try:
            chunk = events.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno == errno.ENOBUFS:
                continue  # some events were lost, but the rest are still useful
            raise KernelError("reading the packet trace", errno=error.errno or 0, words=str(error)) from None
        for kind, _, start, end in frames.split(chunk):
            if kind == nftelements.SUBSYSTEM << 8 | NFT_MSG_TRACE:
                yield _event(chunk, start, end)


def _event(chunk: bytes, start: int, end: int) -> _Event:
    said = frames.attributes(chunk, start + nftelements.BODY_BYTES, end)
    verdict = said.get(NFTA_TRACE_POLICY, b"\xff" * 4)
    if NFTA_TRACE_VERDICT in said:
        inner = said[NFTA_TRACE_VERDICT]
        verdict = frames.attributes(inner, 0, len(inner)).get(NFTA_VERDICT_CODE, verdict)
    table, chain = (
        said.get(which, b"").rstrip(b"\0").decode(errors="replace")
        for which in (NFTA_TRACE_TABLE, NFTA_TRACE_CHAIN)
    )
    return _Event(
        _FAMILIES.get(chunk[start + frames.HEADER_BYTES], ""), table, chain,
        int.from_bytes(said.get(NFTA_TRACE_RULE_HANDLE, b""), "big"),
        int.from_bytes(said.get(NFTA_TRACE_ID, b""), "big"),
        int.from_bytes(verdict, "big", signed=True),
    )  # fmt: skip


Drop = tuple[str, str, str, int]


def _sights(events: Iterator[_Event], table: str) -> dict[str, tuple[set[str], list[Drop]]]:
    """Group events by flow, and return each flow's stages and drops.

    A packet's trace id may change between hooks. At each hook the packet first meets the chain named after
    its flow, which links the id to the flow.
    """
    found: dict[str, tuple[set[str], list[Drop]]] = {}
    packets: dict[int, str] = {}
    for event in events:
        ours, chain = event.table == table, event.chain.removeprefix(PREFIX)
        if ours and chain not in _STAGES:
            packets[event.packet] = chain
        flow = packets.get(event.packet)
        if flow is None:
            continue
        stages, drops = found.setdefault(flow, (set(), []))
        if ours and chain in _STAGES and event.family == "inet":
            stages.add(chain)
        elif event.verdict >= 0 and not event.verdict & 0xFF:  # NF_DROP; the upper bits may hold a reason
            drops.append((event.family, event.table, event.chain, event.handle))
    return found


def in_tunnel(source: bytes, target: bytes, vxlan_port: int) -> list[str]:
    """Return nft matches for probes between two packed addresses, inside VXLAN packets.

    Probes are pings, TCP SYN packets, and UDP packets to PROBE_PORT.
    """
    v4 = len(source) == 4
    inner = 8 * (8 + 8 + 14)  # the UDP, VXLAN and Ethernet headers, in bits
    protocol, addresses, payload = (
        (inner + 72, inner + 96, inner + 160) if v4 else (inner + 48, inner + 64, inner + 320)
    )
    size = 8 * len(source)
    ends = f"@th,{addresses},{size} 0x{source.hex()} @th,{addresses + size},{size} 0x{target.hex()}"
    return [
        f"udp dport {vxlan_port} {ends} @th,{protocol},8 {number}{more}"
        for number, more in (
            (1 if v4 else 58, ""),
            (6, f" @th,{payload + 104},8 & 2 == 2"),
            (17, f" @th,{payload + 16},16 {PROBE_PORT}"),
        )
    ]


def bare(source: bytes, target: bytes) -> list[str]:
    """Return nft matches for the same probes as ``in_tunnel``, without encapsulation."""
    ip = "ip" if len(source) == 4 else "ip6"
    ends = f"{ip} saddr {text_ip(source)} {ip} daddr {text_ip(target)}"
    ping = "icmp" if ip == "ip" else "icmpv6"
    return [
        f"{ends} {what}"
        for what in (f"meta l4proto {ping}", "tcp flags & syn == syn", f"udp dport {PROBE_PORT}")
    ]


def between_hosts(peer: str, port: int, *, sent: bool) -> str:
    """Return an nft match for UDP packets to ``port`` that are ``sent`` to ``peer``, or else come from it."""
    return f"{'ip6' if ':' in peer else 'ip'} {'daddr' if sent else 'saddr'} {peer} udp dport {port}"
