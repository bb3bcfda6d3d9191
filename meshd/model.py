"""The shared data types: ids, replicated records (``Item``) and their bodies. No I/O and no clock.

All cluster state is one map of records, Key -> (version, body). The higher version wins, whichever host sends
it (state/store.py). A ``dead`` record is a tombstone. Membership is in the same map (kind MEMBER), so one
digest covers it and everything that depends on it.

Most structs set ``gc=False``. They are frozen and hold only plain values, so they cannot form cycles. There
are hundreds of thousands of them, and tracking them would stall the event loop for 0.1-0.4 s per collection
(tests/bench/bench_scale.py).
"""

import enum
import functools
import ipaddress
from collections.abc import Callable, Sequence
from typing import Annotated, Any, NamedTuple, Protocol, TypeVar

import msgspec

T = TypeVar("T")

ID_BYTES = 16
"""Hosts, sessions, networks, endpoints and grants are named by 128 bits."""

HostId = bytes
SessionId = bytes
NetworkId = bytes
EndpointId = bytes

Id16 = Annotated[bytes, msgspec.Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
PackedIp = Annotated[bytes, msgspec.Meta(min_length=4, max_length=16)]
Port = Annotated[int, msgspec.Meta(ge=1, le=65535)]
Name = Annotated[str, msgspec.Meta(min_length=1, max_length=63)]
Short = Annotated[str, msgspec.Meta(max_length=255)]
U64 = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]  # msgspec checks bounds as signed 64 bit
U32 = Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
U16 = Annotated[int, msgspec.Meta(ge=0, le=65535)]
Mac = Annotated[bytes, msgspec.Meta(min_length=6, max_length=6)]
IfName = Annotated[str, msgspec.Meta(min_length=1, max_length=15)]
Signature = Annotated[bytes, msgspec.Meta(max_length=64)]
PublicKey = Annotated[bytes, msgspec.Meta(max_length=32)]
Proof = Annotated[bytes, msgspec.Meta(max_length=128)]  # a record's signer and signature (wire/proofs.py)


class Rng(Protocol):
    """The part of random.Random that the core uses; always passed in, so that a run can be replayed."""

    def random(self) -> float:
        """Return a float in [0, 1)."""

    def randrange(self, start: int, stop: int | None = None, /) -> int:
        """Return an int in [start, stop)."""

    def choice(self, seq: Sequence[T], /) -> T:
        """Return one element."""

    def sample(self, population: Sequence[T], k: int) -> list[T]:
        """Return k distinct elements."""


# Size of the caches for packing and unpacking host addresses, which happens for every datagram and in every
# housekeeping round.
ADDRESSES_KEPT = 4096


@functools.lru_cache(ADDRESSES_KEPT)
def _packed(host: str) -> bytes:
    return ipaddress.ip_address(host).packed


