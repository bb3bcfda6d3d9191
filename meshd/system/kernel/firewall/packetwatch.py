"""Traces selected packets in this namespace, to find how far they get and which rule drops them.

A temporary table sets the nftrace flag on the packets, and the kernel then reports every chain and rule that
they meet. The table never changes a packet's verdict. A quota limits how many packets it flags, so a busy
connection or a leftover table cannot slow the host down. The kernel does not report drops by iptables-legacy;
such a packet just never reaches the next hook.

All calls block; use one thread at a time. The message formats are in linux/netfilter/nf_tables.h.
"""

import contextlib
import errno
import re
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from meshd.core.plan.elements import PREFIX
from meshd.core.plan.host.remedies import IPTABLES_TABLES
from meshd.core.plan.names import MARK, is_our_table
from meshd.core.plan.reserved_numbers import GATE_COPY, GATE_MAY_FRAGMENT, GATE_NUMBERS
from meshd.errors import KernelError
from meshd.model import text_ip
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import foreign, nftelements, nfttool
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.interfaces import name_of
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents

SUFFIX = "_watch_"
"""Part of each tracing table's name, so that older meshd versions do not take the table for theirs."""


NFNLGRP_NFTRACE = 9
NFT_MSG_TRACE = 17
NFTA_TRACE_TABLE, NFTA_TRACE_CHAIN, NFTA_TRACE_RULE_HANDLE, NFTA_TRACE_TYPE = 1, 2, 3, 4
NFTA_TRACE_LL_HEADER, NFTA_TRACE_NETWORK_HEADER, NFTA_TRACE_TRANSPORT_HEADER = 7, 8, 9
NFTA_TRACE_IIF, NFTA_TRACE_OIF, NFTA_TRACE_MARK = 10, 12, 14
NFT_TRACETYPE_POLICY = 1
NFTA_TRACE_VERDICT, NFTA_TRACE_ID, NFTA_TRACE_POLICY = 5, 6, 16
NFTA_VERDICT_CODE = 1
RECEIVE_BYTES = 8 << 20  # the trace socket's buffer; one probe causes dozens of events of about 1 KiB each
EVENT_BYTES_MAX = 1 << 16
# The most trace events to read at once, so that the loop ends even if events keep arriving. The socket's
# buffer holds far fewer.
READS_MAX = 100_000
# The most nftables rules to read for one traced flow, when searching for the rule that rewrote its packets.
RULES_READ_MAX = 16
_ARP_REQUEST = bytes((0, 1, 8, 0, 6, 4, 0, 1))  # how an ARP request for IPv4 over Ethernet begins
_ARP_REPLY = _ARP_REQUEST[:-1] + b"\2"
# Maps an IP version to (offset of the protocol, offset of the source address, size of an address).
_IP_HEADERS = {4: (9, 12, 4), 6: (6, 8, 16)}
_CHANGES = re.compile(
    r"\b(dnat|snat|redirect|masquerade|notrack|tproxy|queue|fwd to|(addr|port|ttl|hoplimit) set)\b",
    re.IGNORECASE,
)
"""Matches the nft statements that translate or divert a packet."""
_NO_STATEMENTS = re.compile(r'comment ".*|(jump|goto|ct status|ct state|ctstate|prefix) (!= )?\S+')

_MARK = "quota until 64 kbytes meta nftrace set 1"
_FIRST, _LAST = -100_000, 100_000
_STAGES = {
    "arrives": ("prerouting", _FIRST),
    "routed": ("forward", _FIRST),
    "taken": ("input", _LAST),
    "sent": ("output", _FIRST),
    "leaves": ("postrouting", _LAST),
}
"""The points at which a trace observes packets ("stages"), as name -> (netfilter hook, chain priority).

Each stage is a base chain of the tracing table. A chain that runs first on its hook turns tracing on for the
packet. A chain that runs last sees only packets that no other chain has dropped.
"""
_BRIDGE_STAGES = {"port_in": ("prerouting", _FIRST), "port_out": ("postrouting", _LAST)}
# A chain that turns tracing on again at the input hook, because the kernel gives a packet from a bridge a new
# trace id there.
_INPUT_CHAIN = {"input": ("input", _FIRST)}
_ARP_CHAINS = {"arp_in": ("input", _FIRST), "arp_out": ("output", _FIRST)}
# A trace does not count packets in its ingress and ARP chains. Those chains only make other programs' drops
# at these hooks visible.
_INGRESS = "ingress"
# These chains replace an admitted packet for a published port with a copy (services/ports/gaterules.py).
_GATE_CHAINS = (f"{PREFIX}judged", f"{PREFIX}copy")
_BASE_CHAINS = {*_STAGES, *_INPUT_CHAIN, *_BRIDGE_STAGES, *_ARP_CHAINS, _INGRESS}


