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
"""The length of the ids of hosts, sessions, networks, endpoints and grants."""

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
# Who signed a record, and the signature (wire/proofs.py).
Proof = Annotated[bytes, msgspec.Meta(max_length=128)]
RELAYS_MAX = 8  # the most relays that one host asks for
SEEN_MAX = 128
# The versions that an operator's edit builds on, as (incarnation, counter, writer). See state/edits.py.
Seen = Annotated[
    tuple[tuple[U64, U64, Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)]], ...],
    msgspec.Meta(max_length=SEEN_MAX),
]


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
# housekeeping round. With more members than this, a loop over all of them finds none in the cache.
ADDRESSES_KEPT = 32_768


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
        return cls(text_ip(packed), port)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Kind(enum.IntEnum):
    """The type of a record, described in KINDS. The numbers are on the wire and on disk, so never reuse one.

    Kinds from LOCAL_NETWORK up are host-local: they are journalled, but not gossiped or included in the
    digest. An unknown kind comes from a newer host. Such records are merged by version, stored and forwarded
    like any other, but have no effect here.
    """

    MEMBER = 1  # a host's membership. id: host id; version: (incarnation, Rank, session)
    HOST = 2  # a host's facts that outlast a restart. id: host id; version: (floor, counter, host id)
    NETWORK = 3  # id: network id; tombstones are permanent
    ENDPOINT = 4  # id: endpoint id; version: (endpoint incarnation, counter, writer)
    GRANT = 5  # id: hash of the grant; never changed or deleted
    FORGOTTEN = 6  # id: host id; the host was removed and can never rejoin; has no tombstone
    RECORD = 7  # a DNS record that an operator added. id: hash of its name and address
    # Identifies the current ring key, and is never deleted. The record's id is 16 zero bytes, and its version
    # is (number of expulsions, Unix time in ms, id of the host that created the key).
    RING_KEY = 8
    ROLL = 9  # id: hash of its content; the hosts and records that stay after an expulsion; never deleted
    ADMISSION = 10  # id: host id; states that a member admitted that host; never deleted
    SERVICE = 11  # a load-balanced service. id: hash of network and name; version: (creation, update, writer)
    RULE = 12  # a policy rule, which allows traffic of isolated endpoints. id: hash of its content
    ISOLATION = 13  # id: hash of its content; blocks some endpoints' traffic unless a RULE allows it
    RULE_HISTORY = 14  # the versions that a live RULE builds on. id and version: those of the rule
    LAN_CLAIMS = 15  # a host's part in the elections for services' LAN addresses. id: host id
    CLIENT_REMOVAL = 16  # states that a LOCAL_CLIENT was removed. id: the client's id; never deleted
    LOCAL_NETWORK = 32  # a `bridge` network: exists on this host only
    LOCAL_ENDPOINT = 33  # an endpoint on a `bridge` network
    ATTACHMENT = 34  # a local endpoint's network namespace and devices. id: endpoint id
    LOCAL_BRIDGE = 35  # a LAN bridge that an operator created, and the NICs that are its ports
    DOCKER_NETWORK = 36  # id: hash of Docker's network id; maps a Docker network to a meshd network
    # Marks a grant to this host as usable; only earlier meshd versions write it. id: grant id.
    CONFIRMED = 37
    INVITATION = 38  # id: hash of its secret; a join token that this host issued
    TAKEOVER = 39  # id: grant id; marks a grant by which this host took over a forgotten host's block
    # When this host learnt that a host was forgotten; only earlier meshd versions write it. id: host id.
    NOTICED = 40
    # Lists the peers with which this host must compare its records before it grants addresses, in case its
    # disk was restored from a backup. The record's id is this host's id.
    UNCHECKED = 45
    LOCAL_SERVICE = 41  # a SERVICE of a `bridge` network
    LOCAL_RULE = 43  # a RULE of a `bridge` network
    LOCAL_ISOLATION = 44  # an ISOLATION of a `bridge` network
    FORMER_ADDRESS = 46  # the address that a container last had. id: hash of network, container and interface
    REPLACED = 47  # an edit that has lost to a concurrent one. id: that of the edited record
    ROUTE = 48  # the path by which this host reaches a peer, if NAT or a relay is involved. id: the peer's id

    LOCAL_CLIENT = 50  # a laptop or phone that joins a network through this host. id: random
    LOST_ADDRESS = 51  # a service's address that a concurrent creation has replaced. id: that of its grant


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
"""The initial ``Version.counter`` of an endpoint that has moved from another host.

The tombstone of such an endpoint is kept forever. Without the tombstone, the former host's record of the
endpoint could reappear, because the new host's floor does not void that record (state/store.py).
"""