class Address(NamedTuple):
    """A UDP or TCP address of the underlay: numeric host (v4 or v6) and port."""

    host: str
    port: int

    @property
    def packed(self) -> bytes:
        """The host as 4 or 16 network-order bytes."""
        return _packed(self.host)

    @classmethod
    @functools.lru_cache(ADDRESSES_KEPT)
    def unpack(cls, packed: bytes, port: int) -> "Address":
        """Make an address from 4 or 16 bytes and a port. Raises ValueError for another length."""
        return cls(str(ipaddress.ip_address(packed)), port)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Kind(enum.IntEnum):
    """The type of a record, described in KINDS. The numbers are on the wire and on disk, so never reuse one.

    Kinds from LOCAL_NETWORK up are host-local: they are journalled, but not gossiped or included in the
    digest. An unknown kind comes from a newer host. Such records are merged by version, stored and forwarded
    like any other, but have no effect here.
    """

    MEMBER = 1  # a host's membership. id: host id; version: (incarnation, Rank, session)
    HOST = 2  # a host's lasting facts. id: host id; version: (floor, counter, host id)
    NETWORK = 3  # id: network id; tombstones are permanent
    ENDPOINT = 4  # id: endpoint id; version: (endpoint incarnation, counter, writer)
    GRANT = 5  # id: hash of the grant; never changed or deleted
    FORGOTTEN = 6  # id: host id; the host was removed and can never rejoin; has no tombstone
    RECORD = 7  # id: hash of name and address; a name that an operator gave to an address
    # Identifies the current ring key, and is never deleted. The id is 16 zero bytes, and the version is
    # (number of expulsions, unix ms, creator).
    RING_KEY = 8
    ROLL = 9  # id: hash of its content; the hosts and records that stay after an expulsion; never deleted
    ADMISSION = 10  # id: host id; states that a member admitted that host; never deleted
    SERVICE = 11  # id: hash of network and name; version (creation, update, writer)
    RULE = 12  # id: hash of its content; traffic that isolated endpoints may send and receive
    ISOLATION = 13  # id: hash of its content; blocks some endpoints' traffic unless a RULE allows it
    LOCAL_NETWORK = 32  # a `bridge` network: exists on this host only
    LOCAL_ENDPOINT = 33  # an endpoint on a `bridge` network
    ATTACHMENT = 34  # id: endpoint id; which namespace and link a local endpoint has
    LOCAL_BRIDGE = 35  # a bridge that an operator made for the LAN, and its ports
    DOCKER_NETWORK = 36  # id: hash of Docker's network id; maps a Docker network to a meshd network
    CONFIRMED = 37  # id: grant id; marks a grant to this host that every confirmer has stored
    INVITATION = 38  # id: hash of its secret; a join token that this host issued
    TAKEOVER = 39  # id: grant id; marks a grant by which this host took over a forgotten host's block
    NOTICED = 40  # id: host id; written only by earlier versions
    # Lists the peers that this host must compare its state with, in case that state was restored from a
    # backup. The id is this host's id.
    UNCHECKED = 45
    LOCAL_SERVICE = 41  # a SERVICE of a `bridge` network
    LOCAL_RULE = 43  # a RULE of a `bridge` network
    LOCAL_ISOLATION = 44  # an ISOLATION of a `bridge` network


FIRST_LOCAL_KIND = Kind.LOCAL_NETWORK


class Key(NamedTuple):
    """The key of a record in the store."""

    kind: int
    id: bytes


class Version(NamedTuple):
    """The version of a record. Versions are compared as tuples, and the higher one wins."""

    incarnation: int
    counter: int
    writer: bytes


MOVED = 1 << 32
"""The initial ``Version.counter`` of an endpoint that has moved from another host. Its tombstone is kept
forever. Otherwise the former host's record of it, which the new host's floor does not void, could reappear
(state/store.py).
"""


class Rank(enum.IntEnum):
    """``Version.counter`` of a MEMBER item: at one incarnation, failed beats alive and left beats failed."""

    ALIVE = 0
    FAILED = 1
    LEFT = 2


