"""Reads the address to which Docker binds a port that names none, from dockerd's flags and daemon.json.

Docker applies that default only to its own bridge networks, and does not tell a plugin about it.
The address is "" if Docker binds to all addresses of both IP versions.
"""

import itertools
import json
import os
import socket
import struct
from ipaddress import ip_address
from pathlib import Path

import msgspec
import trio

from meshd.runtimes.docker.helper import engine

OPTION = "com.docker.network.bridge.host_binding_ipv4"  # despite its name, it may be an IPv6 address
DAEMON_JSON = Path("/etc/docker/daemon.json")
PROC = Path("/proc")
_UCRED = struct.Struct("=iII")


class _DaemonJson(msgspec.Struct, frozen=True, rename="kebab"):
    default_network_opts: dict[str, dict[str, str] | None] | None = None  # by driver


def of_process(pid: int) -> str:
    """Return the default of the dockerd with this process id. Raises OSError."""
    process = PROC / str(pid)
    words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    if not words[0]:
        raise ProcessLookupError("dockerd has exited")
    flags = [word.split("=", 1) if "=" in word else [word, then] for word, then in itertools.pairwise(words)]
    file = next((value for flag, value in reversed(flags) if flag == "--config-file"), "")
    path = process / "cwd" / file if file else DAEMON_JSON
    try:
        text = path.read_bytes()
    except OSError as error:
        if file or not isinstance(error, FileNotFoundError):
            raise OSError(f"{path}: {error.strerror}") from None
        text = b""
    try:
        options = (
            msgspec.convert(json.loads(text) if text.strip() else {}, _DaemonJson).default_network_opts or {}
        )
        given = [(options.get("bridge") or {}).get(OPTION, "0.0.0.0")]
        prefix = f"bridge={OPTION}="
        given += (
            value.removeprefix(prefix)
            for flag, value in flags
            if flag == "--default-network-opt" and value.startswith(prefix)
        )
        address = ip_address(given[-1])
    except (ValueError, RecursionError):  # no details: the file may have secrets
        raise OSError(f"{path} is not valid JSON, or {OPTION} is not an IP address") from None
    address = getattr(address, "ipv4_mapped", None) or address
    return "" if address.version == 4 and address.is_unspecified else str(address)


async def of_engine(path: str) -> str:
    """Return the default of the dockerd whose socket is at ``path``. Raises OSError, trio.TooSlowError."""
    with trio.fail_after(engine.ANSWER_S):
        async with await engine.connect(path) as stream:
            # SO_PEERCRED would name systemd, which created the socket. This names the sender of the answer.
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            await stream.socket.send(b"GET /_ping HTTP/1.0\r\n\r\n")
            _, extras, _, _ = await stream.socket.recvmsg(1024, socket.CMSG_LEN(_UCRED.size))
    pid = _UCRED.unpack(extras[0][2])[0] if extras else 0
    return await trio.to_thread.run_sync(of_process, pid)
