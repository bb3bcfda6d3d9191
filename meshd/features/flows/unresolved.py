"""Finds the names that this host's containers have failed to resolve, in the logs of their DNS replies."""

import re
import time

import trio

from meshd.features.dns import answers
from meshd.features.dns.directory import NameDirectory
from meshd.features.dns.watch import ReplyLog
from meshd.features.dns.zone import DOMAIN
from meshd.features.flows.tracked import LOOK_BACK
from meshd.model import Endpoint, EndpointId

NAMES_MAX = 10  # per container
LOOKUP_S = 5.0  # replies that are at most this far apart may belong to one lookup
NEXT_ATTEMPT_S = 0.4  # how long a resolver's next attempt may take before a lookup counts as failed

# A query to a DNS blocklist, for which "no such name" is the good answer (RFC 5782).
_BLOCKLIST_QUERY = re.compile(
    r"(\d{1,3}\.){4}"  # a reversed IPv4 address before the list's zone
    r"|([0-9a-f]\.){32}"  # a reversed IPv6 address
    r"|([^.]+\.){2,}(dbl|dnsbl|dnswl|rbl|rhsbl|surbl|uribl)\."  # a domain before a list's usual label
)


async def find_unresolved(directory: NameDirectory) -> list[tuple[dict[EndpointId, Endpoint], str]]:
    """Return each unresolved name with the endpoints of the container that asked for it."""
    suspects = {}
    for log in [each for each in directory.logs.values() if each.endpoints]:
        if names := _failed_names(log, directory.resolvers.search):
            suspects[log] = names
        await trio.lowlevel.checkpoint()
    await trio.sleep(NEXT_ATTEMPT_S if suspects else 0)
    found = []
    for log, before in suspects.items():
        names = before & _failed_names(log, directory.resolvers.search)
        shortest = sorted(names, key=lambda name: (len(name), name))[:NAMES_MAX]
        found += [(dict(log.endpoints), name) for name in shortest if not directory.has_address(log, name)]
        await trio.lowlevel.checkpoint()
    return found


def _failed_names(log: ReplyLog, host_search: list[str]) -> set[str]:
    """Return the names that recently had no address of either family, in any search domain."""
    since = time.monotonic() - LOOK_BACK.datagrams
    outcomes = ((at, answers.read_outcome(reply)) for at, reply in log.replies() if at > since - LOOKUP_S)
    search = DOMAIN, *(log.search or host_search)
    latest = {outcome[:2]: (at, *outcome) for at, outcome in outcomes if outcome}
    failed = {}
    resolved = {}
    for at, asked, _, has_address in sorted(latest.values()):
        name = min((asked.removesuffix(f".{each}") for each in search), key=len)
        if has_address:
            resolved[name] = resolved[asked] = at
        elif at > since:
            failed[name] = at
    names = {name for name, at in failed.items() if name not in resolved or resolved[name] < at - LOOKUP_S}
    # If the container's search domains are unknown, any name that extends another may be a search attempt.
    stems = tuple(f"{name}." for name in (*failed, *resolved) if "." in name or log.search is None)
    return {name for name in names if not name.startswith(stems) and not _BLOCKLIST_QUERY.match(name)}
