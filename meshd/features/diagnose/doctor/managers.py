"""The check of `meshctl doctor` for network managers that run DHCP on meshd's devices.

dhcpcd and ConnMan configure each new interface, and have no drop-in directory in which meshd could stop that.
"""

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from os.path import lexists
from pathlib import Path

from meshd import shell
from meshd.core.plan import names
from meshd.system.agent.hooks import WARN, Finding

CHECK = "network manager"
DHCPCD_FILE, CONNMAN_FILE = "etc/dhcpcd.conf", "etc/connman/main.conf"
CONNMAN_KEY, CONNMAN_DEFAULT = "NetworkInterfaceBlacklist", "vmnet,vboxnet,virbr,ifb,ve-,vb-"

_PREFIXES = (*names.PREFIXES, names.GUEST)
_EXAMPLES = (names.RESOLVED, names.RESOLVED_PEER, *(f"{prefix}0123abcd" for prefix in _PREFIXES))
_PATTERN = "m[dghopsuvw]????????*"
_PROBLEM = "runs DHCP on meshd's devices, which can break names and change the host's routes"


def check_dhcp_clients(root: Path = Path("/")) -> Iterator[Finding]:
    """Warn if dhcpcd or ConnMan is running, and its configuration does not exclude meshd's devices."""
    # A dhcpcd that serves a single interface has another pid file.
    if lexists(root / "run/dhcpcd/pid") and _dhcpcd_takes_devices(_read_text_or_empty(root / DHCPCD_FILE)):
        edit = shell.quote_command("sed", "-i", f"1i denyinterfaces {_PATTERN}", f"/{DHCPCD_FILE}")
        flush = f"ip address flush to 169.254.0.0/16 noprefixroute label '{_PATTERN}'"
        # dhcpcd leaves its addresses behind, and has erased meshd's settings in systemd-resolved.
        remedy = f"{edit} && systemctl restart dhcpcd && {flush} && meshctl dns host"
        yield Finding(CHECK, WARN, f"dhcpcd {_PROBLEM}", remedy)
    if lexists(root / "run/systemd/units/invocation:connman.service"):
        *_, value = (
            CONNMAN_DEFAULT,
            *re.findall(rf"(?m)^\s*{CONNMAN_KEY}\s*=(.*)", _read_text_or_empty(root / CONNMAN_FILE)),
        )
        ignored = tuple(value.replace(",", " ").split())
        if taken := sorted({name[:2] for name in _EXAMPLES if not name.startswith(ignored)}):
            text = shell.quote_command(
                "printf", r"\n[General]\n%s\n", f"{CONNMAN_KEY}={','.join([*ignored, *taken])}"
            )
            detail = f"ConnMan {_PROBLEM}; restarting it briefly disconnects the host"
            yield Finding(CHECK, WARN, detail, f"{text} >>/{CONNMAN_FILE} && systemctl restart connman")


def _dhcpcd_takes_devices(text: str) -> bool:
    def patterns(option: str) -> list[str]:
        return " ".join(re.findall(rf"(?m)^\s*{option}[ \t]([^#\n]*)", text)).replace(",", " ").split()

    def matched(some: list[str]) -> set[str]:
        return {name for name in _EXAMPLES for pattern in some if fnmatchcase(name, pattern)}

    return bool(matched(patterns("allowinterfaces") or ["*"]) - matched(patterns("denyinterfaces")))


def _read_text_or_empty(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
