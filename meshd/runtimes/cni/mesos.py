"""Reads the NetworkInfo that Mesos' network/cni isolator passes in args["org.apache.mesos"].

Mesos sends neither runtimeConfig nor CNI_ARGS. Field names are those of mesos.proto.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from meshd.core.state.labels import CONTAINER_PREFIX
from meshd.errors import BadRequest
from meshd.system.http.body import convert_to_type

KEY = "org.apache.mesos"
WHERE = f'args["{KEY}"].network_info'

LABEL_PREFIX = "meshd."  # labels without this prefix are meant for other software
NAME_LABEL, ALIASES_LABEL = "meshd.name", "meshd.aliases"


class IpAddressRequest(msgspec.Struct, frozen=True):
    """A Mesos task's request for a specific IP address, or for any address of one IP version."""

    protocol: str = "IPv4"
    ip_address: str = ""


class Label(msgspec.Struct, frozen=True):
    """One label of the network attachment."""

    key: str
    value: str = ""


class Labels(msgspec.Struct, frozen=True):
    """Mesos wraps the list of labels in an object."""

    labels: tuple[Label, ...] = ()


class NetworkInfo(msgspec.Struct, frozen=True):
    """A Mesos task's request to join one network. With other runtimes, all fields are empty."""

    ip_addresses: tuple[IpAddressRequest, ...] = ()
    port_mappings: tuple[dict[str, Any], ...] = ()
    labels: Labels = Labels()
    groups: tuple[str, ...] = ()

    @property
    def ips(self) -> tuple[str, ...]:
        """The specific addresses that the task asks for."""
        return tuple(each.ip_address for each in self.ip_addresses if each.ip_address)

    @property
    def needs_ipv6(self) -> bool:
        """Whether the task asks for IPv6. A request for IPv4 means nothing, as Mesos adds it by default."""
        return any(each.protocol == "IPv6" for each in self.ip_addresses)

    def label(self, key: str) -> str:
        """Return a label's value, or "" if it is not set."""
        return next((each.value for each in self.labels.labels if each.key == key), "")


class _Args(msgspec.Struct, frozen=True):
    network_info: NetworkInfo = NetworkInfo()


def parse_network_info(args: Mapping[str, Any]) -> NetworkInfo:
    """Read the configuration's `args`. Raises BadRequest for a request that meshd cannot honour."""
    info = convert_to_type(args.get(KEY) or {}, _Args, f'args["{KEY}"]').network_info
    if info.groups:
        raise BadRequest(
            f"{WHERE}.groups: meshd has no network groups", "use a separate network for each group"
        )
    for label in info.labels.labels:
        known = label.key in (NAME_LABEL, ALIASES_LABEL) or label.key.startswith(CONTAINER_PREFIX)
        if label.key.startswith(LABEL_PREFIX) and not known:
            raise BadRequest(
                f"{WHERE}.labels: unknown label {label.key[:80]!r}",
                f"meshd reads {NAME_LABEL}, {ALIASES_LABEL} and {CONTAINER_PREFIX}KEY",
            )
    return info