class Extensible(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Base class of record bodies, which newer versions may extend."""

    # Unknown trailing fields from a newer version, in order. msgspec.structs.replace preserves them; a newly
    # built body has none.
    rest: tuple[Any, ...] = ()


class MemberFacts(Extensible, frozen=True, array_like=True, gc=False):
    """A host's description of itself, valid for one run of its daemon.

    A record that declares a host failed or left carries these facts too, so that a receiver that never saw
    the host alive can identify it. So do Suspect messages, which must fit in one datagram: keep this struct
    small.
    """

    name: Name
    address: PackedIp
    port: Port
    session: Id16
    software: Short = ""
    # The host's public key, with which peers encrypt new ring keys for it (node/ringkeys.py). Older versions
    # send b"".
    key: PublicKey = b""
    # The public key that verifies the host's signatures on records. Older versions send b"".
    signer: PublicKey = b""
    # The optional features that this run's version supports (state/capabilities.py).
    features: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)] = ()


class HostFacts(Extensible, frozen=True, array_like=True, gc=False):
    """A host's description of itself that persists across restarts. Only that host writes it.

    Fields that a later version added stay in the record after a downgrade. A fact that is true only while
    that version runs therefore belongs in MemberFacts.
    """

    name: Name
    vtep: PackedIp  # source address of its VXLAN traffic
    vxlan_port: Port
    # The MTU of the interface that has the VTEP address.
    underlay_mtu: U16
    # ENDPOINT records from this host with a sequence number at or below the floor are void (state/store.py).
    floor: U64 = 0
    # The destinations of the host's routes. Automatically chosen subnets avoid them.
    routes: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    draining: bool = False  # the host accepts no new endpoints
    card: Short = ""  # name of the interface that has the host's address
    # The MAC of the host's interface or of the NIC beneath it, or b"". It identifies a reinstalled machine.
    hardware: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    # The operator's public key. The host accepts expulsions signed with it.
    operator: PublicKey = b""
    # The host's public WireGuard key, and the UDP port at which other hosts reach its tunnel.
    tunnel: PublicKey = b""
    tunnel_port: U16 = 0
    # Earlier operator keys. The host still accepts expulsions that were signed with them.
    former_operators: Annotated[tuple[PublicKey, ...], msgspec.Meta(max_length=16)] = ()


class Subnet(msgspec.Struct, frozen=True, array_like=True):
    """One address range of a network."""

    cidr: Short
    gateway: Short  # every host uses this same gateway address
    # The index of the subnet's network address. The address at offset n in the subnet has the index start + n
    # (state/addresses/layout.py).
    start: U64 = 0


class Network(Extensible, frozen=True, array_like=True):
    """A network's cluster-wide record."""

    name: Name
    driver: Annotated[str, msgspec.Meta(max_length=16)]
    # The subnets that the network was created with. Subnets added later are recorded in ``Grant.opens``.
    subnets: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=16)]
    vni: U32 = 0  # 0 for networks without VXLAN
    mtu: U16 = 0  # of the containers' interfaces, in bytes
    internal: bool = False
    creator: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    ip_range: Annotated[tuple[Short, ...], msgspec.Meta(max_length=8)] = ()
    exclude: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    options: Annotated[dict[Short, Short], msgspec.Meta(max_length=64)] = {}
    labels: Annotated[
        dict[Short, Annotated[str, msgspec.Meta(max_length=1024)]], msgspec.Meta(max_length=64)
    ] = {}
    removing: bool = False
    # If set, each host with containers on the network attaches itself too, so that it can reach them.
    host_access: bool = False
    broadcast: bool = False  # broadcast and multicast frames reach all endpoints
    proof: Proof = b""


class Endpoint(Extensible, frozen=True, array_like=True, gc=False):
    """The network interface of a container or process."""

    network: Id16
    host: Id16
    name: Name
    index: U64  # the position of its addresses within the network; one index covers IPv4 and IPv6
    # IPv4 before IPv6.
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]
    mac: Mac
    ifname: IfName
    aliases: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)] = ()
    published: Annotated[tuple[Short, ...], msgspec.Meta(max_length=1024)] = ()
    created_ms: U64 = 0
    # The index of each address in ``ips``. Empty unless they differ from ``index``, as they can if the
    # addresses were requested explicitly (state/addresses/singles.py).
    apart: Annotated[tuple[U64, ...], msgspec.Meta(max_length=8)] = ()
    # Only for ipvlan modes l3 and l3s: the parent interface's addresses, with prefix length. Other hosts use
    # them as gateways to this endpoint.
    next_hops: Annotated[tuple[Short, ...], msgspec.Meta(max_length=8)] = ()
    # Sorted "key=value" strings (state/labels.py).
    labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    # More labels may follow, because Docker reveals a container's labels only after it has started.
    labels_pending: bool = False
    # The container's condition according to its runtime (state/readiness.py).
    health: Annotated[str, msgspec.Meta(max_length=16)] = ""
    # The names of the services whose health check this endpoint passes (``passing``) or fails (``failing``).
    passing: Annotated[tuple[Name, ...], msgspec.Meta(max_length=1024)] = ()
    failing: Annotated[tuple[Name, ...], msgspec.Meta(max_length=1024)] = ()
    draining: bool = False  # the endpoint keeps its connections, but services send it no new ones