class Rule(NamedTuple):
    """An nftables rule, or a chain's default policy if ``handle`` is 0."""

    family: str
    table: str
    chain: str
    handle: int
    iptables: bool | None = None  # whether the table is iptables-nft's; None if that is unknown

    def describe(self, text: str) -> str:
        """Describe the rule or drop policy. ``text`` is the rule in nft syntax, or "" if unknown."""
        what = f"'{text}'" if text else "a rule" if self.handle else "policy drop"
        return f"{what} in chain {self.chain} of table {self.family} {self.table}"


class FlowTrace(NamedTuple):
    """The result of tracing one flow, which is the set of packets that match certain nft expressions."""

    # The observation points at netfilter hooks that the packets reached, such as "arrives" (prerouting) or
    # "leaves" (postrouting). _STAGES and _BRIDGE_STAGES list them all.
    stages: frozenset[str] = frozenset()
    dropped: str = ""  # the rule that dropped a packet, in nft syntax with its chain and table
    dropped_by: Rule | None = None
    changed: str = ""  # another program's rule that translated or diverted a packet, in nft syntax
    changed_by: Rule | None = None
    change: str = ""  # the statement that translated or diverted the packet, such as "dnat"
    # The number of packets seen at each observation point, such as "arrives" (prerouting). Empty if the
    # kernel lost trace events.
    counts: Mapping[str, int] = {}
    # The packets' input or output interface at each observation point, such as "arrives" (prerouting). A
    # point is omitted if the packets used several interfaces there.
    devices: Mapping[str, str] = {}
    # The packets' firewall mark (fwmark) at each observation point, such as "arrives" (prerouting).
    marks: Mapping[str, int] = {}
    to_mac: str = ""  # the destination MAC with which the frames entered a bridge
    unresolved: tuple[str, ...] = ()  # the addresses that ARP requests asked for without getting a reply
    # The last packet's (source address, destination address, destination port or 0) at each observation
    # point, such as "arrives" (prerouting).
    headers: Mapping[str, tuple[str, str, int]] = {}


_Chains = dict[str, Mapping[str, tuple[str, int]]]
"""The base chains of a trace, as nftables family -> chain name -> (hook, priority)."""


