"""The program behind meshd-docker-names@.service, which sends Docker's container names to the daemon.

The program runs as root, because querying Docker needs that, and it accepts no input. It writes one line of
JSON per container and exits when its connection closes. Putting the daemon into the docker group would need
less code. But that would make the daemon equivalent to root, and meshd.service would not start on hosts
without that group.
"""

import contextlib
import socket

import msgspec
import trio

from meshd.docker import engine

RETRY_S = 5.0


def main(engines: str) -> None:
    """Send container names from Docker's socket at ``engines`` to the daemon, whose connection is stdin."""
    trio.run(send, engines, socket.socket(fileno=0))


async def send(engines: str, to: socket.socket) -> None:
    """Send container names from Docker's socket at ``engines`` over ``to``, until the daemon disconnects."""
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
