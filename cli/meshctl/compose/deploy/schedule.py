"""Puts the steps of `up --all` into an order that keeps the application serving. No I/O."""

from collections.abc import Collection, Iterator, Mapping
from enum import Enum
from graphlib import TopologicalSorter
from typing import NamedTuple

from meshctl.compose.model.project import HEALTHY, Project

ByHost = Mapping[str, Collection[str]]  # the names of services


class Action(Enum):
    """What a step does with its services."""

    MAKE_ROOM = "make room"  # remove the old containers that have a port or address which they need
    START = "start"
    UPDATE = "update"  # like START, for services that are serving
    RUN = "run"  # start a job, and wait until it completes
    WAIT = "wait"  # wait until they are ready
    RETIRE = "retire"  # remove them from the hosts on which they are no longer placed


class Step(NamedTuple):
    """An action that some hosts take at the same time."""

    action: Action
    services: dict[str, set[str]]  # by host


def make_schedule(project: Project, starting: ByHost, serving: ByHost) -> Iterator[Step]:
    """Yield the steps that start each host's ``starting`` services, given those that it is ``serving``.

    A service that serves nowhere may become ready only with a later one. So it is awaited only if another
    needs it to be healthy.
    """
    served = {name for names in serving.values() for name in names}
    awaited = {
        other
        for name in project.enabled
        for other, how in project.dependencies(name).items()
        if how["condition"] == HEALTHY and how.get("required", True)
    }
    for batch in _batches(project, {name for names in starting.values() for name in names}, served):
        placed = _select(starting, batch)
        yield Step(Action.MAKE_ROOM, dict.fromkeys(starting, batch))
        if any(map(project.is_awaited_to_complete, batch)):
            yield from (Step(Action.RUN, {host: names}) for host, names in placed.items())
        else:
            # New and broken replicas come first, so that a bad version does not replace one that works.
            idle = {host: names.difference(serving.get(host, ())) for host, names in placed.items()}
            yield Step(Action.START, _select(idle, batch))
            yield Step(Action.WAIT, _select(idle, served | awaited))
            for host, names in placed.items():
                if live := names - idle[host]:
                    yield Step(Action.UPDATE, {host: live})
                    yield Step(Action.WAIT, {host: live})
        yield from (Step(Action.RETIRE, {host: batch}) for host in starting)


def _batches(project: Project, services: set[str], served: set[str]) -> Iterator[set[str]]:
    """Yield services after their dependencies: new ones, which a job may need, then jobs, then updates."""
    order = TopologicalSorter({name: services.intersection(project.dependencies(name)) for name in services})
    order.prepare()
    ready = set[str]()
    while ready := ready.union(order.get_ready()):
        jobs = {*filter(project.is_awaited_to_complete, ready)}
        batch = (ready - jobs - served) or jobs or ready
        yield batch
        order.done(*batch)
        ready = ready - batch


def _select(by_host: ByHost, services: set[str]) -> dict[str, set[str]]:
    return {host: found for host in sorted(by_host) if (found := services.intersection(by_host[host]))}
