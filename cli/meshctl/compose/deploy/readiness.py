"""Decides whether this host's containers serve, so that `up --all` may go on to the next host."""

import time
from collections.abc import Collection
from datetime import datetime

from meshctl.compose.local import waiting
from meshctl.compose.local.rollout import Rollout
from meshctl.compose.local.waiting import Waiter
from meshctl.compose.model.project import inspect
from meshctl.compose.model.survey import describe_container_state
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.listing import Record

SETTLE_S = 3.0  # a container that nothing checks is ready when it has run for this long
NOT_READY = (
    "see meshctl compose logs and meshctl status; [balance] in the placement chooses the port to check\n"
    "if the new version listens on another port, add --no-drain, which replaces all replicas at once"
)


@operation
def find_serving(session: Session) -> dict[str, bool]:
    """Return the services that this host serves now, and whether each does so as a load-balanced replica."""
    found = {}
    for each in session.rollout.containers():
        states = {
            one["state"] for _, one in waiting.service_backend_pairs(session.client, session.me, [each])
        }
        if describe_container_state(each) not in ("running", "healthy"):
            continue
        if "ready" in states or not (states or _why_not_ready(session.rollout, each, ())):
            found[each["service"]] = bool(states)
    return found


@operation
def wait_until_ready(session: Session, services: set[str], balanced: set[str]) -> None:
    """Wait until services are ready. Replicas of the ``balanced`` ones must also get connections."""
    rollout = session.rollout
    services = services.intersection(session.plan.starting())
    waiter = Waiter(rollout.timeout, NOT_READY)
    while reasons := [
        _describe_wait(each, why)
        for each in rollout.containers()
        if each["service"] in services and (why := _why_not_ready(rollout, each, balanced))
    ]:
        waiter.pause(reasons)


def _describe_wait(container: Record, why: str) -> str:
    goal = f"waiting for {container['name']} to become ready"
    # This is no failure yet, because many programs exit until their database is up.
    if inspect("container", container["id"]).get("RestartCount", 0) > 1:
        return f"{goal}, but it keeps restarting: see meshctl compose logs {container['service']}"
    return f"{goal} ({why})"


def _why_not_ready(rollout: Rollout, container: Record, balanced: Collection[str]) -> str:
    service = container["service"]
    state = describe_container_state(container)
    is_replica = service in balanced and service in rollout.balanced
    if container["state"] == "exited":
        if container["exit_code"] or (is_replica and service in rollout.plan.before.running(rollout.plan.me)):
            raise Failed(f"{container['name']} has {state}", f"meshctl compose logs {service}")
        return ""
    if state not in ("running", "healthy"):
        return state
    if is_replica and (why := rollout.why_not_balanced(container)):
        return why.replace("it fails", "it does not yet pass")
    if state == "healthy" or (is_replica and "check=" in rollout.balanced[service]):
        return ""
    details = inspect("container", container["id"]).get("State", {})
    if details.get("Status") != "running":
        return "it has just stopped"
    uptime = time.time() - datetime.fromisoformat(details["StartedAt"]).timestamp()
    return "it has just started" if 0 <= uptime < SETTLE_S else ""


@operation
def wait_for_job(session: Session, job: str, is_earlier_run: bool) -> None:
    """Wait until a job has ended on this host. Raises Failed if this run has failed, and is required."""
    project = session.project
    hint = f"see meshctl compose logs {job}, or raise --timeout; the job runs on unless you stop it"
    waiter = Waiter(session.rollout.timeout, hint)
    unfinished = ("running", "paused") if is_earlier_run else ("running", "paused", "restarting")
    while any(each["state"] in unfinished for each in session.rollout.containers(job)):
        waiter.pause([f"waiting for {'an earlier run of ' if is_earlier_run else ''}{job} to complete"])
    conditions = filter(None, (project.dependencies(name).get(job) for name in project.enabled))
    if is_earlier_run or not any(each.get("required", True) for each in conditions):
        return
    for each in session.rollout.containers(job):
        if each["exit_code"]:
            what = f"{job} did not complete: {describe_container_state(each)}"
            raise Failed(what, f"meshctl compose logs {job}")
