"""Converts messages to and from encrypted datagrams and TCP streams. No I/O.

codec.py encodes messages, and items.py records, also for the disk. seal.py encrypts datagrams, and stream.py
streams, with keys from keys.py. proofs.py signs records.
"""
