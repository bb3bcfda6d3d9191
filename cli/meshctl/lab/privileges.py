"""Finds out whether this process may create a lab. Being root is not enough in a container."""

import os
import shlex
import shutil
import subprocess
from functools import cache
from pathlib import Path

from meshctl.errors import Failed
from meshctl.lab.files import LAB_UID

CAPABILITIES = {"CAP_SYS_ADMIN": 21, "CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13, "CAP_SYS_CHROOT": 18}
"""The capabilities that containers often lack, and their bits (linux/capability.h)."""

PROBES = {
    "permission to create namespaces": "unshare --net --mount --uts --propagation unchanged true",
    "permission to mount file systems": "unshare --mount mount --no-mtab -t tmpfs probe /sys",
    "a writable /proc/sys": "unshare --net sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'",
    "permission to switch users": f"setpriv --reuid={LAB_UID} --regid={LAB_UID} --clear-groups true",
}
"""Privileges that a sandbox can deny despite the capabilities. Each command affects only its own process."""


@cache
def missing() -> str:
    """Name the privilege that a lab needs and this process lacks, or return "" if it has them all."""
    if os.geteuid() != 0:
        return "root"
    effective = int(Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0], 16)
    if lacking := [name for name, bit in CAPABILITIES.items() if not effective & (1 << bit)]:
        return " and ".join(lacking)
    for privilege, command in PROBES.items():
        argv = shlex.split(command)
        # A missing program is not a missing privilege. The step that needs the program reports it.
        if shutil.which(argv[0]) and subprocess.run(argv, capture_output=True, check=False).returncode:
            return privilege
    return ""


def remedy(command: str) -> str:
    """Return advice on how to run ``command`` with the missing privilege."""
    if missing() == "root":
        return f"sudo {command}"
    return "use a virtual machine, or a container that root starts with --privileged"


def check(command: str) -> None:
    """Raise Failed unless this process may create a lab. ``command`` is the one that the user typed."""
    if privilege := missing():
        raise Failed(f"a lab needs {privilege}; nothing was created", remedy(command))
