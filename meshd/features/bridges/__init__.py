"""LAN bridges that the operator creates, and the NICs that are their ports."""
