"""The core: protocols, records and plans, with no I/O and no clock or randomness of their own.

node/ combines swim/, spread/ and wire/ to replicate the records in state/. plan/ derives the kernel's desired
state from those records.
"""
