"""Looks a name up as the container in the current network namespace would, for `meshctl trace`."""

import glob
import os
import re
import socket
import stat
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from meshctl.namespaces.netns import NAMED

DNS_PORT = 53
A, AAAA = 1, 28
NOERROR, NXDOMAIN = 0, 3
HEADER_BYTES, POINTER = 12, 0xC0
# A query is sent up to three times, so that neither a slow resolver nor one lost datagram looks like a
# failure. Together, the attempts wait about as long as libc does for one server.
ATTEMPTS, ANSWER_S = 3, 1.7
SERVERS_MAX = 3  # libc ignores further name servers
SEARCH_MAX = 32  # as many search domains as Kubernetes allows
FILE_BYTES_MAX = 1 << 16
START_TIME = 19  # its position in /proc/PID/stat, among the fields after the name
NAME = re.compile(r"(?=.{1,253}$)([\w-]{1,63}\.)*[\w-]{1,63}", re.ASCII)


class DnsAnswer(NamedTuple):
    """The outcome of a query."""

    result: str  # "answered", "unknown" (no address), "failed", "refused", "silent" or "unreachable"
    addresses: tuple[str, ...] = ()


def pack_dns_query(name: str, kind: int = A) -> bytes:
    """Pack a recursive query (RFC 1035, section 4.1)."""
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    return os.urandom(2) + b"\1\0\0\1" + bytes(6) + labels + b"\0" + kind.to_bytes(2, "big") + b"\0\1"


def query_dns_server(server: str, name: str, kind: int, wait_s: float = ANSWER_S) -> DnsAnswer:
    """Query a server for a name's addresses. If ``wait_s`` is 0, only send one query."""
    with socket.socket(socket.AF_INET6 if ":" in server else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(wait_s)
        try:
            sock.connect((server, DNS_PORT))
        except OSError:
            return DnsAnswer("unreachable")
        for _ in range(ATTEMPTS):
            try:
                sock.send(pack_dns_query(name, kind))
                return parse_dns_reply(sock.recv(4096), kind)
            except TimeoutError:
                continue
            except ConnectionRefusedError:
                return DnsAnswer("refused")
            except OSError:
                break
        return DnsAnswer("silent")


def parse_dns_reply(reply: bytes, kind: int) -> DnsAnswer:
    """Find the addresses of type ``kind`` in a reply."""
    with suppress(IndexError, ValueError):
        if reply[3] & 0xF not in (NOERROR, NXDOMAIN):
            return DnsAnswer("failed")
        at = _skip_name(reply, HEADER_BYTES) + 4
        found = []
        for _ in range(int.from_bytes(reply[6:8], "big")):
            at = _skip_name(reply, at) + 10  # skip the record's type, class, TTL and length fields
            data = reply[at : at + int.from_bytes(reply[at - 2 : at], "big")]
            if int.from_bytes(reply[at - 10 : at - 8], "big") == kind:
                found.append(str(ip_address(data)))
            at += len(data)
        return DnsAnswer("answered" if found else "unknown", tuple(found))
    return DnsAnswer("failed")


def _skip_name(reply: bytes, at: int) -> int:
    while 0 < reply[at] < POINTER:
        at += 1 + reply[at]
    return at + (2 if reply[at] else 1)


def container_etc_path() -> str:
    """Return the path of the /etc that the current network namespace's processes use, or "" if not found."""
    here = os.stat("/proc/thread-self/ns/net")
    processes = []
    for process in glob.iglob("/proc/[0-9]*"):
        with suppress(OSError):
            if os.path.samestat(os.stat(f"{process}/ns/net"), here):
                status = Path(process, "stat").read_bytes().rpartition(b")")[2].split()
                processes.append((int(status[START_TIME]), f"{process}/root/etc"))
    # Prefer the oldest process. A younger one may end before its files are read, or come from the host.
    folders = [etc for _, etc in sorted(processes)]
    for path in glob.iglob(f"{NAMED}/*"):
        with suppress(OSError):
            if os.path.samestat(os.stat(path), here):
                folders.append(path.replace(NAMED, "/etc/netns"))
    return next((etc for etc in folders if os.path.exists(f"{etc}/resolv.conf")), "")


def resolvers(etc: str) -> list[str]:
    """Return the name servers in a container's resolv.conf."""
    lines = _read_split_lines(f"{etc}/resolv.conf")
    found = [_normalize_address(words[1]) for words in lines if words[0] == "nameserver" and words[1:]]
    return [*filter(None, found)][:SERVERS_MAX] or ["127.0.0.1"]


def search_list(etc: str) -> list[str]:
    """Return the search domains in a container's resolv.conf."""
    lists = [
        words[1:] for words in _read_split_lines(f"{etc}/resolv.conf") if words[0] in ("search", "domain")
    ]
    return [each.strip(".") for each in lists[-1] if each.strip(".")] if lists else []


def search_list_names(etc: str, name: str) -> list[str]:
    """Return the names that libc tries for ``name``, in order, given the search list and ndots."""
    domains = search_list(etc)
    ndots = 1
    for keyword, *values in _read_split_lines(f"{etc}/resolv.conf"):
        for option in values if keyword == "options" else ():
            if given := re.fullmatch("ndots:([0-9]{1,3})", option):
                ndots = int(given[1])
    searched = [full for each in domains[:SEARCH_MAX] if NAME.fullmatch(full := f"{name}.{each}")]
    return [name, *searched] if name.count(".") >= ndots else [*searched, name]


def hosts_file_addresses(etc: str, name: str) -> list[str]:
    """Return the addresses that a container's hosts file gives for a name."""
    return [
        *filter(
            None,
            (
                _normalize_address(words[0])
                for words in _read_split_lines(f"{etc}/hosts")
                if name in words[1:]
            ),
        )
    ]


def _normalize_address(text: str) -> str:
    try:
        return str(ip_address(text.partition("%")[0]))
    except ValueError:
        return ""


def _read_split_lines(path: str) -> list[list[str]]:
    """Return the words of each line of a container's file, which may be huge or even a device."""
    with suppress(OSError):
        if stat.S_ISREG(os.stat(path).st_mode):
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                text = (file.read(FILE_BYTES_MAX) or b"").decode(errors="replace")
            return [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
    return []
