"""Finds the tables of iptables-legacy and ebtables-legacy that do more than accept everything.

Unlike legacy.py, this never takes a table that it cannot read for an unused one. Reading a table creates it,
so it leaves out those that are known not to exist. All calls block, and raise OSError.

Layouts: linux/netfilter_ipv4/ip_tables.h, linux/netfilter_bridge/ebtables.h.
"""

import ctypes
import errno
import socket
import struct
from pathlib import Path

from meshd.system.kernel.firewall import legacy

IP_TABLES = ("raw", "mangle", "nat", "filter", "security")
BRIDGE_TABLES = ("broute", "nat", "filter")
EBT_SO_GET_INFO, EBT_SO_GET_ENTRIES, EBT_ACCEPT, IPT_ACCEPT = 128, 129, -1, -2

_MODULES = Path("/sys/module")
_ABSENT = (errno.ENOENT, errno.ENOPROTOOPT, errno.EAFNOSUPPORT)  # the kernel has no such table
# struct ebt_replace: name, hooks, rules, size, the chains' starts, number of counters, counters, entries
_EBT_REPLACE = struct.Struct("@32sIII6PIPP")
_EBT_CHAIN = struct.Struct("=40xi4x")  # the policy in struct ebt_entries


def used_ip_table(version: int) -> str:
    """Return the name of a table of this IP version that has a rule, a chain or a dropping policy, or ""."""
    family = legacy.FAMILIES[version == 6]
    return next((table for table in _possible_ip_tables(family) if _is_ip_table_used(family, table)), "")


def used_bridge_table() -> str:
    """Return the name of a table of ebtables-legacy that has a rule or a dropping policy, or ""."""
    possible = (table for table in BRIDGE_TABLES if _may_be_loaded("ebtables", f"ebtable_{table}"))
    return next((table for table in possible if _is_bridge_table_used(table)), "")


def _may_be_loaded(core: str, module: str) -> bool:
    """Return whether a table's module may be present. Only if ``core`` is built in can it be built in too."""
    return (_MODULES / module).exists() or not (_MODULES / core / "initstate").exists()


def _possible_ip_tables(family: legacy.FamilyLayout) -> list[str]:
    try:
        return Path(f"/proc/thread-self/net/{family.names}").read_text().split()
    except FileNotFoundError:
        return []
    except PermissionError:
        core = family.names.removesuffix("_names")
        return [each for each in IP_TABLES if _may_be_loaded(core, family.module.replace(legacy.TABLE, each))]


def _is_ip_table_used(family: legacy.FamilyLayout, table: str) -> bool:
    try:
        with socket.socket(family.domain, socket.SOCK_DGRAM) as sock:
            asked = legacy.INFO.pack(table.encode(), *[0] * 13)
            info = legacy.getsockopt(sock, family.level, legacy.GET_INFO, asked)
            _, hooks, *_, count, size = legacy.INFO.unpack(info)
            if count != hooks.bit_count() + 1:  # each policy is an entry, and so is the table's end
                return True
            asked = legacy.HEAD.pack(table.encode(), size) + bytes(size)
            entries = legacy.getsockopt(sock, family.level, legacy.GET_ENTRIES, asked)[legacy.HEAD.size :]
    except OSError as error:
        if error.errno in _ABSENT:
            return False
        raise
    *policies, _ = (rule for _, rule in legacy.parse(entries, family))
    return any(rule.verdict != IPT_ACCEPT for rule in policies)


def _is_bridge_table_used(table: str) -> bool:
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            asked = _EBT_REPLACE.pack(table.encode(), *[0] * 12)
            info = legacy.getsockopt(sock, socket.IPPROTO_IP, EBT_SO_GET_INFO, asked)
            name, hooks, rules, size, *_ = _EBT_REPLACE.unpack(info)
            if rules:
                return True
            chains = ctypes.create_string_buffer(size)
            asked = _EBT_REPLACE.pack(name, hooks, 0, size, *[0] * 8, ctypes.addressof(chains))
            legacy.getsockopt(sock, socket.IPPROTO_IP, EBT_SO_GET_ENTRIES, asked + bytes(size))
    except OSError as error:
        if error.errno in _ABSENT:
            return False
        raise
    return any(policy != EBT_ACCEPT for (policy,) in _EBT_CHAIN.iter_unpack(chains.raw))
