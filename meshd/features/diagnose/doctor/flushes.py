"""The check of `meshctl doctor` for a host firewall whose every reload deletes meshd's rules."""

import re
from collections.abc import Iterator
from pathlib import Path

from meshd.system.agent.hooks import WARN, Finding


def check_ruleset_flush(etc: Path = Path("/etc")) -> Iterator[Finding]:
    """Warn if nftables.service is enabled, and its file flushes the ruleset."""
    file = etc / "nftables.conf"
    try:
        enabled = any(etc.glob("systemd/system/*.wants/nftables.service"))
        text = file.read_text(errors="replace") if enabled else ""
    except OSError:
        return
    if re.search(r"(?m)^[ \t]*flush[ \t]+ruleset\b", text):
        yield Finding(
            "firewall reload",
            WARN,
            f"{file} flushes the ruleset, so a reload can reset busy connections that use NAT; "
            "replace its line 'flush ruleset' with two lines for each of your tables, "
            "such as 'add table inet filter' and 'delete table inet filter'",
        )
