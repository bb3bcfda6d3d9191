"""Connects to another service's socket without making systemd start that service.

`systemctl stop NAME` leaves NAME.socket listening, and any connection starts the service again, even one that
arrives while the service is still stopping. So each connection first asks systemd for the service's state.
Running systemctl that often would be too slow, so this module makes the one D-Bus call itself.

A stop between that answer and the connection goes unnoticed, and a queued connection cannot be withdrawn.
"""

import contextlib
import errno
import os
import struct

import trio

BUS = "/run/dbus/system_bus_socket"
PRIVATE = "/run/systemd/private"  # only for root, but it also exists on hosts without a bus
POLL_S, STOPPED_POLL_S = 0.2, 1.0

_SYSTEMD, _DBUS = "org.freedesktop.systemd1", "org.freedesktop.DBus"
_HEADER = "cBBBIII"  # byte order, type, flags, version, length of the body, serial, length of the fields
_CALL, _RETURN, _ERROR = 1, 2, 3
_PATH, _INTERFACE, _MEMBER, _DESTINATION, _SIGNATURE = 1, 2, 3, 6, 8  # the codes of header fields
_SERVING = ("running", "start-post", "reload", "reload-signal", "reload-notify")
_STARTING = ("condition", "start-pre", "start")


async def connect(name: str, path: str) -> trio.SocketStream:
    """Connect to ``path``, unless that would start NAME.service. Waits while it starts. Raises OSError."""
    if await is_stopped(name, path):
        raise OSError(errno.ECONNREFUSED, f"{name}.service is stopped")
    return await trio.open_unix_socket(path)


async def wait_until_service_started(name: str, path: str) -> None:
    """Wait until a connection to ``path`` would not start NAME.service."""
    while await is_stopped(name, path):  # noqa: ASYNC110
        await trio.sleep(STOPPED_POLL_S)


async def is_stopped(name: str, path: str) -> bool:
    """Return whether NAME.socket listens at ``path`` for a service that is down. Waits while it starts."""
    # Without systemd, nothing starts the service.
    with contextlib.suppress(OSError), trio.socket.socket(trio.socket.AF_UNIX) as sock:
        systemd = _UnitPropertyReader(sock)
        await systemd.open()
        while (state := await systemd.state(f"{name}.service")) not in _SERVING:
            if not await systemd.listens(f"{name}.socket", path):
                break
            if state not in _STARTING:
                return True
            await trio.sleep(POLL_S)
    return False


class _UnitPropertyReader:
    """Reads the properties of units whose names have only letters and dots. Raises OSError."""

    def __init__(self, sock: trio.socket.SocketType) -> None:
        self._sock = sock
        self._serial = 0

    async def open(self) -> None:
        uid = os.geteuid()
        await self._sock.connect(BUS if uid else PRIVATE)
        await self._sock.send(f"\0AUTH EXTERNAL {str(uid).encode().hex()}\r\nBEGIN\r\n".encode())
        if not (await self._read(37)).startswith(b"OK "):  # then the server's id and CR LF
            raise PermissionError
        if uid:
            await self._call_dbus_method(_DBUS, "/org/freedesktop/DBus", _DBUS, "Hello")

    async def state(self, unit: str) -> str:
        return (await self._get_unit_property(unit, "Unit", "SubState"))[
            8:-1
        ].decode()  # after its type and length

    async def listens(self, unit: str, path: str) -> bool:
        if await self.state(unit) not in ("listening", "running"):
            return False
        real_path = os.fsencode(os.path.realpath(path))  # noqa: ASYNC240
        return real_path + b"\0" in await self._get_unit_property(unit, "Socket", "Listen")

    async def _get_unit_property(self, unit: str, interface: str, name: str) -> bytes:
        path = f"/org/freedesktop/systemd1/unit/{unit.replace('.', '_2e')}"
        return await self._call_dbus_method(
            _SYSTEMD, path, f"{_DBUS}.Properties", "Get", f"{_SYSTEMD}.{interface}", name
        )

    async def _call_dbus_method(
        self, service: str, path: str, interface: str, method: str, *arguments: str
    ) -> bytes:
        """Call a method whose arguments are strings, and return the packed result."""
        fields = body = b""
        for code, text in {
            _PATH: path,
            _INTERFACE: interface,
            _MEMBER: method,
            _DESTINATION: service,
        }.items():
            fields += _pad_to_alignment(
                bytes([code, 1]) + (b"o\0" if code == _PATH else b"s\0") + _pack_dbus_string(text), 8
            )
        fields += bytes([_SIGNATURE, 1]) + b"g\0" + bytes([len(arguments)]) + b"s" * len(arguments) + b"\0"
        for each in arguments:
            body = _pad_to_alignment(body, 4) + _pack_dbus_string(each)
        self._serial += 1
        header = struct.pack(f"<{_HEADER}", b"l", _CALL, 0, 1, len(body), self._serial, len(fields))
        await self._sock.send(header + _pad_to_alignment(fields, 8) + body)
        while True:  # signals are skipped
            header = await self._read(len(header))
            _, kind, _, _, size, _, skip = struct.unpack(
                ("<" if header[:1] == b"l" else ">") + _HEADER, header
            )
            await self._read(skip + -skip % 8)
            result = await self._read(size)
            if kind == _ERROR:
                raise OSError(errno.EIO, f"the D-Bus call {method} failed")
            if kind == _RETURN:
                return result

    async def _read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            if not (more := await self._sock.recv(size - len(data))):
                raise ConnectionResetError
            data += more
        return data


def _pack_dbus_string(text: str) -> bytes:
    return struct.pack("<I", len(text)) + text.encode() + b"\0"


def _pad_to_alignment(data: bytes, size: int) -> bytes:
    return data + bytes(-len(data) % size)
