"""The program behind meshd-docker-names@.service, which does what the daemon may not do for Docker.

The program runs as root, because querying Docker and entering containers' network namespaces need that. It
writes one line of JSON per container to its connection, and serves the daemon's requests for DNS sockets
(dnshelper.py). Putting the daemon into the docker group would need less code. But that would make the daemon
equivalent to root, and meshd.service would not start on hosts without that group.
"""

import contextlib
import resource
import socket

import msgspec
import trio

from meshd.runtimes.docker.helper import engine, helperlink
from meshd.runtimes.docker.helper.dnshelper import RETRY_S, DnsHelper


def main(engines: str) -> None:
    """Serve the daemon, whose connection is stdin. ``engines`` is the path of Docker's socket."""
    with contextlib.suppress(OSError, ValueError):  # each container takes three file descriptors
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    trio.run(stream_container_names, engines, socket.socket(fileno=0))


async def stream_container_names(engines: str, to: socket.socket) -> None:
    """Send container names from Docker's socket at ``engines`` over ``to``, until the daemon disconnects."""
    trio.to_thread.current_default_thread_limiter().total_tokens = 4  # stay below the unit's TasksMax
    async with (
        trio.SocketStream(trio.socket.from_stdlib_socket(to)) as stream,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(_serve_until_disconnect, engines, stream.socket, nursery.cancel_scope)
        while True:
            with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
                async with contextlib.aclosing(engine.watch_containers(engines)) as told:
                    async for some in told:
                        try:
                            await stream.send_all(msgspec.json.encode(some) + b"\n")
                        except trio.BrokenResourceError:
                            return  # the nursery waits for the standby
            await trio.sleep(RETRY_S)


async def _serve_until_disconnect(
    engines: str, connection: trio.socket.SocketType, scope: trio.CancelScope
) -> None:
    with contextlib.suppress(ConnectionError):
        _, passed = await helperlink.receive(connection)  # an earlier daemon passes nothing before it goes
        for sock in passed:
            with trio.socket.from_stdlib_socket(sock) as channel:
                await DnsHelper(channel, engines).run()
    scope.cancel()
