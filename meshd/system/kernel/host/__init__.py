"""Reads facts about this host from the kernel: its address, NICs, sockets and limits.

underlay.py reads the address and MTU. Two modules also change the host: transit.py turns on IP forwarding,
and lanaddresses.py adds services' addresses to NICs.
"""
