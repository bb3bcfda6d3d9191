"""Reverts some updates of a network's record while keeping the later ones.

An update writes the whole record. So an expelled host's change survives in any update that a member made on
top of it before hearing of the expulsion.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import msgspec

from meshd.model import HostId, Item, Network


def revert_invalid_updates(
    versions: Sequence[Item], counts: Callable[[Item], bool], writer: HostId
) -> Item | None:
    """Return a network's record with its invalid updates undone. ``counts`` tells whether a version is valid.

    ``versions`` runs from the oldest to the current one. Returns None if there is nothing to undo.
    """
    present = versions[-1]
    if not isinstance(present.body, Network) or present.body.removing:
        return None
    fields = msgspec.structs.asdict(present.body)
    for before, after in reversed([*pairwise(versions[:-1])]):
        if isinstance(before.body, Network) and isinstance(after.body, Network) and not counts(after):
            fields = _undo_update(
                fields, msgspec.structs.asdict(before.body), msgspec.structs.asdict(after.body)
            )
    body = Network(**fields)
    if body == present.body:
        return None
    version = present.version._replace(counter=present.version.counter + 1, writer=writer)
    return msgspec.structs.replace(present, version=version, body=body)


def _undo_update(present: dict[str, Any], before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    """Undo the update from ``before`` to ``after`` in ``present``, except in fields that changed later."""
    result = {}
    for key in {**present, **before}:
        value = present.get(key)
        if isinstance(value, dict):
            value = _undo_update(value, before[key], after[key])
        elif value == after.get(key):
            value = before.get(key)
        if value is not None:
            result[key] = value
    return result
