"""Enforces authority.py's decisions about which hosts are members and which records are valid.

It admits new hosts, keeps invalid records out of the store, withdraws them when a roll arrives, and shuts out
hosts that are not members.
"""

from collections import Counter
from collections.abc import Callable

import msgspec

from meshd.core.node.authority import MembershipAuthority
from meshd.core.node.dismissal import RemovalConfirmation
from meshd.core.node.events import AdmissionChanged, Changed, RecordWithdrawn
from meshd.core.node.gate import AdmissionGate
from meshd.core.node.peers import PeerTracker
from meshd.core.node.pending import PendingWork
from meshd.core.node.ringkeys import RingKeys
from meshd.core.node.sender import Sender
from meshd.core.node.sync_status import SyncStatus
from meshd.core.node.wallclock import WallClock
from meshd.core.state.networks.revert import revert_invalid_updates
from meshd.core.state.store import Store
from meshd.core.swim.core import Swim
from meshd.core.wire import proofs
from meshd.core.wire.opened import DecryptedPayload, HandshakeCompleted, HandshakeRequest
from meshd.core.wire.rolls import HostPublicKeys
from meshd.core.wire.seal import Sealer
from meshd.model import (
    ALWAYS_SIGNED,
    Admission,
    Forgotten,
    HostId,
    Item,
    Kind,
    MemberFacts,
    Rank,
    RingKeyFacts,
    Roll,
    Version,
    carries_authority,
)

NEWCOMERS_MAX = 1024


