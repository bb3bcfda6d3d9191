"""Keeps the answers for domain rules across a restart of the daemon, in one file per endpoint.

The files are in the run directory, which a reboot clears along with the containers.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec
import structlog

from meshd.features.policy.domains.lookups import GRACE_S, LAPSED, TTL_MAX_S, EndpointDnsAnswers
from meshd.model import EndpointId, PackedIp
from meshd.system.storage import files

log = structlog.get_logger("meshd.policy")

FOLDER = "lookups"

Clocks = Callable[[], tuple[float, float]]  # returns the monotonic time and the Unix time
_Saved = list[tuple[PackedIp, str, float]]  # address, name, and the Unix time at which the answer lapses


def save(folder: Path, id_: EndpointId, lookups: EndpointDnsAnswers | None, clocks: Clocks) -> None:
    """Replace or delete an endpoint's file. Raises OSError."""
    path = folder / id_.hex()
    if lookups is None or not lookups.expiry:
        path.unlink(missing_ok=True)
        return
    now, wall = clocks()
    saved = [(ip, name, until and until - now + wall) for (ip, name), until in lookups.expiry.items()]
    folder.mkdir(mode=0o700, exist_ok=True)
    files.replace(path, [msgspec.msgpack.encode(saved)])


def load(folder: Path, clocks: Clocks) -> dict[EndpointId, EndpointDnsAnswers]:
    """Read all endpoints' files. A damaged file is skipped, so its endpoint must look its names up again."""
    found: dict[EndpointId, EndpointDnsAnswers] = {}
    paths = []
    with contextlib.suppress(OSError):
        paths = [*folder.glob("[0-9a-f]" * 32)]
    for path in paths:
        lookups = found[bytes.fromhex(path.name)] = EndpointDnsAnswers()
        try:
            saved = msgspec.msgpack.decode(path.read_bytes(), type=_Saved)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning(
                "the saved addresses of domain rules are unreadable", file=str(path), error=str(error)
            )
            continue
        now, wall = clocks()
        for ip, name, until in saved:
            if len(ip) in (4, 16):
                left = min(until - wall, TTL_MAX_S + GRACE_S)  # the wall clock may have been set back
                lookups.add(ip, name, now + left if left > 0 else LAPSED)
    return found
