"""A steady client of the shop in appimages.py. It calls from outside the cluster, and never retries a request."""

import http.client
import itertools
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

from tests.support.sockets import connect

SITE = "shop.example.com"
HTTP, HTTPS = 8080, 443
ANSWER_S = 30
PAGE_PAUSE_S, ORDER_PAUSE_S = 0.02, 0.2

Entrance = tuple[str, int]
"""A host's address, and HTTP or HTTPS."""


@dataclass
class Tally:
    """The outcome of the requests of one period."""

    seconds: list[float] = field(default_factory=list)  # the duration of each request
    failures: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{len(self.failures)} of {len(self.seconds)} requests failed, the slowest took {max(self.seconds):.1f} s"


class Customers:
    """Reads the front page and places orders, from a network namespace."""

    def __init__(self, namespace: str) -> None:
        self._namespace = namespace
        self._numbers = itertools.count(1)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.confirmed: set[int] = set()  # the orders that the shop has confirmed

    def browse(self, entrance: Entrance) -> str:
        """Read the front page. Return what went wrong, or ""."""
        return self._request(entrance, "/", "Welcome to the shop")

    def order(self, entrance: Entrance) -> str:
        """Place an order. Return what went wrong, or ""."""
        number = next(self._numbers)
        if not (failure := self._request(entrance, f"/?{number}", f"ordered {number}\n")):
            self.confirmed.add(number)
        return failure

    @contextmanager
    def visiting(self, entrances: Sequence[Entrance]) -> Iterator[Tally]:
        """Browse and order through each entrance in turn while the block runs."""
        tally, done = Tally(), threading.Event()

        def repeat(visit, pause_s: float) -> None:
            for entrance in itertools.cycle(entrances):
                began = time.monotonic()
                if failure := visit(entrance):
                    tally.failures.append(failure)
                tally.seconds.append(time.monotonic() - began)
                if done.wait(pause_s):
                    return

        with ThreadPoolExecutor() as pool:
            loops = [
                pool.submit(repeat, self.browse, PAGE_PAUSE_S),
                pool.submit(repeat, self.order, ORDER_PAUSE_S),
            ]
            try:
                yield tally
            finally:
                done.set()
        for loop in loops:
            loop.result()

    def _request(self, entrance: Entrance, path: str, expected: str) -> str:
        address, port = entrance
        try:
            with closing(http.client.HTTPConnection(SITE)) as connection:
                connection.sock = connect(self._namespace, address, port, seconds=ANSWER_S)
                if port == HTTPS:
                    connection.sock = self.tls.wrap_socket(connection.sock, server_hostname=SITE)
                connection.request("GET", path)
                answer = connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            answer = repr(error)
        return (
            "" if answer.startswith(expected) else f"{time.strftime('%X')} {address}:{port}{path}: {answer!r}"
        )