class Released(Extensible, frozen=True, array_like=True, gc=False):
    """The body of an endpoint's tombstone.

    ``index`` is the endpoint's address index, which is not reused for a while. If its IPv4 and IPv6 addresses
    were allocated separately, ``index`` is a hash of one of them instead (state/addresses/singles.py,
    known_by).
    """

    network: Id16
    index: U64


class Removed(Extensible, frozen=True, array_like=True, gc=False):
    """The body of a network's tombstone.

    Several hosts may write it concurrently with the same version, so it must have no field on which they
    could disagree.
    """

    name: Name
    proof: Proof = b""


class Grant(Extensible, frozen=True, array_like=True, gc=False):
    """Assigns the block ``[start, start + size)`` of a network's indices (state/addresses/grants.py).

    In a network's first (genesis) grant, both donor and owner are the network's creator.
    """

    network: Id16
    start: U64
    size: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    owner: Id16
    donor: Id16
    # Id of the grant that gave ``donor`` the range containing this block. Zeros in a network's first grant.
    parent: Id16
    # The hosts that inherit a forgotten host's blocks. Set only in the network's first grant.
    successors: Annotated[tuple[Id16, ...], msgspec.Meta(max_length=2)] = ()
    # New subnets, at most one per family, that this grant adds to the network together with their indices.
    # The parent of such a grant is the network's first grant, or the grant that added the previous subnet
    # (state/networks/added_subnets.py).
    opens: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=2)] = ()
    proof: Proof = b""  # a signature, present only if the grant adds subnets


class Forgotten(Extensible, frozen=True, array_like=True, gc=False):
    """Records that an operator removed a host permanently."""

    name: Name
    by: Name  # the host on which the operator ran the command
    at_ms: U64 = 0  # unix milliseconds
    # Only for an expulsion: the number of expulsions including this one, and the operator's signature
    # (wire/hostkeys.py).
    number: U64 = 0
    signature: Signature = b""
    roll: Annotated[bytes, msgspec.Meta(max_length=16)] = b""  # id of the expulsion's roll, if it has one
    proof: Proof = b""


class Roll(Extensible, frozen=True, array_like=True, gc=False):
    """The hosts and records that stay after an expulsion, as the operator signed them (wire/rolls.py)."""

    expelled: Id16
    salt: Id16  # the key for the keyed hashes in ``hosts`` and ``records``
    after: bytes  # ids of the rolls that this one replaces, concatenated
    hosts: bytes  # for each host: its id, and hashes of its host key and signing key
    records: bytes  # hashes of the records that stay valid although none of ``hosts`` signed them
    signature: Signature = b""


class Admission(Extensible, frozen=True, array_like=True, gc=False):
    """A member's statement that a host had a valid token or the current ring key."""

    key: PublicKey  # the admitted host's public key for receiving ring keys
    signer: PublicKey  # its public signing key; b"" until its member record has arrived
    by: Id16  # the member that admitted the host
    at_ms: U64  # unix milliseconds
    token: Short = ""  # id of the join token that the host used; "" if it used the ring key itself
    proof: Proof = b""


class RingKeyFacts(Extensible, frozen=True, array_like=True, gc=False):
    """Identifies the cluster's current ring key. Hosts request the key itself from each other."""

    key_id: U16
    check: Annotated[bytes, msgspec.Meta(max_length=16)]  # hash of the key
    # Hash of the expelled hosts that the key's creator knew of. If more hosts turn out to be expelled, the
    # key must be replaced.
    without: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    # The most recently expelled host, and the operator's signature of that expulsion. The signature covers
    # the number of expulsions, so no host can forge that number in this record's version.
    expelled: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    signature: Signature = b""
    # Hash of the rolls that the key's creator knew of. Versions without rolls write b"".
    rolls: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    proof: Proof = b""


class DnsRecord(Extensible, frozen=True, array_like=True, gc=False):
    """A DNS record that an operator added."""

    name: Short  # lower case, without the trailing dot
    ip: PackedIp
    proof: Proof = b""


