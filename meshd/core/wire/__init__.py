"""Converts messages to and from encrypted datagrams and TCP streams. No I/O."""
