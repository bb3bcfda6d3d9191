"""Runs one health check against an endpoint of this host."""

import functools
import ipaddress
import os
import re
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

import trio

from meshd.core.plan import names
from meshd.core.plan.reserved_numbers import HEALTH_CHECK_PRIORITY
from meshd.features.services.model.checkspec import HealthCheck
from meshd.model import Address, Endpoint, Network, text_ip

CLOSE_S = 0.2  # how long a server has to close its side before the connection is reset
# How much of a response is read and discarded, and for how long, so that the server sees an orderly close.
BODY_MAX_BYTES, BODY_MAX_S = 64 * 1024, 1.0
_STATUS = re.compile(rb"HTTP/1\.[01] ([2-5][0-9]{2})[ \r\n]")
_STATUS_BYTES = len("HTTP/1.1 200 ")


class Route(NamedTuple):
    """The addresses and the device with which a health check connects to an endpoint."""

    address: str  # the endpoint's address
    source: str  # the source address on this host
    device: str  # the device that the socket is bound to; "" for none


class CheckNotStarted(Exception):
    """This host could not start the check, which says nothing about the endpoint's health."""


class TimeoutReason(str):
    """The reason for a failure, if the endpoint gave no answer at all."""

    __slots__ = ()


def choose_probe_target(
    network: Network, endpoint: Endpoint, own: Endpoint | None = None, *, second: bool = False
) -> Route:
    """Choose how a health check reaches an endpoint's first address, or its ``second`` (IPv6) one.

    The source is the gateway's address, so that a container on several networks replies on this network. An
    internal network has no gateway, so there the source is the name server's address.

    ``own`` is this host's --host-access endpoint on the network, if any. The host's route to the subnet then
    uses that endpoint's device, and IPv6 cannot send through the bridge without a route. The reply still
    arrives on the bridge, so in this case an IPv6 check is not bound to a device. The check is sent from the
    address of ``own``, so it cannot start while that endpoint is missing.
    """
    ip = ipaddress.ip_address(endpoint.ips[-1 if second else 0])
    if own is not None and ip.version == 6:
        return Route(str(ip), text_ip(own.ips[0]), "")
    gateways = [each.gateway for each in network.subnets if ip in ipaddress.ip_network(each.cidr)]
    source = names.NAME_SERVERS[ip.version == 6] if network.internal or not gateways else gateways[0]
    return Route(text_ip(ip.packed), source, names.bridge(endpoint.network))


async def probe(route: Route, check: HealthCheck) -> str:
    """Return why the endpoint fails the check, or "" if it passes. Raises CheckNotStarted."""
    with await _open_bound_socket(route) as sock:
        deadline = trio.current_time() + check.timeout_s
        if check.awaited_ports:
            # Hold back the handshake's last ACK and close with a reset, so the server accepts no connection.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return await _connect_and_check(sock, route, check, deadline)
        failure = await _connect_and_check(sock, route, check, deadline)
        await _close_gracefully(sock, 0 if isinstance(failure, TimeoutReason) else CLOSE_S)
    return failure


def connect_failure_text(port: int, number: int) -> str:
    """Return the result of a check that failed with an errno. Other hosts compare it: do not reword it."""
    return f"port {port}: {os.strerror(number).lower()}"


async def _connect_and_check(
    sock: trio.socket.SocketType, route: Route, check: HealthCheck, deadline: float
) -> str:
    failure: str = TimeoutReason(f"port {check.port} does not answer within {check.timeout_s:g} s")
    with trio.move_on_at(deadline):
        try:
            await sock.connect((route.address, check.port))
            if not check.path:
                return ""
            stream: trio.abc.Stream = trio.SocketStream(sock)
            if check.tls:
                name = check.host.partition(":")[0].encode() or None
                stream = trio.SSLStream(stream, _tls(), server_hostname=name, https_compatible=True)
            failure = await _run_http_check(stream, Address(route.address, check.port), check)
        except OSError as error:
            return connect_failure_text(check.port, error.errno or 0)
        except trio.BrokenResourceError as error:
            if isinstance(cause := error.__cause__, ssl.SSLError):
                reason = (cause.reason or "connection closed").lower().replace("_", " ")
                return f"port {check.port}: TLS failed ({reason})"
            return f"port {check.port}: the connection was reset"
        # A reset is harmless now: the check needs only the HTTP status, which has been read.
        with trio.move_on_after(BODY_MAX_S), suppress(trio.BrokenResourceError):
            await _discard_response_body(stream.receive_some)
    return failure


@functools.cache
def _tls() -> "ssl.SSLContext":  # quoted, because ssl is loaded on first use (imports.py)
    """Return a context that accepts any certificate. A check sends no secret, and never leaves this host."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


async def _close_gracefully(sock: trio.socket.SocketType, wait_s: float) -> None:
    """Shut the connection down, and wait up to ``wait_s`` for the server to close its side.

    Network policy recognises health checks by their socket's priority (SO_PRIORITY). Packets that the kernel
    sends after the socket is closed lack that priority, and would be denied.
    """
    with suppress(OSError), trio.move_on_after(wait_s):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.shutdown(socket.SHUT_WR)
        await _discard_response_body(sock.recv)


async def _open_bound_socket(route: Route) -> trio.socket.SocketType:
    sock = None
    try:
        sock = trio.socket.socket(socket.AF_INET6 if ":" in route.address else socket.AF_INET)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, HEALTH_CHECK_PRIORITY)
        # Without this, a check could follow the default route off this host while the bridge is missing.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, route.device.encode())
        await sock.bind((route.source, 0))
    except BaseException as error:
        if sock is not None:
            sock.close()
        if isinstance(error, OSError):
            raise CheckNotStarted(
                f"from {route.source} on {route.device or 'this host'}: {error.strerror}"
            ) from None
        raise
    return sock


async def _run_http_check(stream: trio.abc.Stream, server: Address, check: HealthCheck) -> str:
    """Send a GET request. Return "" for a status below 400, or else why the check fails."""
    path = check.path
    host = check.host or server
    await stream.send_all(
        f"GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: meshd\r\nConnection: close\r\n\r\n".encode()
    )
    head = b""
    while len(head) < _STATUS_BYTES and (some := await stream.receive_some(_STATUS_BYTES - len(head))):
        head += some
    status = _STATUS.match(head)
    if status is None:
        return f"port {server.port} sends no HTTP response"
    return "" if int(status[1]) < 400 else f"GET {path} returns status {int(status[1])}"


async def _discard_response_body(receive: Callable[[int], Awaitable[bytes | bytearray]]) -> None:
    left = BODY_MAX_BYTES
    while left > 0 and (some := await receive(left)):
        left -= len(some)