class Rank(enum.IntEnum):
    """The ``Version.counter`` of a membership record, which encodes the host's state.

    Among records with the same incarnation, "failed" overrides "alive", and "left" overrides both.
    """

    ALIVE = 0
    FAILED = 1
    LEFT = 2


class Extensible(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Base class of record bodies, which newer versions may extend."""

    # Trailing fields that a newer meshd version wrote and this version does not know, in order.
    # msgspec.structs.replace preserves them; a newly built record body has none.
    rest: tuple[Any, ...] = ()


class MemberFacts(Extensible, frozen=True, array_like=True, gc=False):
    """A host's description of itself, valid for one run of its daemon.

    A record that declares a host failed or left carries these facts too, so that a receiver that never saw
    the host alive can identify it. Suspect messages also carry them and must fit in one datagram, so keep
    this struct small.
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
    # The optional capabilities of the meshd version that the host is running (state/capabilities.py).
    features: Annotated[tuple[Name, ...], msgspec.Meta(max_length=64)] = ()
    hidden: bool = False  # the host is behind NAT: some peer sees it at another address than ``address``
    no_relay: bool = False  # the operator does not let the host relay
    # The hosts that this host uses or tries as relays (node/relaychoice.py).
    relays: Annotated[tuple[Id16, ...], msgspec.Meta(max_length=RELAYS_MAX)] = ()


class HostFacts(Extensible, frozen=True, array_like=True, gc=False):
    """A host's description of itself that persists across restarts. Only that host writes it.

    If a host is downgraded, fields that the newer meshd version added stay in this record. So a fact that
    holds only while a particular version runs belongs in MemberFacts, which is rewritten at each start.
    """

    name: Name
    vtep: PackedIp  # the source address of the host's VXLAN packets
    vxlan_port: Port
    # The MTU of the interface that has the VTEP address.
    underlay_mtu: U16
    # ENDPOINT records from this host with a sequence number at or below the floor are void (state/store.py).
    floor: U64 = 0
    # The destinations of the host's routes. Automatically chosen subnets avoid them.
    routes: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    draining: bool = False  # the host accepts no new endpoints
    nic: Short = ""  # name of the interface that has the host's address
    # The MAC of the host's underlay interface or of the NIC beneath it, or b"" if unknown. It lets meshd
    # recognise a machine that was reinstalled.
    hardware: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    # The operator's public key. The host accepts expulsions signed with it.
    operator: PublicKey = b""
    # The host's public WireGuard key, and the UDP port at which other hosts reach its tunnel.
    tunnel: PublicKey = b""
    tunnel_port: U16 = 0
    # The operator's earlier public keys. The host still accepts expulsions that were signed with them.
    former_operators: Annotated[tuple[PublicKey, ...], msgspec.Meta(max_length=16)] = ()
    # The host's public addresses other than ``vtep``. The policy selector ``internet`` leaves them out.
    addresses: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=64)] = ()
    # The stable addresses of the host's NICs, other than ``vtep``. A NetworkPolicy admits a node by these.
    nic_addresses: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=64)] = ()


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
    options: Annotated[dict[Short, Short], msgspec.Meta(max_length=64)] = {}
    labels: Annotated[
        dict[Short, Annotated[str, msgspec.Meta(max_length=1024)]], msgspec.Meta(max_length=64)
    ] = {}
    removing: bool = False
    # If set, each host that has containers on the network also gets an endpoint on it (--host-access), so
    # that the host can reach the containers.
    host_access: bool = False
    broadcast: bool = False  # broadcast and multicast frames reach all endpoints
    proof: Proof = b""
    seen: Seen = ()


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


