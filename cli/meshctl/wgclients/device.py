"""A client's WireGuard device, from the kernel or else from wireguard-go.

The device is in the client's namespace, but its UDP socket stays in the host's, where it was created.
"""

import base64
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from meshctl import packages
from meshctl.errors import Failed, os_error_text
from meshctl.namespaces.netns import Namespace

SOCKETS = Path("/run/wireguard")  # wireguard-go's control sockets
WAIT_S = 20.0  # time limit for a command, and for each step of wireguard-go
# wireguard-go reads packets from the internet, so it keeps only these capabilities. It needs the last if
# SOCKETS belongs to the daemon's user.
KEPT = "-all,+net_admin,+net_bind_service,+dac_override"


def run_command(*command: str, text: str = "") -> None:
    """Run a command in the calling thread's namespace, with ``text`` as its input. Raises Failed."""
    try:
        done = subprocess.run(
            command, input=text, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(f"{command[0]} cannot be run: {error}") from None
    if done.returncode:
        raise Failed(f"{command[0]} failed: {' '.join(done.stderr.split())}")


class Device:
    """One WireGuard device with one peer. Methods raise Failed or OSError."""

    def __init__(self, name: str, namespace: Namespace) -> None:
        self.name = name
        self._namespace = namespace
        self._process: subprocess.Popen[bytes] | None = None  # wireguard-go, if it provides the device

    def create(self, mtu: int) -> None:
        """Create the device in the namespace."""
        there = ("mtu", str(mtu), "netns", self._namespace.path)
        try:
            run_command("ip", "link", "add", self.name, *there, "type", "wireguard")
        except Failed as error:
            if (program := shutil.which("wireguard-go")) is None:
                install = packages.install_hint(packages.WIREGUARD_GO)
                hint = f"use a kernel that has WireGuard (modprobe wireguard), or {install}"
                raise Failed(f"this host has no WireGuard ({error.what})", hint) from None
            self._process = subprocess.Popen(
                ["setpriv", f"--bounding-set={KEPT}", program, "-f", self.name],
                env={"LOG_LEVEL": "silent", "PATH": os.environ["PATH"]},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            self._wait_for_wireguard_go("create its device", self._socket.exists)
            run_command("ip", "link", "set", self.name, *there)

    def start(self, private_key: str, port: int, peer: str, allowed: Sequence[str]) -> None:
        """Listen on a UDP port for the public key ``peer``, which may send from the prefixes ``allowed``."""
        if _is_udp_port_bound(port):
            raise Failed(f"another program uses UDP port {port}", "stop that program (find it with ss -lnup)")
        if self._process is None:
            settings = {"public_key": peer, "allowed_ips": allowed}
            self._call_kernel_wireguard(
                lambda wg: wg.set(self.name, port, private_key=private_key, peer=settings)
            )
        else:
            keys = [base64.b64decode(key).hex() for key in (private_key, peer)]
            settings_text = (f"private_key={keys[0]}", f"listen_port={port}", f"public_key={keys[1]}")
            self._call_wireguard_go("set=1", *settings_text, *(f"allowed_ip={each}" for each in allowed))
        self._namespace.run(lambda: run_command("ip", "link", "set", self.name, "up"))
        # wireguard-go takes up to a second to notice that a device in another namespace is up.
        self._wait_for_wireguard_go(
            f"listen on UDP port {port}", lambda: self._process is None or _is_udp_port_bound(port)
        )

    def activity(self) -> tuple[int, int]:
        """Return the Unix time of the peer's latest handshake (or 0), and the bytes received from it."""
        if self._process is not None:
            values = self._call_wireguard_go("get=1")
            return int(values["last_handshake_time_sec"]), int(values["rx_bytes"])
        (answer,) = self._call_kernel_wireguard(lambda wg: [*wg.info(self.name)])
        (peer,) = answer.get_attr("WGDEVICE_A_PEERS")
        return peer.get_attr("WGPEER_A_LAST_HANDSHAKE_TIME")["tv_sec"], peer.get_attr("WGPEER_A_RX_BYTES")

    def close(self) -> None:
        """Delete the device. That frees its UDP port at once, whereas a namespace ends in the background."""
        if self._process is None:
            with suppress(Failed):
                self._namespace.run(lambda: run_command("ip", "link", "delete", self.name))
        else:
            self._process.kill()
            self._process.wait()
            self._socket.unlink(missing_ok=True)

    @property
    def _socket(self) -> Path:
        return SOCKETS / f"{self.name}.sock"

    def _call_kernel_wireguard(self, request: Callable[[Any], Any]) -> Any:
        if sys.modules.get("ssl") is None:
            sys.modules.pop("ssl", None)  # __main__.py blocks this module, which pyroute2 imports
        from pyroute2 import NetlinkError, WireGuard

        def send() -> Any:
            with closing(WireGuard()) as wireguard:
                return request(wireguard)

        try:
            return self._namespace.run(send)
        except NetlinkError as error:
            raise Failed(f"the kernel's WireGuard refused a request: {error}") from None

    def _call_wireguard_go(self, *lines: str) -> dict[str, str]:
        """Send a request to wireguard-go's control socket (wireguard.com/xplatform)."""
        answer = {}
        try:
            with socket.socket(socket.AF_UNIX) as control:
                control.settimeout(WAIT_S)
                control.connect(str(self._socket))
                control.sendall(("\n".join(lines) + "\n\n").encode())
                with control.makefile() as stream:
                    while line := stream.readline().strip():
                        key, _, answer[key] = line.partition("=")
        except OSError as error:
            raise Failed(f"wireguard-go does not answer: {os_error_text(error)}") from None
        if answer.get("errno") != "0":
            raise Failed(f"wireguard-go refused a request, with error number {answer.get('errno')}")
        return answer

    def _wait_for_wireguard_go(self, task: str, done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not done():
            if time.monotonic() > deadline or (self._process and self._process.poll() is not None):
                raise Failed(f"wireguard-go did not {task}")
            time.sleep(0.02)


def _is_udp_port_bound(port: int) -> bool:
    """Return whether a socket in the host's namespace has this UDP port."""
    tables = [path for name in ("udp", "udp6") if (path := Path("/proc/self/net", name)).exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    return any(row[1].endswith(f":{port:04X}") for row in rows)
