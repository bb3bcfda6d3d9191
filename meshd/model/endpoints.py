"""The bodies of records about endpoints: the interfaces of containers, and WireGuard clients."""

from typing import Annotated

import msgspec

from meshd.model.fields import U32, U64, Extensible, Id16, IfName, Mac, Name, PackedIp, Port, PublicKey, Short

MOVED = 1 << 32
"""The initial ``Version.counter`` of an endpoint that has moved from another host.

The tombstone of such an endpoint is kept forever. Without the tombstone, the former host's record of the
endpoint could reappear, because the new host's floor does not void that record (state/store.py).
"""


class Endpoint(Extensible, frozen=True, array_like=True, gc=False):
    """The network interface of a container or process."""

    network: Id16
    host: Id16
    name: Name
    # The number of the endpoint's addresses within the network; one index stands for an IPv4 and an IPv6
    # address.
    index: U64
    # The endpoint's addresses, IPv4 before IPv6.
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]
    mac: Mac
    ifname: IfName
    aliases: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)] = ()
    published: Annotated[tuple[Short, ...], msgspec.Meta(max_length=1024)] = ()
    created_ms: U64 = 0
    # The address index of each address in ``ips``, or empty if they all have the index ``index``. The indices
    # can differ if the addresses were requested explicitly (state/addresses/singles.py).
    apart: Annotated[tuple[U64, ...], msgspec.Meta(max_length=8)] = ()
    # Only for ipvlan modes l3 and l3s: the parent interface's addresses, with prefix length. Other hosts use
    # them as gateways to this endpoint.
    next_hops: Annotated[tuple[Short, ...], msgspec.Meta(max_length=8)] = ()
    # The endpoint's labels, as sorted "key=value" strings (state/labels.py).
    labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    # True while more labels may be added, because Docker reveals a container's labels only after the
    # container has started.
    labels_pending: bool = False
    # The container's health, as its container runtime reports it (state/readiness.py).
    health: Annotated[str, msgspec.Meta(max_length=16)] = ""
    # The names of the services whose health check this endpoint passes (``passing``) or fails (``failing``).
    passing: Annotated[tuple[Name, ...], msgspec.Meta(max_length=1024)] = ()
    failing: Annotated[tuple[Name, ...], msgspec.Meta(max_length=1024)] = ()
    draining: bool = False  # the endpoint keeps its connections, but services send it no new ones
    # The service that the container's label declares on this network (services/model/labelspec.py): "" for
    # none, and "?" if it is invalid or the container is starting. None with other runtimes and earlier
    # versions.
    declares: Annotated[str, msgspec.Meta(max_length=4096)] | None = None
    # "SERVICE IPV4_RESULT IPV6_RESULT", where ``passing`` and ``failing`` do not suffice (checkresults.py).
    check_details: Annotated[tuple[Short, ...], msgspec.Meta(max_length=1024)] = ()
    # "down" or "gone" if the endpoint's interface has lost its carrier or was deleted (state/readiness.py).
    link: Annotated[str, msgspec.Meta(max_length=16)] = ""
    pod_uid: Short = ""  # tells a Kubernetes pod from its predecessors of the same name
    volume: Short = (
        ""  # where a Docker container keeps data that stays on its host (services/compose/volumes.py)
    )
    admits_clients: bool = False  # an attached host accepts WireGuard clients' packets (hostguard.py)


class Released(Extensible, frozen=True, array_like=True, gc=False):
    """The body of an endpoint's tombstone.

    ``index`` is the endpoint's address index, which is not reused for a while. If the endpoint's IPv4 and
    IPv6 addresses have different indices, ``index`` holds a hash of one of the addresses instead
    (``address_reuse_key`` in state/addresses/singles.py).
    """

    network: Id16
    index: U64


