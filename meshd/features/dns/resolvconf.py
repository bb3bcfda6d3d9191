"""Reads the host's resolvers and search domains, and remembers earlier ones.

A container keeps the resolv.conf that it started with. So a resolver or search domain stays in effect after
the host has dropped it. The list is kept in the run directory, which a reboot clears along with containers.
"""

import contextlib
import ipaddress
import os
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path

import structlog

from meshd.core.plan.names import NAME_SERVERS
from meshd.errors import StateError
from meshd.features.dns.zone import DOMAIN
from meshd.system.storage import files

log = structlog.get_logger("meshd.dns")

RESOLV_CONF = Path("/etc/resolv.conf")
BEHIND = (Path("/run/systemd/resolve/resolv.conf"), Path("/run/NetworkManager/no-stub-resolv.conf"))
"""Where local stub resolvers list their upstream servers. Containers get those servers, not the stub."""

HISTORY = "resolv.history"  # the run directory's file of earlier resolvers, in resolv.conf format
REMEMBERED_MAX = 32  # limit on remembered resolvers, and on remembered search domains


class HostResolvers:
    """The resolvers and search domains that this host's containers may have in their resolv.conf."""

    def __init__(self) -> None:
        self.own: list[str] = []  # the resolvers that the host itself uses now, in order
        self.redirected: list[str] = []  # all resolvers that a container may use, newest first
        self.current: list[str] = []  # those of them that are not merely remembered
        self.own_search: list[str] = []  # the search domains that the host itself uses now
        self.search: list[str] = []
        self.guarded: list[str] = []  # ``search``, or else the host name's domain, which is libc's default
        self.sets_ndots = False
        self._texts: list[str] = []

    def refresh(self, run_dir: Path, upstream: Sequence[str]) -> bool:
        """Reread the host's resolv.conf and those of its stub resolvers. Return whether anything changed."""
        texts = [
            *map(_read_text_or_empty, (RESOLV_CONF, *BEHIND)),
            *(f"nameserver {each}" for each in upstream),
        ]
        if texts == self._texts:
            return False
        self._texts = texts
        known = "\n".join([*texts, self._history_file_text() or _read_text_or_empty(run_dir / HISTORY)])
        self.own = parse_server_addresses(_keyword_values(texts[0], "nameserver"))
        self.redirected = [
            *filter(_is_routable, parse_server_addresses(_keyword_values(known, "nameserver")))
        ][:REMEMBERED_MAX]
        self.current = [
            *filter(_is_routable, parse_server_addresses(_keyword_values("\n".join(texts), "nameserver")))
        ]
        self.own_search = [each for each in _keyword_values(texts[0], "search", "domain") if each != "."]
        domains = (each.strip(".").lower() for each in _keyword_values(known, "search", "domain"))
        self.search = [*dict.fromkeys(filter(None, domains))][:REMEMBERED_MAX]
        self.guarded = self.search or socket.gethostname().lower().split(".", 1)[1:]
        options = _keyword_values(texts[0], "options")
        self.sets_ndots = any(each.startswith("ndots:") and each != "ndots:0" for each in options)
        try:
            files.write(run_dir / HISTORY, self._history_file_text())
        except StateError as error:
            log.warning("earlier resolvers will be forgotten at a restart", error=error.what)
        return True

    def other_domains(self, search_list: Iterable[str]) -> set[str]:
        """Return the domains in a container's search list that are neither the host's nor the cluster's."""
        return {each.lower() for each in search_list} - {*self.search, DOMAIN}

    def _history_file_text(self) -> str:
        lines = [f"nameserver {each}\n" for each in self.redirected]
        return "".join([*lines, *(f"search {each}\n" for each in self.search)])


def read_servers_and_domains() -> tuple[list[str], list[str]]:
    """Return the resolvers and the search domains that the host's resolv.conf has now."""
    text = _read_text_or_empty(RESOLV_CONF)
    servers = parse_server_addresses(_keyword_values(text, "nameserver"))
    return servers, _keyword_values(text, "search", "domain")


def parse_server_addresses(words: Iterable[str]) -> list[str]:
    """Return the DNS servers' addresses in ``words``, in canonical form and without duplicates.

    Invalid addresses and those of meshd's name server are skipped. The C library parses the addresses, so
    meshd accepts the same notations as a container's resolver.
    """
    found = []
    for word in words:
        with contextlib.suppress(OSError, ValueError):
            address = socket.getaddrinfo(word.encode(), None, flags=socket.AI_NUMERICHOST)[0][4]
            text = socket.getnameinfo(address, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0]
            text = text.removeprefix("::ffff:") if "." in text else text
            found.append(text if text.startswith("fe80:") else text.partition("%")[0])
    return [each for each in dict.fromkeys(found) if each not in NAME_SERVERS]


def _is_routable(server: str) -> bool:
    """Return whether a container's query to this address passes through the host."""
    ip = ipaddress.ip_address(server.partition("%")[0])
    # Only IPv6 link-local addresses are excluded. Clouds have routed resolvers in IPv4's 169.254.0.0/16.
    on_link = ip.version == 6 and ip.is_link_local
    return not (ip.is_loopback or ip.is_unspecified or ip.is_multicast or on_link)


def _keyword_values(text: str, *keywords: str) -> list[str]:
    """Return the words that follow one of ``keywords`` in a resolv.conf."""
    lines = (line.replace(";", "#").partition("#")[0].split() for line in text.splitlines())
    chosen = (words for words in lines if words and words[0] in keywords)
    return [word for words in chosen for word in (words[1:2] if words[0] == "nameserver" else words[1:])]


def _read_text_or_empty(path: Path) -> str:
    if not os.access(path, os.F_OK):  # most hosts lack two of the files, and an exception costs more
        return ""
    try:
        with open(path, "rb", buffering=0) as file:  # read_text takes three times as long
            return file.readall().decode(errors="replace")
    except OSError:
        return ""
