"""The request and result of an attach.

CNI's ADD and Docker's CreateEndpoint are converted to the same request as the body of POST /v1/endpoints.
"""

import re
from collections.abc import Awaitable, Callable, Sequence, Set
from typing import Annotated, NamedTuple

import msgspec

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_reserving
from meshd.core.plan.publish import PublishedPortRange
from meshd.core.state.addresses.singles import Allocation
from meshd.core.state.labels import Labels, from_mapping
from meshd.core.state.networks import allowed
from meshd.errors import BadRequest
from meshd.features.addresses.obtain import AddressRecipient
from meshd.features.endpoints import publish
from meshd.model import Attachment, ContainerRef, Endpoint, EndpointId, FormerAddress, Item
from meshd.model.endpoints import SearchDomains
from meshd.system.agent.locks import ReservedAddresses

EndpointName = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9]([A-Za-z0-9_.-]{0,62})\Z",
        description="1 to 63 of A-Z, a-z, 0-9, '_', '.' and '-', starting with a letter or digit",
    ),
]
Aliases = Annotated[tuple[EndpointName, ...], msgspec.Meta(max_length=64)]
RequestedIps = Annotated[tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=2)]
Ifname = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9_.-]{1,15}\Z", description="1 to 15 of A-Z, a-z, 0-9, '_', '.' and '-'"
    ),
]
IFNAMES_TAKEN = (".", "..", "lo", "all", "default")
"""Names that the kernel rejects, or that already exist in every namespace or in /proc/sys/net/ipv4/conf."""
NETNS_PATH_MAX = 4096
NetnsPath = Annotated[
    str, msgspec.Meta(max_length=NETNS_PATH_MAX, pattern=r"^(/[^\0]*)?\Z", description="an absolute path")
]
Text = Annotated[str, msgspec.Meta(max_length=255)]
_MAC = re.compile(r"[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}")


class Netns(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A network namespace.

    ``cookie`` is its SO_NETNS_COOKIE, which is unique within a boot. ``boot_id`` identifies that boot, and is
    empty for the current one. ``path`` is the namespace's path, for display. ``pid`` is a process, in the
    daemon's PID namespace, that waits in the network namespace for the response. If it is given, the
    container's end of a veth pair is created there under its final name.
    """

    cookie: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    boot_id: Text = ""
    path: NetnsPath = ""
    pid: Annotated[int, msgspec.Meta(ge=0, le=2**22)] = 0


class AttachRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/endpoints. The daemon chooses the name, addresses and MAC if they are omitted."""

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    netns: Netns
    ifname: Ifname = "eth0"
    name: EndpointName | None = None
    aliases: Aliases = ()
    ips: RequestedIps = ()
    mac: Annotated[str, msgspec.Meta(max_length=17)] | None = None
    published: tuple[Text, ...] = ()  # ports to publish; publish.read limits how many
    allow: Annotated[tuple[Text, ...], msgspec.Meta(max_length=16)] = ()
    cluster_search: bool = False  # whether the cluster's domain is first in the container's DNS search list
    labels: dict[str, str] = {}  # services and policies select endpoints by their labels
    search_domains: SearchDomains = ()  # the container's DNS search list, in which meshd guards its names


class RequestingContainer(NamedTuple):
    """The container for which a runtime requests an address."""

    container: ContainerRef | None = None
    formers: Sequence[FormerAddress] = ()  # the addresses that it should get if one is free, best first


class MovedEndpoint(NamedTuple):
    """What an endpoint brings along from another host."""

    created_ms: int  # stays the same, so that other hosts keep its connections (staleflows.py)
    # Called with the name of the new bridge port, before any other host knows the endpoint.
    prepare_port: Callable[[str], Awaitable[None]]


class ChosenAddresses(NamedTuple):
    """The addresses that have been reserved for a new endpoint."""

    allocation: Allocation
    is_fixed: bool  # they were requested or remembered, and not just the next free ones
    warnings: tuple[str, ...] = ()


class CheckedRequest(NamedTuple):
    """A validated attach request, with details that only the daemon's internal callers supply."""

    request: AttachRequest
    mac: bytes | None
    published: tuple[PublishedPortRange, ...]
    allow: tuple[str, ...]
    owner: str = ""  # the string by which a container runtime identifies the endpoint; "" for meshctl
    caller: int = 0  # the process that will move the device into the container, or 0 if unknown
    # Inodes of the sockets that the runtime has bound to reserve the published ports. These sockets do not
    # count as port conflicts.
    own_sockets: Set[int] = frozenset()
    reserved: ReservedAddresses | None = None  # set if Docker has reserved the requested addresses beforehand
    labels: Labels = ()
    labels_pending: bool = False  # true until Docker has reported the container's own labels
    requester: RequestingContainer = RequestingContainer()
    pod_uid: str = ""  # set for a Kubernetes pod
    pod_labels: tuple[str, ...] = ()  # the keys of the ``labels`` that were copied from that pod
    moved: MovedEndpoint | None = None  # set for a guest that has migrated, and already runs on this host
    link: str = ""  # the endpoint's first ``Endpoint.link``
    # Replaces the usual choice of addresses. Its second argument is the requested ones.
    choose_addresses: Callable[[AddressRecipient, tuple[bytes, ...]], Awaitable[ChosenAddresses]] | None = (
        None
    )


class AttachedEndpoint(NamedTuple):
    """A local endpoint, with everything the caller needs to configure its interface."""

    id: EndpointId
    endpoint: Endpoint
    attachment: Attachment
    network: Item
    created: bool = True  # False if the endpoint already existed
    warnings: tuple[str, ...] = ()


async def check(request: AttachRequest, kind: EndpointKind = EndpointKind.CONTAINER) -> CheckedRequest:
    """Parse a request and run the checks that do not depend on its network. Raises BadRequest."""
    if request.ifname in IFNAMES_TAKEN:
        what = f"ifname: {request.ifname} cannot be an endpoint's interface"
        raise BadRequest(what, "use a name such as eth0")
    if (owner := kind_reserving(request.ifname)) is not kind:
        what = f"the interface name {request.ifname} is reserved for {owner.value}"
        raise BadRequest(what, "use a name such as eth0", unchanged=True)
    mac = None if request.mac is None else _parse_mac(request.mac)
    allow = allowed.parse_permissions(",".join(request.allow)) if request.allow else ()
    labels = from_mapping(request.labels)
    return CheckedRequest(request, mac, await publish.read(request.published), allow, labels=labels)


def _parse_mac(text: str) -> bytes:
    """Parse a MAC, which must be 6 bytes, unicast and not zero (IEEE 802, 8.2)."""
    if not _MAC.fullmatch(text):
        raise BadRequest(f"mac: {text!r} is not of the form 02:42:ac:11:00:02")
    mac = bytes.fromhex(text.replace(":", ""))
    if mac[0] & 1 or not any(mac):
        raise BadRequest(f"mac: {text} is not a unicast address", "the first byte must be even, such as 02")
    return mac
