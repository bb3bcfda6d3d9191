"""Netlink requests that the WireGuard device and the routing barrier share."""

import errno
from collections.abc import Sequence

from meshd.errors import KernelError
from meshd.kernel.devices import linkdump
from meshd.kernel.netlink import netlink


def find_device(link: netlink.Netlink, name: str, index: int = 0) -> linkdump.Seen | None:
    """Read a device by name, or by ifindex if the name is "". Raises KernelError."""
    (answer,) = link.get([linkdump.get_request(name, index)])
    if isinstance(answer, bytes):
        return linkdump.parse(answer, 0, len(answer))
    if answer.errno == errno.ENODEV:
        return None
    raise KernelError(f"device {name or index}", errno=answer.errno, words=answer.words)


def send(link: netlink.Netlink, requests: Sequence[bytes], ignore: int = 0) -> None:
    """Send requests and raise KernelError for the first refusal whose errno is not ``ignore``."""
    for error in link.transact(requests):
        if error is not None and error.errno != ignore:
            raise KernelError("its device or routes", errno=error.errno, words=error.words)
