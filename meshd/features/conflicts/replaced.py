"""Keeps the edits that have lost to concurrent ones, and reports them until the operator has dealt with them.

The host that acknowledged an edit reports its loss. An earlier version of meshd cannot, so every host that
had such a version's edit reports it instead.
"""

import itertools
from collections.abc import Mapping

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state import edits
from meshd.core.state.store import Change
from meshd.core.wire.codec import decode_item, encode_item
from meshd.features.addresses.changed import ChangedAddressWatch
from meshd.features.base import EditableRecordKind
from meshd.features.conflicts import describe
from meshd.features.conflicts.lostaddresses import LostServiceAddresses
from meshd.features.networks import twins
from meshd.features.policy.model import rulehistory
from meshd.features.services.model import labelspec
from meshd.model import Item, Key, Kind, Removed, Replaced, Service, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import RecordUpdate
from meshd.system.http.route import RequestContext, Route

log = structlog.get_logger()

REPLACED = AlarmKind("change-replaced", check="state")
HINT = "repeat the command if you still want its change; to accept the result"
LISTED_MAX = 10  # `status` counts further lost edits, and the log lists them all
# One command may write several records in turn, and end with the same settings as the edit that it replaced.
SETTLE_S = 1.0


class LostEditReporter:
    """The lost edits that this host reports. There is one per daemon."""

    def __init__(self, cluster: Cluster, kinds: Mapping[int, EditableRecordKind]) -> None:
        self._cluster = cluster
        self.kinds = kinds
        self._lost: dict[bytes, Item] = {}  # the lost edits, by their record's id
        self._reported: dict[bytes, None] = {}  # the ids of those that have been logged, oldest first
        self._subjects: set[str] = set()  # the subjects of the active alarms
        self._due = False  # whether a review is scheduled
        self._saving = trio.Lock()

    # --- noticing -------------------------------------------------------------------------------------------
    def load(self, change: Change) -> None:
        """Take up a lost edit that the daemon's previous run has saved."""
        if isinstance(change.body, Replaced) and not self._saving.locked():
            lost = decode_item(change.body.record)
            if lost.kind in self.kinds:  # after a rollback, it may be of a later version's kind
                self._lost[change.key.id] = lost

    def changed(self, update: RecordUpdate) -> None:
        """Check whether a record's new version has replaced an edit, or settles an earlier loss."""
        item = update.item
        before = update.before
        id_ = update.key.id
        if item is None:
            return
        if update.sender is None and item.version.writer == self._cluster.me:
            self._drop_obsolete_losses(item)
        elif before is not None:
            self.check(before)
        if isinstance(item.body, Removed) and item.version.writer != self._cluster.me:
            self._record_network_removal_losses(item)
        if id_ in self._lost:
            self._review_soon()

    def check(self, edit: Item) -> None:
        """Note ``edit`` as lost if the stored version of its record was written without knowledge of it."""
        winner = self._cluster.store.lookup(edit.key)
        if winner is None or edit.kind not in self.kinds:
            return
        if isinstance(winner.body, Removed):
            is_lost = edits.removal_missed_edit(winner, edit)
        else:
            is_lost = edits.overwrites_concurrent_edit(
                rulehistory.with_version_history(self._cluster, winner), edit
            )
        by_earlier_version = not edits.has_version_history(edit) and not edits.is_live_rule(edit)
        if is_lost and (edit.version.writer == self._cluster.me or by_earlier_version):
            self._record_lost_edit(edit)

    def _record_network_removal_losses(self, tombstone: Item) -> None:
        """Note this host's edits of a removed network's services and policy that the remover did not know."""
        store = self._cluster.store
        # A removed network takes its contents along, so only a merge can undo the removal of one of them.
        contents = store.all if twins.merge_target(self._cluster, tombstone.id) else store.live
        for item in itertools.chain(*map(contents, edits.CONTENTS)):
            is_mine = item.version.writer == self._cluster.me and describe.network_of(item) == tombstone.id
            if is_mine and edits.removal_missed_edit(tombstone, item):
                self._record_lost_edit(item)

    def _record_lost_edit(self, edit: Item) -> None:
        if isinstance(edit.body, Service) and not edit.dead and labelspec.is_managed_by_label(edit.body):
            return  # no command made this edit, and the label is applied again or reported as not applied
        # A network has no edits after its removal, which another host can only delay (networks/removal.py).
        if not isinstance(edit.body, Removed):
            self._lost[edit.id] = edits.without_metadata(edit)
            self._reported.pop(edit.id, None)
            self._review_soon()

    def _drop_obsolete_losses(self, edit: Item) -> None:
        """Forget the losses that a new edit on this host makes obsolete."""
        ids = [edit.id] if edit.id in self._lost else []
        if isinstance(edit.body, Removed):
            ids = [id_ for id_, lost in self._lost.items() if describe.network_of(lost) == edit.id]
        if ids:
            self._forget(ids)
            self._update_alarms()
            self._review_soon()

    def _forget(self, ids: list[bytes]) -> None:
        for id_ in ids:
            del self._lost[id_]
            self._reported.pop(id_, None)

    # --- reporting ------------------------------------------------------------------------------------------
    def _review_soon(self) -> None:
        async def review_later() -> None:
            try:
                await self._save()
                await trio.sleep(SETTLE_S)
            finally:
                self._due = False
            await self.review()

        if not self._due:
            self._due = True
            self._cluster.tasks.background(review_later)

    async def review(self) -> None:
        """Report the lost edits whose settings are not in effect. Raises Unavailable on a disk error."""
        if not (self._lost or self._subjects or [*self._cluster.store.all(Kind.REPLACED)]):
            return
        self._forget([id_ for id_, lost in self._lost.items() if self._describe_replacement(lost) is None])
        for id_, lost in self._lost.items():
            if id_ not in self._reported:
                self._reported[id_] = None
                log.warning("change replaced", what=self._describe_replacement(lost))
        self._update_alarms()
        await self._save()

    async def dismiss(self) -> int:
        """Stop reporting the lost edits, and return their number. Raises Unavailable on a disk error."""
        ids = [*self._reported]
        self._forget(ids)
        self._update_alarms()
        await self._save()
        return len(ids)

    def _update_alarms(self) -> None:
        """Raise an alarm for each of the first few lost edits, and clear the others."""
        alarms = dict[str, Alarm]()
        remedy = shell.meshctl("status", "--dismiss")
        for id_ in itertools.islice(self._reported, LISTED_MAX):
            if summary := self._describe_replacement(self._lost[id_]):
                alarms[text_id(id_)] = REPLACED(summary, HINT, remedy=remedy, subject=text_id(id_))
        if (more := len(self._reported) - LISTED_MAX) > 0:
            summary = f"further changes were replaced ({more}), which the daemon's log lists"
            alarms[""] = REPLACED(summary, HINT, remedy=remedy)
        for subject in self._subjects - alarms.keys():
            self._cluster.alarms.clear(REPLACED, subject)
        for alarm in alarms.values():
            self._cluster.alarms.report(alarm)
        self._subjects = {*alarms}

    def _describe_replacement(self, lost: Item) -> str | None:
        """Say what has replaced an edit. Return None if the edit's settings are in effect after all."""
        cluster = self._cluster
        kind = self.kinds[lost.kind]
        network_id = describe.network_of(lost)
        network = cluster.store.get(Kind.NETWORK, network_id) if network_id else None
        heir = twins.merge_target(cluster, network_id) if network_id else None
        if heir is not None:
            winner = cluster.store.get(lost.kind, kind.id_on(lost.body, heir))
        else:
            winner = network if network is not None and network.dead else cluster.store.lookup(lost.key)
        if winner is None or (wanted := self._settings_of_edit(lost)) == self._settings_of_edit(winner):
            return None
        is_rule = heir is None and edits.is_live_rule(winner)
        if is_rule and not edits.overwrites_concurrent_edit(
            rulehistory.with_version_history(cluster, winner), lost
        ):
            return None  # the rule's history has arrived late, and shows that it builds on the removal
        subject = kind.subject(lost.body, getattr(network and network.body, "name", "(unknown)"))
        mine, theirs = describe.describe_edit_differences(wanted, self._settings_of_edit(winner))
        if isinstance(winner.body, Removed) and winner.key != lost.key:
            theirs = "network removed"
        by = cluster.host_name(lost.version.writer)
        instead = cluster.host_name(winner.version.writer)
        replaced = f"was replaced by a concurrent one on {instead} ({theirs})"
        return f"{subject}: the change on {by} ({mine}) {replaced}"

    def _settings_of_edit(self, edit: Item) -> describe.Settings | None:
        return None if edit.dead else self.kinds[edit.kind].settings(edit.body)

    async def _save(self) -> None:
        """Write the lost edits to the journal, so that a restart does not hide them."""
        async with self._saving:
            saved = {item.id: item for item in self._cluster.store.all(Kind.REPLACED)}
            items = []
            for id_, lost in self._lost.items():
                body = Replaced(encode_item(lost))
                before = saved.get(id_)
                if before is None or before.body != body:
                    items.append(
                        Item(Kind.REPLACED, id_, edits.edit_version(before, self._cluster.me, 0), body)
                    )
            forget = [Key(Kind.REPLACED, id_) for id_ in saved.keys() - self._lost.keys()]
            if items or forget:
                await self._cluster.writer.commit(items, forget)


class DismissedShape(msgspec.Struct, frozen=True):
    """The number of replaced changes that are no longer reported."""

    dismissed: int


async def _dismiss_replaced_changes(
    notices: LostEditReporter,
    lost_addresses: LostServiceAddresses,
    changed_addresses: ChangedAddressWatch,
    call: RequestContext,
) -> DismissedShape:
    """Stop reporting changed addresses, and the changes that concurrent ones on other hosts replaced."""
    changed_addresses.dismiss()
    return DismissedShape(await notices.dismiss() + await lost_addresses.dismiss())


ROUTE = Route("DELETE", "/v1/replaced", _dismiss_replaced_changes, "replaced-dismiss")
