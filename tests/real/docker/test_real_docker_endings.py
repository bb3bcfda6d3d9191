"""Takes real Docker containers through every known way to end, and checks which of them raise an alarm."""

import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab.host import wait_for
from meshd.model import LEFT_DOWN, WITHOUT_DOCKER
from meshd.runtimes.docker.containers.crashwatch import POLL_S, SETTLE_S
from meshd.runtimes.docker.helper.runs import STARTUP_S
from tests.real.rigs.endings import KILLED, SERVER, SOON_S, compose, connect, ever_reported, expect, kill
from tests.real.rigs.realdocker import IMAGE

pytestmark = [pytest.mark.long, pytest.mark.every_docker, pytest.mark.timeout(600)]

COMPOSE = " ".join(compose())
ONE_OFF = " ".join(compose(one_off=True))
ALWAYS = "--restart=always"
UNLESS = "--restart=unless-stopped"
ON_FAILURE = "--restart=on-failure"
HEALTHY = "--health-cmd=true --health-interval=1s"
RELOAD = "kill --signal=HUP"
# Docker may miss the kernel's notice if the container ends at once, so a child process grows.
GROWS = "sleep 2; (a=x; for i in $(seq 28); do a=$a$a; done); code=$?; sleep 1; exit $code"
STOPS_WITH_ERROR = "trap 'exit 143' TERM; sleep 999 & wait"
OOM = f"out of memory, {KILLED}"


class Ending(NamedTuple):
    """A container's options, what is done to it, and the reason in its alarm ("" for no alarm).

    A step is a command of `docker`, or the name of a signal that is sent behind Docker's back.
    """

    name: str
    options: str
    steps: list[str]
    alarm: str
    script: str = SERVER[2]
    before: str = ""  # a step that comes well before the others


