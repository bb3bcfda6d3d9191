"""The JSON requests and responses of Docker's NetworkDriver and IpamDriver protocols.

Field names follow moby (libnetwork/drivers/remote/api, ipams/remote/api). Go encodes empty maps and lists as
null. Unknown fields are ignored.
"""

from typing import Annotated, Any

import msgspec

DockerId = Annotated[
    str, msgspec.Meta(min_length=1, max_length=128, pattern=r"^[A-Za-z0-9_.-]+\Z", description="a Docker id")
]
Text = Annotated[str, msgspec.Meta(max_length=255)]
Strings = Annotated[dict[Text, Text], msgspec.Meta(max_length=64)]
Labels = Annotated[dict[str, Any], msgspec.Meta(max_length=256)]


class EmptyBody(msgspec.Struct, frozen=True):
    """A request whose body is not read, or an empty success response."""


UNCHANGED = EmptyBody()  # the response when there was nothing to do; such calls stay out of the audit log


class IpamPoolData(msgspec.Struct, frozen=True):
    """Docker's IPAMData. ``Gateway`` and ``AuxAddresses`` include the prefix length."""

    Pool: Text = ""
    Gateway: Text = ""
    AddressSpace: Text = ""  # identifies the IPAM driver that assigns the addresses
    AuxAddresses: Strings | None = None


class NetworkIdRequest(msgspec.Struct, frozen=True):
    """A request that names a network, such as DeleteNetwork."""

    NetworkID: DockerId


class CreateNetwork(NetworkIdRequest, frozen=True):
    """The request of CreateNetwork.

    ``Options`` holds Docker's own options. The user's -o options are nested in it under the key GENERIC.
    """

    Options: Labels | None = None
    IPv4Data: Annotated[list[IpamPoolData], msgspec.Meta(max_length=8)] | None = None
    IPv6Data: Annotated[list[IpamPoolData], msgspec.Meta(max_length=8)] | None = None


class EndpointIdRequest(NetworkIdRequest, frozen=True):
    """A request that names an endpoint, such as DeleteEndpoint."""

    EndpointID: DockerId


class InterfaceAddresses(msgspec.Struct, frozen=True):
    """An interface's MAC and its addresses with prefix length. "" means not yet assigned."""

    Address: Text = ""
    AddressIPv6: Text = ""
    MacAddress: Text = ""


class CreateEndpoint(EndpointIdRequest, frozen=True):
    """The request of CreateEndpoint. ``Options`` mixes Docker's own options with those of --driver-opt."""

    Interface: InterfaceAddresses | None = None
    Options: Labels | None = None


class Join(EndpointIdRequest, frozen=True):
    """The request of Join. ``SandboxKey`` is the path of the container's namespace, as dockerd sees it."""

    SandboxKey: Annotated[str, msgspec.Meta(max_length=4096)] = ""


class PortBinding(msgspec.Struct, frozen=True):
    """One -p option of a container."""

    Proto: Annotated[int, msgspec.Meta(ge=0, le=255)]  # the IP protocol number
    Port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    # The first free host port from HostPort to HostPortEnd is used. If HostPort is 0, any free port is.
    HostPort: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    HostPortEnd: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    HostIP: Text = ""  # the host address to publish on, or "" for all of this host's addresses


class ExternalConnectivityRequest(EndpointIdRequest, frozen=True):
    """The request of ProgramExternalConnectivity, which publishes a container's ports."""

    Options: Labels | None = None


class RequestPool(msgspec.Struct, frozen=True):
    """A request for a subnet."""

    AddressSpace: Text = ""
    Pool: Text = ""  # --subnet
    SubPool: Text = ""  # --ip-range
    Options: Strings | None = None  # --ipam-opt
    V6: bool = False  # whether to choose an IPv6 subnet, if ``Pool`` is empty


class RequestAddress(msgspec.Struct, frozen=True):
    """A request for a specific ``Address``, or for any if that is ""."""

    PoolID: Text
    Address: Text = ""
    Options: Labels | None = None


class ReleaseAddress(msgspec.Struct, frozen=True):
    """A request to free ``Address``, which has no prefix length."""

    PoolID: Text
    Address: Text


GENERIC = "com.docker.network.generic"
IPV6 = "com.docker.network.enable_ipv6"
INTERNAL = "com.docker.network.internal"
PORTMAP = "com.docker.network.portmap"
# Docker sets this option if the container's IPv6 gateway is on another network.
IPV4_GATEWAY_ONLY = "com.docker.network.driver.private.no_proxy_6to4"
# An option of RequestAddress that only Docker 29 and later send.
CONTAINER_NAME = "com.docker.network.endpoint.name"
IFNAME = "com.docker.network.endpoint.ifname"
GATEWAY = "com.docker.network.gateway"
REQUEST_TYPE = "RequestAddressType"
DOCKERS_OWN = "com.docker."
"""The prefix of the option keys that dockerd itself writes (moby: libnetwork/netlabel)."""


class CreateEndpointResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """The response to CreateEndpoint. It must omit any address or MAC that the request specified."""

    Interface: InterfaceAddresses


class JoinInterfaceName(msgspec.Struct, frozen=True):
    """A device, ``SrcName``, that dockerd moves into the container and names ``DstPrefix`` plus a number."""

    SrcName: str
    DstPrefix: str


class StaticRoute(msgspec.Struct, frozen=True, omit_defaults=True):
    """A route through ``NextHop`` (``RouteType`` 0), or directly on the device (1)."""

    Destination: str
    RouteType: int = 0
    NextHop: str = ""


class JoinResponse(msgspec.Struct, frozen=True, omit_defaults=True):
    """The response to Join."""

    InterfaceName: JoinInterfaceName
    Gateway: str = ""
    GatewayIPv6: str = ""
    StaticRoutes: tuple[StaticRoute, ...] = ()
    # If true, Docker does not connect the container to a second network to give it a gateway.
    DisableGatewayService: bool = False


class RequestPoolResponse(msgspec.Struct, frozen=True):
    """The response to RequestPool. ``Data`` holds the gateway, if the network already has one."""

    PoolID: str
    Pool: str
    Data: dict[str, str]
