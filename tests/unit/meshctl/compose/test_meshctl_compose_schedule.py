"""The order in which `up --all` starts and replaces containers."""

import random
from pathlib import Path

import pytest

from meshctl.compose.deploy.schedule import Action, make_schedule
from meshctl.compose.model.project import COMPLETED, STARTED, Project

HOSTS = ("host1", "host2", "host3")
STARTS = (Action.START, Action.UPDATE, Action.RUN)


def project_of(**dependencies):
    services = {
        name: {
            "depends_on": {each: {"condition": COMPLETED if "job" in each else STARTED} for each in others}
        }
        for name, others in dependencies.items()
    }
    return Project("shop", Path("/shop"), services, {}, {}, frozenset(services))


def test_a_job_runs_after_new_services_and_before_unrelated_updates():
    project = project_of(job=[], api=["job"], cache=[], worker=[])
    steps = make_schedule(project, {"host1": project.enabled}, {"host1": ["api", "worker"]})
    started = [names for step in steps if step.action in STARTS for names in step.services.values()]
    assert started == [{"cache"}, {"job"}, {"api", "worker"}]


def test_a_first_deployment_waits_for_no_service_to_become_ready():
    project = project_of(web=[], api=["db"], db=[])
    steps = make_schedule(project, dict.fromkeys(HOSTS, project.enabled), {})
    assert not [step for step in steps if step.action is Action.WAIT and step.services]


@pytest.mark.parametrize("number", range(40))
def test_random_projects_start_in_order_and_lose_one_serving_replica_at_a_time(number):
    rng = random.Random(number)
    names = [f"{rng.choice(['job', 'app', 'app'])}{each}" for each in range(7)]
    project = project_of(**{name: rng.sample(names[:at], min(at, 2)) for at, name in enumerate(names)})
    starting = {host: rng.sample(names, 4) for host in HOSTS}
    serving = {host: [name for name in rng.sample(names, 4) if "app" in name] for host in HOSTS}
    pending = {(host, name) for host in HOSTS for name in starting[host]}
    unproven = set()
    for step in make_schedule(project, starting, serving):
        pairs = {(host, name) for host, chosen in step.services.items() for name in chosen}
        if step.action is Action.WAIT:
            unproven -= pairs
        for host, name in pairs:
            if step.action in (*STARTS, Action.RETIRE) and name in serving[host]:
                assert len(step.services) == 1
                assert name not in {each for _, each in unproven}
            if step.action is Action.RETIRE:
                assert name not in {each for _, each in pending}
            if step.action in STARTS:
                assert project.dependencies(name).keys().isdisjoint(each for _, each in pending)
                assert len(step.services) == 1 or not project.is_awaited_to_complete(name)
        if step.action in STARTS:
            assert pairs <= pending
            pending -= pairs
            unproven |= pairs
    assert not pending