class PacketTracer:
    """Runs packet traces in one namespace. ``table`` is the prefix of their nftables tables' names."""

    def __init__(self, firewall: NftTableManager, own_events: OwnEvents, table: str) -> None:
        self._socket = firewall.socket
        self._own_events = own_events
        self._table = table + SUFFIX
        self._watches: dict[str, socket.socket] = {}
        self._families: dict[str, list[str]] = {}  # the nftables families of each trace's tables
        self._listener: Callable[[bool], None] | None = None

    def set_tracing_listener(self, listener: Callable[[bool], None] | None) -> None:
        """Tell ``listener`` whether any trace is running, now and whenever one begins or ends."""
        self._listener = listener
        self._notify_tracing_listener()

    def _notify_tracing_listener(self) -> None:
        if self._listener is not None:
            self._listener(bool(self._watches))

    def begin(self, name: str, flows: Mapping[str, Sequence[str]], devices: Sequence[str] = ()) -> None:
        """Start a trace. Raises KernelError.

        ``flows`` maps the name of each kind of packet to trace (a flow) to nft match expressions. A packet
        belongs to a flow if it matches any of that flow's expressions. ``devices`` are the interfaces on
        which the packets may arrive.
        """
        with failures.as_kernel_error("watching packets"):
            events = netlink.open_socket(netlink.NETLINK_NETFILTER, RECEIVE_BYTES)
        self._watches[name] = events
        self._notify_tracing_listener()
        try:
            events.setblocking(False)
            self._delete_leftovers()
            events.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, NFNLGRP_NFTRACE)
            tables = self._choose_base_chains(devices)
            self._families[name] = [*tables]
            self._socket.run(
                nfttool.delete_table_script(self._table + name, tables)
                + self._trace_ruleset_text(name, flows, tables)
            )
        except (OSError, KernelError):
            self.end(name)
            raise

    def end(self, name: str) -> dict[str, FlowTrace]:
        """End a trace, and return the result for each flow. A trace that has already ended has no results.

        Raises KernelError if the events cannot be read. The trace's tables are deleted even then.
        """
        events = self._watches.pop(name, None)
        if events is None:
            return {}
        self._notify_tracing_listener()
        try:
            trails, complete = _group_by_flow(_read_trace_events(events), self._table + name)
        finally:
            events.close()
            with contextlib.suppress(KernelError):
                self._socket.run(
                    nfttool.delete_table_script(self._table + name, self._families.pop(name, ()))
                )
        return {flow: self._summarise(trail, complete=complete) for flow, trail in trails.items()}

    def _summarise(self, trail: "_FlowEvents", *, complete: bool) -> FlowTrace:
        changed = ""
        changed_by = None
        change = ""
        for rule in [*trail.matched][:RULES_READ_MAX]:
            text = self._rule_text(rule)
            if found := _CHANGES.search(_NO_STATEMENTS.sub("", text)):
                changed = rule.describe(text)
                changed_by = self._with_program(rule)
                change = found[1].lower()
                break
        drop = trail.drop
        drop_text = self._rule_text(drop) if drop else ""
        if not drop_text and drop and drop.handle and trail.last_drop_handle != drop.handle:
            # A reload during the trace has given the chain's rules new handles.
            drop = drop._replace(handle=trail.last_drop_handle)
            drop_text = self._rule_text(drop)
        return FlowTrace(
            frozenset(trail.counts),
            drop.describe(drop_text) if drop else "",
            self._with_program(drop) if drop else None,
            changed,
            changed_by,
            change,
            dict(trail.counts) if complete else {},
            {stage: name_of(*indexes) for stage, indexes in trail.devices.items() if len(indexes) == 1},
            trail.marks,
            trail.to_mac,
            tuple(map(text_ip, sorted(trail.asked - trail.answered))),
            trail.headers,
        )

    def _delete_leftovers(self) -> None:
        """Delete trace tables that a killed daemon left behind."""
        for table, family in self._socket.tables():
            if table.startswith(self._table) and table.removeprefix(self._table) not in self._watches:
                self._socket.run(nfttool.delete_table_script(table, [family]))

    def _choose_base_chains(self, devices: Sequence[str]) -> _Chains:
        """Choose the base chains of a trace.

        The ARP and ingress hooks are used only if another program already has chains there, for two reasons.
        The kernel may not support those hooks. And an ingress chain names devices, so a ruleset that someone
        saves during the trace could fail to load later.
        """
        tables: _Chains = {"inet": _STAGES | _INPUT_CHAIN, "bridge": _BRIDGE_STAGES}
        try:
            others = foreign.list_nft_objects(self._own_events, "chain", "chains")
        except KernelError:
            return tables
        if any(chain["family"] == "arp" for chain in others):
            tables["arp"] = _ARP_CHAINS
        present = {name for _, name in socket.if_nameindex()}.intersection(devices)
        if present and any(
            each.get("hook") == _INGRESS and not is_our_table(each["table"]) for each in others
        ):
            listed = ", ".join(f'"{name}"' for name in sorted(present) if '"' not in name)
            tables["netdev"] = {_INGRESS: (f"{_INGRESS} devices = {{ {listed} }}", _FIRST)}
        return tables

    def _trace_ruleset_text(self, name: str, flows: Mapping[str, Sequence[str]], tables: _Chains) -> str:
        parts: list[str] = []
        for family, chains in tables.items():
            jumps = [
                f"{match} goto {PREFIX}{flow}"
                for flow, matches in flows.items()
                for match in matches
                if family != ("inet" if match.startswith("arp ") else "arp")
            ]
            parts.append(f"table {family} {self._table}{name} {{")
            parts += [f"chain {PREFIX}{flow} {{\n{_MARK}\n}}" for flow in flows]
            for chain, (hook, priority) in chains.items():
                parts += [f"chain {PREFIX}{chain} {{", f"type filter hook {hook} priority {priority};"]
                parts += [*(jumps if priority == _FIRST or family == "bridge" else ()), "}"]
            parts.append("}")
        return "\n".join(parts) + "\n"

    def _with_program(self, rule: Rule) -> Rule:
        """Note whether iptables manages a rule's table, which decides the command that can change it."""
        if rule.table not in IPTABLES_TABLES:
            return rule
        try:
            table = foreign.ForeignTablesSnapshot(self._own_events, 0).table(rule.family, rule.table)
        except KernelError:
            return rule
        return rule._replace(iptables=table.is_iptables)

    def _rule_text(self, rule: Rule) -> str:
        """Return a rule in nft syntax, or "" if it is a chain's policy or cannot be listed."""
        family, table, chain, handle, _ = rule
        if not handle:
            return ""
        try:
            listed = nfttool.run(self._own_events, ["-a", "-s", "list", "chain", family, table, chain])
        except KernelError:  # nft cannot list a chain that is gone, or whose name is an nft keyword
            return ""
        mark = f" # handle {handle}"
        lines = [line for line in listed.splitlines() if line.endswith(mark)]
        return lines[-1].removesuffix(mark).strip() if lines else ""


