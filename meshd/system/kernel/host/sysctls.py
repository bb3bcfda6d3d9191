"""Reads sysctls, and knows the kernel's defaults of those that meshd's own timeouts stand in for."""

from collections.abc import Mapping
from pathlib import Path

ROOT = Path("/proc/sys")
CONNTRACK = "net.netfilter.nf_conntrack_"
TCP_TIMEOUT = f"{CONNTRACK}tcp_timeout_"

TCP_TIMEOUTS_S = {
    "syn_sent": 120, "syn_recv": 60, "established": 432_000, "fin_wait": 120, "close_wait": 60,
    "last_ack": 30, "time_wait": 120, "close": 10, "max_retrans": 300, "unacknowledged": 300,
}  # fmt: skip
"""The defaults of the sysctls whose names start with TCP_TIMEOUT."""


def read(name: str) -> int | None:
    """Return a numeric sysctl, or None if the kernel lacks it."""
    try:
        return int(ROOT.joinpath(*name.split(".")).read_text())
    except (OSError, ValueError):
        return None


def non_default_values(prefix: str, defaults: Mapping[str, int]) -> dict[str, int]:
    """Return the sysctls that differ from their defaults. The keys of both mappings lack ``prefix``."""
    found = ((name, read(prefix + name)) for name in defaults)
    return {name: value for name, value in found if value is not None and value != defaults[name]}
