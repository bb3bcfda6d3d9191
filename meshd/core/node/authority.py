"""Decides which hosts are members and which records are valid (docs/internals/keys.md).

Until the operator signs a roll, all hosts and records are accepted. Afterwards, a host must be on the roll or
admitted by a member, and a signed record must be on the roll or signed by a member. The result depends only
on the records in the store, so all hosts reach the same one, in whatever order the records arrived.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from meshd.core.state.store import Store
from meshd.core.wire import proofs, rolls
from meshd.core.wire.hostkeys import expulsion_text_to_sign, verify_signature
from meshd.core.wire.rolls import HostPublicKeys, RollIndex
from meshd.model import (
    SIGNED,
    Admission,
    Forgotten,
    HostId,
    Item,
    Kind,
    MemberFacts,
    Roll,
    Version,
    carries_authority,
)

NO_STAMP = bytes(proofs.STAMP_BYTES)
"""The stamp that matches no set of rolls. A stamp is the part of a signature that identifies the rolls that
the signer knew. A host uses NO_STAMP to sign a received record that may come from an expelled host, so that
the signature does not make the record valid.
"""

# The version counter of an ADMISSION record is this value minus the time of the admission in milliseconds. So
# the earliest admission has the highest version, and wins.
LATEST_MS = 2**62


class TrustCredentials(NamedTuple):
    """This host's credentials, and the operator keys whose expulsions it accepts."""

    secret: bytes  # this host's private host key
    cluster: bytes  # the cluster's id
    # Returns the operator's current public key, and the former public keys that are still trusted.
    operators: Callable[[], Iterable[bytes]]

    def signed(self, signature: bytes, text: bytes) -> bool:
        """Return whether an operator signed ``text``."""
        return any(verify_signature(operator, signature, text) for operator in self.operators())


