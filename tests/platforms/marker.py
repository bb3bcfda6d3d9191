"""The ``guest`` marker: ``@pytest.mark.guest("ipvlan", ...)`` names the link types that a test needs.

``make test-real`` runs these tests on Debian's Linux 6.1 (suites.py), which has all of these types. On
another kernel the test is skipped if a type is missing."""

import os
import subprocess
from functools import cache

import pytest

LINK_TYPES = ("bond", "dummy", "ipvlan", "vlan", "vrf", "wireguard")


@cache
def kernel_has(link_type: str) -> bool:
    """Return whether this kernel can create links of a type. The attempt has a network namespace of its own."""
    if link_type not in LINK_TYPES:
        raise ValueError(f"the guest marker takes {', '.join(LINK_TYPES)}, not {link_type!r}")
    arguments = {
        "ipvlan": "link lower type ipvlan",
        "vlan": "link lower type vlan id 1",
        "vrf": "type vrf table 1",
    }
    script = f"link add name lower type veth\nlink add name probe {arguments.get(link_type, f'type {link_type}')}\n"
    command = ["unshare", "--net", "ip", "-batch", "-"]
    return subprocess.run(command, input=script, text=True, capture_output=True, check=False).returncode == 0


def check(item: pytest.Item) -> None:
    """Skip a test whose link types this kernel lacks. In a guest, fail it: nowhere else would it run."""
    missing = [kind for mark in item.iter_markers("guest") for kind in mark.args if not kernel_has(kind)]
    if missing:
        in_guest = os.environ.get("MESHD_PLATFORM", "")[:1].isdigit()
        (pytest.fail if in_guest else pytest.skip)(f"needs a kernel with {', '.join(missing)} links")