class MembershipGuard:
    """The part of a Node that decides which records may enter its store, and which must leave it.

    ``merge`` stores a record that this class has written. ``is_established`` returns whether this host has
    joined its cluster.
    """

    def __init__(
        self,
        *,
        store: Store,
        authority: MembershipAuthority,
        gate: AdmissionGate,
        ring: RingKeys,
        swim: Swim,
        sealer: Sealer,
        dismissal: RemovalConfirmation,
        sender: Sender,
        sync_status: SyncStatus,
        peers: PeerTracker,
        pending: PendingWork,
        clock: WallClock,
        counters: Counter[str],
        merge: Callable[[Item, HostId | None, float], None],
        is_established: Callable[[], bool],
    ) -> None:
        self._store = store
        self._authority = authority
        self._gate = gate
        self._ring = ring
        self._swim = swim
        self._sealer = sealer
        self._dismissal = dismissal
        self._sender = sender
        self._sync_status = sync_status
        self._peers = peers
        self._pending = pending
        self._clock = clock
        self._counters = counters
        self._merge = merge
        self._is_established = is_established
        self._me = swim.me
        # The session of each host that has used the current ring key but is not admitted yet.
        self._newcomers: dict[HostId, bytes] = {}

    def load(self, now: float) -> None:
        """Apply the expulsions and rolls that are on disk. Call before swim loads the member records."""
        for item in [*self._store.all(Kind.ROLL)]:
            if self._authority.passes_operator_signature_check(item):
                self._authority.note(item)
            else:  # the roll is not validly signed; earlier versions stored rolls without checking
                self._withdraw_record(item, now)
        for item in self._store.all(Kind.FORGOTTEN):
            self._authority.note(item)
            self._disconnect_expelled_host(item, now)
        self._revalidate_records_and_hosts(now, at_start=True)

    # --- admission ------------------------------------------------------------------------------------------
    def begin_admission(
        self, opened: HandshakeRequest | HandshakeCompleted | DecryptedPayload, now: float
    ) -> None:
        """Start admitting a new host, because its datagram proves that it has this host's newest ring key."""
        host = opened.host
        member = self._swim.members.get(host)
        if self._authority.rolls:
            new = member is None or not self._authority.knows(host, member.facts)
        else:
            # Before the first roll, a new host needs no admission. An admission is still recorded, so that
            # `meshctl expel` can show how the host joined. While this host is still joining it admits nobody,
            # because all hosts are new to it.
            new = member is None and isinstance(opened, HandshakeRequest) and self._is_established()
        if not new or host == self._me or not self._gate.current:
            return
        session = self._sealer.session_of(host) if isinstance(opened, DecryptedPayload) else opened.session
        self._newcomers[host] = session or b""
        if len(self._newcomers) > NEWCOMERS_MAX:
            del self._newcomers[next(iter(self._newcomers))]
        self.admit_if_ready(host, now)

    def admit_if_ready(self, host: HostId, now: float) -> None:
        """Admit a new host, if it has used the current ring key and its member record has arrived."""
        facts = self._store.body(Kind.MEMBER, host)
        if not isinstance(facts, MemberFacts) or self._newcomers.get(host) != facts.session:
            return
        del self._newcomers[host]
        if not self._gate.current or self._authority.has_other_key(host, facts.key):
            return
        by = self._me
        at_ms = self._clock.unix_ms(now)
        token = ""
        earlier = self._store.body(Kind.ADMISSION, host)
        if isinstance(earlier, Admission):
            if self._authority.knows(host, facts):
                return
            by = earlier.by
            at_ms = earlier.at_ms
            token = earlier.token
        admission = self._authority.build_admission_record(
            host, HostPublicKeys(facts.key, facts.signer), by, at_ms, token
        )
        self._merge(admission, None, now)

    def effective_member_record(self, item: Item) -> Item:
        """Return a MEMBER record as this host interprets it.

        A host that is expelled or not admitted counts as having left, whatever other hosts report.
        """
        if item.id not in self._authority.expelled and item.id not in self._store.excluded_hosts:
            return item
        return msgspec.structs.replace(item, version=item.version._replace(counter=Rank.LEFT))

    def _recheck_host_admission(self, host: HostId, now: float) -> None:
        """Start ignoring ``host`` if it is no longer admitted, or stop ignoring it once it is admitted."""
        record = self._store.get(Kind.MEMBER, host)
        admitted = self._authority.is_member(host)
        if record is None or admitted == (host not in self._store.excluded_hosts):
            return
        if admitted:
            self._store.excluded_hosts.discard(host)
            self._peers.update_peer(self.effective_member_record(record), now)
            self._swim.readmit(self.effective_member_record(record), now)
            self._peers.update_path_to_member(host, now)
        else:
            self._pending.emit(*(Changed(change, None) for change in self._store.drop_host_endpoints(host)))
            self._mark_left(host, now)
        self._pending.emit(AdmissionChanged(host))

    def _mark_left(self, host: HostId, now: float) -> None:
        if (member := self._swim.members.get(host)) is not None:
            left = member.item(Rank.LEFT)
            self._swim.observe(left, now)
            self._peers.update_peer(left, now)
            self._peers.update_path_to_member(host, now)

    def _disconnect_expelled_host(self, item: Item, now: float) -> None:
        """Stop all communication with a host that the operator expelled."""
        body = self._authority.expelled.get(item.id)
        if body is None or item.id in self._sealer.expelled:
            return
        # Notify the expelled host, so that its daemon stops unless it has been tampered with.
        self._sender.send_record_at_once(item.id, self._expulsion_notice(item, body), now)
        self._sealer.expel(item.id)
        self._ring.cancel_requests()
        self._mark_left(item.id, now)

    def _expulsion_notice(self, item: Item, body: Forgotten) -> Item:
        """Return the record that tells an expelled host of its expulsion.

        The record carries the operator's signature of the roll, not the signature of the expulsion. With the
        expulsion's signature, the expelled host could create a ring key that replaces the cluster's new ring
        key.
        """
        if not body.roll:
            return item
        roll = self._authority.rolls.get(body.roll)
        notice = msgspec.structs.replace(body, signature=b"" if roll is None else roll.signature, proof=b"")
        return Item(item.kind, item.id, item.version._replace(incarnation=0), notice)

    # --- records --------------------------------------------------------------------------------------------
    @staticmethod
    def must_validate(item: Item) -> bool:
        """Return whether a record must pass ``validate`` and, once stored, ``apply_stored_record``."""
        return item.kind in (Kind.MEMBER, Kind.ROLL) or carries_authority(item)

    def validate(self, item: Item, source: HostId | None, now: float) -> Item | None:
        """Validate a newer record. Return it for storing, signed if necessary, or None to reject it."""
        body = item.body
        authority = self._authority
        if isinstance(body, MemberFacts):
            if authority.has_other_key(item.id, body.key):
                return self._count_refused_record("host key")
            return item
        if isinstance(body, RingKeyFacts) and not self._ring.is_version_signed(
            item.version, body.expelled, body.signature
        ):
            # If a forged, very high version were accepted, no later ring key could replace that key.
            return self._count_refused_record("ring key")
        if not authority.passes_operator_signature_check(item):
            return self._count_refused_record("expulsion")
        if carries_authority(item) and source is not None and proofs.verify_record_signature(item) is None:
            if item.kind in ALWAYS_SIGNED:
                return self._count_refused_record("record")
            item = authority.countersign(item, safe=self._gate.current)
        if not authority.is_valid(item):
            return self._count_refused_record("record")
        if isinstance(body, Forgotten) and item.id == self._me and self._store.lookup(item.key) is None:
            if authority.is_own_expulsion_notice(body) or authority.is_expulsion(item):
                return item
            self._dismissal.hold_removal_record(item, now)
            return None
        return item

    def _count_refused_record(self, what: str) -> Item | None:
        self._counters[f"refused {what}"] += 1
        return None

    def apply_stored_record(self, item: Item, now: float) -> None:
        """Apply a newly stored roll, expulsion, admission or member record to the set of admitted hosts."""
        known = len(self._authority.rolls)
        self._authority.note(item)
        match item.body:
            case Roll() if len(self._authority.rolls) > known:
                self._revalidate_records_and_hosts(now)
            case Forgotten() if item.id in self._authority.expelled:
                self._disconnect_expelled_host(item, now)
            case Admission() | MemberFacts():
                self._recheck_host_admission(item.id, now)

    def _revalidate_records_and_hosts(self, now: float, *, at_start: bool = False) -> None:
        """Withdraw the records and ignore the hosts that the current rolls do not allow.

        With ``at_start``, unsigned records are kept. An earlier version of meshd, which does not sign, may
        have run on this host and accepted them from members.
        """
        authority = self._authority
        authority.review()
        if not authority.rolls:
            return
        self._newcomers.clear()
        self._ring.cancel_requests()
        self._dismissal.cancel()
        for item in [*authority.signed_items()]:
            if not authority.is_valid(item):
                # An unsigned admission does no harm, because it admits nobody.
                needs_proof = item.kind in ALWAYS_SIGNED and item.kind != Kind.ADMISSION
                if not at_start or needs_proof or proofs.verify_record_signature(item) is not None:
                    self._withdraw_record(item, now)
            elif item.kind == Kind.NETWORK and not at_start:
                self._undo_expelled_host_edits(item, now)
        for item in [*self._store.all(Kind.MEMBER)]:
            self._recheck_host_admission(item.id, now)

    def _withdraw_record(self, item: Item, now: float) -> None:
        change = self._store.withdraw(item, self._authority.is_valid)
        self._pending.emit(Changed(change, None), RecordWithdrawn(item))
        # The withdrawn record may have replaced a valid one that only peers still have. So delete no kernel
        # objects until this host has synced with them.
        if item.kind != Kind.ADMISSION:
            self._sync_status.reset(now)
        left = self._store.get(Kind.MEMBER, item.id) if item.kind == Kind.FORGOTTEN else None
        if change.item is None and left is not None and left.version.counter == Rank.LEFT:
            # The invalid FORGOTTEN record had made the host count as "left". Mark the host as failed instead,
            # which it can refute if it is running.
            failed = Version(left.version.incarnation + 1, Rank.FAILED, left.version.writer)
            self._merge(msgspec.structs.replace(left, version=failed), None, now)

    def _undo_expelled_host_edits(self, item: Item, now: float) -> None:
        """Undo an expelled host's changes to a network, if a member's later update has carried them over."""
        versions = [*self._store.history(item.key), item]
        known = [at for at, each in enumerate(versions) if self._authority.is_operator_listed(each)]
        since = versions[known[-1] :] if known else versions
        if (corrected := revert_invalid_updates(since, self._authority.is_valid, self._me)) is not None:
            self._merge(self._authority.sign(corrected), None, now)
            self._store.forget_history(item.key)
