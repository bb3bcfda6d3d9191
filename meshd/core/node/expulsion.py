"""The records of an expulsion, and the operator keys that verify them (docs/internals/keys.md)."""

from collections.abc import Collection, Iterator, Sequence

import msgspec

from meshd.core.node.core import Node
from meshd.core.swim.members import Member, State
from meshd.core.wire import rolls
from meshd.core.wire.hostkeys import expulsion_text_to_sign, verify_signature
from meshd.core.wire.rolls import HostPublicKeys
from meshd.model import Forgotten, HostFacts, HostId, Item, Kind, Rank, RingKeyFacts, Roll, Version

# The most former operator keys that a host keeps, which is all that HostFacts.former_operators can hold.
FORMER_MAX = 16


def current_members(node: Node) -> list[Member]:
    """Return the hosts that have not left, and were not forgotten or expelled."""
    present = (member for member in node.swim.members.values() if member.state != State.LEFT)
    return [member for member in present if node.store.get(Kind.FORGOTTEN, member.id) is None]


def members_after_expulsion(node: Node, expelled: HostId, without: Collection[HostId] = ()) -> list[Member]:
    """Return the hosts that stay in the cluster after an expulsion, and so get the new ring key.

    A failed host at the expelled host's address is excluded, as it may be an earlier installation of the same
    machine. Behind NAT, many sites use the same private addresses, so the NIC must be the same too.
    """
    address = node.swim.members[expelled].address
    return [
        member
        for member in current_members(node)
        if member.id not in (expelled, *without)
        and not (
            member.state == State.FAILED
            and member.address == address
            and _may_be_same_machine(node, member, expelled)
        )
    ]


def _may_be_same_machine(node: Node, member: Member, other: HostId) -> bool:
    """Return whether two hosts with the same address may be the same machine."""
    if not (member.facts.hidden or node.swim.members[other].facts.hidden):
        return True
    facts = (node.store.body(Kind.HOST, host) for host in (member.id, other))
    return len({each.hardware for each in facts if isinstance(each, HostFacts) and each.hardware}) < 2


def build_roll(node: Node, expelled: HostId, salt: bytes, without: Collection[HostId] = ()) -> Roll | None:
    """Build the unsigned roll for an expulsion, or return None if the roll would not fit in a record."""
    keys = {
        member.id: HostPublicKeys(member.facts.key, member.facts.signer)
        for member in members_after_expulsion(node, expelled, without)
    }
    return node.authority.build_roll(expelled, keys, salt)


def expulsion_number(node: Node, host: HostId) -> int:
    """Return the serial number of a host's expulsion, or the next free number if it is not expelled yet."""
    expelled = node.authority.expelled
    if host in expelled:
        return expelled[host].number
    return 1 + max((body.number for body in expelled.values()), default=0)


def build_expulsion_records(
    node: Node, host: HostId, serial: int, signature: bytes, roll: Roll | None, at_ms: int
) -> list[Item]:
    """Return the records that expel a host. The caller must rotate the ring key afterwards."""
    member = node.swim.members[host]
    by = node.swim.members[node.me].facts.name
    listing = [] if roll is None else [rolls.roll_item(roll, node.me)]
    body = Forgotten(member.facts.name, by, at_ms, serial, signature, b"".join(item.id for item in listing))
    before = node.store.get(Kind.FORGOTTEN, host)
    again = before is not None and before.version.incarnation == serial
    counter = max(at_ms, before.version.counter + 1) if before is not None and again else at_ms
    expelled = Item(Kind.FORGOTTEN, host, Version(serial, counter, node.me), body)
    return [*listing, expelled, member.item(Rank.LEFT)]


def operator_signed_records(node: Node, cluster: bytes) -> Iterator[tuple[Item, bytes]]:
    """Yield each expulsion and roll in force, with the text that the operator signs for it."""
    for item in node.store.all(Kind.FORGOTTEN):
        if item.id in node.authority.expelled and isinstance(item.body, Forgotten):
            yield item, expulsion_text_to_sign(cluster, item.id, item.body.number)
    for item in node.store.all(Kind.ROLL):
        if isinstance(item.body, Roll):
            yield item, rolls.text_to_sign(cluster, item.body.expelled, item.id)


def with_new_signature(item: Item, signature: bytes, now_ms: int) -> Item:
    """Return the next version of an expulsion or a roll, with another operator key's signature."""
    body = item.body
    if not isinstance(body, Forgotten | Roll):
        raise TypeError("this is not a record that the operator signs")
    incarnation = body.number if isinstance(body, Forgotten) else 0
    version = Version(incarnation, max(now_ms, item.version.counter + 1), item.version.writer)
    return Item(item.kind, item.id, version, msgspec.structs.replace(body, signature=signature))


def former_keys_to_keep(
    node: Node, cluster: bytes, former: Sequence[bytes], operator: bytes
) -> tuple[bytes, ...]:
    """Return up to FORMER_MAX former operator keys to keep. Keys that signed stored records are preferred."""
    keys = [key for key in dict.fromkeys(reversed(former)) if key not in (b"", operator)]
    if len(keys) > FORMER_MAX:
        keys.sort(key=lambda key: not _is_operator_key_used(node, cluster, key))
    return tuple(reversed(keys[:FORMER_MAX]))


def former_keys_still_needed(
    node: Node, cluster: bytes, former: Sequence[bytes], operator: bytes, since: float
) -> tuple[bytes, ...]:
    """Return the former operator keys that this host cannot drop yet.

    All are kept until every member has sent a datagram after ``since`` and trusts the new key ``operator``.
    Until then, a member may hold an expulsion that this host missed and that only a former key verifies.
    """

    def agrees(member: Member) -> bool:
        facts = node.store.body(Kind.HOST, member.id)
        trusts = isinstance(facts, HostFacts) and facts.operator == operator
        return trusts and member.last_seen is not None and member.last_seen > since

    if not former or not node.gate.current:
        return tuple(former)
    others = node.others()
    if not all(map(agrees, others)) or (others and node.agreed_at <= since):
        return tuple(former)
    return tuple(key for key in former if _is_operator_key_used(node, cluster, key))


def _is_operator_key_used(node: Node, cluster: bytes, key: bytes) -> bool:
    """Return whether an operator key made the signature in a stored expulsion, roll or ring key record."""
    texts = [
        (getattr(item.body, "signature", b""), text) for item, text in operator_signed_records(node, cluster)
    ]
    record = node.gate.record
    if record is not None and isinstance(record.body, RingKeyFacts):
        text = expulsion_text_to_sign(cluster, record.body.expelled, record.version.incarnation)
        texts.append((record.body.signature, text))
    return any(verify_signature(key, signature, text) for signature, text in texts)
