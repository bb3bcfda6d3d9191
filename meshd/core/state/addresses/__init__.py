"""Address ownership and allocation (docs/internals/addresses.md).

layout.py numbers a network's addresses, grants.py determines which host owns each, and blocks.py transfers
them between hosts. allocation.py chooses the address of a new endpoint.
"""
