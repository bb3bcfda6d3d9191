"""Works out where a table's rules (rawrules.py) can send the first packet of a connection.

A condition that is random, or that this module does not know, is followed both ways. So the result has every
backend of a load balancer. A packet without a protocol and port takes on those that each rule asks for.
Layouts: linux/netfilter/nf_tables.h, nf_nat.h, xt_tcpudp.h, xt_sctp.h, xt_addrtype.h, xt_mark.h.
"""

import functools
import operator
import struct
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshd.system.kernel.firewall import rawrules
from meshd.system.kernel.firewall.rawrules import Expression, Rule, SetElement, Table, Verdict
from meshd.system.kernel.netlink import frames

NFT_META_MARK, NFT_META_NFPROTO, NFT_META_L4PROTO = 3, 15, 16
NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER = 1, 2
NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR, RTN_UNICAST, RTN_LOCAL = 3, 2, 1, 2
NFT_NAT_DNAT, NFT_REG32_00, NFPROTO_INET = 1, 8, 1
COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)
IPT_INV_SRCIP, IPT_INV_DSTIP, IPT_INV_PROTO = 0x08, 0x10, 0x40
NF_NAT_RANGE_BYTES = 40  # the first revision of DNAT has a shorter struct
# For each match, the offsets of its destination ports and of its flags for inversion.
PORT_MATCHES = {"xt_tcp": (4, 11), "xt_udp": (4, 8), "xt_sctp": (0, 288)}
# By the size of an address, the bytes of the IP header before the protocol, and from there to the addresses.
HEADER_GAPS = {4: (9, 2), 16: (6, 1)}
PASSIVE = ("counter", "log", "dynset")

Byte = int | str | None
"""A byte's value, or the name of a byte of the protocol or port, or None if it is not known."""
PROTOCOL, PORT = ("protocol",), ("port high", "port low")


class Packet(NamedTuple):
    """The packet to follow. A protocol and port of 0 stand for all."""

    source: bytes
    destination: bytes
    to_host: bool  # the destination is one of this host's addresses
    protocol: int = 0
    port: int = 0


class RuleOutcome(NamedTuple):
    """A rule that translates or refuses the packet."""

    protocol: int  # with ``port``, the packets that get here; 0 for all
    port: int
    address: bytes | None  # the new destination; b"" if the packet is refused, None if it is not known
    new_port: int  # 0 if it stays
    marked: bool  # a rule on the way has set the packet's mark
    trail: tuple[str, ...]  # the chains and the rules' comments on the way


class PacketState(NamedTuple):
    """What is known about the packet on one way through the rules."""

    known: frozenset[tuple[str, int]]  # the values of named bytes
    marked: bool = False

    def read(self, cells: Sequence[Byte]) -> bytes | None:
        """Return the value of some bytes, or None if one is not known."""
        found = [dict(self.known).get(each) if isinstance(each, str) else each for each in cells]
        return None if None in found else bytes(each or 0 for each in found)

    def assume_equal(self, cells: Sequence[Byte], value: bytes) -> "PacketState | None":
        """Return the state in which some bytes have a value, or None if they cannot."""
        known = dict(self.known)
        for cell, byte in zip(cells, value, strict=True):
            if (known.setdefault(cell, byte) if isinstance(cell, str) else cell) not in (byte, None):
                return None
        return self._replace(known=frozenset(known.items()))


class EvaluationBranch(NamedTuple):
    """A way through the expressions of one rule."""

    state: PacketState
    trail: tuple[str, ...]
    registers: Mapping[int, Byte] = {}  # by the byte's offset
    verdict: Verdict | None = None

    def load(self, register: int, size: int) -> list[Byte]:
        """Return the bytes that start at a register."""
        return [self.registers.get(register_offset(register) + at) for at in range(size)]

    def store(self, register: int, cells: Sequence[Byte]) -> "EvaluationBranch":
        """Write bytes to registers, and fill the last one with zeros."""
        padded = enumerate([*cells, *bytes(-len(cells) % 4)], register_offset(register))
        return self._replace(registers={**self.registers, **dict(padded)})

    def ended(self, code: int = rawrules.CONTINUE) -> "EvaluationBranch":
        """End the rule, by default because it does not match."""
        return self._replace(verdict=Verdict(code))

    def given(self, holds: bool | None) -> list["EvaluationBranch"]:
        """Return the ways after a condition. None means that it may or may not hold."""
        return [self] * (holds is not False) + [self.ended()] * (holds is not True)

    def branches_if_equal(self, cells: Sequence[Byte], value: bytes) -> list["EvaluationBranch"]:
        """Return the ways after the condition that some bytes have a value."""
        if (state := self.state.assume_equal(cells, value)) is None:
            return [self.ended()]
        return [self._replace(state=state)] + [self.ended()] * (self.state.read(cells) is None)


def packet_outcomes(table: Table, chain: str, packet: Packet) -> list[RuleOutcome]:
    """Return all translations and refusals that a packet can meet from ``chain`` on. Raises KernelError."""
    walk = RuleWalker(table, packet)
    walk.chain(chain, walk.first_state(), ())
    return walk.found