class Released(Extensible, frozen=True, array_like=True, gc=False):
    """The body of an endpoint's tombstone.

    ``index`` is the endpoint's address index, which is not reused for a while. If the endpoint's IPv4 and
    IPv6 addresses have different indices, ``index`` holds a hash of one of the addresses instead
    (``reuse_index`` in state/addresses/singles.py).
    """

    network: Id16
    index: U64


class Removed(Extensible, frozen=True, array_like=True, gc=False):
    """The body of a network's tombstone.

    Several hosts may write it concurrently with the same version, so they must agree on every field.
    """

    name: Name
    proof: Proof = b""
    # The network of the same name that this one was merged into, if any (networks/twins.py).
    into: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    seen: Seen = ()  # set only by an operator's removal or a merge, whose version is unique to its host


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


class Forgotten(Extensible, frozen=True, array_like=True, gc=False):
    """Records that an operator removed a host permanently."""

    name: Name
    by: Name  # the host on which the operator ran the command
    at_ms: U64 = 0  # unix milliseconds
    # Set only if the host was expelled. ``number`` counts the expulsions so far, including this one, and
    # ``signature`` is the operator's signature of the expulsion (wire/hostkeys.py).
    number: U64 = 0
    signature: Signature = b""
    # The id of the expulsion's roll (the list of hosts that stay), or b"" if there is none.
    roll: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    proof: Proof = b""


class Roll(Extensible, frozen=True, array_like=True, gc=False):
    """The hosts and records that stay after an expulsion, as the operator signed them (wire/rolls.py)."""

    expelled: Id16
    salt: Id16  # the random key for the keyed hashes by which the roll lists hosts' public keys and records
    after: bytes  # ids of the rolls that this one replaces, concatenated
    hosts: bytes  # for each host that stays: its id, and hashes of its public encryption and signing keys
    # Hashes of the records that stay valid, although their signer is not among the hosts that stay.
    records: bytes
    signature: Signature = b""


class Admission(Extensible, frozen=True, array_like=True, gc=False):
    """A member's statement that a host had a valid token or the current ring key."""

    key: PublicKey  # the admitted host's public key for receiving ring keys
    # The admitted host's public signing key; b"" until that host's membership record has arrived.
    signer: PublicKey
    by: Id16  # the member that admitted the host
    at_ms: U64  # unix milliseconds
    token: Short = ""  # id of the join token that the host used; "" if it used the ring key itself
    proof: Proof = b""


class RingKeyFacts(Extensible, frozen=True, array_like=True, gc=False):
    """Identifies the cluster's current ring key. Hosts request the key itself from each other."""

    key_id: U16
    check: Annotated[bytes, msgspec.Meta(max_length=16)]  # a hash of the ring key
    # A hash of the expelled hosts that were known to the host that created the ring key. If more hosts turn
    # out to be expelled, the ring key must be replaced.
    without: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    # The most recently expelled host, and the operator's signature of that expulsion. The signature covers
    # the number of expulsions, so no host can forge that number in this record's version.
    expelled: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    signature: Signature = b""
    # A hash of the rolls (signed lists of the hosts that stay after an expulsion) that were known to the host
    # that created the ring key. meshd versions that predate rolls write b"".
    rolls: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    proof: Proof = b""


class DnsRecord(Extensible, frozen=True, array_like=True, gc=False):
    """A DNS record that an operator added."""

    name: Short  # lower case, without the trailing dot
    ip: PackedIp
    proof: Proof = b""
    seen: Seen = ()


