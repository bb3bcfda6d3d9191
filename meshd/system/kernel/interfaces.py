"""Lists the network interfaces of the current namespace by name."""

import socket

from meshd.system.kernel import failures


def names_by_ifindex() -> dict[int, str]:
    """Return each interface's name by its index. Raises KernelError, for example without file descriptors."""
    with failures.as_kernel_error("listing the network interfaces"):
        return dict(socket.if_nameindex())


def name_of(index: int) -> str:
    """Return an interface's name, or "" if there is no such interface."""
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""
