"""Describes two edits of one record. No I/O."""

from collections.abc import Iterator

from meshd.model import Item, Kind, NetworkId

VALUE_MAX_CHARS = 80

Settings = dict[str, object]


def network_of(item: Item) -> NetworkId | None:
    """Return the network that a record is or belongs to, or None."""
    return item.id if item.kind == Kind.NETWORK else getattr(item.body, "network", None)


def describe_edit_differences(lost: Settings | None, winning: Settings | None) -> tuple[str, str]:
    """Describe two edits of one object by their differences."""
    if lost is None or winning is None:
        kept = "added or changed" if lost or winning else "added"
        return ("removed", kept) if lost is None else (kept, "removed")
    keys = [key for key in lost | winning if lost.get(key) != winning.get(key)]
    return "; ".join(_format_settings(lost, keys)), "; ".join(_format_settings(winning, keys))


def _format_settings(values: Settings, keys: list[str]) -> Iterator[str]:
    for key in keys:
        value = values.get(key)
        if isinstance(value, bool):
            value = "yes" if value else "no"
        text = " ".join(value) if isinstance(value, tuple) else str(value or "")
        yield f"{key}: {text[:VALUE_MAX_CHARS] or 'none'}{'...' * (len(text) > VALUE_MAX_CHARS)}"
