"""Decides whether this host's containers serve, so that `up --all` may go on to the next host."""

import time
from collections.abc import Collection
from datetime import datetime

import click

from meshctl.compose.deploy.dockerprocess import DockerProcess
from meshctl.compose.local import waiting
from meshctl.compose.local.rollout import Rollout
from meshctl.compose.local.waiting import Waiter
from meshctl.compose.model.project import inspect
from meshctl.compose.model.survey import describe_container_state
from meshctl.compose.remote.session import Session, operation
from meshctl.errors import Failed
from meshctl.listing import Record

SETTLE_S = 3.0  # a container that nothing checks is ready when it has run for this long
# Many programs exit until their database is up. So restarts are tolerated for a tenth of the timeout, but at
# least for GRACE_S. After that, the next crash of a container with CRASH_LOOP restarts ends the wait.
GRACE_S = 20.0
CRASH_LOOP = 3
LOG_LINES = 10
LOG_WIDTH = 500
CRASHING = (
    "see meshctl compose logs; if it only needs another service to start first, "
    "use depends_on with service_healthy, or raise --timeout"
)
NOT_READY = (
    "see meshctl compose logs and meshctl status; [balance] in the placement chooses the port to check\n"
    "if the new version listens on another port, add --no-drain, which replaces all replicas at once"
)


class _ContainerWaiter(Waiter):
    """A waiter that gives up early on a crash loop, and whose errors show a container's log."""

    def __init__(self, timeout: float, hint: str) -> None:
        super().__init__(timeout, hint)
        self._grace_end = time.monotonic() + max(GRACE_S, timeout / 10)
        self._restarts: dict[str, int] = {}  # by container id

    def pause_for(self, pending: list[tuple[Record, str]]) -> None:
        """Pause for containers, each with the reason to wait for it. Raises Failed."""
        for container, _ in pending:
            restarts = inspect("container", container["id"]).get("RestartCount", 0)
            has_crashed = restarts > self._restarts.get(container["id"], restarts)
            self._restarts[container["id"]] = restarts
            is_late = time.monotonic() > self._grace_end
            if restarts >= CRASH_LOOP and ((has_crashed and is_late) or self.is_over()):
                raise _failure(
                    container, f"{container['name']} keeps restarting ({restarts} times)", CRASHING
                )
        try:
            self.pause([reason for _, reason in pending])
        except Failed as error:
            raise _failure(pending[0][0], error.what, error.hint) from None


def _failure(container: Record, what: str, hint: str = "") -> Failed:
    """Return an error whose hint starts with the last lines of a container's log."""
    with DockerProcess("logs", f"--tail={LOG_LINES}", container["id"], errors=True) as logs:
        text = click.unstyle(logs.output.read().decode(errors="replace"))
    lines = [f"{container['name']} | {line.expandtabs()[:LOG_WIDTH]}" for line in text.splitlines()]
    hint = hint or f"meshctl compose logs {container['service']}"
    return Failed(what, "\n".join([*lines[-LOG_LINES:], hint]))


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
    waiter = _ContainerWaiter(rollout.timeout, NOT_READY)
    while pending := [
        (each, f"waiting for {each['name']} to become ready ({why})")
        for each in rollout.containers()
        if each["service"] in services and (why := _why_not_ready(rollout, each, balanced))
    ]:
        waiter.pause_for(pending)


def _why_not_ready(rollout: Rollout, container: Record, balanced: Collection[str]) -> str:
    service = container["service"]
    state = describe_container_state(container)
    is_replica = service in balanced and service in rollout.balanced
    if container["state"] == "exited":
        if container["exit_code"] or (is_replica and service in rollout.plan.before.running(rollout.plan.me)):
            raise _failure(container, f"{container['name']} has {state}")
        return ""
    if state not in ("running", "healthy"):
        return state
    if is_replica and (why := rollout.why_not_balanced(container)):
        return why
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
    waiter = _ContainerWaiter(session.rollout.timeout, hint)
    unfinished = ("running", "paused") if is_earlier_run else ("running", "paused", "restarting")
    reason = f"waiting for {'an earlier run of ' if is_earlier_run else ''}{job} to complete"
    while pending := [each for each in session.rollout.containers(job) if each["state"] in unfinished]:
        waiter.pause_for([(each, reason) for each in pending])
    conditions = filter(None, (project.dependencies(name).get(job) for name in project.enabled))
    if is_earlier_run or not any(each.get("required", True) for each in conditions):
        return
    for each in session.rollout.containers(job):
        if each["exit_code"]:
            raise _failure(each, f"{job} did not complete: {describe_container_state(each)}")