class Service(Extensible, frozen=True, array_like=True, gc=False):
    """An address that balances connections over endpoints (services/model/records.py)."""

    network: Id16
    name: Name  # lower case
    index: U64  # the address index of the service's virtual addresses within the network
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]  # the service's virtual addresses
    # The host that allocated the service's addresses, and gets them back when the service is removed.
    creator: Id16
    # The id of the grant that reserves the service's addresses; b"" on a `bridge` network.
    grant: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    # Service port and backend port, as in "80:8000/tcp", or two ranges (plan/portranges.py).
    ports: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    # The labels that an endpoint must have to be a backend. If empty, the backends are the endpoints whose
    # name or alias is the service's name or, if ``label`` is set, whose containers declare the service.
    selector: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    # Host port and service port, as in "8080:80/tcp", or two ranges. An address or subnet may come first.
    published: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    check: Short = ""  # the health check, such as "tcp:80" (services/model/checkspec.py)
    affinity: bool = False  # connections from one client address all go to the same backend
    proof: Proof = b""
    # The host names under which Traefik serves the service (feeds/traefik.py), sorted and in lower case.
    https: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    # Set if a container's label created the service: the label that was last applied
    # (services/compose/declared.py).
    label: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    owner: Annotated[str, msgspec.Meta(max_length=512)] = ""  # PROJECT/SERVICE, if that label is from Compose
    # True if an operator created the service. Earlier meshd versions set neither this nor ``label``.
    manual: bool = False
    spread: bool = False  # published ports use all backends, instead of preferring the called host's own
    seen: Seen = ()
    # The addresses on the hosts' LAN that one host at a time answers for (lanaddress/), sorted.
    lan_addresses: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()


class LanClaim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How well a host is suited to hold one LAN address, and whether it does (lanaddress/election.py)."""

    ip: PackedIp
    # The MAC with which the host would answer for the address, or b"" if it cannot hold the address.
    mac: Annotated[bytes, msgspec.Meta(max_length=6)] = b""
    services: U16 = 0  # for how many of the address's services the host reaches a ready backend
    local: bool = False  # one of those backends is on the host
    drained: bool = False
    leaving: bool = False  # the host is shutting down or leaving the cluster
    routed: bool = False  # a provider routes the address, so the other hosts may not hear this one's ARP
    term: U64 = 0  # 0 unless the host holds the address. Each new holder has a higher term
    heir: Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)] = b""  # the host that is asked to take over
    # The MAC that answers the host's probes although no live host holds the address.
    answer: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    unanswered: bool = False  # the live holder does not answer the host's probes
    trouble: Short = ""  # why the host cannot hold the address, unless it is merely not on that LAN
    # A host that has the address's subnet too, but is at another site; b"" if there is none.
    elsewhere: Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)] = b""
    cut_off: bool = False  # the LAN's gateway does not answer the host (lanaddress/witness.py)
    # The host's own address on the LAN, at which other hosts probe it to test their link.
    source: Annotated[bytes, msgspec.Meta(max_length=16)] = b""


class LanClaims(Extensible, frozen=True, array_like=True, gc=False):
    """A host's claims. Only that host writes them, and they are outdated while its daemon is down."""

    claims: Annotated[tuple[LanClaim, ...], msgspec.Meta(max_length=1024)]


class Rule(Extensible, frozen=True, array_like=True, gc=False):
    """Allows connections from the selector ``source`` to ``destination`` (policy/model/selectors.py)."""

    network: Id16
    source: Short
    destination: Short
    # The destination ports that the rule allows; if empty, it allows all traffic.
    ports: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    proof: Proof = b""
    seen: Seen = ()  # only in a tombstone: earlier versions ignore a rule with further non-empty fields


class Isolation(Extensible, frozen=True, array_like=True, gc=False):
    """Blocks incoming or outgoing traffic of the selected endpoints, unless a policy rule allows it."""

    network: Id16
    selector: Short
    egress: bool = False  # restrict the endpoints' outgoing connections instead of their incoming ones
    audit: bool = False  # traffic that no rule allows is only counted, not dropped
    # Set only in a tombstone: the ids and version counters of other isolations. A host must have received
    # those before it lifts the deleted isolation, so that no endpoint is unprotected in between
    # (policy/model/records.py).
    after: Annotated[tuple[tuple[Id16, U64], ...], msgspec.Meta(max_length=1024)] = ()
    proof: Proof = b""
    # Denied packets are answered with an error. Earlier versions ignore this and drop them. It is not part of
    # the record's id, so that those versions can still replace and remove the isolation.
    reject: bool = False
    seen: Seen = ()


class RuleHistory(Extensible, frozen=True, array_like=True, gc=False):
    """The versions that a live rule builds on (policy/model/rulehistory.py)."""

    seen: Seen


class Replaced(Extensible, frozen=True, array_like=True, gc=False):
    """An edit that has lost to a concurrent one, kept to tell the operator. Never leaves this host."""

    record: bytes  # the edit's record, encoded


