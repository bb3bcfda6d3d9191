"""Remembers the host's firewall while its rules are missing: during a reload, and early in a boot."""

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog

from meshd.errors import KernelError

log = structlog.get_logger("meshd.firewall")

FILE = "firewall-seen"  # in state_dir; it is empty, and exists while the firewall is remembered
KEEP_S = 600.0  # how long the rules may be missing before the firewall is forgotten
RECHECK_S = 60.0  # how often the rules of a known firewall are read


class FirewallMemory:
    """Decides whether the host counts as having a firewall. Methods block."""

    def __init__(self, state_dir: str) -> None:
        self._path = Path(state_dir, FILE)
        self._seen_at: float | None = None  # None until the file has been looked for

    def is_present(self, can_drop_incoming: Callable[[], bool], now: float) -> bool:
        """Return whether the host has a firewall, or had one recently. Unreadable rules count as one."""
        if self._seen_at is None:
            self._seen_at = now if self._path.exists() else -math.inf
        if now - self._seen_at < RECHECK_S:
            return True
        try:
            is_seen = can_drop_incoming()
        except KernelError as error:
            log.warning("the host's firewall cannot be read", error=error.what, seldom=True)
            return True
        with suppress(OSError):  # with a full disk, the firewall is still remembered until the daemon stops
            if is_seen:
                self._seen_at = now
                self._path.touch()
            elif KEEP_S <= now - self._seen_at < math.inf:
                self._seen_at = -math.inf
                self._path.unlink()
        return self._seen_at > -math.inf