# These are all treated alike when Docker goes down, whatever the reason.
WITH_DOCKER = [
    Ending("no_policy", "", [], LEFT_DOWN),
    Ending("compose", COMPOSE, [], LEFT_DOWN),
    Ending("always", ALWAYS, [], ""),
    Ending("reloaded", UNLESS, [], LEFT_DOWN, before=RELOAD),  # Docker takes the reload for a stop
    Ending("stopped_earlier", UNLESS, [], "", before="stop"),
    Ending("just_stopped", UNLESS, ["stop"], ""),
    Ending("job", COMPOSE, [], "", "true"),
    Ending("crashed_earlier", COMPOSE, [], KILLED, before="SIGKILL"),
]
ENDINGS = {
    "exits": [
        Ending("error", COMPOSE, [], "exit code 3", "exit 3"),
        Ending("error_255", COMPOSE, [], "exit code 255", "exit 255"),
        Ending("late_error", "", [], "exit code 3", "sleep 11; exit 3"),
        Ending(
            "fails_again",
            "",
            ["wait", "start", "wait"],
            "exit code 3",
            "[ -e /ran ] || sleep 6; sleep 5; : >/ran; exit 3",
        ),
        Ending("typo", "", [], "", "exit 3"),  # its user is still watching
        Ending("job", COMPOSE, [], "", "true"),
        Ending("healthy_job", f"{COMPOSE} {HEALTHY}", [], "", "sleep 6"),
        Ending("one_off", ONE_OFF, [], "", "exit 3"),
        Ending("auto_removed", "--rm", ["SIGKILL"], ""),
        Ending("other_network", f"{COMPOSE} --network=none", [], "", "exit 3"),
        Ending("published", "--publish=8080:80", ["SIGTERM"], "exit code 0"),
        Ending("backend", f"{COMPOSE} --label=meshd.service=80", ["SIGTERM"], "exit code 0"),
    ],
    "signals": [
        Ending("killed", "", ["SIGKILL"], KILLED),
        Ending("sidecar", "--network=container:owner", ["SIGKILL"], KILLED),
        Ending("reload", ALWAYS, [RELOAD], ""),
        Ending("reload_then_crash", UNLESS, ["SIGKILL"], KILLED, before=RELOAD),
        Ending("reload_then_exit", ALWAYS, ["SIGTERM"], "exit code 0", before=RELOAD),
        Ending("reload_then_stop", UNLESS, ["stop"], "", before=RELOAD),
        Ending(
            "fatal_reload", ALWAYS, [RELOAD], "exit code 5", "trap 'exit 5' HUP; sleep 999 & wait", "SIGKILL"
        ),
    ],
    "memory": [
        Ending("greedy", f"{COMPOSE} --memory=16m", [], OOM, GROWS),
        Ending("greedy_again", f"{ALWAYS} --memory=16m", [], OOM, GROWS),
    ],
    "policies": [
        Ending("always", ALWAYS, ["SIGKILL"], ""),
        Ending("unless_stopped", UNLESS, ["SIGKILL"], ""),
        Ending("on_failure", ON_FAILURE, ["SIGKILL"], ""),
        Ending("retried_job", ON_FAILURE, [], "", "[ -e /tried ] || { : >/tried; exit 1; }"),
        Ending("gave_up", f"{ON_FAILURE}:1", [], "exit code 3", "exit 3"),
        Ending("fast_loop", ALWAYS, [], "exit code 3", "exit 3"),
        Ending("slow_loop", UNLESS, [], "exit code 4", "sleep 11; exit 4"),
        Ending("worker", ALWAYS, [], "", "sleep 5"),
    ],
    "requests": [
        Ending("stop", ALWAYS, ["stop"], ""),
        Ending("slow_stop", COMPOSE, ["stop -t 5"], "", "trap : TERM; sleep 999 & wait; sleep 999"),
        Ending("kill", UNLESS, ["kill"], ""),
        Ending("restart", COMPOSE, ["restart"], ""),
        Ending("sidecar_restarts", "--network=container:owner", ["restart"] * 3, "", STOPS_WITH_ERROR),
        Ending("paused_stop", COMPOSE, ["pause", "stop"], ""),
        Ending("remove", ALWAYS, ["rm -f"], ""),
        Ending("disconnect", ALWAYS, ["network disconnect wiki"], ""),
        Ending("stop_after_crash", ALWAYS, ["stop"], "", before="SIGKILL"),
    ],
    "network prune": [
        Ending("crashed", f"{COMPOSE} --network=spare", [], KILLED, before="SIGKILL"),
        Ending("stopped", f"{COMPOSE} --network=spare", ["stop"], ""),
    ],
    "meshd is down": [
        Ending("killed", "", ["SIGKILL"], KILLED),
        Ending("reload_then_crash", UNLESS, ["SIGKILL"], KILLED, before=RELOAD),
    ],
    "full disk": [
        Ending("killed", COMPOSE, ["SIGKILL"], KILLED),
        Ending("not_restarted", UNLESS, ["SIGKILL"], f"{KILLED}, and Docker could not restart it"),
        Ending("stopped", UNLESS, ["stop"], ""),
        Ending("running", UNLESS, [], ""),
    ],
    "Docker restarts": [*WITH_DOCKER, Ending("unless_stopped", UNLESS, [], "")],
    "dockerd is killed": WITH_DOCKER,
    "reboot": [*WITH_DOCKER, Ending("unless_stopped", UNLESS, [], "")],
    "power cut": [*WITH_DOCKER, Ending("unless_stopped", UNLESS, [], "")],
    "Docker fails at boot": [
        Ending("always", ALWAYS, [], WITHOUT_DOCKER),
        Ending("no_policy", "", [], WITHOUT_DOCKER),
        Ending("stopped_earlier", UNLESS, [], "", before="stop"),
    ],
}


@pytest.fixture(scope="module")
def connected(engines):
    with connect(engines) as both:
        yield both


