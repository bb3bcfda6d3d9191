"""Reads the tables of iptables-legacy, which nftables does not show.

meshd never writes those tables, because the kernel can only replace such a table as a whole.

Reading an unused table would load its kernel module, after which every packet would traverse the table. So a
table is read only if it is already in use. /proc/net lists the tables in use, but only root may read that
list. Without it, a table counts as in use if its module is loaded, or if the kernel has no modules.

Layouts: linux/netfilter/x_tables.h, linux/netfilter_ipv4/ip_tables.h, linux/netfilter_ipv6/ip6_tables.h.
"""

import ctypes
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from meshd.core.plan import names
from meshd.system.kernel import failures
from meshd.system.kernel.netlink import frames

TABLE = "filter"
GET_INFO, GET_ENTRIES = 64, 65  # IPT_SO_GET_INFO, IPT_SO_GET_ENTRIES; IPv6's are the same
EAGAIN_TRIES = 5  # attempts to read an iptables table, which fails with EAGAIN if it is being replaced
NF_INET_LOCAL_IN, NF_INET_FORWARD = 1, 2
# Verdicts of an iptables rule. ACCEPT is -2, and a verdict of 0 or more is the offset of the rule to jump to.
DROP, RETURN = -1, -5
WITHIN = 2  # the ``way`` of a packet that leaves through the device on which it arrived

INFO = struct.Struct("=32sI5I5III")
HEAD = struct.Struct("@32sI0Q")
_EXTENSION = struct.Struct("=H29sB")  # xt_entry_match, xt_entry_target
_VERDICT = struct.Struct("=i")
_OFFSETS = struct.Struct("=HH")  # target_offset, next_offset
_PACKETS = struct.Struct("=Q8x")  # struct xt_counters, which ends a rule's fixed part: packets, bytes
_HOOKS = ("PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING")
_SILENT = {"comment"}

_libc = ctypes.CDLL(None, use_errno=True)


class FamilyLayout(NamedTuple):
    """The names and the binary rule layout that iptables-legacy uses for one address family."""

    command: str
    domain: int
    level: int
    names: str
    module: str
    addresses: int  # the bytes that a rule's source and destination addresses and their masks take in total
    flags: int  # the offset of the flags in a rule (struct ipt_entry or ip6t_entry)
    offsets: int  # the offset of the fields target_offset and next_offset in a rule
    size: int  # the size of a rule without its matches and target


FAMILIES = (
    FamilyLayout(
        "iptables-legacy", socket.AF_INET, socket.IPPROTO_IP, "ip_tables_names", "iptable_filter",
        16, 82, 88, 112,
    ),
    FamilyLayout(
        "ip6tables-legacy", socket.AF_INET6, socket.IPPROTO_IPV6, "ip6_tables_names", "ip6table_filter",
        64, 131, 140, 168,
    ),
)  # fmt: skip
INTERFACE_BYTES = 16

Place = tuple[str, str, str, int]
"""The command, table, chain and number of a rule. A chain's policy has the number 0."""


class Rule(NamedTuple):
    """One iptables rule, reduced to the conditions that we can evaluate."""

    certain: bool  # the rule matches only on interfaces and destination, so meshd can evaluate it
    into: bytes  # the prefix that the input interface's name must have; b"" matches any
    out: bytes  # the prefix that the output interface's name must have; b"" matches any
    target: str  # the target's name, or "" for a plain ACCEPT, DROP, RETURN or jump (see ``verdict``)
    verdict: int
    next: int  # the offset of the next rule
    destination: int
    destination_mask: int  # 0 for any destination
    by_address: bool  # the rule selects addresses or an ipset, whatever the protocol


class BlockingChain(NamedTuple):
    """A FORWARD chain that drops our bridges' packets."""

    command: str  # iptables-legacy or ip6tables-legacy
    number: int  # the number of the rule that drops them; for the policy, one more than the last rule's
    docker_bridges: list[str]  # the bridges whose unpublished ports rely on that drop


def blocking_forward_chains() -> list[BlockingChain]:
    """Return the FORWARD chains that drop our bridges' packets."""
    found = []
    for family in FAMILIES:
        if (table := _read_filter_table(family, NF_INET_FORWARD)) is not None:
            rules, start = table
            endings = [_evaluate_chain(rules, start, way) for way in (0, 1)]
            if drops := [at for verdict, at in endings if verdict == DROP]:
                before = [rule for at, rule in rules.items() if start <= at < min(drops)]
                docker = {rule.next for rule in rules.values() if rule.target == "ERROR DOCKER"}
                bridges = [
                    frames.parse_string(rule.out) for rule in before if rule.verdict in docker and rule.out
                ]
                found.append(BlockingChain(family.command, len(before) + 1, bridges))
    return found


