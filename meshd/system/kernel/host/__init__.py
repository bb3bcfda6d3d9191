"""Reads facts about this host from the kernel: its address, NICs, sockets and limits."""
