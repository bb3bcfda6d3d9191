"""Decides who gets the ring key, and whom this host admits (docs/internals/keys.md)."""

import hashlib
from typing import NamedTuple

import msgspec

from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.ringkeys import FOUNDING, RingKeys, key_fingerprint
from meshd.core.state.store import Store
from meshd.core.wire.errors import WireError
from meshd.core.wire.header import PREFIX
from meshd.core.wire.key_exchange import KeyRequest, KeyRequestStatus, open_request, requester_of
from meshd.core.wire.keys import RingKey
from meshd.core.wire.rolls import HostPublicKeys
from meshd.model import ID_BYTES, Admission, HostId, Invitation, Item, Kind, RingKeyFacts, Version, text_id

ADMITTED_MAX = 1024  # a token's record lists at most this many admitted hosts, the most recent ones
TOKEN_ID_DIGITS = 8


class RingKeyOutdated(Exception):
    """This host's ring key may be outdated, so this host cannot answer requests for the ring key yet."""


class JoinApplicant(NamedTuple):
    """A host that presents a join token to ask for the ring key."""

    host: HostId
    question: KeyRequest
    # The join token's INVITATION record; if the token is the ring key itself, a stand-in that is not stored.
    token: Item


class AdmissionGate:
    """Decides on requests for the ring key, and manages join tokens."""

    def __init__(self, me: HostId, store: Store, keys: RingKeys, authority: MembershipAuthority) -> None:
        self._me = me
        self._store = store
        self._keys = keys
        self._authority = authority

    def refusal(
        self, host: HostId, key: bytes, token: Invitation | None = None, now_ms: int = 0
    ) -> KeyRequestStatus | None:
        """Return why ``host``, whose public key is ``key``, is refused the ring key, or None if it gets it.

        No answer carries a ring key without passing this check. Raises RingKeyOutdated if this host's ring
        key may be outdated.
        """
        authority = self._authority
        if host in authority.expelled:
            return KeyRequestStatus.EXPELLED
        if token is None and not authority.has_key(host, key):
            return KeyRequestStatus.NOT_ADMITTED
        if token is not None and (ended := self.why_token_invalid(token, now_ms, host)) is not None:
            return ended
        if token is not None and (
            authority.has_other_key(host, key) or self._keys.public(host) not in (b"", key)
        ):
            return KeyRequestStatus.NOT_ADMITTED
        if not self.current:
            raise RingKeyOutdated
        return None if self._store.get(Kind.FORGOTTEN, host) is None else KeyRequestStatus.FORGOTTEN

    # --- this host's key ------------------------------------------------------------------------------------
    @property
    def record(self) -> Item | None:
        """The record that identifies the cluster's ring key; None until the first rotation."""
        return self._store.get(Kind.RING_KEY, bytes(ID_BYTES))

    @property
    def key_covers_expulsions(self) -> bool:
        """Whether the ring key's creator knew of exactly the same expulsions and rolls as this host."""
        authority = self._authority
        record = self.record
        if record is None or not isinstance(record.body, RingKeyFacts):
            return not authority.expelled and not authority.rolls
        return record.body.without == authority.without and record.body.rolls in (b"", authority.stamp)

    @property
    def current(self) -> bool:
        """Whether this host has the newest ring key, and no known expelled host can have that key."""
        record = self.record
        version = FOUNDING if record is None else record.version
        if version != self._keys.version or not self.key_covers_expulsions:
            return False
        recorded = record is None or getattr(record.body, "check", b"") == key_fingerprint(self._keys.key)
        return recorded and self._authority.complete

    def expulsion_records(self, had: Version) -> list[Item]:
        """Return the expulsion records to send along with the ring key to another host.

        ``had`` is the version of that host's previous ring key. That host needs the records before it can
        pass the new key on.
        """
        since = max(had.incarnation, self._keys.version.incarnation - 1)
        records: list[Item | None] = []
        for expelled, body in self._authority.expelled.items():
            if body.number > since:
                records += self._store.get(Kind.ROLL, body.roll), self._store.get(Kind.FORGOTTEN, expelled)
        if self._authority.expelled:
            records.append(self.record)
        return [*filter(None, records)]

    # --- tokens ---------------------------------------------------------------------------------------------
    def token(self, key: RingKey, *, once: bool, expires_ms: int, now_ms: int) -> Item:
        """Build the record of a join token whose secret is ``key``. A ring key rotation voids the token."""
        body = Invitation(key.id, key.secret, once, expires_ms, (), key_fingerprint(self._keys.key), now_ms)
        return Item(Kind.INVITATION, token_record_key(key), Version(0, now_ms, self._me), body)

    def shared_token_record(self, key: RingKey) -> Item:
        """Build a stand-in record for the shared join token, whose secret is the ring key ``key`` itself."""
        body = Invitation(key.id, key.secret, ring=key_fingerprint(key))
        return Item(Kind.INVITATION, token_record_key(key), FOUNDING, body)

    def why_token_invalid(
        self, token: Invitation, now_ms: int, host: HostId = b""
    ) -> KeyRequestStatus | None:
        """Return why a token is no longer valid, or None.

        A ``host`` that the token has already admitted may ask again after the token has expired or is used
        up, since an answer can be lost.
        """
        if token.revoked:
            return KeyRequestStatus.REVOKED
        if token.ring != key_fingerprint(self._keys.key):
            return KeyRequestStatus.OUTDATED
        if host in token.admitted:
            return None
        if token.expires_ms and now_ms >= token.expires_ms:
            return KeyRequestStatus.EXPIRED
        return (
            KeyRequestStatus.USED_UP
            if token.once and (token.admitted or self._token_used_by_other(token, host))
            else None
        )

    def _token_used_by_other(self, token: Invitation, host: HostId) -> bool:
        """Return whether a token has admitted another host than ``host``, according to the admissions.

        The token's own record does not show that if it was restored from a backup.
        """
        name = text_id(token_record_key(RingKey(token.key_id, token.secret)))[:TOKEN_ID_DIGITS]
        admissions = (item for item in self._store.all(Kind.ADMISSION) if item.id != host)
        return any(isinstance(item.body, Admission) and item.body.token == name for item in admissions)

    def bind_legacy_tokens(self) -> list[Item]:
        """Bind the join tokens of earlier meshd versions to the current ring key, and return the new records.

        A token that is older than that key becomes invalid.
        """
        bound = []
        for item in self._store.live(Kind.INVITATION):
            if isinstance(item.body, Invitation) and not item.body.ring:
                valid = item.version.counter >= self._keys.version.counter
                bound.append(
                    next_token_record(item, 0, ring=key_fingerprint(self._keys.key) if valid else b"ended")
                )
        return bound

    def identify_applicant(self, datagram: bytes, now: float) -> JoinApplicant | None:
        """Return the sender of a join request and the token that it used, or None if no known token fits."""
        key_id = PREFIX.unpack_from(datagram)[2]
        shared = map(self.shared_token_record, self._keys.ring(now).keys)
        for token in (*self._store.live(Kind.INVITATION), *shared):
            if isinstance(token.body, Invitation) and token.body.key_id == key_id:
                try:
                    return JoinApplicant(
                        requester_of(datagram), open_request(token.body.secret, datagram), token
                    )
                except WireError:
                    continue
        return None

    def applicant_refusal(self, applicant: JoinApplicant, now_ms: int) -> KeyRequestStatus | None:
        """Return why an applicant is refused the ring key, or None if it gets the key.

        Uses the token's latest record, as the token may have been used or revoked since the request arrived.
        Raises RingKeyOutdated if this host's own ring key may be outdated.
        """
        token = self._store.lookup(applicant.token.key) or applicant.token
        return self.refusal(applicant.host, applicant.question.public, token_record_body(token), now_ms)

    def admission_records(self, applicant: JoinApplicant, now_ms: int) -> list[Item]:
        """Return the records to write to disk before answering a host that joins with a token.

        The records note the token's use and admit the host. Storing them first ensures that a single-use
        token never admits two hosts. Raises RingKeyOutdated if this host's ring key may be outdated.
        """
        if self.applicant_refusal(applicant, now_ms) is not None:
            return []
        host = applicant.host
        key = applicant.question.public
        records = []
        token = self._store.lookup(applicant.token.key)
        if token is not None and host not in (admitted := token_record_body(token).admitted):
            records.append(next_token_record(token, now_ms, admitted=(*admitted, host)[-ADMITTED_MAX:]))
        if self._store.get(Kind.ADMISSION, host) is None or not self._authority.has_key(host, key):
            name = "" if token is None else token_display_id(token)
            records.append(
                self._authority.build_admission_record(host, HostPublicKeys(key, b""), self._me, now_ms, name)
            )
        return records


def token_record_key(key: RingKey) -> bytes:
    """Return the id under which a token's record is stored."""
    return hashlib.sha256(key.secret).digest()[:ID_BYTES]


def token_display_id(token: Item) -> str:
    """Return the id by which operators know a token. It reveals nothing of the token's key."""
    return text_id(token.id)[:TOKEN_ID_DIGITS]


def token_record_body(token: Item) -> Invitation:
    """Return the body of a token's record."""
    if not isinstance(token.body, Invitation):
        raise TypeError("not a token")
    return token.body


def next_token_record(token: Item, now_ms: int, **changes: object) -> Item:
    """Return the next version of a token's record."""
    version = token.version._replace(counter=max(now_ms, token.version.counter + 1))
    body = msgspec.structs.replace(token_record_body(token), **changes)
    return msgspec.structs.replace(token, version=version, body=body)
