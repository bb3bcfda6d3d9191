"""The bodies of records about networks, bridges, and the ownership of addresses."""

from typing import Annotated

import msgspec

from meshd.model.fields import (
    ID_BYTES,
    U16,
    U32,
    U64,
    Extensible,
    Id16,
    IfName,
    Mac,
    Name,
    PackedIp,
    Proof,
    Seen,
    Short,
)


class Subnet(msgspec.Struct, frozen=True, array_like=True):
    """One address range of a network."""

    cidr: Short
    gateway: Short  # every host uses this same gateway address
    # The address index of the subnet's first address. The address at offset n in the subnet has the index
    # start + n (state/addresses/layout.py).
    start: U64 = 0


class Network(Extensible, frozen=True, array_like=True):
    """A network's cluster-wide record."""

    name: Name
    driver: Annotated[str, msgspec.Meta(max_length=16)]
    # The subnets that the network was created with. Subnets added later are recorded in ``Grant.opens``.
    subnets: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=16)]
    vni: U32 = 0  # 0 for networks without VXLAN
    mtu: U16 = 0  # the MTU of the containers' interfaces, in bytes
    internal: bool = False
    creator: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    ip_range: Annotated[tuple[Short, ...], msgspec.Meta(max_length=8)] = ()
    exclude: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    options: Annotated[dict[Short, Short], msgspec.Meta(max_length=64)] = msgspec.field(default_factory=dict)
    labels: Annotated[
        dict[Short, Annotated[str, msgspec.Meta(max_length=1024)]], msgspec.Meta(max_length=64)
    ] = msgspec.field(default_factory=dict)
    removing: bool = False
    # If set, each host that has containers on the network also gets an endpoint on it (--host-access), so
    # that the host can reach the containers.
    host_access: bool = False
    broadcast: bool = False  # broadcast and multicast frames reach all endpoints
    proof: Proof = b""
    seen: Seen = ()
    # Why an overlay's hosts may send clear text (state/networks/encrypted.py). It is "" if they may not, and
    # on a plain overlay that release 0.2.2314 or an earlier one created.
    clear_text: Annotated[str, msgspec.Meta(max_length=16)] = ""
    # The overlay is encrypted, but its MTU may leave no room for WireGuard (hosts/narrowpaths.py).
    oversized: bool = False
    # The subnets that give out no more addresses (state/networks/retired.py).
    retired: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=16)] = ()


class Removed(Extensible, frozen=True, array_like=True, gc=False):
    """The body of a network's tombstone.

    Several hosts may write it concurrently with the same version, so they must agree on every field.
    """

    name: Name
    proof: Proof = b""
    # The network of the same name that this one was merged into, if any (networks/twins.py).
    into: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    seen: Seen = ()  # set only by an operator's removal or a merge, whose version is unique to its host


NO_PARENT = bytes(ID_BYTES)


class Grant(Extensible, frozen=True, array_like=True, gc=False):
    """Transfers a block of a network's addresses from host ``donor`` to host ``owner``.

    The block is the address indices ``[start, start + size)`` (state/addresses/grants.py).

    In a network's first (genesis) grant, both donor and owner are the network's creator.
    """

    network: Id16
    start: U64
    size: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    owner: Id16
    donor: Id16
    # The id of the earlier grant by which ``donor`` received these addresses. Zeros in a network's first
    # grant.
    parent: Id16
    # The hosts that inherit a forgotten host's blocks. Set only in the network's first grant.
    successors: Annotated[tuple[Id16, ...], msgspec.Meta(max_length=2)] = ()
    # New subnets, at most one per family, that this grant adds to the network together with their indices.
    # The parent of such a grant is the network's first grant, or the grant that added the previous subnet
    # (state/networks/added_subnets.py).
    opens: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=2)] = ()
    proof: Proof = b""  # a signature, present only if the grant adds subnets


class Takeover(Extensible, frozen=True, array_like=True, gc=False):
    """Marks a grant by which this host took over a ``forgotten`` host's block. Never leaves this host."""

    forgotten: Id16


class Confirmed(Extensible, frozen=True, array_like=True, gc=False):
    """Marks a grant to this host as usable. Only earlier versions write and use it."""

    network: Id16


class BridgePort(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A NIC that is a port of a LAN bridge."""

    name: IfName
    mac: Mac
    # The boot, and the ifindexes of the NIC and the bridge, at which the NIC's configuration was saved. The
    # saved configuration is valid only while all three values are unchanged.
    boot_id: Short
    index: U32
    bridge_index: U32 = 0
    # Unless the operator confirms the change by this time (CLOCK_BOOTTIME), the NIC is taken out of the
    # bridge again. 0 once confirmed.
    deadline_ms: U64 = 0
    # When the NIC joined the bridge (CLOCK_BOOTTIME). The lifetimes of the NIC's saved addresses count from
    # this time.
    moved_ms: U64 = 0
    # The configuration that the NIC had before it joined the bridge, as netlink messages
    # (kernel/devices/configuration.py). ``before`` is the bridge's configuration at that time.
    configuration: bytes = b""
    before: bytes = b""


class Bridge(Extensible, frozen=True, array_like=True, gc=False):
    """An operator's bridge that puts containers and VMs directly on the LAN. Never leaves this host."""

    name: IfName
    # The bridge's current MAC, which is either that of its first NIC or one of its own.
    mac: Mac
    created_ms: U64 = 0
    ports: Annotated[tuple[BridgePort, ...], msgspec.Meta(max_length=64)] = ()


class DockerNetwork(Extensible, frozen=True, array_like=True, gc=False):
    """Maps a Docker network to a meshd network. Host-local, because Docker's ids differ on each host."""

    docker_id: Short
    # Id of the meshd network called ``name``. If b"", the meshd network is looked up by ``subnets`` instead.
    network: Annotated[bytes, msgspec.Meta(max_length=16)]
    name: Name
    # The subnets as Docker knows them.
    subnets: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=8)]
    # Set only if the meshd network is identified by its subnets instead of its id: the JSON request that
    # recreates the meshd network when it is missing.
    request: Annotated[str, msgspec.Meta(max_length=16384)] = ""
    # The address indices of the addresses that Docker reserves with --aux-address
    # (state/addresses/singles.py).
    aux: Annotated[tuple[U64, ...], msgspec.Meta(max_length=256)] = ()
    ours: bool = True  # true if meshd's IPAM driver assigns the addresses, false if Docker's does
    # Addresses that Docker reserves for uses other than containers (--aux-address).
    aux_ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=256)] = ()
    internal: bool = False  # Docker's network is --internal. Earlier versions did not store this
    # The network's name in Docker, or "" if unknown. None until it is matched by name (docker/kept.py).
    docker_name: Annotated[str, msgspec.Meta(max_length=1024)] | None = None
