"""Tracks which optional features each member supports, so that a feature is used only if all members do.

The list is in MemberFacts, which a daemon rewrites at every start. So it disappears, as it should, when a
host is rolled back to an earlier version. HostFacts would not do, because earlier versions preserve the
fields in it that they do not know. A member that is down keeps the list of its last run.
"""

from collections.abc import Collection, Iterable

from meshd.core.swim.members import Member, State
from meshd.errors import Conflict
from meshd.model import HostId, text_first

SUPPORTED: tuple[str, ...] = (
    # One name per line. Keep names short: a gossiped suspicion carries the whole list in one datagram.
    "checks",  # runs HTTPS health checks, and those with settings such as a timeout
    "compose",  # answers queries about a Compose project's containers and data
    "domains",  # enforces policy rules for domains, the internet and SCTP ports
    "grants",  # does not rely on other hosts confirming grants (state/addresses/confirm.py)
    "health",  # runs health checks, and drains endpoints on another host's request
    "lan-address",  # holds and hands over services' LAN addresses
    "locks",  # can be the arbiter of cluster-wide locks (agent/clusterlock.py)
    "nat",  # follows hosts behind NAT, and uses and offers relays (node/routes.py)
    "node-calls",  # marks the clients that it masquerades into a pod network (plan/clientaddress.py)
    "pod-policy",  # answers queries about Kubernetes NetworkPolicy, whether or not it enforces that
    "policy",  # enforces network policy, and withdraws policy records that an expelled host wrote
    "port-options",  # knows services' port ranges, --publish with an address, and --spread
    "rule-history",  # records which versions a live rule builds on (policy/model/rulehistory.py)
    "services",  # balances connections to services, and publishes their ports
    "probes",  # answers tests of the data path
)

HOSTS_NAMED = 5  # the most hosts that one error message lists


def members_lacking(feature: str, members: Iterable[Member], gone: Collection[HostId]) -> list[Member]:
    """Return the members whose version of meshd lacks ``feature``, sorted by name.

    Members that are down are included, because their containers may still run. The hosts in ``gone``, which
    have left permanently, are not.
    """
    found = [m for m in members if feature not in m.facts.features and m.id not in gone]
    return sorted(found, key=lambda member: member.facts.name)


def require(feature: str, members: Iterable[Member], gone: Collection[HostId], action: str) -> None:
    """Raise Conflict, naming the hosts, unless all members support ``feature``.

    ``action`` completes the phrase "cannot ...", as in "create service web".
    """
    old = members_lacking(feature, members, gone)
    if not old:
        return
    runs = "runs" if len(old) == 1 else "run"
    hint = "upgrade meshd there and try again"
    if any(member.state is State.FAILED for member in old):
        hint += "; remove a host that will not return with: meshctl forget HOST"
    raise Conflict(
        f"cannot {action}: {text_first(old, HOSTS_NAMED, member_text)} {runs} a version of meshd without "
        f"{feature}; nothing was changed",
        hint,
        code="old-version",
    )


def member_text(member: Member) -> str:
    """Name a member for a message, and say if it has failed."""
    return f"{member.facts.name} (unreachable)" if member.state is State.FAILED else member.facts.name
