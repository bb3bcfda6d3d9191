"""Sends one DNS query from the host, for a container whose own path to a resolver cannot be trusted."""

import contextlib
import socket
from collections.abc import Sequence

import trio

from meshd.features.dns import message
from meshd.features.dns.framing import receive_message, with_length_prefix
from meshd.features.dns.relay import FAILOVER_S, socket_address


async def ask(servers: Sequence[str], request: bytes, *, tcp: bool) -> bytes | None:
    """Send a query from the host to each server in turn. Return the first answer, or None."""
    for server in servers:
        family = socket.AF_INET6 if ":" in server else socket.AF_INET
        with (
            trio.move_on_after(FAILOVER_S),
            contextlib.suppress(OSError),
            trio.socket.socket(family, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as sock,
        ):
            await sock.connect(socket_address(server))
            reply = await (_query_over_tcp if tcp else _query_over_udp)(sock, request)
            if len(reply) >= 4 and reply[3] & message.RCODE not in message.FAILED:
                return reply
    return None


async def _query_over_udp(sock: trio.socket.SocketType, request: bytes) -> bytes:
    await sock.send(request)
    while (reply := await sock.recv(message.MESSAGE_MAX_BYTES))[:2] != request[:2]:
        pass
    return reply


async def _query_over_tcp(sock: trio.socket.SocketType, request: bytes) -> bytes:
    stream = trio.SocketStream(sock)
    with contextlib.suppress(trio.BrokenResourceError):
        await stream.send_all(with_length_prefix(request))
        return await receive_message(stream) or b""
    return b""
