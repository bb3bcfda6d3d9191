"""Puts the records that operators edit into words, and compares their settings. No I/O."""

from collections.abc import Iterator

from meshd.features.policy.model import requests
from meshd.features.services.model import spec
from meshd.model import DnsRecord, Isolation, Item, Kind, Network, NetworkId, Rule, Service, text_ip

VALUE_MAX_CHARS = 80

Settings = dict[str, object]


def network_of(item: Item) -> NetworkId | None:
    """Return the network that a record is or belongs to, or None for a static name."""
    return item.id if item.kind == Kind.NETWORK else getattr(item.body, "network", None)


def subject(item: Item, network: str) -> str:
    """Name the object that a record stands for. ``network`` is the name of its network."""
    match body := item.body:
        case DnsRecord():
            return f"static name {body.name} ({text_ip(body.ip)})"
        case Service():
            return f"service {network}/{body.name}"
        case Rule():
            return f"the rule on network {network} ({requests.describe_entry(body)})"
        case Isolation():
            return f"the isolation on network {network} ({requests.describe_entry(body)})"
    return f"network {network}"


def settings(item: Item) -> Settings | None:
    """Return the settings that an edit can change, or None if the record removes its object."""
    match body := item.body:
        case _ if item.dead:
            return None
        case Network():
            labels = {f"label {key}": value for key, value in body.labels.items()}
            return None if body.removing else {"name": body.name, **labels}
        case Service():
            return spec.settings_of(body)._asdict()
        case Isolation():
            return {"reject": body.reject}
    return {}


def contrast(lost: Settings | None, winning: Settings | None) -> tuple[str, str]:
    """Describe two edits of one object by their differences."""
    if lost is None or winning is None:
        kept = "added or changed" if lost or winning else "added"
        return ("removed", kept) if lost is None else (kept, "removed")
    keys = [key for key in lost | winning if lost.get(key) != winning.get(key)]
    return "; ".join(_value_text(lost, keys)), "; ".join(_value_text(winning, keys))


def _value_text(values: Settings, keys: list[str]) -> Iterator[str]:
    for key in keys:
        value = values.get(key)
        if isinstance(value, bool):
            value = "yes" if value else "no"
        text = " ".join(value) if isinstance(value, tuple) else str(value or "")
        yield f"{key}: {text[:VALUE_MAX_CHARS] or 'none'}{'...' * (len(text) > VALUE_MAX_CHARS)}"
