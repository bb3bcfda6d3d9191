"""Derives the label meshd.service for a Compose service with replicas on several hosts. No I/O."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from meshctl.listing import Record

LABEL = "meshd.service"
PORTS = re.compile(r"(\d+)(?:-(\d+))?(?::[\d-]+)?(?:/(\w+))?")  # PORT[-LAST][:BACKEND_PORT][/PROTOCOL]


class BalancingChanges(NamedTuple):
    """The changes that make a Compose service a load-balanced one."""

    label: str
    ports: list[Record]  # the entries of ``ports`` that Docker still publishes


def derive_balancing_changes(
    config: Record, image: Record, given: str, *, publish: bool, former: Sequence[str] = ()
) -> BalancingChanges | None:
    """Complete the words that the placement has ``given``. Return None if no port is known.

    ``config`` is the Compose service, and ``image`` its image's configuration. With ``publish``, the meshd
    service takes over the published ports, so that they stay open while a replica is replaced.
    The ``former`` ports are kept, after the declared ones.
    """
    words = [*filter(_parse_port_range, given.split())]
    kept = []
    entries = config.get("ports", ())
    declared = [f"{each['target']}/{each.get('protocol', 'tcp')}" for each in entries]
    exposed = sorted(image.get("ExposedPorts") or (), key=lambda text: (len(text), text))
    for text in (*declared, *map(str, config.get("expose", ())), *exposed, *former):
        if not any(_parse_port_range(text) & _parse_port_range(word) for word in words):
            words.append(text if "/" in text else f"{text}/tcp")
    ports = [port for word in words for port in _parse_port_range(word)]
    words += (word for word in given.split() if not _parse_port_range(word))
    for entry, target in zip(entries, declared, strict=True):
        port = str(entry.get("published", ""))
        address = entry.get("host_ip", "")
        if publish and port.isdigit() and int(port) and entry.get("mode") != "host":
            prefix = f"[{address}]:" if ":" in address else f"{address}:" if address else ""
            words.append(f"publish={prefix}{port}:{target}")
        else:
            kept.append(entry)
    is_checked = any(word.startswith("check=") for word in words) or _has_health_check(config, image)
    if not is_checked and any(protocol == "tcp" for _, protocol in ports):
        words.append("check=tcp")
    return BalancingChanges(" ".join(words), kept) if words else None


def _parse_port_range(word: str) -> set[tuple[int, str]]:
    if not (found := PORTS.fullmatch(word)):
        return set()
    first = int(found[1])
    last = min(int(found[2] or found[1]), 65535)
    return {(port, found[3] or "tcp") for port in range(first, last + 1)}


def _has_health_check(config: Record, image: Record) -> bool:
    own = config.get("healthcheck", {})
    test = own.get("test") or (image.get("Healthcheck") or {}).get("Test")
    return bool(test) and test != ["NONE"] and not own.get("disable")
