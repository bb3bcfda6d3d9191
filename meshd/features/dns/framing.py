"""Messages and limits of DNS over TCP, for the name server, the proxy and the client."""

import socket

import trio

IDLE_S = 30.0
# Size of each socket's send and receive buffers, which could otherwise grow to megabytes.
BUFFER_BYTES = 16384


def limit_buffers(sock: socket.socket | trio.socket.SocketType) -> None:
    """Keep a socket's buffers from growing. A listening socket passes the limit on to its connections."""
    for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
        sock.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)


def with_length_prefix(packet: bytes) -> bytes:
    """Prefix a message with its length, as DNS over TCP requires."""
    return len(packet).to_bytes(2, "big") + packet


async def receive_message(stream: trio.SocketStream) -> bytes | None:
    """Receive one message (RFC 1035, 4.2.2). Return None if the stream ends first."""
    data = bytearray()
    while missing := 2 + (int.from_bytes(data[:2], "big") if len(data) >= 2 else 0) - len(data):
        if not (more := await stream.receive_some(missing)):
            return None
        data += more
    return bytes(data[2:])
