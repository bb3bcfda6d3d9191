"""Decides which hosts are members and which records are valid (docs/keys.md).

Before the first roll, all are. After it, a host or record counts only if it traces back to the roll. The
verdict depends only on the records in the store, so all hosts reach the same one, in whatever order the
records arrived.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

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
from meshd.state.store import Store
from meshd.wire import proofs, rolls
from meshd.wire.hostkeys import expulsion, signed
from meshd.wire.rolls import Keys, Listed

NO_STAMP = bytes(proofs.STAMP_BYTES)
"""Stamps a record that an expelled host may have sent. It matches no set of rolls."""

LATEST_MS = 2**62  # admissions count down from it, so that the earliest one wins


class Trust(NamedTuple):
    """This host's credentials, and the operator keys whose expulsions it accepts."""

    secret: bytes  # its private host key
    cluster: bytes  # the cluster's id
    operators: Callable[[], Iterable[bytes]]  # the operator's public key, and former ones that still count

    def signed(self, signature: bytes, text: bytes) -> bool:
        """Return whether an operator signed ``text``."""
        return any(signed(operator, signature, text) for operator in self.operators())


class Authority:
    """One host's verdicts. Call ``note`` for each item that enters the store."""

    def __init__(self, me: HostId, trust: Trust, store: Store) -> None:
        self._me = me
        self._trust = trust
        self._store = store
        self._signer = proofs.Signer(trust.secret)
        self._heads: list[Listed] = []  # the rolls that no other one replaces
        self._admitted: dict[HostId, Keys] = {}  # since the latest roll
        self._signers = {self._signer.public}  # of those hosts, and this one's
        self.rolls: dict[bytes, Roll] = {}
        self.stamp = _hash(())
        """Hash of the known rolls."""
        self.expelled: dict[HostId, Forgotten] = {}
        self.without = _hash(())
        """Hash of the expelled hosts, as in RingKeyFacts."""

    # --- records signed by the operator ---------------------------------------------------------------------
    def genuine(self, item: Item) -> bool:
        """Return whether a record that only the operator may cause has the operator's signature."""
        body, cluster = item.body, self._trust.cluster
        if isinstance(body, Roll):
            text = rolls.text(cluster, body.expelled, item.id)
            return item.id == rolls.roll_id(body) and self._trust.signed(body.signature, text)
        if isinstance(body, Forgotten) and item.version.incarnation:
            text = expulsion(cluster, item.id, body.number)
            return item.version.incarnation == body.number and self._trust.signed(body.signature, text)
        return True

    def is_expulsion(self, item: Item) -> bool:
        """Return whether a record that is ``genuine``, or in the store, expels a host.

        It is not verified again, so changing the operator's key does not undo an expulsion.
        """
        body = item.body
        if not isinstance(body, Forgotten) or not body.number:
            return False
        text = expulsion(self._trust.cluster, item.id, body.number)
        return item.version.incarnation > 0 or self._trust.signed(body.signature, text)

    @property
    def complete(self) -> bool:
        """Whether this host has the roll of every expulsion that it knows, and the other way round."""
        named = {body.roll for body in self.expelled.values() if body.roll}
        expelled = {roll.expelled for roll in self.rolls.values()} - {self._me}
        return named <= self.rolls.keys() and expelled <= self.expelled.keys()

    def note(self, item: Item) -> None:
        """Update the verdicts for a record that has entered the store."""
        body = item.body
        if isinstance(body, Forgotten) and item.id != self._me and self.is_expulsion(item):
            self.expelled[item.id] = body
            self.without = _hash(self.expelled)
        elif isinstance(body, Roll):
            self.rolls[item.id] = body
        elif isinstance(body, Admission) and self._heads and self._admits(item):
            self._admit(item.id, body)

    def review(self) -> None:
        """Recompute the members from all rolls and admissions. Call after a roll was noted."""
        listed = {roll_id: Listed(roll) for roll_id, roll in self.rolls.items()}
        replaced = {roll_id for each in listed.values() for roll_id in each.replaces}
        self._heads = [each for roll_id, each in listed.items() if roll_id not in replaced]
        self.stamp = _hash(self.rolls)
        self._admitted, self._signers = {}, {self._signer.public}
        # An admitted host admits others, so repeat until no more are found.
        waiting = [item for item in self._store.all(Kind.ADMISSION) if self._heads and self._recent(item)]
        while found := [item for item in waiting if self._admits(item)]:
            for item in found:
                self.note(item)
            waiting = [item for item in waiting if item.id not in self._admitted]

    # --- hosts ----------------------------------------------------------------------------------------------
    def member(self, host: HostId) -> bool:
        """Return whether a host is ``on_record``, or is this one, which never shuts itself out."""
        return host == self._me or self.on_record(host)

    def on_record(self, host: HostId) -> bool:
        """Return whether a host is on every roll in force, or was admitted since."""
        return host in self._admitted or all(host in roll.hosts for roll in self._heads)

    def has_key(self, host: HostId, key: bytes) -> bool:
        """Return whether a host is a member with this host key."""
        if host in self._admitted:
            return self._admitted[host].key == key
        return all(roll.has_key(host, key) for roll in self._heads)

    def has_other_key(self, host: HostId, key: bytes) -> bool:
        """Return whether a host is a member with another host key, so that ``key`` is an impostor's."""
        recorded = host != self._me and self.member(host) and not self.has_key(host, b"")
        return recorded and not self.has_key(host, key)

    def knows(self, host: HostId, facts: MemberFacts) -> bool:
        """Return whether a host is a member with both of these keys."""
        return self.has_key(host, facts.key) and (not facts.signer or self._counts(facts.signer))

    def admission(self, host: HostId, keys: Keys, by: HostId, at_ms: int, token: str = "") -> Item:
        """Build the record that admits a host.

        It supersedes an admission from before the latest roll, or one without a signer.
        """
        version = Version(2 * len(self.rolls) + bool(keys.signer), LATEST_MS - at_ms, self._me)
        return self.vouch(Item(Kind.ADMISSION, host, version, Admission(*keys, by, at_ms, token)))

    def _counts(self, signer: bytes) -> bool:
        return signer in self._signers or all(roll.has_signer(signer) for roll in self._heads)

    def _recent(self, admission: Item) -> bool:
        return admission.version.incarnation >= 2 * len(self.rolls)

    def _admits(self, admission: Item) -> bool:
        author = proofs.author(admission)
        return author is not None and author.stamp == self.stamp and self._counts(author.signer)

    def _admit(self, host: HostId, admission: Admission) -> None:
        self._admitted[host] = Keys(admission.key, admission.signer)
        self._signers.add(admission.signer)

    # --- records --------------------------------------------------------------------------------------------
    def sign(self, item: Item) -> Item:
        """Sign this host's own decision, unless the record carries no authority or has a valid proof."""
        if not carries_authority(item) or proofs.author(item) is not None:
            return item
        return self._signer.sign(item)

    def vouch(self, item: Item, *, safe: bool = True) -> Item:
        """Sign a record on another host's word. ``safe`` means that the other cannot be an expelled host."""
        if not carries_authority(item):
            return item
        return self._signer.sign(item, self.stamp if safe else NO_STAMP)

    def stands(self, item: Item) -> bool:
        """Return whether a record counts."""
        if not self._heads or not carries_authority(item) or self.is_expulsion(item):
            return True
        if isinstance(item.body, Admission):  # an older admission admits no host, but shows how it joined
            return not self._recent(item) or self._admits(item)
        author = proofs.author(item)
        if author is None or author.stamp not in (b"", self.stamp):
            return self.listed(item)
        return author.signer in self._signers or all(
            roll.has_signer(author.signer) or roll.has_record(item) for roll in self._heads
        )

    def listed(self, item: Item) -> bool:
        """Return whether every roll in force lists this version of a record."""
        return all(roll.has_record(item) for roll in self._heads)

    def signed_items(self) -> Iterator[Item]:
        """Yield the records in the store that carry authority."""
        for kind in SIGNED:
            yield from self._store.all(kind)
        yield from filter(carries_authority, self._store.all(Kind.GRANT))

    def draw_up(self, expelled: HostId, staying: dict[HostId, Keys], salt: bytes) -> Roll | None:
        """Build the roll for an expulsion, for the operator to sign. Return None if it is too large."""
        signers = {keys.signer for keys in staying.values()}

        def needs_listing(item: Item) -> bool:
            if item.kind == Kind.ADMISSION or self.is_expulsion(item):
                return False
            if item.kind == Kind.NETWORK and not item.dead and item.version.counter:
                return True  # shows the other hosts which of its updates came later
            author = proofs.author(item)
            return author is None or bool(author.stamp) or author.signer not in signers

        records = [item for item in self.signed_items() if needs_listing(item)]
        return rolls.make(expelled, salt, self.rolls, staying, records)


def _hash(ids: Iterable[bytes]) -> bytes:
    return hashlib.blake2b(b"".join(sorted(ids)), digest_size=proofs.STAMP_BYTES).digest()
