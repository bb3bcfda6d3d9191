"""Netlink requests that the WireGuard device and the routing barrier share."""

from collections.abc import Sequence

from meshd.errors import KernelError
from meshd.kernel.netlink import netlink


def send(link: netlink.Netlink, requests: Sequence[bytes], ignore: int = 0) -> None:
    """Send requests and raise KernelError for the first refusal whose errno is not ``ignore``."""
    for error in link.transact(requests):
        if error is not None and error.errno != ignore:
            raise KernelError("its device or routes", errno=error.errno, words=error.words)
