"""The daemon's connection to the watcher (protocol.py)."""

import itertools
import math
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path

import msgspec
import trio

from meshd.runtimes.kubernetes import protocol
from meshd.runtimes.kubernetes.protocol import (
    ApiServerStatus,
    FromDaemon,
    FromWatcher,
    Hello,
    Track,
    TrackReply,
    Untrack,
    Update,
)

RETRY_S = 0.5
SILENT_S = 4 * protocol.CONTACT_S  # a watcher that sends nothing for this long counts as down
CONNECT_S = 2.0  # how long CNI ADD waits for a watcher that is restarting
NOT_RUNNING = "the watcher is not running"


class WatcherConnection:
    """Keeps a connection to the watcher's socket.

    ``wanted`` returns the keys of the pods to track. ``receive`` gets the updates and contact reports.
    """

    def __init__(
        self,
        path: Path,
        wanted: Callable[[], Iterable[str]],
        receive: Callable[[Update | ApiServerStatus], None],
    ) -> None:
        self.problem = NOT_RUNNING  # why there is no connection; empty while the watcher is answering
        self.path = path
        self._wanted = wanted
        self._receive = receive
        self._outbox: trio.MemorySendChannel[FromDaemon] | None = None
        self._tracked: set[str] = set()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, trio.MemorySendChannel[str]] = {}
        self._connected = trio.Event()
        self._connection = trio.CancelScope()

    async def run(self) -> None:
        """Connect, and reconnect whenever the connection ends."""
        while True:
            with trio.CancelScope() as self._connection:
                self.problem = await self._serve_connection()
                await trio.sleep(RETRY_S)

    async def ask(self, key: str, namespace: str, name: str, uid: str) -> str:
        """Wait for a pod's current rules. Return why they cannot be known, or "" once they have arrived."""
        with trio.move_on_after(CONNECT_S):
            await self._connected.wait()
        if self._outbox is None:
            return self.problem or NOT_RUNNING
        request = next(self._numbers)
        self._waiting[request], answers = trio.open_memory_channel[str](math.inf)
        self._tracked.add(key)
        self._outbox.send_nowait(Track(request, namespace, name, uid))
        try:
            with trio.move_on_after(protocol.ANSWER_S):
                return await answers.receive()
            return f"the watcher has not answered within {protocol.ANSWER_S:.0f} s"
        finally:
            del self._waiting[request]

    def update_tracked_pods(self) -> None:
        """Tell the watcher that ``wanted`` has changed."""
        if self._outbox is None:
            return
        wanted = set(self._wanted())
        for key in self._tracked - wanted:
            self._outbox.send_nowait(Untrack(key))
        self._tracked &= wanted

    def require(self, key: str) -> None:
        """Have the watcher track a pod that appeared without a CNI ADD. Only a new Hello can name it."""
        if self._outbox is not None and key not in self._tracked:
            self._connection.cancel()

    async def _serve_connection(self) -> str:
        """Serve one connection, and return why it has ended."""
        try:
            stream = await trio.open_unix_socket(self.path)
        except (FileNotFoundError, ConnectionRefusedError):
            return NOT_RUNNING
        except OSError as error:
            return f"cannot connect to {self.path}: {error.strerror}"
        self._outbox, outbox = trio.open_memory_channel[FromDaemon](math.inf)
        self._tracked = set(self._wanted())
        self._outbox.send_nowait(Hello(protocol.VERSION, tuple(sorted(self._tracked))))
        self._connected.set()
        why = "the connection to the watcher has ended"
        try:
            async with stream, trio.open_nursery() as nursery:
                nursery.start_soon(_send_messages, stream, outbox)
                await self._receive_messages(stream)
                nursery.cancel_scope.cancel()
        except* trio.BrokenResourceError:
            pass
        except* trio.TooSlowError:
            why = "the watcher does not answer"
        except* msgspec.DecodeError as group:
            why = f"the watcher has sent an invalid message ({group.exceptions[0]})"
        finally:
            self._outbox, self._connected = None, trio.Event()
            for waiting in self._waiting.values():
                waiting.send_nowait(why)
        return why

    async def _receive_messages(self, stream: trio.SocketStream) -> None:
        decoder = msgspec.json.Decoder(FromWatcher)
        buffer = bytearray()
        has_full = False
        while True:
            with trio.fail_after(SILENT_S):
                chunk = await stream.receive_some()
            if not chunk:
                return
            buffer += chunk
            if len(buffer) > protocol.LINE_MAX_BYTES:
                raise msgspec.DecodeError("the line is too long")
            if b"\n" not in chunk:
                continue
            *lines, buffer = buffer.split(b"\n")
            for line in lines:
                try:
                    message = decoder.decode(line)
                except UnicodeDecodeError as error:
                    raise msgspec.DecodeError(str(error)) from None
                if isinstance(message, Update) and not (has_full := has_full or message.full):
                    raise msgspec.DecodeError("the first update is not a full one")
                self.problem = ""
                if not isinstance(message, TrackReply):
                    self._receive(message)
                elif waiting := self._waiting.get(message.request):
                    waiting.send_nowait(message.problem)


async def _send_messages(stream: trio.SocketStream, messages: AsyncIterator[FromDaemon]) -> None:
    async for message in messages:
        await stream.send_all(protocol.encode(message))