class Service(Extensible, frozen=True, array_like=True, gc=False):
    """An address that balances connections over endpoints (services/records.py)."""

    network: Id16
    name: Name  # lower case
    index: U64  # the position of its virtual addresses within the network
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]  # derived from ``index``
    creator: Id16  # the host that allocated the index, and gets it back when the service is removed
    # The id of the grant that reserves ``index`` for this service; b"" on a `bridge` network.
    grant: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    ports: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()  # as in "80:8000/tcp"
    # The labels that an endpoint must have to be a backend. If empty, the backends are the endpoints whose
    # name or alias is the service's name.
    selector: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    published: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()  # as in "8080:80/tcp"
    check: Short = ""  # the health check, such as "tcp:80" (services/checkspec.py)
    affinity: bool = False  # connections from one client address all go to the same backend
    proof: Proof = b""


class Rule(Extensible, frozen=True, array_like=True, gc=False):
    """Allows connections from one selector to another (policy/selectors.py)."""

    network: Id16
    source: Short
    destination: Short
    ports: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()  # empty for all traffic
    proof: Proof = b""


class Isolation(Extensible, frozen=True, array_like=True, gc=False):
    """Restricts the endpoints of a selector, in one direction, to the traffic that rules allow."""

    network: Id16
    selector: Short
    egress: bool = False  # restrict the endpoints' outgoing connections instead of their incoming ones
    audit: bool = False  # traffic that no rule allows is only counted, not dropped
    # Only in a tombstone: the ids and version counters of isolations that a host must have received before it
    # lifts this one, so that endpoints are not left open in between (policy/records.py).
    after: Annotated[tuple[tuple[Id16, U64], ...], msgspec.Meta(max_length=1024)] = ()
    proof: Proof = b""


class Attachment(Extensible, frozen=True, array_like=True, gc=False):
    """The namespace and devices of a local endpoint. Never leaves this host."""

    boot_id: Short
    # The namespace's SO_NETNS_COOKIE, which identifies it together with ``boot_id``. HOST_NETNS if the
    # endpoint is the host itself. UNKNOWN_NETNS for Docker, which moves the interface into the container on
    # its own.
    netns_cookie: U64
    # The caller's name for the namespace. For Docker, it has the prefix "docker:".
    netns_path: Annotated[str, msgspec.Meta(max_length=4096)]
    ifname: IfName
    # ``host_if`` stays in the host's namespace. The attaching program moves ``peer_if`` into the container.
    host_if: IfName
    peer_if: IfName
    # How the container runtime identifies the endpoint: "cni/NETWORK/CONTAINER/IFNAME",
    # "docker/NETWORK/ENDPOINT" with Docker's ids, or "" for meshctl.
    owner: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    # Name and ifindex of a macvlan's or ipvlan's parent; "" and 0 for other drivers.
    parent: Annotated[str, msgspec.Meta(max_length=15)] = ""
    parent_index: U32 = 0
    # Exceptions to the rule that an endpoint may send only from its own addresses
    # (state/networks/allowed.py).
    allow: Annotated[tuple[Short, ...], msgspec.Meta(max_length=16)] = ()
    cluster_search: bool = False  # the cluster's domain is first in the container's DNS search list


