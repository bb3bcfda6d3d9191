"""The bodies of records about hosts: their membership, admission, keys and paths."""

import enum
from typing import Annotated

import msgspec

from meshd.model.fields import (
    ID_BYTES,
    U16,
    U64,
    Extensible,
    Id16,
    Name,
    PackedIp,
    Port,
    Proof,
    PublicKey,
    Short,
    Signature,
)

RELAYS_MAX = 8  # the most relays that one host asks for


class Rank(enum.IntEnum):
    """The ``Version.counter`` of a membership record, which encodes the host's state.

    Among records with the same incarnation, "failed" overrides "alive", and "left" overrides both.
    """

    ALIVE = 0
    FAILED = 1
    LEFT = 2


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
    no_direct: bool = False  # the operator does not let the host try direct paths through NAT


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
    # While the host uses a fallback address, the one that it has lost and will return to. Peers ignore it.
    lost_address: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    # False if the host joined with release 0.2.2314 or an earlier one. It may then depend on the plain
    # overlays of that time, even at a public address (state/networks/encrypted.py).
    avoids_clear_text: bool = False
    # The host enforces Kubernetes NetworkPolicy, so a node that does not starts no pod.
    enforces_pod_policy: bool = False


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
