"""Distinguishes an operator's mistakes in a network configuration from keys that a runtime added.

Runtimes add keys without marking them (Cloud Foundry's `metadata`, Multus' `deviceID`), so an unknown key is
an error only if it resembles one of meshd's keys or is a well-known network setting.
"""

import difflib
from collections.abc import Iterable

WRITTEN_BY_OPERATORS = (
    "cniVersion", "cniVersions", "name", "type", "network", "socket", "capabilities", "dns", "ipMasq", "ipam",
    "disableCheck", "disableGC", "allow",
)  # fmt: skip
WRITTEN_BY_RUNTIMES = ("runtimeConfig", "args", "prevResult", "metadata")
CAPABILITIES = ("portMappings", "ips", "mac", "aliases", "dns", "bandwidth")

NETWORK_SETTINGS = frozenset((
    # the reference plugins' settings
    "bridge", "isgateway", "isdefaultgateway", "forceaddress", "hairpinmode", "promiscmode", "macspoofchk",
    "portisolation", "vlan", "vlantrunk", "master", "mode", "mtu", "routes", "ranges", "mac",
    # the flags of `meshctl network create`
    "driver", "subnet", "subnets", "gateway", "ipv6", "internal", "encrypted", "broadcast", "parent", "vni",
    "hostaccess", "host-access", "options",
))  # fmt: skip
"""Well-known network settings, in lower case. meshd refuses them here instead of ignoring them."""

SIMILARITY = 0.8  # a key counts as a misspelling if up to about one letter in five is wrong


def misspelling_of(key: str, known: Iterable[str]) -> str | None:
    """Return the known key of which `key` is probably a misspelling."""
    by_lower = {each.lower(): each for each in known}
    typed = key.lower()
    close = difflib.get_close_matches(typed, by_lower, n=1, cutoff=SIMILARITY)
    close += [each for each in by_lower if sorted(each) == sorted(typed)]  # swapped letters in a short key
    return by_lower[close[0]] if close else None


def is_extension_key(key: str) -> bool:
    """Return whether a key is marked as an extension, like "cni.dev/...", "x-note" or "_comment"."""
    return "/" in key or key.startswith(("x-", "_"))