class ContainerRef(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a container across its restarts, so that it can get its former address back."""

    runtime: Short  # "docker", "cni" or "guest"
    id: Short = ""  # the runtime's id for the container; "" if unknown
    name: Short = ""  # "" unless the runtime allows only one container with this name on the host
    restartable: bool = False  # the runtime may start the container again, so others should avoid its address
    automatic: bool = False  # meshd is known to have chosen the container's address


class FormerAddress(Extensible, frozen=True, array_like=True, gc=False):
    """The addresses that a container last had on a network (addresses/former.py). Never leaves this host."""

    network: Id16
    index: U64
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]
    container: ContainerRef
    ifname: IfName
    serial: U64  # numbers this host's releases of addresses
    recreatable: bool = False  # if the container is removed, a new one is likely to take its name
    name: Short = ""  # the endpoint's name; "" if the container's name is to be used
    aliases: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)] = ()
    labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    released_ms: U64 = 0
    rebooted: bool = False  # the container ended with an earlier boot, at some time before ``released_ms``
    serving: bool = False  # it passed a health check or was told to stop, so it was not a job that finished

    @property
    def is_kept(self) -> bool:
        """Whether other endpoints should avoid the addresses."""
        return self.container.restartable or self.recreatable


HOST_NETNS = 0
"""The ``Attachment.netns_cookie`` of a --host-access endpoint. No real namespace has this cookie."""


UNKNOWN_NETNS = 2**63 - 1
"""The ``Attachment.netns_cookie`` of a namespace that meshd does not know. Real cookies count up from 1."""


SEARCH_DOMAINS_MAX = 32
SearchDomains = Annotated[tuple[Short, ...], msgspec.Meta(max_length=SEARCH_DOMAINS_MAX)]


class Attachment(Extensible, frozen=True, array_like=True, gc=False):
    """The namespace and devices of a local endpoint. Never leaves this host."""

    boot_id: Short
    # The network namespace's SO_NETNS_COOKIE, which identifies the namespace together with ``boot_id``. It is
    # HOST_NETNS for an endpoint in the host's namespace (--host-access). It is UNKNOWN_NETNS for Docker,
    # which moves the interface into the container without meshd's help.
    netns_cookie: U64
    # The network namespace's path, as given in the attach request. For Docker, it has the prefix "docker:".
    # A guest has "guest:MACHINE" instead, which all interfaces of one virtual machine share.
    netns_path: Annotated[str, msgspec.Meta(max_length=4096)]
    ifname: IfName
    # The names of the veth pair's two ends. ``host_if`` stays in the host's namespace, and the attaching
    # program moves ``peer_if`` into the container.
    host_if: IfName
    peer_if: IfName
    # How the container runtime identifies the endpoint: "cni/NETWORK/CONTAINER/IFNAME",
    # "docker/NETWORK/ENDPOINT" with Docker's ids, "guest/IFINDEX/TAP", or "" for meshctl.
    owner: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    # Name and ifindex of a macvlan's or ipvlan's parent; "" and 0 for other drivers.
    parent: Annotated[str, msgspec.Meta(max_length=15)] = ""
    parent_index: U32 = 0
    # Exceptions to the rule that an endpoint may send only from its own addresses
    # (state/networks/allowed.py).
    allow: Annotated[tuple[Short, ...], msgspec.Meta(max_length=16)] = ()
    cluster_search: bool = False  # the cluster's domain is first in the container's DNS search list
    container: ContainerRef | None = None  # None if the endpoint's address is not to be remembered
    # The keys of the endpoint's labels that were copied from its Kubernetes pod.
    pod_labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    search_domains: SearchDomains = ()  # the container's DNS search list, if it has been read
    # The network's other subnets to which the container has on-link routes. None if that was not recorded.
    on_link: Annotated[tuple[Short, ...], msgspec.Meta(max_length=16)] | None = None


class Client(Extensible, frozen=True, array_like=True, gc=False):
    """A machine that joins a network with plain WireGuard (clients/). Never leaves this host."""

    network: Id16
    host: Id16  # this host's id when the client was added; a new identity does not inherit clients
    name: Name
    public_key: PublicKey  # the client's WireGuard key
    port: Port  # the UDP port on this host
    # The client's addresses, which its configuration file contains. Empty until it is first attached.
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)] = ()
    labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()  # those of its endpoint
    # The state directory's stamp when the operator last added the client (identity.state_dir_fingerprint).
    stamp: U64 = 0


class WaitingGuest(Extensible, frozen=True, array_like=True, gc=False):
    """A tap that waits for a migrating guest's endpoint (guests/migration.py). Never leaves this host."""

    boot_id: Short
    tap: IfName
    tap_index: U32
    # The fields from here to ``allow`` are those of the guest's endpoint and attachment.
    network: Id16
    name: Name
    aliases: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)]
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]
    mac: Mac
    published: Annotated[tuple[Short, ...], msgspec.Meta(max_length=1024)]
    labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)]
    created_ms: U64
    allow: Annotated[tuple[Short, ...], msgspec.Meta(max_length=16)]
    # True if the guest is migrating to this host, and false if it has left and may have to come back.
    incoming: bool
    frames: U64 = 0  # how many frames the tap had passed to the host when the wait began
    machine: Short = ""  # identifies the virtual machine, which may have other interfaces


class GuestAddress(Extensible, frozen=True, array_like=True, gc=False):
    """The virtual machine that had an address last, and gets it back on any host (guests/addresses.py)."""

    network: Id16
    # The record's id is derived from the first of these.
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(min_length=1, max_length=8)]
    guest: Short  # its MAC and name, or "" if it has another address now


class ClientRemoval(Extensible, frozen=True, array_like=True, gc=False):
    """Tells a host that was restored from a backup that one of its clients has been removed since."""

    network: Id16