class _NftraceEvent(NamedTuple):
    """One nftrace event."""

    rule: Rule
    packet: int  # the kernel's trace id for the packet
    verdict: int  # the netfilter verdict; negative if the packet merely continues to another rule
    attrs: Mapping[int, bytes]  # all attributes of the message

    def number(self, attribute: int) -> int:
        """Return a numeric attribute, or 0 if it is absent."""
        return int.from_bytes(self.attrs.get(attribute, b""))


def _read_trace_events(events: socket.socket) -> Iterator[_NftraceEvent | None]:
    """Yield the trace events that have arrived so far. Raises KernelError.

    Where the kernel has lost events, yield None in their place.
    """
    for _ in range(READS_MAX):
        try:
            chunk = events.recv(EVENT_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise failures.with_context("reading the packet trace", error) from None
            yield None
        else:
            found = frames.parse([chunk], nftelements.SUBSYSTEM << 8 | NFT_MSG_TRACE, nftelements.NFGENMSG)
            yield from (_parse_trace_event(family, said) for (family, _), said in found)


def _parse_trace_event(family: int, said: Mapping[int, bytes]) -> _NftraceEvent:
    policy = said.get(NFTA_TRACE_POLICY, b"\xff" * 4)
    verdict = frames.nested_attributes(said, NFTA_TRACE_VERDICT).get(NFTA_VERDICT_CODE, policy)
    table = frames.parse_string(said.get(NFTA_TRACE_TABLE))
    chain = frames.parse_string(said.get(NFTA_TRACE_CHAIN))
    handle, packet = (int.from_bytes(said.get(each, b"")) for each in (NFTA_TRACE_RULE_HANDLE, NFTA_TRACE_ID))
    rule = Rule(nftelements.FAMILY_NAMES.get(family, ""), table, chain, handle)
    return _NftraceEvent(rule, packet, int.from_bytes(verdict, signed=True), said)


@dataclass
class _FlowEvents:
    """The events of one flow, summed up."""

    counts: Counter[str] = field(default_factory=Counter)
    devices: dict[str, set[int]] = field(default_factory=dict)
    marks: dict[str, int] = field(default_factory=dict)
    drop: Rule | None = None
    last_drop_handle: int = 0  # of the rule that dropped the latest packet in the chain of ``drop``
    matched: dict[Rule, None] = field(default_factory=dict)  # other programs' rules that matched, in order
    to_mac: str = ""
    asked: set[bytes] = field(default_factory=set)
    answered: set[bytes] = field(default_factory=set)
    headers: dict[str, tuple[str, str, int]] = field(default_factory=dict)

    def reached(self, stage: str, event: _NftraceEvent) -> None:
        """Count a packet at the observation point ``stage``, and note its interface, fwmark and addresses."""
        mark = event.number(NFTA_TRACE_MARK)
        if mark & ~GATE_MAY_FRAGMENT == GATE_COPY or mark in GATE_NUMBERS:
            return  # the gate's copy, on its way back to where the packet has arrived already
        self.counts[stage] += 1
        device = event.number(NFTA_TRACE_OIF if stage in ("leaves", "port_out") else NFTA_TRACE_IIF)
        self.devices.setdefault(stage, set()).add(device)
        self.marks[stage] = mark
        if stage == "port_in":
            self.to_mac = event.attrs.get(NFTA_TRACE_LL_HEADER, b"")[:6].hex(":")
        header = event.attrs.get(NFTA_TRACE_NETWORK_HEADER, b"")
        if header.startswith(_ARP_REQUEST) and len(header) >= 28:
            self.asked.add(header[24:28])
        elif header.startswith(_ARP_REPLY):
            self.answered.add(header[14:18])
        elif len(header) >= 20 and header[0] >> 4 in _IP_HEADERS:
            protocol, at, size = _IP_HEADERS[header[0] >> 4]
            has_ports = header[protocol] in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
            port = event.attrs.get(NFTA_TRACE_TRANSPORT_HEADER, b"")[2:4] if has_ports else b""
            source = header[at : at + size]
            destination = header[at + size : at + 2 * size]
            if len(destination) == size:
                self.headers[stage] = text_ip(source), text_ip(destination), int.from_bytes(port)


def _group_by_flow(events: Iterator[_NftraceEvent | None], table: str) -> tuple[dict[str, _FlowEvents], bool]:
    """Group trace events by flow. Return the summary of each flow, and whether no event was lost.

    The kernel may give a packet a new trace id at each hook. So at each hook, our table first sends the
    packet through a chain named after its flow, and that event tells us which flow the id belongs to.
    """
    found: dict[str, _FlowEvents] = {}
    packets: dict[int, _FlowEvents] = {}
    # Maps each packet's trace id to the latest event that included the packet's headers. The kernel includes
    # headers only in the first event of each base chain.
    described: dict[int, _NftraceEvent] = {}
    complete = True
    for event in events:
        if event is None:
            complete = False
            continue
        if NFTA_TRACE_NETWORK_HEADER in event.attrs:
            described[event.packet] = event
        rule = event.rule
        ours = rule.table == table
        chain = rule.chain.removeprefix(PREFIX)
        if ours and chain not in _BASE_CHAINS:
            packets[event.packet] = found.setdefault(chain, _FlowEvents())
        trail = packets.get(event.packet)
        if trail is None:
            continue
        if ours:
            staged = chain in _STAGES or chain in _BRIDGE_STAGES
            if staged and event.number(NFTA_TRACE_TYPE) == NFT_TRACETYPE_POLICY:
                trail.reached(chain, described.get(event.packet, event))
        elif rule.table.endswith("_gate") and rule.chain in _GATE_CHAINS:
            if rule.chain == _GATE_CHAINS[0] and rule.handle:  # the host's sockets do not get this packet
                trail.counts -= Counter(["taken"])
        elif event.verdict >= 0 and not event.verdict & 0xFF:  # NF_DROP; the upper bits may hold a reason
            # Prefer another program's rule, because meshd's own may only pass that rule's failure on.
            if trail.drop is None or (trail.drop.table.startswith(MARK) and not rule.table.startswith(MARK)):
                trail.drop = rule
            if rule[:3] == trail.drop[:3]:
                trail.last_drop_handle = rule.handle
        elif rule.handle and not rule.table.startswith(MARK) and SUFFIX not in rule.table:
            trail.matched[rule] = None
    return found, complete
