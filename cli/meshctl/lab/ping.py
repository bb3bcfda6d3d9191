"""ping(8) from a namespace, counted, for the demo and the lab's tests."""

import re
import signal
import subprocess
import tempfile
from collections.abc import Iterable
from dataclasses import dataclass

from meshctl.errors import Failed

SENT = re.compile(r"(\d+) packets transmitted")
REPLY = re.compile(r"bytes from .*icmp_seq=(\d+)")
ROUND_TRIPS = re.compile(r"= [\d.]+/([\d.]+)/")


HALF = 1 << 15  # of the numbers that 16 bits hold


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
    """A ping that runs beside the caller."""

    def __init__(
        self, namespace: str, to: str, *, count: int = 0, every_ms: int = 10, within_s: int = 0
    ) -> None:
        """Start. With ``count`` 0 it goes on until ``result`` is called. Once a reply has come, the last one has only
        ``every_ms``, or two round trips. With ``within_s`` all have that long; requests sent meanwhile do not count."""
        limit = [*(["-c", str(count)] if count else []), *(["-w", str(within_s)] if within_s else [])]
        self.to = to
        self._output = tempfile.TemporaryFile(mode="w+")  # noqa: SIM115  # a full pipe would stop the pings
        self._process = subprocess.Popen(
            ["ip", "netns", "exec", namespace,
             "ping", "-n", "-W", "1", "-i", f"{every_ms / 1000:.3f}", *limit, to],
            stdin=subprocess.DEVNULL, stdout=self._output, stderr=subprocess.STDOUT,
        )  # fmt: skip
        self._count = count

    def result(self) -> Pings:
        """Wait for the end, or bring it about, and count. Raises Failed with ping's words where it sent none."""
        if not self._count:
            self._process.send_signal(signal.SIGINT)
        self._process.wait(timeout=60)
        with self._output:
            self._output.seek(0)
            output = self._output.read()
        counted = SENT.search(output)
        if counted is None:
            raise Failed(f"ping {self.to}: {output.strip()}")
        sent = int(counted[1])
        replies = answered(map(int, REPLY.findall(output)))
        if self._count:
            sent, replies = min(sent, self._count), {number for number in replies if number <= self._count}
        elif sent not in replies:
            sent -= 1  # the interrupt came while the last request was on its way
        mean = ROUND_TRIPS.search(output)
        return Pings(sent, len(replies), float(mean[1]) if mean else 0.0)


def answered(numbers: Iterable[int]) -> set[int]:
    """Return which requests were answered, counted from 1. ``numbers`` are the replies' in the order of arrival, of
    which ping shows 16 bits. A duplicate makes up for no loss."""
    found: set[int] = set()
    highest = 0
    for number in numbers:
        full = highest + (number - highest + HALF) % (2 * HALF) - HALF  # the nearest to the highest so far
        found.add(full)
        highest = max(highest, full)
    return found


def ping(namespace: str, to: str, *, count: int = 3, every_ms: int = 10) -> Pings:
    """Ping and count."""
    return Ping(namespace, to, count=count, every_ms=every_ms).result()
