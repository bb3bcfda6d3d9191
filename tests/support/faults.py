"""Faults of one lab host. Each lasts for a ``with`` block, or until the daemon has repaired it."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from meshctl.lab.host import Host

DROPPING = """
table inet faulty {
  chain in { type filter hook input priority -300; %s; }
}
"""


@contextmanager
def killed(host: Host) -> Iterator[None]:
    host.kill()
    yield
    host.start()


@contextmanager
def stopped(host: Host) -> Iterator[None]:
    host.stop()
    yield
    host.start()


@contextmanager
def frozen(host: Host) -> Iterator[None]:
    os.kill(host.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(host.pid, signal.SIGCONT)


@contextmanager
def without_its_card(host: Host) -> Iterator[None]:
    host.run("ip", "link", "set", "eth0", "down")
    yield
    host.run("ip", "link", "set", "eth0", "up")


def dropping(rule: str) -> Callable[[Host], "contextmanager[None]"]:
    @contextmanager
    def fault(host: Host) -> Iterator[None]:
        assert host.run("nft", DROPPING % rule).returncode == 0
        yield
        host.run("nft", "delete", "table", "inet", "faulty")

    return fault  # type: ignore[return-value]


def by_hand(*command: str) -> Callable[[Host], "contextmanager[None]"]:
    @contextmanager
    def fault(host: Host) -> Iterator[None]:
        host.run("sh", "-c", " ".join(command))
        yield

    return fault  # type: ignore[return-value]


FIRST_OURS = "$(ip -br link | sed -n 's/^\\(%s[0-9a-f]\\{8\\}\\)[ @].*/\\1/p' | head -n 1)"
FAULTS = {
    "kill -9": killed,
    "restart": stopped,
    "SIGSTOP": frozen,
    "card down": without_its_card,
    "UDP cut": dropping("udp dport 7947 drop"),
    "all cut": dropping("meta l4proto { tcp, udp } th dport 7947 drop"),
    "a fifth lost": dropping("udp dport 7947 numgen random mod 100 < 20 drop"),
    "tables flushed": by_hand("nft flush ruleset"),
    "rows gone": by_hand("bridge fdb flush dev", FIRST_OURS % "mv"),
    "tunnel gone": by_hand("ip link del", FIRST_OURS % "mv"),
    "bridge gone": by_hand("ip link del", FIRST_OURS % "mo"),
}
