"""Detects br_netfilter, the kernel module that passes bridged packets through conntrack and NAT."""

import os
from pathlib import Path

SYSCTL = "/proc/sys/net/bridge/bridge-nf-call-iptables"


def is_loaded() -> bool:
    """Return whether the module is loaded or built in.

    Only the existence of the sysctl bridge-nf-call-iptables is tested. Its value does not matter, because
    each bridge can enable filtering for itself.
    """
    return os.path.exists(SYSCTL)


def filters_all_bridges(version: int) -> bool:
    """Return whether all bridges pass the packets of an IP version through netfilter."""
    try:
        return int(Path(SYSCTL if version == 4 else SYSCTL.replace("iptables", "ip6tables")).read_text()) != 0
    except OSError:
        return False
