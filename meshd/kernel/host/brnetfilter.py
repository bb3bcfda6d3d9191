"""Detects br_netfilter, the kernel module that passes bridged packets through conntrack and NAT."""

import os

SYSCTL = "/proc/sys/net/bridge/bridge-nf-call-iptables"


def is_loaded() -> bool:
    """Tell whether the module is loaded or built in, whatever the sysctl's value: a bridge can opt in."""
    return os.path.exists(SYSCTL)
