"""What an attach may ask for, and what it returns.

CNI's ADD and Docker's CreateEndpoint are turned into the same request as the body of POST /v1/endpoints.
"""

import re
from collections.abc import Set
from typing import Annotated, NamedTuple

import msgspec

from meshd.endpoints import publish
from meshd.errors import BadRequest
from meshd.model import Attachment, Endpoint, EndpointId, Item
from meshd.plan.publish import Publication
from meshd.runtime.locks import Reserved
from meshd.state.networks import allowed

EndpointName = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9]([A-Za-z0-9_.-]{0,62})\Z",
        description="1 to 63 of A-Z, a-z, 0-9, '_', '.' and '-', starting with a letter or digit",
    ),
]
Ifname = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9_.-]{1,15}\Z", description="1 to 15 of A-Z, a-z, 0-9, '_', '.' and '-'"
    ),
]
IFNAMES_TAKEN = (".", "..", "lo", "all", "default")
"""Names that the kernel refuses, or that every namespace or /proc/sys/net/ipv4/conf has already."""
NETNS_PATH_MAX = 4096
NetnsPath = Annotated[
    str,
    msgspec.Meta(max_length=NETNS_PATH_MAX, pattern=r"^(/[^\0]*)?\Z", description="an absolute path"),
]
Text = Annotated[str, msgspec.Meta(max_length=255)]
_MAC = re.compile(r"[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}")


class Netns(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A network namespace. ``cookie``: its SO_NETNS_COOKIE, which is unique within a boot. ``boot_id``: that boot, "" for
    this one. ``path``: for people. ``pid``: a process in the namespace that waits there for the answer, as this daemon sees
    it: the container's end of a veth pair is then created there, under its final name."""

    cookie: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    boot_id: Text = ""
    path: NetnsPath = ""
    pid: Annotated[int, msgspec.Meta(ge=0, le=2**22)] = 0


class AttachRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of POST /v1/endpoints. What is left out is chosen."""

    network: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
    netns: Netns
    ifname: Ifname = "eth0"
    name: EndpointName | None = None
    aliases: Annotated[tuple[EndpointName, ...], msgspec.Meta(max_length=64)] = ()
    ips: Annotated[tuple[Annotated[str, msgspec.Meta(max_length=64)], ...], msgspec.Meta(max_length=2)] = ()
    mac: Annotated[str, msgspec.Meta(max_length=17)] | None = None
    published: tuple[Text, ...] = ()  # publish.read counts them
    allow: Annotated[tuple[Text, ...], msgspec.Meta(max_length=16)] = ()
    cluster_search: bool = False  # see model.Attachment


class Wanted(NamedTuple):
    """A request that has been checked, and what only its caller knows.

    ``owner``: what a runtime calls the endpoint (model.Attachment). ``caller``: the process that will take the device into
    the container, 0 where it is unknown. ``own_sockets``: inodes of sockets that hold the published ports for this very
    endpoint. ``reserved``: addresses that were reserved for it earlier, which the request names.
    """

    request: AttachRequest
    mac: bytes | None
    published: tuple[Publication, ...]
    allow: tuple[str, ...]
    owner: str = ""
    caller: int = 0
    own_sockets: Set[int] = frozenset()
    reserved: Reserved | None = None


class Attached(NamedTuple):
    """An endpoint of this host, with all that the caller needs to finish it. ``created`` False: it was there before."""

    id: EndpointId
    endpoint: Endpoint
    attachment: Attachment
    network: Item
    created: bool = True
    warnings: tuple[str, ...] = ()


async def check(request: AttachRequest) -> Wanted:
    """Read a request and check what does not depend on its network. Raises BadRequest."""
    if request.ifname in IFNAMES_TAKEN:
        what = f"ifname: {request.ifname} cannot be an endpoint's interface"
        raise BadRequest(what, "use eth0 or the like")
    mac = None if request.mac is None else _parse_mac(request.mac)
    allow = allowed.parse(",".join(request.allow)) if request.allow else ()
    return Wanted(request, mac, await publish.read(request.published), allow)


def _parse_mac(text: str) -> bytes:
    """Read a MAC: 6 bytes, unicast, not zero (IEEE 802, 8.2)."""
    if not _MAC.fullmatch(text):
        raise BadRequest(f"mac: {text!r} is not of the form 02:42:ac:11:00:02")
    mac = bytes.fromhex(text.replace(":", ""))
    if mac[0] & 1 or not any(mac):
        raise BadRequest(f"mac: {text} is not a unicast address", "the first byte must be even, such as 02")
    return mac
