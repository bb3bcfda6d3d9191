"""Finds the containers that `up --all` would recreate, before any host has the new files."""

import contextlib
import io
from collections.abc import Mapping

from meshctl.compose.files import inputdigests
from meshctl.compose.local import recreation
from meshctl.compose.local.recreation import Reason, Reasons
from meshctl.compose.model.plan import UpOptions, plan_load_balancing
from meshctl.compose.remote import hosts
from meshctl.compose.remote.connection import Connection, on_each
from meshctl.compose.remote.hosts import Group
from meshctl.compose.remote.session import Session, operation


def forecast(
    group: Group,
    starting: Mapping[str, list[str]],
    options: UpOptions,
    known: Mapping[str, Mapping[str, Reason]],
) -> Reasons:
    """Say why existing containers would be recreated or restarted, by host and service. Raises Failed.

    The hosts must have been checked. ``known`` must cover the changes of images and of copied mounts.
    """
    texts = group.origin.call(read_inline_texts)

    def ask(host: Connection) -> tuple[dict[str, Reason], set[str]]:
        own = {name: texts[name] for name in texts if host.name in group.placement.hosts(name)}
        return host.call(forecast_host, options, own, dict(known.get(host.name, {})))

    answers = on_each((group.connections[host] for host in starting if starting[host]), ask)
    reasons = {host: found for host, (found, _) in answers.items()}
    moved = {name for _, arriving in answers.values() for name in arriving}
    before = group.origin.call(hosts.survey_hosts, group.project.name)
    return recreation.propagate(group.project, before, starting, reasons, moved)


@operation
def read_inline_texts(session: Session) -> dict[str, dict[str, str]]:
    """Return each service's inline configs and secrets, whose variables may be in the origin's .env."""
    project = session.project
    return {name: inputdigests.inline_texts(session.command, project, name) for name in project.services}


@operation
def forecast_host(
    session: Session, options: UpOptions, texts: dict[str, dict[str, str]], known: dict[str, Reason]
) -> tuple[dict[str, Reason], set[str]]:
    """Return the reasons for recreating this host's services, and the unbalanced services that move here."""
    plan = session.plan
    elsewhere = {name for host in plan.before.hosts for name in plan.before.running(host)}
    arriving = elsewhere.intersection(plan.starting()) - plan.before.running(plan.me)
    with contextlib.redirect_stderr(io.StringIO()):  # the check has shown the warnings
        balanced = plan_load_balancing(session.client, plan)
    reasons = recreation.find_changes(plan, balanced, options, texts, known)
    return reasons, {name for name in arriving if not plan.wants_balancing(name)}
