"""The program behind meshd-docker-names@.service, which sends Docker's container names to the daemon.

It runs as root, because querying the engine needs that, and it accepts no input. It writes one line of JSON
per container and exits when its connection closes. SupplementaryGroups=docker for the daemon would need less
code, but would make the daemon equivalent to root, and its unit would not start on hosts without that group.
"""

import contextlib
import socket

import msgspec
import trio

from meshd.docker import engine

RETRY_S = 5.0


def main(engines: str) -> None:
    """Send the names from the engine socket ``engines`` to the socket on stdin, until that closes."""
    trio.run(send, engines, socket.socket(fileno=0))


async def send(engines: str, to: socket.socket) -> None:
    """Send the names to the connected socket ``to``, and close it at the end."""
    async with (
        trio.SocketStream(trio.socket.from_stdlib_socket(to)) as stream,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(_until_gone, stream, nursery.cancel_scope)
        while True:
            with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
                async with contextlib.aclosing(engine.follow(engines)) as told:
                    async for some in told:
                        await stream.send_all(msgspec.json.encode(some) + b"\n")
            await trio.sleep(RETRY_S)


async def _until_gone(stream: trio.SocketStream, scope: trio.CancelScope) -> None:
    with contextlib.suppress(trio.BrokenResourceError):
        while await stream.receive_some(1):
            pass  # input is ignored
    scope.cancel()
