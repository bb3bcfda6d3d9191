"""Shows the addresses of an index."""


def texts(space, index):
    """Return the addresses of an index with their prefix length, IPv4 first: ``10.1.0.2/20``."""
    return tuple(f"{subnet.address(index)}/{subnet.prefix.prefixlen}" for subnet in space.subnets)