class BridgePort(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A NIC that is a port of a LAN bridge."""

    name: IfName
    mac: Mac
    # ``configuration`` and ``before`` apply only during the boot ``boot_id``, and only while the NIC has the
    # ifindex ``index`` and the bridge has ``bridge_index``.
    boot_id: Short
    index: U32
    bridge_index: U32 = 0
    # Unless the operator confirms the change by this time (CLOCK_BOOTTIME), the NIC is taken out of the
    # bridge again. 0 once confirmed.
    deadline_ms: U64 = 0
    # When the NIC joined the bridge (CLOCK_BOOTTIME). Address lifetimes in ``configuration`` count from then.
    moved_ms: U64 = 0
    # The configuration that the NIC had before it joined the bridge, as netlink messages
    # (kernel/devices/configuration.py). ``before`` is the bridge's configuration at that time.
    configuration: bytes = b""
    before: bytes = b""


class Bridge(Extensible, frozen=True, array_like=True, gc=False):
    """An operator's bridge that puts containers and VMs directly on the LAN. Never leaves this host."""

    name: IfName
    # The current MAC: the first port's, or the bridge's own.
    mac: Mac
    created_ms: U64 = 0
    ports: Annotated[tuple[BridgePort, ...], msgspec.Meta(max_length=64)] = ()


class Invitation(Extensible, frozen=True, array_like=True, gc=False):
    """A single-use or expiring join token that this host issued. Never leaves this host.

    Its key can only be used to request the ring key.
    """

    key_id: U16
    secret: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    once: bool = False  # admits only one host
    expires_ms: U64 = 0  # unix milliseconds; 0 for no expiry
    # The hosts that joined with it.
    admitted: Annotated[tuple[Id16, ...], msgspec.Meta(max_length=1024)] = ()
    # Hash of the ring key when the token was created, so that rotating the key invalidates the token. Earlier
    # versions wrote b"".
    ring: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    revoked: bool = False


class Noticed(Extensible, frozen=True, array_like=True, gc=False):
    """When this host learnt that another one was forgotten. Only earlier versions write and use it."""

    at_ms: U64  # unix milliseconds


class Unchecked(Extensible, frozen=True, array_like=True, gc=False):
    """The members that this host knew when it last rebooted (node/freshness.py). Never leaves this host."""

    hosts: tuple[Id16, ...]  # empty once this host has compared its state with theirs


class Takeover(Extensible, frozen=True, array_like=True, gc=False):
    """Marks a grant by which this host took over a ``forgotten`` host's block. Never leaves this host."""

    forgotten: Id16


class Confirmed(Extensible, frozen=True, array_like=True, gc=False):
    """Marks a grant to this host as usable, because all its confirmers have it on disk. Host-local."""

    network: Id16


HOST_NETNS = 0
"""``Attachment.netns_cookie`` of an endpoint that is the host itself: no namespace has this cookie."""


class Opaque(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of a record of unknown kind, as the msgpack bytes that were received."""

    packed: bytes


UNKNOWN_NETNS = 2**63 - 1
"""``Attachment.netns_cookie`` if only the caller knows the namespace. Real cookies count up from 1."""


class DockerNetwork(Extensible, frozen=True, array_like=True, gc=False):
    """Maps a Docker network to a meshd network. Never leaves this host, as each engine has its own ids."""

    docker_id: Short
    # Id of the meshd network called ``name``. If b"", the meshd network is looked up by ``subnets`` instead.
    network: Annotated[bytes, msgspec.Meta(max_length=16)]
    name: Name
    # The subnets as Docker knows them.
    subnets: Annotated[tuple[Subnet, ...], msgspec.Meta(max_length=8)]
    # If the network is looked up by ``subnets``: the JSON request that recreates it when it is missing.
    request: Annotated[str, msgspec.Meta(max_length=16384)] = ""
    # The indices of ``aux_ips`` (state/addresses/singles.py).
    aux: Annotated[tuple[U64, ...], msgspec.Meta(max_length=256)] = ()
    ours: bool = True  # meshd's IPAM driver assigns the addresses, not Docker's own
    # Addresses that Docker reserves for uses other than containers (--aux-address).
    aux_ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=256)] = ()


Body = Extensible | Opaque | None


class KindSpec(NamedTuple):
    """How the records of one kind are decoded, signed and treated at an expulsion (docs/keys.md)."""

    body: type[Extensible]
    tombstone: type[Extensible] | None = None  # the body of a deleted record; None if there is no such body
    # The records are signed, and withdrawn if an expelled host wrote them. The bodies need a ``proof`` field.
    signed: bool = False
    # Earlier versions did not sign this kind. A host accepts an unsigned record, and signs it itself.
    once_unsigned: bool = False
    restorable: bool = True  # if an expulsion invalidates a record, its previous version is restored
    # Reviving a deleted record of this kind is a security risk, so a full roll omits other tombstones first.
    vital_tombstones: bool = False


KINDS: dict[int, KindSpec] = {
    Kind.MEMBER: KindSpec(MemberFacts),
    Kind.HOST: KindSpec(HostFacts),
    Kind.ENDPOINT: KindSpec(Endpoint, Released),
    Kind.GRANT: KindSpec(Grant),  # signed only if it adds a subnet (``carries_authority``)
    Kind.ROLL: KindSpec(Roll),  # signed by the operator, not by a host
    Kind.RULE: KindSpec(Rule, Rule, signed=True, vital_tombstones=True),
    Kind.ISOLATION: KindSpec(Isolation, Isolation, signed=True, vital_tombstones=True),
    Kind.ADMISSION: KindSpec(Admission, signed=True, restorable=False),
    Kind.FORGOTTEN: KindSpec(Forgotten, signed=True, once_unsigned=True),
    Kind.RING_KEY: KindSpec(RingKeyFacts, signed=True, once_unsigned=True, restorable=False),
    Kind.NETWORK: KindSpec(Network, Removed, signed=True, once_unsigned=True),
    Kind.RECORD: KindSpec(DnsRecord, DnsRecord, signed=True, once_unsigned=True),
    Kind.SERVICE: KindSpec(Service, Service, signed=True, once_unsigned=True),
    Kind.LOCAL_NETWORK: KindSpec(Network, Removed),
    Kind.LOCAL_ENDPOINT: KindSpec(Endpoint, Released),
    Kind.ATTACHMENT: KindSpec(Attachment),  # has tombstones without a body
    Kind.LOCAL_BRIDGE: KindSpec(Bridge),
    Kind.DOCKER_NETWORK: KindSpec(DockerNetwork),
    Kind.CONFIRMED: KindSpec(Confirmed),
    Kind.INVITATION: KindSpec(Invitation),
    Kind.TAKEOVER: KindSpec(Takeover),
    Kind.NOTICED: KindSpec(Noticed),
    Kind.UNCHECKED: KindSpec(Unchecked),
    Kind.LOCAL_SERVICE: KindSpec(Service),
    Kind.LOCAL_RULE: KindSpec(Rule, Rule),
    Kind.LOCAL_ISOLATION: KindSpec(Isolation, Isolation),
}
"""Every known kind of record. Other modules mostly use the lookup tables that are derived from it below."""

LIVE_BODY = {kind: spec.body for kind, spec in KINDS.items()}
DEAD_BODY = {kind: spec.tombstone for kind, spec in KINDS.items() if spec.tombstone}
SIGNED = tuple(kind for kind, spec in KINDS.items() if spec.signed)
ALWAYS_SIGNED = frozenset(kind for kind in SIGNED if not KINDS[kind].once_unsigned)
RESTORABLE = frozenset(kind for kind in SIGNED if KINDS[kind].restorable)


class Item(msgspec.Struct, frozen=True, gc=False):
    """One versioned record."""

    kind: int
    id: bytes
    version: Version
    body: Body
    dead: bool = False
    # For ENDPOINT records: the host that wrote the record, and its sequence number on that host. The record
    # is void once that host's floor reaches ``seq``. Zero for other kinds.
    origin: bytes = bytes(ID_BYTES)
    seq: int = 0

    @property
    def key(self) -> Key:
        """The record's key in the store."""
        return Key(self.kind, self.id)


NO_PARENT = bytes(ID_BYTES)


def carries_authority(item: Item) -> bool:
    """Return whether a record needs a signature: it is of a SIGNED kind, or a grant that adds a subnet."""
    return item.kind in SIGNED or (isinstance(item.body, Grant) and bool(item.body.opens))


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


def text_first(found: Sequence[T], most: int, show: Callable[[T], str] = str) -> str:
    """Format the first ``most`` elements as a list, followed by the number of remaining ones."""
    more = len(found) - most
    return ", ".join(map(show, found[:most])) + (f" and {more} more" if more > 0 else "")
