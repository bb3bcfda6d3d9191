"""Allocates addresses for this host's endpoints, from its own blocks or by asking other hosts.

per_family.py is the entry point. obtain.py asks an address's owner, space.py prefetches and grants blocks,
and former.py gives a restarted container its former address. The ownership rules are in core/state/addresses.
"""
