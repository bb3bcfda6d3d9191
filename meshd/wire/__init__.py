"""Converts messages to and from encrypted datagrams and stream records. No I/O."""
