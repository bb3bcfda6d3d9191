"""Reads and writes the kernel's state through netlink and nftables.

namespace.py is the daemon's interface to this package. actual.py reads meshd's objects, and apply.py carries
out the operations that core/plan has computed.
"""
