"""Formats ids, addresses and lists for messages and JSON."""

import ipaddress
from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")

NAMED_MAX = 5  # the most items that a message lists


def text_id(value: bytes) -> str:
    """Format an id for users and JSON, as lower-case hex."""
    return value.hex()


def text_mac(mac: bytes) -> str:
    """Show 6 bytes as aa:bb:cc:dd:ee:ff."""
    return mac.hex(":")


def text_ip(packed: bytes) -> str:
    """Show 4 or 16 bytes as an address."""
    if len(packed) == 4:  # 20 times faster than ipaddress; every endpoint event formats an address
        return "{}.{}.{}.{}".format(*packed)
    return str(ipaddress.ip_address(packed))


def text_first(
    found: Sequence[T], most: int = NAMED_MAX, show: Callable[[T], str] = str, separator: str = ", "
) -> str:
    """Format the first ``most`` values as a list, followed by the number of values that were left out."""
    more = len(found) - most
    return separator.join(map(show, found[:most])) + (f" and {more} more" if more > 0 else "")
