"""LAN bridges that the operator creates, and the NICs that are their ports.

bridges.py creates a bridge, ports.py adds a NIC to it, and keeper.py keeps the NIC there.
"""
