"""Reports members that are older than the minimum version, and refuses the changes that they would mishandle.

Such a member may ignore a policy rule or a service, or give out an address that has moved to another host.
Every version understands removals, so they stay possible. Start-up, `leave` and `forget` are never refused,
because the stored record of a member may be outdated.
"""

from collections.abc import Sequence

from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.capabilities import MINIMUM_VERSION, describe_member, is_too_old
from meshd.core.swim.members import Member, State
from meshd.errors import OldVersion
from meshd.model import text_first
from meshd.system.agent.tables import HOSTS_NAMED, Tables

OLD_VERSION = AlarmKind("old-version", check="versions")


def outdated_members(tables: Tables) -> list[Member]:
    """Return the members that are too old, by name. A failed one counts, because its containers may run."""
    ignored = tables.gone() | {tables.me}
    members = [each for each in tables.members.values() if is_too_old(each) and each.id not in ignored]
    return sorted(members, key=lambda member: member.facts.name)


def require_minimum_version(tables: Tables, action: str) -> None:
    """Raise OldVersion if a member is too old. ``action`` completes the phrase "cannot ..."."""
    if members := outdated_members(tables):
        raise OldVersion(
            f"cannot {action}: {_describe_old_members(members)}; nothing was changed",
            _upgrade_advice(members),
        )


def outdated_members_alarm(tables: Tables) -> Alarm | None:
    """Return the alarm that names the members that are too old, or None if there are none."""
    members = outdated_members(tables)
    if not members:
        return None
    return OLD_VERSION(
        f"{_describe_old_members(members)}, which may not enforce all policy "
        "or reach all services and hosts, so this "
        "host refuses new policy, service changes and address transfers",
        _upgrade_advice(members),
    )


def _describe_old_members(members: Sequence[Member]) -> str:
    names = text_first(members, HOSTS_NAMED, describe_member)
    verb = "runs" if len(members) == 1 else "run"
    return f"{names} {verb} a version of meshd before {MINIMUM_VERSION}"


def _upgrade_advice(members: Sequence[Member]) -> str:
    if any(member.state is State.FAILED for member in members):
        return "upgrade meshd there, or remove a host that will not return with: meshctl forget HOST"
    return "upgrade meshd there"
