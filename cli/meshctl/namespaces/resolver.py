"""Builds the resolv.conf of a command that runs in its own network namespace.

The host's resolver is often on a loopback address (systemd-resolved uses 127.0.0.53), which the command
cannot reach. The command then uses that resolver's upstream servers directly.
"""

import contextlib
import ctypes
import ipaddress
import os
import socket
import tempfile
from collections.abc import Iterable
from pathlib import Path

from meshctl.namespaces.netns import check, libc

RESOLV_CONF = Path("/etc/resolv.conf")
MESHD = "169.254.53.53"
"""The daemon's name server, the same on all hosts."""

DOMAIN = "mesh.internal"

BEHIND = (Path("/run/systemd/resolve/resolv.conf"), Path("/run/NetworkManager/no-stub-resolv.conf"))
"""Files in which local resolvers list their upstream servers."""

CLONE_NEWNS = 0x20000  # linux/sched.h
MS_BIND, MS_REC, MS_SLAVE = 0x1000, 0x4000, 0x80000  # linux/mount.h


def container_resolv_conf(first: str = "") -> str | None:
    """Return the command's resolv.conf, or None to keep the host's. ``first`` is a name server to prepend."""
    own = _read_text_or_empty(RESOLV_CONF)
    text = reachable_resolv_conf(own, map(_read_text_or_empty, BEHIND)) or own
    if first:
        text = f"nameserver {first}\n{text}"
    # Put mesh.internal first. Otherwise a wildcard DNS record in the host's domains would hide container
    # names.
    if domains := search_domains():
        text = text.rstrip("\n") + f"\nsearch {DOMAIN} {' '.join(domains)}\n"
    return None if text == own else text


def search_domains() -> list[str]:
    """Return the host's DNS search list as libc does: from resolv.conf, or else the host name's domain."""
    found = socket.gethostname().split(".", 1)[1:]
    for words in map(str.split, _read_text_or_empty(RESOLV_CONF).splitlines()):
        if words[1:] and words[0] in ("search", "domain"):
            found = words[1:]
    return [each for each in found if each.strip(".")]


def reachable_resolv_conf(own: str, behind: Iterable[str]) -> str | None:
    """Return a resolv.conf whose name servers a container can reach, or None if ``own`` is usable as it is.

    ``own`` is the text of the host's resolv.conf. ``behind`` holds the files in which local resolvers list
    their upstream servers. The result is based on the first of all these texts that has a server that is
    neither loopback nor link-local. If none has, the result names meshd's name server.
    """
    if {_is_host_only_server(line) for line in own.splitlines()} - {None} == {False}:
        return None
    for text in (own, *behind):
        kept = _drop_host_only_servers(text)
        if any(_is_host_only_server(line) is False for line in kept):
            return "\n".join(kept) + "\n"
    return "\n".join([*_drop_host_only_servers(own), f"nameserver {MESHD}"]) + "\n"


def _drop_host_only_servers(text: str) -> list[str]:
    return [line for line in text.splitlines() if not _is_host_only_server(line)]


def mount_resolv_conf(text: str) -> None:
    """Mount ``text`` over resolv.conf for this process and its children only. Raises OSError."""
    check(libc.unshare(CLONE_NEWNS))
    _mount(b"none", b"/", MS_REC | MS_SLAVE)  # do not propagate our mounts to the host
    with tempfile.NamedTemporaryFile("w") as file:  # the mount keeps the file alive after it is deleted
        file.write(text)
        file.flush()
        os.chmod(file.name, 0o644)
        _mount(os.fsencode(file.name), os.fsencode(RESOLV_CONF.resolve()), MS_BIND)


def _mount(source: bytes, target: bytes, flags: int) -> None:
    check(libc.mount(source, target, None, ctypes.c_ulong(flags), None))


def _is_host_only_server(line: str) -> bool | None:
    """Return whether a resolv.conf line names a server that only the host can reach.

    Returns None if the line names no server.
    """
    words = line.replace(";", "#").partition("#")[0].split()
    if len(words) < 2 or words[0] != "nameserver":
        return None
    try:
        found = socket.getaddrinfo(words[1].partition("%")[0].encode(), None, flags=socket.AI_NUMERICHOST)
    except (OSError, ValueError):
        return None
    ip = ipaddress.ip_address(found[0][4][0])
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return ip.is_loopback or ip.is_unspecified or (ip.version == 6 and ip.is_link_local)


def _read_text_or_empty(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="replace")
    return ""
