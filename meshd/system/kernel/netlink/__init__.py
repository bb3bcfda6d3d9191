"""Netlink sockets, their messages, and the kernel's events.

netlink.py sends requests, watch.py receives events, and own_events.py recognises those that meshd caused.
"""
