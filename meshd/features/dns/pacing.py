"""Slows down a client that floods DNS queries, so that it does not overflow the upstream resolver.

If the resolver's receive buffer fills up, other clients' queries are dropped too. Each client has a socket of
its own (udp.py), and counts as flooding from when that socket overflows until it is empty. After meshd relays
a batch of such a client's queries, it stops reading the socket until as many replies have arrived. The
resolver therefore sets the pace. A pause also ends after PAUSE_S, so lost queries cannot block the client.
"""

import select
import socket

import trio

PAUSE_S = 0.02


class QueryFloodThrottle:
    """Pauses the socket of a DNS client that floods, by disabling its events in ``epoll``, and resumes it."""

    def __init__(self, epoll: select.epoll) -> None:
        self._epoll = epoll
        # The kernel's count of dropped packets for each socket, as of when queries began to queue up in it.
        # If the count rises, the client is flooding.
        self._drops: dict[socket.socket, int] = {}
        self._paused: dict[socket.socket, int] = {}  # how many upstream replies each paused socket awaits
        self._busy = trio.Event()  # wakes ``run`` when a socket is paused, so it needs no timer while idle

    def relayed(self, sock: socket.socket, count: int, drops: int) -> None:
        """Note that ``count`` queries from a client's socket were relayed, and pause it if it has overflowed.

        ``drops`` is the kernel's drop count for the socket. A pause lasts until ``count`` replies have
        arrived.
        """
        if drops != self._drops.setdefault(sock, drops):
            self._paused[sock] = count
            self._epoll.modify(sock, 0)
            self._busy.set()

    def replied(self, sock: socket.socket) -> None:
        """Count an upstream reply to a client. If its socket is paused and awaits no more, resume it."""
        if sock in self._paused:
            self._paused[sock] -= 1
            if not self._paused[sock]:
                self._resume(sock)

    def forget(self, sock: socket.socket) -> None:
        """Stop pacing a client's socket, because it is empty or about to be closed."""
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
