"""Real Compose projects on two hosts, whose label meshd.service creates and changes a service."""

import json
import os
import subprocess
from contextlib import ExitStack

import pytest

from meshctl.lab.host import wait_for
from tests.lab.labtools import released_package
from tests.real.rigs.realdocker import IMAGE
from tests.support.lab_lanaddress import has

pytestmark = pytest.mark.long

SOON_S = 60.0
PUBLIC = "80 publish=8080:80"


class Project:
    """A Compose project on one host. Its service `web` answers with the project's name."""

    def __init__(self, engine, name):
        self.engine, self.name, self.file = engine, name, engine.dir / f"{name}.json"

    def __call__(self, *args):
        done = subprocess.run(
            [self.engine.compose, "--project-name", self.name, "--file", str(self.file), *args],
            stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=120,
            env={**os.environ, "DOCKER_HOST": f"unix://{self.engine.socket}"},
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def up(self, label, **more):
        web = {
            "image": IMAGE,
            "command": ["sh", "-c", f"echo {self.name} >/tmp/index.html; httpd -f -p 80 -h /tmp"],
            "stop_signal": "SIGKILL",
            "labels": {"meshd.service": label} if label else {},
            "networks": ["front"],
            **more,
        }
        self.file.write_text(
            json.dumps(
                {"services": {"web": web}, "volumes": {"data": {}}, "networks": {"front": {"external": True}}}
            )
        )
        self("up", "-d")
        return self


@pytest.fixture(scope="module")
def pair(engines):
    engines[0].host.json("network", "create", "front")
    with ExitStack() as stack:
        for engine in engines[:2]:
            engine.host.wait_network("front")
            engine.join("front")
            stack.enter_context(engine.names_are_read())
        yield engines[:2]


@pytest.fixture(autouse=True)
def _nothing_left(pair):
    yield
    for engine in pair:
        if containers := engine.well("ps", "-aq").split():
            engine.well("rm", "-f", *containers)
    for engine in pair:
        until("no endpoint is left", lambda host=engine.host: not host.get("endpoints"))
    pair[0].host.meshctl("service", "rm", "web", "blog")
    until("no service is left", lambda: not pair[1].host.get("services"))


def until(what, condition):
    wait_for(what, SOON_S, condition)


def service(engine, name="web"):
    return next((each for each in engine.host.get("services") if each["name"] == name), {})


def backends(engine, name="web"):
    """Return the project of each backend, which Compose puts at the start of a container's name."""
    return sorted(each["endpoint"][:4] for each in service(engine, name).get("backends", ()))


def answers(engine, times=1):
    fetch = f"for i in $(seq {times}); do curl -sm 2 {engine.host.address}:8080 || echo none; done"
    return set(engine.host.run("sh", "-c", fetch).stdout.split())


def warning(engine, words):
    return next((line for line in engine.host.status()["health"] if words in line), "")


@pytest.mark.remedy("compose-volumes")
def test_a_service_with_a_volume_on_two_hosts_is_reported(pair):
    here, there = pair
    harmless = ["/anonymous", "data:/assets:ro", f"{here.dir}/site:/app"]
    volumes, words = [*harmless, "data:/store"], "shop/web runs on host1, host2 with a volume at '/store'"
    old, _ = (Project(engine, "shop").up(PUBLIC, volumes=volumes) for engine in pair)
    until("both hosts warn", lambda: warning(here, words) and warning(there, words))
    old(*warning(here, words).partition("run: docker compose ")[2].split())
    until("the warning ends", lambda: not warning(there, words))
    old.up(PUBLIC, volumes=volumes)
    until("the warning is back", lambda: warning(there, words))
    for engine in pair:
        labels = [f"meshd.service={PUBLIC}", "meshd.label.volumes=per-host"]
        Project(engine, "shop").up("", volumes=volumes, labels=labels)
    until("both serve without a warning", lambda: len(backends(there)) == 2 and not warning(there, words))


@pytest.mark.remedy("compose-projects")
@pytest.mark.every_docker
def test_projects_stay_apart(pair):
    here, there = pair
    shop = Project(here, "shop").up(PUBLIC)
    blog = Project(there, "blog").up(PUBLIC)
    until("status reports both projects", lambda: warning(here, "projects blog, shop"))
    assert "label meshd.service with a name of its own" in warning(here, "projects blog, shop")
    blog.up("blog 80")
    shop("run", "-d", "--use-aliases", "web", "sleep", "600")

    def described():
        return sum(
            "web" in each["aliases"] and not each["labels_pending"] for each in there.host.get("endpoints")
        )

    until("three containers have the alias web", lambda: described() == 3 and backends(there, "blog"))
    until("the warning ends", lambda: not warning(here, "projects"))
    until("the shop answers", lambda: answers(there) == {"shop"})
    assert backends(there) == ["shop"]
    assert answers(there, 20) == answers(here, 20) == {"shop"}


@pytest.mark.remedy("service-label")
@pytest.mark.every_docker
def test_the_service_follows_the_compose_file(pair):
    here, there = pair
    first, second = (Project(engine, "shop").up(PUBLIC) for engine in pair)
    until("both replicas serve", lambda: backends(here) == backends(there) == ["shop"] * 2)
    file = here.dir / "mesh.toml"
    file.write_text("[network.front]\n")
    assert here.host.json("apply", "--prune", "-f", str(file))["changes"] == []

    container = first("ps", "-q")
    assert "while containers declare it" in here.host.meshctl("service", "rm", "web").stderr
    assert first.up(PUBLIC)("ps", "-q") == container
    until("the service stays", lambda: answers(here) == answers(there) == {"shop"})

    first.up("80")
    until("status shows the disagreement", lambda: warning(there, "recreate or remove the outdated"))
    assert answers(there) == {"shop"}
    ips = service(here)["ips"]
    second.up("80")
    until("the port is closed", lambda: answers(here) == answers(there) == {"none"})
    until("all is well", lambda: not here.host.status()["health"] + there.host.status()["health"])
    assert (service(here)["ips"], service(here)["published"], backends(here)) == (ips, [], ["shop"] * 2)

    first.up("")
    second.up("")
    until("the service is removed", lambda: not service(here) and not service(there))


def test_the_label_sets_addresses_ranges_spreading_affinity_and_checks(pair):
    def get(engine, port, times=1):
        url = f"{engine.host.address}:{port}"
        fetch = f"for i in $(seq {times}); do curl -sm 2 {url} || echo none; done"
        return set(engine.host.run("sh", "-c", fetch).stdout.split())

    def relabel(options):
        for project in projects:
            project.up(f"79-80/tcp publish={here.host.address}:8079-8080:79-80 {options}")
        until("the service follows", lambda: all(options in service(each)["label"] for each in pair))

    def states():
        return [each["state"] for each in service(here)["backends"]]

    here, there = pair
    projects = [Project(here, "shop").up(PUBLIC), Project(there, "blog").up(PUBLIC)]
    until("both replicas serve", lambda: answers(here) == {"shop"} and answers(there) == {"blog"})
    relabel("check=http:80:/ check-host=shop.example check-timeout=5s check-interval=0.2s spread")
    until("the port spreads", lambda: get(here, 8080, 30) == {"shop", "blog"})
    assert get(there, 8080) == {"none"}

    relabel("check=tcp:80 check-failures=3 check-successes=2 affinity spread")
    until("both are ready", lambda: states() == ["ready"] * 2)
    assert get(here, 8080, 30) in ({"shop"}, {"blog"})

    relabel("check=https:80:/")
    until("the plain servers fail the check", lambda: states() == ["unhealthy"] * 2)
    until("the port refuses", lambda: get(here, 8080) == {"none"})


def test_restarting_the_only_replica_on_a_network_with_a_policy_keeps_the_service(pair):
    """There, meshd reads the labels before the container runs, and applies the service label later."""
    here, _ = pair
    here.host.json("policy", "isolate", "front", "--select", "db")
    try:
        shop = Project(here, "shop").up(PUBLIC)
        until("the shop answers", lambda: answers(here) == {"shop"})
        before = service(here)
        shop("restart")
        until("the shop answers again", lambda: answers(here) == {"shop"})
        assert (service(here)["created"], service(here)["ips"]) == (before["created"], before["ips"])
    finally:
        here.host.json("policy", "rm", *(each["id"] for each in here.host.get("policy")))


def test_a_service_that_a_released_version_created_follows_the_label_after_the_upgrade(pair, real_lab):
    here, there = pair

    def run(engine, package):
        engine.host.stop()
        engine.host.start(package)

    with released_package(real_lab, "0.1.0 (third)") as earlier:
        try:
            run(there, earlier)
            second = Project(there, "shop").up(PUBLIC)
            until("the earlier version creates the service", lambda: backends(here) == ["shop"])
            first = Project(here, "shop").up(PUBLIC)
            until("the service is adopted", lambda: service(here)["follows_label"])
            assert backends(here) == ["shop"] * 2

            first.up("80")
            until("status names the host", lambda: warning(here, "until meshd is upgraded there"))
            run(there, None)
            until("the upgraded host tells the label", lambda: warning(here, "disagree on the label"))
            assert service(here)["published"]
            second.up("80")
            until("the port is closed", lambda: answers(here) == answers(there) == {"none"})
        finally:
            run(there, None)


def test_the_label_gives_the_service_a_lan_address_and_takes_it_away(pair):
    hosts, ip = [engine.host for engine in pair], "192.0.2.50"
    shop = Project(pair[0], "shop").up(f"{PUBLIC} lan-address={ip}")
    until(
        "a host holds the address",
        lambda: [each["state"] for each in service(pair[0]).get("lan_holders", ())] == ["held"],
    )
    for host in hosts:
        until(
            "the address answers", lambda host=host: host.run("curl", "-sm2", f"{ip}:8080").stdout == "shop\n"
        )
    shop.up(PUBLIC)
    until("the address is released", lambda: not any(has(host, ip) for host in hosts))
    until("the published port answers", lambda: answers(pair[1]) == {"shop"})