@pytest.fixture
def undo(connected):
    """Remove all containers after a test, and then run the test's own clean-up."""
    here, docker = connected
    with ExitStack() as stack:
        yield stack
        if docker.docker("version").returncode:
            docker.start()
        docker.docker("rm", "-f", *docker.well("ps", "-aq").split())
    for service in here.get("services"):
        here.json("service", "rm", f"wiki/{service['name']}")
    expect(here)


def apply(docker, name, step):
    if step.startswith("SIG"):
        kill(docker, name, signal.Signals[step])
    elif step:
        docker.well(*step.split(), name)


def run_incident(incident, docker, take_steps):
    """Take the containers' own steps, and cause the incident that affects them all."""
    host = docker.host
    if incident == "full disk":
        filler = f"{docker.dir}/data/containers/filler"
        assert docker.inside("sh", "-c", f"cat /dev/zero >{filler}") != 0
        # A restart truncates small files, so keep taking the space that it frees.
        with subprocess.Popen(
            docker.argv("sh", "-c", f"for i in $(seq 1500); do cat /dev/zero >>{filler}; sleep 0.01; done"),
            stderr=subprocess.DEVNULL,
        ):
            take_steps()
        docker.inside("rm", filler)
        return
    if incident == "meshd is down":
        host.stop()
    take_steps()
    if incident == "meshd is down":
        host.start()
    elif incident == "network prune":
        assert "spare" in docker.well("network", "prune", "-f").split()
    elif incident == "Docker restarts":
        docker.stop()
        docker.start()
    elif incident == "dockerd is killed":
        docker.kill()
        docker.start()
    elif incident in ("reboot", "Docker fails at boot"):
        docker.stop()
        host.stop()
        host.start()
        if incident == "reboot":
            docker.start()
    elif incident == "power cut":
        host.kill()
        docker.crash()
        docker.begin(between=host.start)


@pytest.mark.parametrize("incident", ENDINGS)
def test_a_container_raises_an_alarm_only_if_it_went_down_unasked(connected, undo, incident):
    here, docker = connected
    prefix = f"i{[*ENDINGS].index(incident)}_"  # the events of earlier incidents remain
    endings = {prefix + each.name: each for each in ENDINGS[incident]}
    if incident == "memory" and not Path("/sys/fs/cgroup/memory").is_dir():
        pytest.skip("needs the memory cgroup, version 1")
    if incident == "full disk":
        folder = f"{docker.dir}/data/containers"
        assert docker.inside("mount", "-t", "tmpfs", "-o", "size=4m,mode=710", "small", folder) == 0
        undo.callback(docker.inside, "umount", "--lazy", folder)
    if incident == "network prune":
        here.json("network", "create", "spare")
        docker.host.wait_network("spare")
        docker.join("spare")
    docker.run("owner", "wiki", ALWAYS, "--stop-timeout=1", command=SERVER)
    for name, each in endings.items():
        network = [] if "--network" in each.options else ["--network=wiki"]
        docker.well(
            "run", "-d", "--name", name, *network, *each.options.split(), IMAGE, "sh", "-c", each.script
        )
    time.sleep(STARTUP_S)
    for name, each in endings.items():
        apply(docker, name, each.before)
    time.sleep(SETTLE_S + POLL_S)

    def take_steps():
        for name, each in endings.items():
            for step in each.steps:
                apply(docker, name, step)
        docker.docker(
            "inspect", *endings
        )  # before 28, `docker stop` returns before dockerd has saved the stop

    run_incident(incident, docker, take_steps)
    alarms = {name: each.alarm for name, each in endings.items() if each.alarm}
    if incident == "Docker fails at boot":
        alarms["owner"] = WITHOUT_DOCKER
    expect(here, **alarms)
    time.sleep(SETTLE_S + POLL_S)  # a wrong alarm could come late, and a right one end early
    expect(here, **alarms)
    assert {name for name in ever_reported(here) if name in endings} <= alarms.keys()


