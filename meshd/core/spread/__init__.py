"""Spreads updates by flooding them along rings, and repairs missed ones by comparing digests. No I/O.

rings.py chooses a host's gossip neighbours, and repair.py finds the records in which two hosts differ.
"""