def drops_ipv6_within(device: str) -> bool:
    """Return whether ip6tables-legacy drops the packets that arrive on ``device`` and leave through it."""
    table = _read_filter_table(FAMILIES[1], NF_INET_FORWARD)
    return table is not None and _evaluate_chain(*table, WITHIN, device=f"{device}\0")[0] == DROP


def dns_blocking_firewalls(bridge: str = "") -> list[str]:
    """Return which of iptables-legacy and ip6tables-legacy drop DNS queries in their INPUT chain.

    The queries come from ``bridge`` or, by default, from meshd's bridges.
    """
    device = f"{bridge}\0" if bridge else names.BRIDGE
    closed = []
    for family, server in zip(FAMILIES, names.NAME_SERVERS, strict=True):
        table = _read_filter_table(family, NF_INET_LOCAL_IN)
        if (
            table is not None
            and _evaluate_chain(*table, 0, ipaddress.ip_address(server).packed, device)[0] == DROP
        ):
            closed.append(family.command)
    return closed


def drop_counts() -> dict[tuple[str, str, str, int, bool], int]:
    """Return the packet count of each dropping rule.

    The key is (iptables command, table, chain, rule number, Rule.by_address). A chain's default policy is
    reported as rule number 0.
    """
    found = {}
    for family, place, rule, packed in read_rules("raw", "mangle", TABLE):
        if rule.target == "REJECT" or (not rule.target and rule.verdict == DROP):
            (found[*place, rule.by_address],) = _PACKETS.unpack_from(packed, family.size - _PACKETS.size)
    return found


def iter_matches_and_targets() -> Iterator[tuple[Place, Rule, str, bytes]]:
    """Yield the name and the packed settings of every match and target."""
    for family, place, rule, packed in read_rules("raw", "mangle", "nat", TABLE, "security"):
        for name, settings in parse_extensions(packed, family.size, len(packed)):
            yield place, rule, name, settings


def read_rules(*tables: str) -> Iterator[tuple[FamilyLayout, Place, Rule, bytes]]:
    """Yield the rules of these tables in both families, parsed and packed."""
    for family in FAMILIES:
        for table in tables:
            if (read := _read_raw_table(family, table)) is None:
                continue
            (_, hooks, *offsets, _, _), entries = read
            starts = {
                at: name
                for bit, (name, at) in enumerate(zip(_HOOKS, offsets, strict=False))
                if hooks >> bit & 1
            }
            policies = {at for bit, at in enumerate(offsets[len(_HOOKS) :]) if hooks >> bit & 1}
            chain = ""
            number = 0
            for at, rule in parse(entries, family):
                if at in starts:
                    chain = starts[at]
                    number = 0
                number += 1
                if rule.target.startswith("ERROR "):
                    chain = rule.target.removeprefix("ERROR ")
                    number = 0
                else:
                    place = (family.command, table, chain, 0 if at in policies else number)
                    yield family, place, rule, entries[at : rule.next]


def _is_table_loaded(family: FamilyLayout, table: str) -> bool:
    try:
        return table in Path(f"/proc/thread-self/net/{family.names}").read_text().split()
    except FileNotFoundError:
        return False
    except PermissionError:
        module = Path("/sys/module/" + family.module.replace(TABLE, table))
        return module.exists() or not Path("/proc/modules").exists()
    except OSError as error:
        raise failures.with_context("reading the list of iptables tables", error) from None


def _read_filter_table(family: FamilyLayout, hook: int) -> tuple[dict[int, Rule], int] | None:
    """Return the filter table's rules by byte offset, and the offset at which the chain for ``hook`` starts.

    Return None if the table is unused or unreadable.
    """
    if (read := _read_raw_table(family, TABLE)) is None:
        return None
    info, entries = read
    return dict(parse(entries, family)), info[2 + hook]


