"""Reports members that are too old to be safe peers, and refuses the changes that they would mishandle.

Such a member may ignore a policy rule or a service, or give out an address that has moved to another host.
Every version understands removals, so they stay possible. Start-up, `leave` and `forget` are never refused,
because the stored record of a member may be outdated.
"""

from collections.abc import Sequence

from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.capabilities import FIRST_SAFE_VERSION, describe_member, is_unsafe_peer
from meshd.core.swim.members import Member, State
from meshd.errors import OldVersion
from meshd.model import text_first
from meshd.system.agent.tables import Tables

OLD_VERSION = AlarmKind("old-version", check="versions")


def unsafe_members(tables: Tables) -> list[Member]:
    """Return the unsafe members, by name. A failed one counts, because its containers may run."""
    ignored = tables.gone() | {tables.me}
    members = [each for each in tables.members.values() if is_unsafe_peer(each) and each.id not in ignored]
    return sorted(members, key=lambda member: member.facts.name)


def require_safe_peers(tables: Tables, action: str) -> None:
    """Raise OldVersion if a member is unsafe. ``action`` completes the phrase "cannot ..."."""
    if members := unsafe_members(tables):
        raise OldVersion(
            f"cannot {action}: {_describe_old_members(members)}", _upgrade_advice(members), unchanged=True
        )


def unsafe_members_alarm(tables: Tables) -> Alarm | None:
    """Return the alarm that names the unsafe members, or None if there are none."""
    members = unsafe_members(tables)
    if not members:
        return None
    return OLD_VERSION(
        f"{_describe_old_members(members)}, which may not enforce all policy "
        "or reach all services and hosts, so this "
        "host refuses new policy, service changes and address transfers",
        _upgrade_advice(members),
    )


def _describe_old_members(members: Sequence[Member]) -> str:
    names = text_first(members, show=describe_member)
    verb = "runs" if len(members) == 1 else "run"
    return f"{names} {verb} a version of meshd before {FIRST_SAFE_VERSION}"


def _upgrade_advice(members: Sequence[Member]) -> str:
    if any(member.state is State.FAILED for member in members):
        return "upgrade meshd there, or remove a host that will not return with: meshctl forget HOST"
    return "upgrade meshd there"
