"""This host's attachments, indexed so that an attach or detach costs the same however many there are."""

from collections.abc import Hashable, Set

from meshd.core.state.indexed import IndexedDict
from meshd.model import HOST_NETNS, UNKNOWN_NETNS, Attachment, ContainerRef, EndpointId

Place = tuple[int, str]
"""A network namespace's cookie and an interface name in it.

If the namespace is not known, the pair is UNKNOWN_NETNS and the container runtime's name for the endpoint.
"""


CLIENT_RUNTIME = "client"  # how ``Attachment.owner`` starts for a WireGuard client (clients/records.py)
CLIENT_IFNAME = "meshd-client"  # the interface name by which other hosts recognise a client's endpoint
GUEST_IFNAME = "meshd-guest"  # the same for a virtual machine's endpoint


def is_guest(attachment: Attachment) -> bool:
    """Return whether an endpoint stands for a virtual machine behind a tap."""
    return attachment.ifname == GUEST_IFNAME and attachment.netns_cookie == UNKNOWN_NETNS


def is_wireguard_client(attachment: Attachment) -> bool:
    """Return whether an endpoint stands for a WireGuard client."""
    return attachment.owner.startswith(f"{CLIENT_RUNTIME}/")


def namespace_and_ifname(cookie: int, ifname: str, owner: str) -> Place:
    """Return the pair that identifies an endpoint on this host: namespace cookie and interface name.

    If the namespace is unknown, ``owner`` (the container runtime's name for the endpoint) replaces
    ``ifname``.
    """
    return (cookie, owner) if cookie == UNKNOWN_NETNS else (cookie, ifname)


class AttachmentIndex(IndexedDict[EndpointId, Attachment]):
    """This host's attachments. Callers must not modify the sets that the methods return."""

    def at(self, boot_id: str, place: Place) -> Set[EndpointId]:
        """Return the endpoints with this network namespace and interface name.

        There is normally at most one, but earlier versions of meshd may have left several.
        """
        return self._lookup_by_secondary_key((boot_id, place))

    def endpoints_in_namespace(self, boot_id: str, cookie: int) -> Set[EndpointId]:
        """Return the endpoints attached to the network namespace ``cookie`` during the boot ``boot_id``."""
        return self._lookup_by_secondary_key((boot_id, cookie))

    def in_same_namespace(self, attachment: Attachment) -> Set[EndpointId]:
        """Return all endpoints in the network namespace of ``attachment``."""
        return self._lookup_by_secondary_key((attachment.boot_id, _namespace_key(attachment)))

    def by_runtime_owner(self, owner: str) -> Set[EndpointId]:
        """Return the endpoints that a container runtime knows as ``owner`` (Attachment.owner; not empty)."""
        return self._lookup_by_secondary_key(("owner", owner))

    def endpoints_of_container(self, container: ContainerRef) -> Set[EndpointId]:
        """Return the endpoints of the container with this runtime and id."""
        return self._lookup_by_secondary_key(("container", container.runtime, container.id))

    def on_parent(self, parent: str) -> Set[EndpointId]:
        """Return the macvlan and ipvlan endpoints on a parent interface ("" for an unknown parent)."""
        return self._lookup_by_secondary_key(("parent", parent))

    def host_access(self) -> Set[EndpointId]:
        """Return this host's --host-access endpoints, which connect the host itself to a network."""
        return self._lookup_by_secondary_key(HOST_NETNS)

    def has_device(self, name: str) -> bool:
        """Return whether any attachment has a host-side device with this name."""
        return ("device", name) in self._index

    def with_device(self, name: str) -> Set[EndpointId]:
        """Return the endpoint, if any, whose host-side device has this name."""
        return self._lookup_by_secondary_key(("device", name))

    def _index_keys(self, value: Attachment) -> list[Hashable]:
        place = namespace_and_ifname(value.netns_cookie, value.ifname, value.owner)
        labels: list[Hashable] = [(value.boot_id, place), ("device", value.host_if)]
        if value.owner:
            labels.append(("owner", value.owner))
        if value.container is not None and value.container.id:
            labels.append(("container", value.container.runtime, value.container.id))
        # A macvlan or ipvlan device, which unlike a veth pair has no second end.
        if value.host_if == value.peer_if:
            labels.append(("parent", value.parent))
        if value.netns_cookie == HOST_NETNS:
            labels.append(HOST_NETNS)
        elif (namespace := _namespace_key(value)) is not None:
            labels.append((value.boot_id, namespace))
        return labels


def _namespace_key(value: Attachment) -> int | str | None:
    """Return the key that identifies a container's namespace within one boot, or None if it is unknown."""
    return value.netns_path or None if value.netns_cookie == UNKNOWN_NETNS else value.netns_cookie