def _read_raw_table(family: FamilyLayout, table: str) -> tuple[tuple[Any, ...], bytes] | None:
    """Return a table's struct ipt_getinfo and its raw rules, or None if it is unused or unreadable."""
    if not _is_table_loaded(family, table):
        return None
    with suppress(OSError), socket.socket(family.domain, socket.SOCK_DGRAM) as sock:
        for _ in range(EAGAIN_TRIES):
            info = INFO.unpack(getsockopt(sock, family.level, GET_INFO, INFO.pack(table.encode(), *[0] * 13)))
            asked = HEAD.pack(table.encode(), info[-1]) + bytes(info[-1])
            with suppress(BlockingIOError):
                return info, getsockopt(sock, family.level, GET_ENTRIES, asked)[HEAD.size :]
    return None


def getsockopt(sock: socket.socket, level: int, option: int, attrs: bytes) -> bytes:
    """Call getsockopt(2) with a pre-filled buffer, which Python's socket module cannot do."""
    buffer = ctypes.create_string_buffer(attrs, len(attrs))
    length = ctypes.c_uint32(len(attrs))
    if _libc.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(length)):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return buffer.raw


def parse(entries: bytes, family: FamilyLayout) -> Iterator[tuple[int, Rule]]:
    """Parse the raw rules of an iptables table, and yield each rule with its byte offset."""
    at = 0
    while at + family.size <= len(entries):
        target_at, length = _OFFSETS.unpack_from(entries, at + family.offsets)
        if not length:
            return
        interfaces = at + family.addresses
        fields = [entries[interfaces + i * INTERFACE_BYTES :][:INTERFACE_BYTES] for i in range(4)]
        into, out, into_mask, out_mask = fields
        size = family.addresses // 4
        _, destination, source_mask, destination_mask = (
            int.from_bytes(entries[start : start + size]) for start in range(at, interfaces, size)
        )
        protocol_or_flags = any(entries[interfaces + 4 * INTERFACE_BYTES : at + family.flags + 2])
        used = {name for name, _ in parse_extensions(entries, at + family.size, at + target_at)}
        name, verdict = _parse_target(entries, at + target_at)
        certain = not (source_mask or protocol_or_flags) and used <= _SILENT
        by_address = bool(source_mask or destination_mask or "set" in used) and not protocol_or_flags
        into = into[: len(into_mask.rstrip(b"\0"))]
        out = out[: len(out_mask.rstrip(b"\0"))]
        yield (
            at,
            Rule(certain, into, out, name, verdict, at + length, destination, destination_mask, by_address),
        )
        at += length


def parse_extensions(entries: bytes, at: int, end: int) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the packed settings of each match or target between two offsets."""
    while at < end:
        length, name, _ = _EXTENSION.unpack_from(entries, at)
        yield frames.parse_string(name), entries[at + _EXTENSION.size : at + length]
        at += max(length, _EXTENSION.size)


def _parse_target(entries: bytes, at: int) -> tuple[str, int]:
    """Return a rule's target and verdict.

    For the pseudo-rule that starts a user-defined chain, the target is "ERROR <chain>".
    """
    length, name, _ = _EXTENSION.unpack_from(entries, at)
    text = frames.parse_string(name)
    if text == "ERROR":
        return f"ERROR {frames.parse_string(entries[at + _EXTENSION.size : at + length])}", 0
    return text, _VERDICT.unpack_from(entries, at + _EXTENSION.size)[0] if not text else 0


def _evaluate_chain(
    rules: dict[int, Rule], start: int, way: int, to: bytes = b"", device: str = names.BRIDGE
) -> tuple[int, int]:
    """Evaluate the chain at offset ``start`` for a packet on the bridge ``device``.

    Returns the verdict, and the offset of the chain's rule that led to it. ``way`` is 0 for a packet from the
    bridge, 1 for a packet to it, and WITHIN for both. ``to`` is the packed destination address, if known.
    Rules that are not certain to match are skipped.
    """
    while (rule := rules.get(start)) is not None:
        at = start
        start = rule.next
        named, other = (rule.into, rule.out) if way == 0 else (rule.out, rule.into)
        if way == WITHIN and device.encode().startswith(other):
            other = b""
        if not rule.certain or other or not device.encode().startswith(named):
            continue
        if rule.destination_mask and (
            not to or int.from_bytes(to) & rule.destination_mask != rule.destination
        ):
            continue
        if rule.target == "REJECT":
            return DROP, at
        if rule.target.startswith("ERROR"):
            break  # the end of the table
        if rule.target:
            continue
        if rule.verdict < 0:
            return rule.verdict, at
        if (
            rule.verdict != start
            and (verdict := _evaluate_chain(rules, rule.verdict, way, to, device)[0]) != RETURN
        ):
            return verdict, at
    return RETURN, start
