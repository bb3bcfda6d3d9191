"""The record itself (``Item``), its kinds, and the type of body that each kind has."""

import enum
from typing import NamedTuple

import msgspec

from meshd.model.endpoints import (
    Attachment,
    Client,
    ClientRemoval,
    Endpoint,
    FormerAddress,
    GuestAddress,
    Released,
    WaitingGuest,
)
from meshd.model.fields import ID_BYTES, Extensible
from meshd.model.hosts import (
    Admission,
    Forgotten,
    HostFacts,
    Invitation,
    MemberFacts,
    Noticed,
    RingKeyFacts,
    Roll,
    Route,
    Unchecked,
)
from meshd.model.networks import Bridge, Confirmed, DockerNetwork, Grant, Network, Removed, Takeover
from meshd.model.services import (
    AppliedObject,
    Crashes,
    DataLocation,
    DnsRecord,
    Isolation,
    LanClaims,
    LostAddress,
    Replaced,
    Rule,
    RuleHistory,
    Service,
    Withheld,
)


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
    DATA_LOCATION = 17  # the host that has a Compose service's data. id: hash of project and service
    CRASHES = 18  # a host's crashed containers. id: host id
    APPLIED = 19  # the files for `apply` that have listed an object. id: hash of the object's key
    GUEST_ADDRESS = 20  # the guest that had an address last. id: hash of network and address; never deleted
    WITHHELD = 21  # the services that were published before a host joined. id: host id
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
    WAITING_GUEST = 52  # a tap that waits for a migrating guest. id: the tap's ifindex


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


class Opaque(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of a record of unknown kind, as the msgpack bytes that were received."""

    packed: bytes


Body = Extensible | Opaque | None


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
    Kind.DATA_LOCATION: KindSpec(DataLocation, DataLocation, signed=True),
    Kind.CRASHES: KindSpec(Crashes),  # not signed: it only raises alarms
    Kind.APPLIED: KindSpec(AppliedObject, AppliedObject),  # not signed: it grants nothing
    Kind.GUEST_ADDRESS: KindSpec(GuestAddress),  # not signed: the address's owner still has to grant it
    Kind.WITHHELD: KindSpec(Withheld),  # not signed: like HOST, a host's own description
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
    Kind.WAITING_GUEST: KindSpec(WaitingGuest),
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


def carries_authority(item: Item) -> bool:
    """Return whether a record needs a signature: its kind is signed, or it is a grant that adds a subnet."""
    return item.kind in SIGNED or (isinstance(item.body, Grant) and bool(item.body.opens))
