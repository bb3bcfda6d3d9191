"""Paces the relayed queries of a client that floods, so that they do not overflow the site's resolver.

All relayed queries share the resolver's receive buffer, and a full buffer drops the neighbours' queries too.
A client counts as flooding from the moment that its own queue overflows until that queue is empty. After each
batch, its queue is paused until as many replies have arrived as queries were relayed. A fast resolver
therefore sets the pace. A pause also ends after PAUSE_S, so slow or lost queries cannot block the client.
"""

import select
import socket

import trio

PAUSE_S = 0.02


class Pacer:
    """Pauses and resumes the clients' sockets in ``epoll``."""

    def __init__(self, epoll: select.epoll) -> None:
        self._epoll = epoll
        # Each socket's drop counter when its backlog began; a rise means that the client is flooding.
        self._drops: dict[socket.socket, int] = {}
        self._paused: dict[socket.socket, int] = {}  # replies that each paused socket still awaits
        self._busy = trio.Event()  # set by a pause, so that no timer runs while nothing is paused

    def relayed(self, sock: socket.socket, count: int, drops: int) -> None:
        """Note that ``count`` queries were relayed from a queue that still holds more."""
        if drops != self._drops.setdefault(sock, drops):
            self._paused[sock] = count
            self._epoll.modify(sock, 0)
            self._busy.set()

    def replied(self, sock: socket.socket) -> None:
        """Note a reply to one of the queue's queries."""
        if sock in self._paused:
            self._paused[sock] -= 1
            if not self._paused[sock]:
                self._resume(sock)

    def forget(self, sock: socket.socket) -> None:
        """Stop pacing a queue, because it is empty or about to be closed."""
        if self._drops.pop(sock, None) is not None and sock in self._paused:
            self._resume(sock)

    async def run(self) -> None:
        """Resume the sockets that are still paused after PAUSE_S. Runs until cancelled."""
        while True:
            await self._busy.wait()
            await trio.sleep(PAUSE_S)
            self._busy = trio.Event()
            for sock in [*self._paused]:
                self._resume(sock)

    def _resume(self, sock: socket.socket) -> None:
        del self._paused[sock]
        self._epoll.modify(sock, select.EPOLLIN)
