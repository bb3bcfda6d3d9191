"""Waits for other hosts: for a service's dependencies, and for the turn to replace a replica."""

import contextlib
import time
from collections.abc import Collection, Iterator, Sequence

from meshctl.client import Client
from meshctl.commands import endpoint, servicedrain
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import COMPLETED, HEALTHY, STARTED
from meshctl.compose.model.survey import Survey, describe_container_state
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import note, warn

POLL_S = 0.5
DRAIN_S = 60.0  # the longest wait for a drained replica's connections to end
TURN_S = 1.0  # far longer than the news of a drained replica takes to reach the other hosts
ELSEWHERE = (
    "run meshctl compose up on every host, under the same project name, or raise --timeout\n"
    "the services that have started keep running; repeat this command to start the others"
)
GOALS = {STARTED: "start", HEALTHY: "become healthy", COMPLETED: "complete"}


class Waiter:
    """Paces a polling loop, says what it waits for, and ends it after a timeout."""

    def __init__(self, timeout: float, hint: str) -> None:
        self._timeout = timeout
        self._hint = hint
        self._deadline = time.monotonic() + timeout
        self._told: set[str] = set()

    def is_over(self) -> bool:
        """Return whether the timeout has passed."""
        return time.monotonic() >= self._deadline

    def pause(self, reasons: Sequence[str]) -> None:
        """Print the new ``reasons``, and sleep briefly. Raises Failed after the timeout."""
        if self.is_over():
            raise Failed(f"gave up after {self._timeout:g} s: {'; '.join(reasons)}", self._hint)
        for reason in reasons:
            if (goal := reason.partition(" (")[0]) not in self._told:  # the state in brackets keeps changing
                self._told.add(goal)
                note(reason)
        time.sleep(POLL_S)


def unmet_condition_reason(client: Client, plan: Plan, now: Survey, service: str, condition: str) -> str:
    """Say why a service does not meet a condition of depends_on yet, or return "" if it does.

    The replicas on this host count if there are any, and otherwise those of any one host. Raises Failed if
    waiting is of no use.
    """
    hosts = plan.placement.hosts(service)
    states = []
    hosts = hosts & {plan.me} or hosts
    for host in sorted(hosts):
        containers = now.containers(host, service)
        state = now.silent().get(host) or ("" if containers else "no container yet")
        for each in containers:
            state = state or _container_state(client, plan, host, each, condition)
        if not state:
            return ""
        states.append(state)
    return f"{service} on {' or '.join(sorted(hosts))} to {GOALS[condition]} ({format_names({*states})})"


def _container_state(client: Client, plan: Plan, host: str, container: Record, condition: str) -> str:
    service = container["service"]
    state = describe_container_state(container)
    config = plan.project.services[service]
    is_current = host == plan.me or plan.all_hosts  # otherwise, its host may have yet to run `up`
    has_ended = container["state"] == "exited"
    is_server = config.get("restart") in ("always", "unless-stopped") or "healthcheck" in config
    if state == "exited (0)" and (condition == COMPLETED or (condition == STARTED and not is_server)):
        return ""
    if is_current and condition == STARTED and container["state"] != "running":
        return ""  # it has just been started, which is all that Compose asks
    if is_current and (has_ended or (condition, state) == (HEALTHY, "unhealthy")):
        raise Failed(
            f"{service} did not {GOALS[condition]}: {state}",
            f"{'meshctl' if plan.all_hosts else 'docker'} compose logs {service}",
        )
    if condition == COMPLETED or container["state"] != "running":
        return state
    if is_current and (condition, state) == (HEALTHY, "running"):
        raise Failed(f"{service} has no health check", "give it one, or use the condition service_started")
    if condition == HEALTHY and state != "healthy":
        return state if container["health"] else "it has no health check"
    # A program may look up the name only once, so this host must already have the final answer.
    for network in plan.networks_of(service):
        found = client.records("endpoints", network=network.request["name"])
        if not any(each["host"] == host and service in (each["name"], *each["aliases"]) for each in found):
            return "not on the cluster's network yet"
    if plan.wants_balancing(service) and not service_backend_pairs(client, host, [container]):
        return "not load-balanced yet"
    return ""


def service_backend_pairs(
    client: Client, host: str, containers: Collection[Record]
) -> list[tuple[Record, Record]]:
    """Return the backends among a host's containers, each after its meshd service."""
    names = {each["name"] for each in containers}
    return [
        (service, each)
        for service in client.get("services")
        for each in service["backends"]
        if each["host"] == host and each["endpoint"] in names
    ]


@contextlib.contextmanager
def drain_during_replacement(
    client: Client, plan: Plan, containers: Sequence[Record], timeout: float
) -> Iterator[None]:
    """Drain containers while the block replaces them, once other hosts can serve."""
    waiter = Waiter(
        timeout,
        "this host's replicas still run unchanged; run meshctl compose up on the other hosts, or repair "
        "their replicas\nto accept downtime instead, add --no-drain",
    )
    hosts = sorted(plan.placement.all_hosts() | {plan.me})
    ids = []
    try:
        while found := service_backend_pairs(client, plan.me, containers):
            # Hosts that update at the same time take turns by the clock, or each would rely on the other.
            if not plan.all_hosts:
                time.sleep((hosts.index(plan.me) * TURN_S - time.time()) % (len(hosts) * TURN_S))
            if not (needed := _services_without_other_backends(client, plan.me, containers)):
                ids = [*{each["id"] for _, each in found if each["state"] != "draining"}]
                endpoints = servicedrain.set_draining(client, ids, "drain")
                time.sleep(POLL_S)
                serving = {service["id"] for service, each in found if each["state"] == "ready"}
                if not (
                    needed := _services_without_other_backends(client, plan.me, containers, serving)
                ):  # the clocks may differ
                    note(f"draining {format_names({each['endpoint'] for _, each in found})}")
                    if any(service["https"] for service, _ in found):
                        time.sleep(servicedrain.FEED_DELAY_S)
                    _wait_until_idle(client, endpoints, min(timeout, DRAIN_S))
                    break
                servicedrain.set_draining(client, ids, "undrain")
            waiter.pause([f"waiting for a ready replica of {format_names(needed)} on another host"])
        yield
    finally:
        servicedrain.set_draining(client, ids, "undrain")


def _services_without_other_backends(
    client: Client, me: str, containers: Sequence[Record], served: Collection[str] = ()
) -> set[str]:
    """Return the services that only these containers serve. ``served`` has the ids of those just drained."""
    return {
        service["name"]
        for service, backend in service_backend_pairs(client, me, containers)
        if backend["state"] == "ready" or service["id"] in served
        if not any(each["state"] == "ready" and each["host"] != me for each in service["backends"])
    }


def _wait_until_idle(client: Client, endpoints: list[Record], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    for each in endpoints:
        try:
            endpoint.wait_until_drained(client, each, deadline - time.monotonic())
        except Failed as error:
            warn(f"{error.what}; its clients will have to reconnect")