class MembershipAuthority:
    """Tracks which hosts and records are valid. Call ``note`` for each record that enters the store."""

    def __init__(self, me: HostId, trust: TrustCredentials, store: Store) -> None:
        self._me = me
        self._trust = trust
        self._store = store
        self._signer = proofs.Signer(trust.secret)
        self._current_rolls: list[RollIndex] = []  # the rolls in force: those that no later roll replaces
        self._admitted: dict[HostId, HostPublicKeys] = {}  # hosts admitted since the latest roll
        self._signers = {self._signer.public}  # signing keys of the admitted hosts and of this host
        self.rolls: dict[bytes, Roll] = {}
        self.stamp = _hash_ids(())
        """Hash of the known rolls."""
        self.expelled: dict[HostId, Forgotten] = {}
        self.without = _hash_ids(())
        """Hash of the ids of the expelled hosts. A ring key's record holds the same hash, as the key's
        creator knew it (``RingKeyFacts.without``).
        """

    # --- records signed by the operator ---------------------------------------------------------------------
    def passes_operator_signature_check(self, item: Item) -> bool:
        """Return False if a record is a roll or an expulsion and lacks a valid operator signature."""
        body = item.body
        cluster = self._trust.cluster
        if isinstance(body, Roll):
            text = rolls.text_to_sign(cluster, body.expelled, item.id)
            return item.id == rolls.roll_id(body) and self._trust.signed(body.signature, text)
        if isinstance(body, Forgotten) and item.version.incarnation:
            text = expulsion_text_to_sign(cluster, item.id, body.number)
            return item.version.incarnation == body.number and self._trust.signed(body.signature, text)
        return True

    def is_expulsion(self, item: Item) -> bool:
        """Return whether a record expels a host.

        The record must be stored, or have passed ``passes_operator_signature_check``. That check is not
        repeated here, so replacing the operator's key does not undo an expulsion.
        """
        body = item.body
        if not isinstance(body, Forgotten) or not body.number:
            return False
        text = expulsion_text_to_sign(self._trust.cluster, item.id, body.number)
        return item.version.incarnation > 0 or self._trust.signed(body.signature, text)

    def is_own_expulsion_notice(self, body: Forgotten) -> bool:
        """Return whether ``body`` tells this host that it was expelled, with a valid operator signature."""
        return self._trust.signed(
            body.signature, rolls.text_to_sign(self._trust.cluster, self._me, body.roll)
        )

    @property
    def complete(self) -> bool:
        """Whether this host has both the FORGOTTEN record and the roll of every known expulsion."""
        named = {body.roll for body in self.expelled.values() if body.roll}
        expelled = {roll.expelled for roll in self.rolls.values()} - {self._me}
        return named <= self.rolls.keys() and expelled <= self.expelled.keys()

    def note(self, item: Item) -> None:
        """Update the known expulsions, rolls and admissions from a record that has entered the store."""
        body = item.body
        if isinstance(body, Forgotten) and item.id != self._me and self.is_expulsion(item):
            self.expelled[item.id] = body
            self.without = _hash_ids(self.expelled)
        elif isinstance(body, Roll):
            self.rolls[item.id] = body
        elif isinstance(body, Admission) and self._current_rolls and self._is_valid_admission(item):
            self._admitted[item.id] = HostPublicKeys(body.key, body.signer)
            self._signers.add(body.signer)

    def review(self) -> None:
        """Recompute the members from all rolls and admissions. Call this after passing a roll to ``note``."""
        listed = {roll_id: RollIndex(roll) for roll_id, roll in self.rolls.items()}
        replaced = {roll_id for each in listed.values() for roll_id in each.replaces}
        self._current_rolls = [each for roll_id, each in listed.items() if roll_id not in replaced]
        self.stamp = _hash_ids(self.rolls)
        self._admitted, self._signers = {}, {self._signer.public}
        # A newly admitted host may have admitted others, so repeat until a pass finds no new member.
        waiting = [
            item
            for item in self._store.all(Kind.ADMISSION)
            if self._current_rolls and self._postdates_expulsions(item)
        ]
        while found := [item for item in waiting if self._is_valid_admission(item)]:
            for item in found:
                self.note(item)
            waiting = [item for item in waiting if item.id not in self._admitted]

    # --- hosts ----------------------------------------------------------------------------------------------
    def is_member(self, host: HostId) -> bool:
        """Return whether a host is on all current rolls, was admitted after them, or is this host itself."""
        return host == self._me or self.is_admitted(host)

    def is_admitted(self, host: HostId) -> bool:
        """Return whether a host is listed on all current rolls, or was admitted after them."""
        return host in self._admitted or all(host in roll.hosts for roll in self._current_rolls)

    def has_key(self, host: HostId, key: bytes) -> bool:
        """Return whether a host is a member with this host key."""
        if host in self._admitted:
            return self._admitted[host].key == key
        return all(roll.has_key(host, key) for roll in self._current_rolls)

    def has_other_key(self, host: HostId, key: bytes) -> bool:
        """Return whether ``host`` is a member with a host key other than ``key``: a sign of an impostor."""
        recorded = host != self._me and self.is_member(host) and not self.has_key(host, b"")
        return recorded and not self.has_key(host, key)

    def knows(self, host: HostId, facts: MemberFacts) -> bool:
        """Return whether a host is a member, and the public keys in its ``facts`` are trusted."""
        return self.has_key(host, facts.key) and (not facts.signer or self._is_trusted_signer(facts.signer))

    def build_admission_record(
        self, host: HostId, keys: HostPublicKeys, by: HostId, at_ms: int, token: str = ""
    ) -> Item:
        """Build the record that admits a host to the cluster.

        The record has a higher version than any admission from before the latest roll. Among later
        admissions, a record with the host's signing key has a higher version than a record without.
        """
        version = Version(2 * len(self.rolls) + bool(keys.signer), LATEST_MS - at_ms, self._me)
        return self.countersign(Item(Kind.ADMISSION, host, version, Admission(*keys, by, at_ms, token)))

    def _is_trusted_signer(self, signer: bytes) -> bool:
        return signer in self._signers or all(roll.has_signer(signer) for roll in self._current_rolls)

    def _postdates_expulsions(self, admission: Item) -> bool:
        return admission.version.incarnation >= 2 * len(self.rolls)

    def _is_valid_admission(self, admission: Item) -> bool:
        author = proofs.verify_record_signature(admission)
        return author is not None and author.stamp == self.stamp and self._is_trusted_signer(author.signer)

    # --- records --------------------------------------------------------------------------------------------
    def sign(self, item: Item) -> Item:
        """Sign a record that this host wrote, unless it needs no signature or already has a valid one."""
        if not carries_authority(item) or proofs.verify_record_signature(item) is not None:
            return item
        return self._signer.sign(item)

    def countersign(self, item: Item, *, safe: bool = True) -> Item:
        """Sign a record that another host wrote. Pass ``safe=False`` if its sender may have been expelled."""
        if not carries_authority(item):
            return item
        return self._signer.sign(item, self.stamp if safe else NO_STAMP)

    def is_valid(self, item: Item) -> bool:
        """Return whether a record is valid under the current rolls."""
        if not self._current_rolls or not carries_authority(item) or self.is_expulsion(item):
            return True
        # An admission from before the latest roll has no effect, but is kept to show how the host joined.
        if isinstance(item.body, Admission):
            return not self._postdates_expulsions(item) or self._is_valid_admission(item)
        author = proofs.verify_record_signature(item)
        if author is None or author.stamp not in (b"", self.stamp):
            return self.is_operator_listed(item)
        return author.signer in self._signers or all(
            roll.has_signer(author.signer) or roll.has_record(item) for roll in self._current_rolls
        )

    def is_operator_listed(self, item: Item) -> bool:
        """Return whether all current rolls list this version of a record."""
        return all(roll.has_record(item) for roll in self._current_rolls)

    def signed_items(self) -> Iterator[Item]:
        """Yield the stored records that need a signature."""
        for kind in SIGNED:
            yield from self._store.all(kind)
        yield from filter(carries_authority, self._store.all(Kind.GRANT))

    def build_roll(self, expelled: HostId, staying: dict[HostId, HostPublicKeys], salt: bytes) -> Roll | None:
        """Build the roll for an expulsion, for the operator to sign. Return None if it is too large."""
        signers = {keys.signer for keys in staying.values()}

        def needs_listing(item: Item) -> bool:
            if item.kind == Kind.ADMISSION or self.is_expulsion(item):
                return False
            if item.kind == Kind.NETWORK and not item.dead and item.version.counter:
                # List an updated network, so that hosts can tell which of its updates came after the roll.
                return True
            author = proofs.verify_record_signature(item)
            return author is None or bool(author.stamp) or author.signer not in signers

        records = [item for item in self.signed_items() if needs_listing(item)]
        return rolls.build_roll(expelled, salt, self.rolls, staying, records)


def _hash_ids(ids: Iterable[bytes]) -> bytes:
    return hashlib.blake2b(b"".join(sorted(ids)), digest_size=proofs.STAMP_BYTES).digest()