@pytest.mark.remedy("docker-down")
def test_a_host_whose_docker_is_down_says_just_that(connected, undo):
    here, docker = connected
    for name in ("db", "web"):
        docker.run(name, "wiki", UNLESS, command=SERVER)
    time.sleep(SETTLE_S + POLL_S)
    docker.stop()
    expect(here, db=WITHOUT_DOCKER, web=WITHOUT_DOCKER)
    for host in (here, docker.host):
        (problem,) = host.status()["health"]
        assert problem.startswith("Docker is not running on host2, so its containers are down: db, web;")
        assert "warn" in {each["state"] for each in host.json("doctor") if each["check"] == "containers"}
    assert "systemctl start docker" in here.meshctl("trace", "web", "db").stderr
    docker.start()
    wait_for("all is well", SOON_S, lambda: not here.status()["health"])

    docker.stop()
    expect(here, db=WITHOUT_DOCKER, web=WITHOUT_DOCKER)
    assert here.meshctl("status", "--dismiss").stdout.startswith("all is well")


@pytest.mark.remedy("no-backends")
def test_a_service_is_down_only_if_its_containers_went_down_unasked(connected, undo, tmp_path):
    here, docker = connected
    file = tmp_path / "compose.yaml"
    file.write_text(f"""
version: "2.4"
networks: {{default: {{name: wiki, external: true}}}}
services:
  web: {{image: {IMAGE}, stop_grace_period: 1s, labels: {{meshd.service: "80"}}}}
""")

    def run_compose(words):
        done = docker.host.run(
            docker.compose, "-H", f"unix://{docker.socket}", "-p", "wiki", "-f", str(file), *words.split()
        )
        assert done.returncode == 0, done.stderr

    def metrics():
        found = (each for each in here.json("metrics") if each["labels"].get("state", "ready") == "ready")
        return {each["name"]: each["value"] for each in found if each["labels"].get("service") == "web"}

    def expect_service(ready, is_down):
        wanted = {"meshd_service_backends": ready, "meshd_service_down": is_down}
        try:
            wait_for("the metrics", SOON_S, lambda: wanted.items() <= metrics().items())
        finally:
            assert wanted.items() <= metrics().items()
        wait_for("status agrees", SOON_S, lambda: bool(here.status()["health"]) == is_down)

    def start_plain(*options):
        docker.run("plain", "wiki", "--label=meshd.service=web 80", *options, command=SERVER)
        expect_service(1, False)

    for ending in ("down", "up -d --scale web=0", "stop"):
        run_compose("up -d")
        expect_service(1, False)
        run_compose(ending)
        expect_service(0, False)
    docker.well("container", "prune", "-f")
    run_compose("up --no-start")  # as a failed update leaves it
    expect_service(0, True)
    run_compose("up -d")
    expect_service(1, False)
    run_compose("down")
    docker.stop()
    docker.start()
    docker.host.stop()
    docker.host.start()
    time.sleep(SETTLE_S + POLL_S)
    expect_service(0, False)

    start_plain()
    docker.well("rm", "-f", "plain")
    expect_service(0, False)
    start_plain()
    kill(docker, "plain")
    expect(here, plain=KILLED)
    expect_service(0, True)
    docker.well("rm", "plain")
    expect_service(0, False)

    start_plain()
    docker.well("rm", "-f", "plain")
    docker.run("broken", "wiki", "--label=meshd.service=web 80", command=("sleep", "1"))
    time.sleep(SETTLE_S + POLL_S)
    expect_service(0, True)

    start_plain("--rm")
    kill(docker, "plain")
    time.sleep(SETTLE_S + POLL_S)
    expect_service(0, True)
    wait_for("the service to settle", SOON_S, lambda: "service rm" in here.status()["health"][0])
    here.json(*here.status()["health"][0].split("`")[1].split()[1:])
    wait_for("all is well", SOON_S, lambda: not here.status()["health"])
