"""Runs ping(8) in a namespace and counts the replies, for the demo and the lab tests."""

import os
import re
import signal
import subprocess
import tempfile
import time
import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from typing import IO

from meshctl.errors import Failed
from meshctl.lab import wires

SENT = re.compile(r"(\d+) packets transmitted")
REPLY = re.compile(r"bytes from .*icmp_seq=(\d+)")
ROUND_TRIPS = re.compile(r"= [\d.]+/([\d.]+)/")


HALF = 1 << 15  # half the range of a 16-bit sequence number


@dataclass(frozen=True)
class Pings:
    """Packets sent and received, and the mean round trip in milliseconds (0.0 if none came back)."""

    sent: int
    received: int
    mean_ms: float

    @property
    def lost(self) -> int:
        """Requests without a reply."""
        return self.sent - self.received


class Ping:
    """A ping process that runs in the background."""

    def __init__(
        self, namespace: str, to: str, *, count: int = 0, every_ms: int = 10, within_s: int = 1
    ) -> None:
        """Start pinging. If ``count`` is 0, continue until ``result`` is called.

        After the last request, wait about ``within_s`` for its reply. ping keeps sending during that wait,
        but the extra requests are not counted.
        """
        # Without a deadline (-w), ping waits only one interval for the last reply. Allow twice the nominal
        # duration, because a busy machine sends more slowly.
        deadline_s = within_s + round(2 * count * every_ms / 1000)
        limit = ["-c", str(count), "-w", str(deadline_s)] if count else []
        self.to = to
        self._output = tempfile.TemporaryFile(mode="w+")  # noqa: SIM115  # a full pipe would stop the pings
        self._process = subprocess.Popen(
            [*wires.netns_prefix(namespace), "ping", "-n", "-i", f"{every_ms / 1000:.3f}", *limit, to],
            stdin=subprocess.DEVNULL, stdout=self._output, stderr=subprocess.STDOUT,
        )  # fmt: skip
        self._count = count
        self._within_s = within_s
        # Kill ping if the caller never calls ``result``.
        self._abandon = weakref.finalize(self, _kill_process, self._process, self._output)

    def result(self) -> Pings:
        """Wait for ping to finish, or stop it, and count the packets. Raises Failed if ping could not run."""
        flowing = not self._count and self._next_reply()
        if not self._count:
            self._process.send_signal(signal.SIGINT)
        self._process.wait(timeout=60)
        self._abandon.detach()
        with self._output:
            self._output.seek(0)
            output = self._output.read()
        counted = SENT.search(output)
        if counted is None:
            raise Failed(f"ping {self.to}: {output.strip()}")
        sent = int(counted[1])
        replies = answered(map(int, REPLY.findall(output)))
        if self._count:
            sent = min(sent, self._count)
            replies = {number for number in replies if number <= self._count}
        elif flowing:
            sent = max(replies)  # ignore the requests that were still in flight when ping was stopped
        mean = ROUND_TRIPS.search(output)
        return Pings(sent, len(replies), float(mean[1]) if mean else 0.0)

    def _next_reply(self) -> bool:
        """Wait for one more reply; return whether it came."""
        fd = self._output.fileno()
        until = time.monotonic() + self._within_s
        seen = os.fstat(fd).st_size
        while self._process.poll() is None and time.monotonic() < until:
            if REPLY.search(os.pread(fd, 1 << 16, seen).decode(errors="replace")):
                return True
            time.sleep(0.001)
        return False


def _kill_process(process: subprocess.Popen[bytes], output: IO[str]) -> None:
    with output, process:
        process.kill()


def answered(numbers: Iterable[int]) -> set[int]:
    """Return the numbers of the requests that were answered, starting at 1.

    ``numbers`` are the replies' sequence numbers in order of arrival; they wrap around at 65,536. Duplicates
    count once, so they cannot hide a loss.
    """
    found: set[int] = set()
    highest = 0
    for number in numbers:
        # Undo the wrap-around: add the multiple of 65,536 that brings the number closest to ``highest``.
        full = highest + (number - highest + HALF) % (2 * HALF) - HALF
        found.add(full)
        highest = max(highest, full)
    return found


def ping(namespace: str, to: str, *, count: int = 3, every_ms: int = 10) -> Pings:
    """Ping ``to`` from a namespace, and return the packet counts."""
    return Ping(namespace, to, count=count, every_ms=every_ms).result()