class LostAddress(Extensible, frozen=True, array_like=True, gc=False):
    """The former address of a service that two hosts have created concurrently. Never leaves this host."""

    network: Id16
    name: Name  # the service's name
    index: U64
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]
    lost_ms: U64  # when this host learned of the loss
    dismissed: bool = False  # the operator has cleared the alarm


class ContainerRef(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a container across its restarts, so that it can get its former address back."""

    runtime: Short  # "docker" or "cni"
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


class Attachment(Extensible, frozen=True, array_like=True, gc=False):
    """The namespace and devices of a local endpoint. Never leaves this host."""

    boot_id: Short
    # The network namespace's SO_NETNS_COOKIE, which identifies the namespace together with ``boot_id``. It is
    # HOST_NETNS for an endpoint in the host's namespace (--host-access). It is UNKNOWN_NETNS for Docker,
    # which moves the interface into the container without meshd's help.
    netns_cookie: U64
    # The network namespace's path, as given in the attach request. For Docker, it has the prefix "docker:".
    netns_path: Annotated[str, msgspec.Meta(max_length=4096)]
    ifname: IfName
    # The names of the veth pair's two ends. ``host_if`` stays in the host's namespace, and the attaching
    # program moves ``peer_if`` into the container.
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
    container: ContainerRef | None = None  # None if the endpoint's address is not to be remembered
    # The keys of the endpoint's labels that were copied from its Kubernetes pod.
    pod_labels: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()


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


class Invitation(Extensible, frozen=True, array_like=True, gc=False):
    """A single-use or expiring join token that this host issued. Never leaves this host.

    The token contains a temporary key, with which a joining host can only request the ring key.
    """

    key_id: U16
    secret: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    once: bool = False  # the token admits only one host
    expires_ms: U64 = 0  # unix milliseconds; 0 for no expiry
    # The hosts that have joined with this token.
    admitted: Annotated[tuple[Id16, ...], msgspec.Meta(max_length=1024)] = ()
    # Hash of the ring key when the token was created, so that rotating the key invalidates the token. Earlier
    # versions wrote b"".
    ring: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    revoked: bool = False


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
    stamp: U64 = 0  # the state directory's stamp when the operator last added the client (identity.stamp)


class ClientRemoval(Extensible, frozen=True, array_like=True, gc=False):
    """Tells a host that was restored from a backup that one of its clients has been removed since."""

    network: Id16


class Noticed(Extensible, frozen=True, array_like=True, gc=False):
    """When this host learnt that another one was forgotten. Only earlier versions write and use it."""

    at_ms: U64  # unix milliseconds


class Unchecked(Extensible, frozen=True, array_like=True, gc=False):
    """The peers with which this host must compare its records before it grants addresses. Host-local.

    They are chosen from the members that this host knew at its last reboot, when its disk may have been
    restored from a backup (node/freshness.py).
    """

    hosts: tuple[Id16, ...]  # empty once this host has compared its records with those of its peers


class Route(Extensible, frozen=True, array_like=True, gc=False):
    """The path by which this host reaches a peer (node/routes.py). Never leaves this host."""

    # "recorded" if the peer has answered at the address in its record, "learned" if it has answered at
    # another one, "relayed", or "" if nothing is known.
    kind: Short = ""
    address: Annotated[bytes, msgspec.Meta(max_length=16)] = b""  # where the peer has answered
    port: U16 = 0
    relay: Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)] = b""
    # This host's address as the peer sees it, if NAT changes it.
    seen: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    # For a relayed peer: its recorded address, if it was heard from there before the link was cut.
    worked: Annotated[bytes, msgspec.Meta(max_length=16)] = b""


class Takeover(Extensible, frozen=True, array_like=True, gc=False):
    """Marks a grant by which this host took over a ``forgotten`` host's block. Never leaves this host."""

    forgotten: Id16


class Confirmed(Extensible, frozen=True, array_like=True, gc=False):
    """Marks a grant to this host as usable. Only earlier versions write and use it."""

    network: Id16


HOST_NETNS = 0
"""The ``Attachment.netns_cookie`` of a --host-access endpoint. No real namespace has this cookie."""


class Opaque(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of a record of unknown kind, as the msgpack bytes that were received."""

    packed: bytes


UNKNOWN_NETNS = 2**63 - 1
"""The ``Attachment.netns_cookie`` of a namespace that meshd does not know. Real cookies count up from 1."""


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


Body = Extensible | Opaque | None


class KindSpec(NamedTuple):
    """How records of one kind are decoded, signed and treated at an expulsion (docs/internals/keys.md)."""

    body: type[Extensible]
    # The type of a tombstone's body; None if this kind's tombstones have no body.
    tombstone: type[Extensible] | None = None
    # If true, hosts sign records of this kind, and withdraw those that an expelled host wrote. The body's
    # type needs a ``proof`` field.
    signed: bool = False
    # True if earlier meshd versions did not sign this kind. A host that receives an unsigned record of this
    # kind accepts it, and adds its own signature.
    once_unsigned: bool = False
    restorable: bool = True  # if an expulsion invalidates a record, its previous version is restored
    # True if it is a security risk when a deleted record of this kind reappears. If an expulsion's roll has
    # no room to list all tombstones, it leaves out those of other kinds first.
    vital_tombstones: bool = False
    in_network: bool = False  # operators edit these records, and removing their ``network`` removes them too


KINDS: dict[int, KindSpec] = {
    Kind.MEMBER: KindSpec(MemberFacts),
    Kind.HOST: KindSpec(HostFacts),
    Kind.ENDPOINT: KindSpec(Endpoint, Released),
    Kind.GRANT: KindSpec(Grant),  # a grant is signed only if it adds a subnet to the network
    Kind.ROLL: KindSpec(Roll),  # signed by the operator, not by a host
    Kind.RULE: KindSpec(Rule, Rule, signed=True, vital_tombstones=True, in_network=True),
    Kind.ISOLATION: KindSpec(Isolation, Isolation, signed=True, vital_tombstones=True, in_network=True),
    Kind.RULE_HISTORY: KindSpec(RuleHistory),  # not signed: it only decides whether a warning is shown
    Kind.LAN_CLAIMS: KindSpec(LanClaims),  # not signed: an expelled host's claims are ignored
    Kind.CLIENT_REMOVAL: KindSpec(ClientRemoval),  # not signed: it grants nothing
    Kind.ADMISSION: KindSpec(Admission, signed=True, restorable=False),
    Kind.FORGOTTEN: KindSpec(Forgotten, signed=True, once_unsigned=True),
    Kind.RING_KEY: KindSpec(RingKeyFacts, signed=True, once_unsigned=True, restorable=False),
    Kind.NETWORK: KindSpec(Network, Removed, signed=True, once_unsigned=True),
    Kind.RECORD: KindSpec(DnsRecord, DnsRecord, signed=True, once_unsigned=True),
    Kind.SERVICE: KindSpec(Service, Service, signed=True, once_unsigned=True, in_network=True),
    Kind.LOCAL_NETWORK: KindSpec(Network, Removed),
    Kind.LOCAL_ENDPOINT: KindSpec(Endpoint, Released),
    Kind.ATTACHMENT: KindSpec(Attachment),  # deleted by tombstones that have no body
    Kind.LOCAL_BRIDGE: KindSpec(Bridge),
    Kind.DOCKER_NETWORK: KindSpec(DockerNetwork),
    Kind.CONFIRMED: KindSpec(Confirmed),
    Kind.INVITATION: KindSpec(Invitation),
    Kind.LOCAL_CLIENT: KindSpec(Client),
    Kind.TAKEOVER: KindSpec(Takeover),
    Kind.NOTICED: KindSpec(Noticed),
    Kind.UNCHECKED: KindSpec(Unchecked),
    Kind.FORMER_ADDRESS: KindSpec(FormerAddress),
    Kind.REPLACED: KindSpec(Replaced),
    Kind.LOST_ADDRESS: KindSpec(LostAddress),
    Kind.ROUTE: KindSpec(Route),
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
    """Return whether a record needs a signature: its kind is signed, or it is a grant that adds a subnet."""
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
    """Format the first ``most`` values as a list, followed by the number of values that were left out."""
    more = len(found) - most
    return ", ".join(map(show, found[:most])) + (f" and {more} more" if more > 0 else "")
