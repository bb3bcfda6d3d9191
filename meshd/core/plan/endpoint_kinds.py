"""Tells what an endpoint stands for.

The record has no field for that. Instead, each special kind has an interface name that no other endpoint may
have, so hosts of all releases recognise it.
"""

import enum
import re

from meshd.core.plan import names
from meshd.core.state.attachments import CLIENT_IFNAME, GUEST_IFNAME
from meshd.core.state.labels import DOCKER_IFNAME
from meshd.model import Endpoint


class EndpointKind(enum.Enum):
    """What an endpoint stands for. The values are for messages."""

    CONTAINER = "containers"  # or any other network namespace, unless Docker has attached it
    DOCKER = "Docker's containers"
    GUEST = "virtual machines"
    CLIENT = "WireGuard clients"
    HOST = "hosts on overlay networks"
    LAN_HOST = "hosts on macvlan and ipvlan networks"


_BY_IFNAME = {
    DOCKER_IFNAME: EndpointKind.DOCKER,
    GUEST_IFNAME: EndpointKind.GUEST,
    CLIENT_IFNAME: EndpointKind.CLIENT,
}
_BY_PREFIX = {names.HOST: EndpointKind.HOST, names.SHIM: EndpointKind.LAN_HOST}
_HOST_DEVICE = re.compile(rf"({'|'.join(_BY_PREFIX)})([0-9a-f]{{{names.NAME_HEX}}})")


def kind_of(endpoint: Endpoint) -> EndpointKind:
    """Return what an endpoint stands for."""
    if (host := _HOST_DEVICE.fullmatch(endpoint.ifname)) and endpoint.network.hex().startswith(host[2]):
        return _BY_PREFIX[host[1]]
    return _BY_IFNAME.get(endpoint.ifname, EndpointKind.CONTAINER)


def kind_reserving(ifname: str) -> EndpointKind:
    """Return the only kind of endpoint that may get this interface name."""
    if host := _HOST_DEVICE.fullmatch(ifname):
        return _BY_PREFIX[host[1]]
    return _BY_IFNAME.get(ifname, EndpointKind.CONTAINER)
