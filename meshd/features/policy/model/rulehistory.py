"""Records which versions a live rule builds on, so that a concurrent removal is known to have lost. No I/O.

Other edits list those versions in their own record (state/edits.py). A live rule cannot, because earlier
versions of meshd ignore a rule with a field that they do not know. So its list is a record of its own,
with the rule's id and version. A rule that replaced nothing needs none.
"""

from meshd.core.state import capabilities, edits
from meshd.model import Item, Kind, RuleHistory
from meshd.system.agent.tables import Tables


def history_and_edit_records(edit: Item) -> list[Item]:
    """Return the records to write for an edit: a live rule's history first, and then the edit itself."""
    if not edits.is_live_rule(edit):
        return [edit]
    if (seen := edits.ancestor_versions(edit)) == [edit.version]:
        return [edits.without_metadata(edit)]
    history = RuleHistory(tuple((*version,) for version in seen))
    return [Item(Kind.RULE_HISTORY, edit.id, edit.version, history), edits.without_metadata(edit)]


def with_version_history(tables: Tables, edit: Item) -> Item:
    """Return a stored edit with the list of the versions that it builds on, if that is known."""
    if not edits.is_live_rule(edit):
        return edit
    history = tables.store.get(Kind.RULE_HISTORY, edit.id)
    if history is not None and history.version == edit.version:
        return edits.with_ancestor_versions(edit, edits.ancestor_versions(history))
    writer = tables.members.get(edit.version.writer)
    if writer is not None and not capabilities.is_unsafe_peer(writer):
        return edits.with_ancestor_versions(edit, [edit.version])
    return edit