class RuleWalker:
    """Follows one packet through a table."""

    def __init__(self, table: Table, packet: Packet) -> None:
        self._rules = functools.cache(table.rules)
        self._members = functools.cache(table.members)
        self._packet = packet
        self.found: list[RuleOutcome] = []
        self.is_accepted = False  # whether a rule can accept the packet
        self.reached: dict[str, int] = {}  # by chain, the index of the last rule that the packet has reached

    def first_state(self) -> PacketState:
        """Return what is known about the packet before the first rule."""
        packet = self._packet
        known = zip((*PROTOCOL, *PORT), struct.pack(">BH", packet.protocol, packet.port), strict=True)
        return PacketState(frozenset(known if packet.protocol else ()))

    def chain(self, name: str, start: PacketState, trail: tuple[str, ...]) -> set[PacketState]:
        """Follow a chain, and return the states in which the packet can return from it."""
        states = {start}
        returned = set[PacketState]()
        for index, rule in enumerate(self._rules(name)):
            if not states:
                break
            self.reached[name] = index
            steps = [
                each
                for state in states
                for each in self._evaluate_rule(rule, EvaluationBranch(state, (*trail, name)))
            ]
            states = set()
            for step in steps:
                match step.verdict or Verdict(rawrules.CONTINUE):
                    case rawrules.CONTINUE, _:
                        states.add(step.state)
                    case rawrules.JUMP, to:
                        states |= self.chain(to, step.state, step.trail)
                    case rawrules.GOTO, to:
                        returned |= self.chain(to, step.state, step.trail)
                    case rawrules.RETURN, _:
                        returned.add(step.state)
                    case rawrules.ACCEPT, _:
                        self.is_accepted = True
                    case rawrules.DROP, _:
                        self._record_outcome(step, b"")
            # A state that another one includes would only repeat its results, for fewer ports.
            states = {
                a for a in states if not any(b.known < a.known and a.marked == b.marked for b in states)
            }
        return states | returned

    def _evaluate_rule(self, rule: Rule, step: EvaluationBranch) -> Iterator[EvaluationBranch]:
        if step.verdict or not rule:
            yield step
        elif isinstance(first := rule[0], Verdict):
            yield step._replace(verdict=first)
        else:
            for each in (
                self._evaluate_extension if first.name.startswith("xt_") else self._evaluate_expression
            )(first, step):
                yield from self._evaluate_rule(rule[1:], each)

    def _record_outcome(
        self, step: EvaluationBranch, address: bytes | None, new_port: bytes | None = b""
    ) -> list[EvaluationBranch]:
        protocol, port = (int.from_bytes(step.state.read(each) or b"") for each in (PROTOCOL, PORT))
        target = (None, 0) if new_port is None else (address, int.from_bytes(new_port))
        self.found.append(RuleOutcome(protocol, port, *target, step.state.marked, step.trail))
        return []

    def _evaluate_expression(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        number = part.number
        match part.name:
            case "cmp":
                cells = step.load(number("sreg"), len(value := part.value("data")))
                if (compare := COMPARISONS[number("op")]) is operator.eq:
                    return step.branches_if_equal(cells, value)
                return step.given(None if (own := step.state.read(cells)) is None else compare(own, value))
            case "lookup":
                return _evaluate_set_lookup(
                    part, step, self._members(frames.parse_string(part.fields["set"]))
                )
            case "nat" if number("type") == NFT_NAT_DNAT:
                return self._evaluate_nat(part, step)
            case "reject":
                step = step.ended(rawrules.DROP)
            case _ if "dreg" in part.fields:
                step = step.store(number("dreg"), self._loaded_register_bytes(part, step))
            case "meta" if number("key") == NFT_META_MARK:
                step = step._replace(state=step.state._replace(marked=True))
            case name if name not in PASSIVE:  # it may write to any register
                return step._replace(registers={}).given(None)
        return [step]

    def _evaluate_nat(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        def single(field: str, size: int, default: bytes) -> bytes | None:
            ends = (part.number(each) for each in (field, f"last_{field}") if each in part.fields)
            values = {step.state.read(step.load(register, size)) for register in ends} or {default}
            return values.pop() if len(values) == 1 else None

        address = self._packet.destination
        if part.number("family") not in (frames.address_family(address), NFPROTO_INET):
            return [step]
        return self._record_outcome(step, single("address", len(address), address), single("port", 2, b""))

    def _loaded_register_bytes(self, part: Expression, step: EvaluationBranch) -> Sequence[Byte]:
        """Return the bytes that an expression writes to its register."""
        packet = self._packet
        number = part.number
        size = part.number("len") or 16
        found: Sequence[Byte] = [None] * size
        if part.name == "immediate":
            found = part.value("data")
        elif part.name == "meta":
            keys: dict[int, Sequence[Byte]] = {
                NFT_META_L4PROTO: PROTOCOL,
                NFT_META_NFPROTO: [frames.address_family(packet.destination)],
            }
            found = keys.get(number("key"), found)
        elif part.name == "payload":
            found = [*self._packet_header_bytes(number("base"))[number("offset") :], *found][:size]
        elif part.name == "fib" and number("result") == NFT_FIB_RESULT_ADDRTYPE:
            local = packet.to_host and number("flags") & NFTA_FIB_F_DADDR  # the source is never local
            found = (RTN_LOCAL if local else RTN_UNICAST).to_bytes(4, sys.byteorder)
        elif "mask" in part.fields and (value := step.state.read(step.load(number("sreg"), size))):
            found = [a & b ^ c for a, b, c in zip(value, part.value("mask"), part.value("xor"), strict=False)]
        return found

    def _packet_header_bytes(self, base: int) -> Sequence[Byte]:
        if base != NFT_PAYLOAD_NETWORK_HEADER:
            return (None, None, *PORT) if base == NFT_PAYLOAD_TRANSPORT_HEADER else ()
        before, after = HEADER_GAPS[len(self._packet.source)]
        return (*[None] * before, *PROTOCOL, *[None] * after, *self._packet.source, *self._packet.destination)

    def _evaluate_extension(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        info = part.fields.get("info", b"")
        holds = None
        match part.name:
            case "xt_entry":
                return self._evaluate_legacy_entry(part, step)
            case "xt_comment":
                step = step._replace(trail=(*step.trail, frames.parse_string(info)))
                holds = True
            case "xt_MARK":
                step = step._replace(state=step.state._replace(marked=True))
                holds = True
            case "xt_REJECT":
                return [step.ended(rawrules.DROP)]
            case "xt_DNAT":
                size = len(self._packet.destination)
                layout = ">8x4s4s2s2s" if len(info) < NF_NAT_RANGE_BYTES else ">4x16s16s2s2s"
                first, last, port, last_port = struct.unpack_from(layout, info)
                return self._record_outcome(
                    step, first[:size] if (first, port) == (last, last_port) else None, port
                )
            case "xt_addrtype" if info == struct.pack("=HHI", 0, 1 << RTN_LOCAL, 0):  # --dst-type LOCAL
                holds = self._packet.to_host
            case "xt_addrtype" if info == struct.pack("=HHI", 1 << RTN_LOCAL, 0, 0):  # --src-type LOCAL
                holds = False
            case name if name in PORT_MATCHES:
                ports_at, inverted_at = PORT_MATCHES[name]
                first, last = struct.unpack_from("=HH", info, ports_at)
                if first == last and not info[inverted_at]:
                    return step.branches_if_equal(PORT, first.to_bytes(2))
        return step.given(holds)

    def _evaluate_legacy_entry(self, part: Expression, step: EvaluationBranch) -> list[EvaluationBranch]:
        """Evaluate the addresses and the protocol of an iptables-legacy rule."""
        packet = self._packet
        inverted = part.number("inverted")
        numbers = [
            *map(int.from_bytes, struct.unpack(f"{len(packet.source)}s" * 4, part.fields["addresses"]))
        ]
        for at, (ip, flag) in enumerate(
            ((packet.source, IPT_INV_SRCIP), (packet.destination, IPT_INV_DSTIP))
        ):
            if (int.from_bytes(ip) & numbers[at + 2] == numbers[at]) == bool(inverted & flag):
                return [step.ended()]
        if part.fields["interfaces"] or inverted & IPT_INV_PROTO:
            return step.given(None)
        protocol = frames.parse_uint(part.fields["protocol"])
        return step.branches_if_equal(PROTOCOL, bytes([protocol])) if protocol else [step]


def _evaluate_set_lookup(
    part: Expression, step: EvaluationBranch, members: Sequence[SetElement]
) -> list[EvaluationBranch]:
    """Return the ways after a lookup in a set or map."""
    cells = step.load(part.number("sreg"), max((len(each.key) for each in members), default=0))
    key = step.state.read(cells)
    intervals = any(each.ends_interval for each in members)
    if any(each.uncertain or not each.key for each in members) or (intervals and key is None):
        hits = [(each, step.state) for each in members if not each.ends_interval]
        key = None
    elif intervals and key is not None:
        below = sorted((e for e in members if e.key <= key), key=lambda e: (e.key, not e.ends_interval))
        hits = [(each, step.state) for each in below[-1:] if not each.ends_interval]
    else:
        hits = [(each, state) for each in members if (state := step.state.assume_equal(cells, each.key))]
    if part.number("flags"):  # the lookup is inverted
        return step.given(None if hits and key is None else not hits)
    found = [step.ended()] if key is None or not hits else []
    for data, comment, state in dict.fromkeys((each.data, each.comment, state) for each, state in hits):
        hit = step._replace(state=state, trail=(*step.trail, comment))
        if "dreg" in part.fields:
            hit = (
                hit._replace(verdict=data)
                if isinstance(data, Verdict)
                else hit.store(part.number("dreg"), data)
            )
        found.append(hit)
    return found


def register_offset(register: int) -> int:
    """Return a register's first byte. The registers of 16 bytes overlap those of 4."""
    return 16 * register if register < NFT_REG32_00 else 16 + 4 * (register - NFT_REG32_00)
