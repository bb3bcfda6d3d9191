"""Detects br_netfilter, the kernel module that passes bridged packets through conntrack and NAT."""

import os

SYSCTL = "/proc/sys/net/bridge/bridge-nf-call-iptables"


def is_loaded() -> bool:
    """Return whether the module is loaded or built in.

    Only the existence of the sysctl bridge-nf-call-iptables is tested. Its value does not matter, because
    each bridge can enable filtering for itself.
    """
    return os.path.exists(SYSCTL)
