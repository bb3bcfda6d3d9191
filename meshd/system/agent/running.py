"""Keeps running containers connected while the store has no record of them, after a restore from a backup.

A host's floor voids its endpoint records up to a sequence number. A peer may supply the higher floor that
this host published after the backup, which voids records still in use. Likewise, a peer may supply the
tombstone of an earlier container that had an adopted endpoint's id.

The lookup tables and the reconciler never see such a removal. endpoints/voided.py writes the record again.
"""

from meshd.core.state.store import Change
from meshd.model import Endpoint, EndpointId, Item
from meshd.system.agent.tables import Tables


def change_for_lookup_tables(tables: Tables, held: dict[EndpointId, Item], change: Change) -> Change | None:
    """Return an endpoint's change as the lookup tables should see it, or None if they should not see it.

    ``held`` has the records that only the lookup tables still have. It is updated.
    """
    id_ = change.key.id
    if id_ in held:
        change = Change(change.key, change.item, held.pop(id_))
    before = change.before
    if change.body is not None or id_ not in tables.attachments or tables.me in tables.forgotten:
        return change
    if before is None or not isinstance(before.body, Endpoint):
        return change
    # An adopted endpoint's record has the lowest possible incarnation (endpoints/takeover.py).
    is_adopted = before.version.incarnation < before.body.created_ms
    if change.item is not None and not is_adopted:
        return change
    held[id_] = before
    return None
