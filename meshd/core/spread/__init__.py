"""Spreads updates by flooding them along rings, and repairs missed ones by comparing digests. No I/O."""
