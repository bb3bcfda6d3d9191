"""Netlink sockets, their messages, and the kernel's events."""
