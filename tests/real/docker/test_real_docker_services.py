"""Labels, health and service names of real Docker containers."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from tests.lab.advice.site import advised
from tests.real.rigs.realdocker import IMAGE, image
from tests.support import manual
from tests.support.advice import NOTICED_S, ends

pytestmark = pytest.mark.long

FOR_EVER = ("sh", "-c", "trap : TERM HUP; while :; do sleep 1; done")
SYSCTL_WORKAROUND, HOSTS_WORKAROUND = manual.lines(
    manual.page("docs/internals/docker.md"), r" +net\.ipv6|hosts="
)


@pytest.fixture(scope="module")
def pair(engines):
    """Two engines on the network blue."""
    engines[0].host.json("network", "create", "blue")
    with ExitStack() as stack:
        for engine in engines[:2]:
            engine.host.wait_network("blue")
            engine.join("blue")
            stack.enter_context(engine.names_are_read())
        yield engines[:2]


def wait_endpoint(engine, name, **fields):
    """Wait until an engine's host sees the endpoint with these values, and return the endpoint."""

    def matching():
        return [e for e in engine.host.get("endpoints") if e | fields | {"name": name} == e]

    wait_for(f"{name} has {fields}", SETTLE_S, matching)
    return matching()[0]


@pytest.mark.conforms("docker", "labels")
@pytest.mark.every_docker
def test_a_containers_own_labels_count_and_its_images_do_not(pair):
    here, there = pair
    changes = ("-c", "LABEL meshd.label.role=admin", "-c", 'LABEL meshd.service="db 5432"')
    here.well("import", *changes, str(image(here.dir.parent)), "labelled")
    flags = ("--label", "meshd.label.app=web", "--label", "password=secret")
    network = ("--network", "name=blue,driver-opt=label.tier=front")
    here.well("run", "-d", "--name", "shop", *network, *flags, "labelled", *FOR_EVER)
    assert wait_endpoint(there, "shop", labels_pending=False)["labels"] == {"app": "web", "tier": "front"}
    assert here.host.get("services") == []
    assert "invalid key" in here.refused("run", "--network", "name=blue,driver-opt=label.-=x", IMAGE, "true")
    here.well("rm", "-f", "shop")


@pytest.mark.conforms("docker", "health status", "stop signal")
@pytest.mark.every_docker
def test_dockers_health_status_and_stop_signal_take_a_container_out(pair):
    here, there = pair
    check = ("--health-cmd", "test -e /tmp/up", "--health-interval", "300ms", "--health-retries", "1")
    here.run("app", "blue", *check, command=FOR_EVER)
    wait_endpoint(there, "app", readiness="unhealthy")
    here.well("kill", "-s", "HUP", "app")
    here.well("exec", "app", "sh", "-c", ">/tmp/up")
    wait_endpoint(there, "app", readiness="ready")
    here.well("kill", "-s", "TERM", "app")
    wait_endpoint(there, "app", readiness="draining")
    here.well("restart", "-t", "0", "app")
    wait_endpoint(there, "app", readiness="ready")
    here.well("rm", "-f", "app")


def test_trace_prints_the_command_that_shows_why_dockers_health_check_fails(pair):
    here, there = pair
    here.host.stop()
    here.host.configure(docker={"socket": str(here.socket)})
    here.host.start()
    check = ("--health-cmd", "echo not up; test -e /tmp/up", "--health-interval", "300ms")
    here.run("sick", "blue", *check, "--label", "meshd.service=ward 80", command=("httpd", "-f"))
    there.run("visitor", "blue", command=FOR_EVER)

    def traced():
        return json.loads(there.host.meshctl("-o", "json", "trace", "visitor", "ward").stdout)

    try:
        wait_endpoint(there, "visitor")
        wait_for("the service exists", SETTLE_S, lambda: there.host.get("services"))
        wait_for("trace prints the command", SETTLE_S, lambda: "--format" in traced()["remedy"])
        command = advised(traced(), "Docker's health log shows why the check fails").partition(": ")[2]
        assert command.startswith(f"docker --host unix://{here.socket} inspect ")
        done = here.host.run("sh", "-c", command)
        assert "not up" in done.stdout, done.stderr
        here.well("exec", "sick", "sh", "-c", ">/tmp/up")
        wait_for("the service answers", SETTLE_S, lambda: traced()["ok"])
    finally:
        here.well("rm", "-f", "sick")
        there.well("rm", "-f", "visitor")
        here.host.meshctl("service", "rm", "ward")


@pytest.mark.remedy("service-label")
def test_the_command_that_status_prints_applies_a_label_to_an_existing_service(pair):
    here, _ = pair
    here.host.json("service", "create", "blue", "shop", "--port", "81", "--publish", "8081:81")
    label = ("--label", "meshd.service=shop 80:8000 publish=8080:80 check=tcp affinity")
    here.run(
        "shop1", "blue", *label, command=("sh", "-c", "echo hello >/tmp/index.html; httpd -f -p 8000 -h /tmp")
    )

    def lines():
        return [line for line in here.host.status()["health"] if "differs from service" in line]

    wait_for("status reports the label", NOTICED_S, lines)
    done = here.host.run("sh", "-c", lines()[0].partition("to apply the label: ")[2])
    assert not done.returncode, done.stderr
    ends(here.host, "differs from service")
    fetch = ("curl", "-sm", "2", f"{here.host.address}:8080")
    wait_for("the published port answers", SETTLE_S, lambda: here.host.run(*fetch).stdout == "hello\n")
    here.well("rm", "-f", "shop1")
    here.host.json("service", "rm", "shop")


SERVER = ("sh", "-c", "echo hello >/tmp/index.html; httpd -f -p 8000 -h /tmp")
GOOD_LABEL = "meshd.service=cart 80:8000 publish=8090:80"


def complaints(engine):
    return [line for line in engine.host.meshctl("status").stdout.splitlines() if "container cart1" in line]


def cart_answers(engine):
    """Wait until the complaint about the container cart1 has ended and its service answers, then remove both."""
    wait_for("the warning ends", NOTICED_S, lambda: not complaints(engine))
    fetch = ("curl", "-sm", "2", f"{engine.host.address}:8090")
    wait_for("the published port answers", SETTLE_S, lambda: engine.host.run(*fetch).stdout == "hello\n")
    engine.well("rm", "-f", "cart1")
    engine.host.json("service", "rm", "cart")


@pytest.mark.remedy("docker-labels", "service-label")
@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (
            ("service", "servce"),
            "meshd reads meshd.service and meshd.label.KEY; correct the label and recreate",
        ),
        (("publish", "expose"), "[publish="),
        (("8090", "8091"), "or correct the label and recreate the container"),
    ],
    ids=["unknown label", "unknown word", "port in use"],
)
def test_a_container_that_is_recreated_with_the_corrected_label_gets_its_service(pair, mistake, advice):
    here, _ = pair
    here.host.json("service", "create", "blue", "old", "--port", "81", "--publish", "8091:81")
    here.run("cart1", "blue", "--label", GOOD_LABEL.replace(*mistake), command=SERVER)
    wait_for("status reports the label", NOTICED_S, lambda: complaints(here))
    assert advice in complaints(here)[0]
    here.well("rm", "-f", "cart1")
    here.run("cart1", "blue", "--label", GOOD_LABEL, command=SERVER)
    cart_answers(here)
    here.host.json("service", "rm", "old")


@pytest.mark.remedy("docker-labels")
def test_a_container_that_is_connected_to_the_network_in_its_label_gets_its_service(pair):
    here, _ = pair
    here.host.json("network", "create", "red")
    here.join("red")
    here.run("cart1", "red", "--label", f"{GOOD_LABEL} network=blue", command=SERVER)
    wait_for("status reports the label", NOTICED_S, lambda: complaints(here))
    assert "not on network blue; connect the container to that network" in complaints(here)[0]
    here.well("network", "connect", "blue", "cart1")
    cart_answers(here)


@pytest.mark.remedy("service-label")
def test_a_label_is_applied_once_the_cause_of_its_failure_is_removed(pair):
    here, _ = pair
    here.host.json("service", "create", "blue", "old", "--port", "81", "--publish", "8090:81")
    here.run("cart1", "blue", "--label", GOOD_LABEL, command=SERVER)
    wait_for("status reports the label", NOTICED_S, lambda: complaints(here))
    assert "published by service blue/old; remove the cause" in complaints(here)[0]
    here.host.json("service", "rm", "old")
    cart_answers(here)


@pytest.mark.remedy("docker-labels")
def test_a_container_whose_image_was_removed_gets_its_service_once_it_is_recreated(pair):
    here, _ = pair
    build = ("import", "-c", "LABEL version=1", str(image(here.dir.parent)), "cart")
    container = ("--name", "cart1", "--network", "blue", "--label", GOOD_LABEL, "cart", *SERVER)
    image_id = here.well(*build).strip()
    here.host.stop()  # a running daemon would save the labels before the image is removed
    here.well("create", *container)
    here.well("rmi", "-f", image_id)
    here.host.start()
    here.well("start", "cart1")
    wait_for("status reports the image", NOTICED_S, lambda: complaints(here))
    assert "pull or build the image if it was removed, and recreate the container" in complaints(here)[0]
    here.well(*build)
    here.well("rm", "-f", "cart1")
    here.well("run", "-d", *container)
    cart_answers(here)


@pytest.mark.remedy("docker-labels")
def test_labels_of_containers_on_no_meshd_network_are_reported(pair):
    here, _ = pair
    here.run("cart1", "bridge", "--label", GOOD_LABEL, command=SERVER)
    others = {"cart2": "host", "cart3": "none", "cart4": "container:cart1"}
    for name, network in others.items():
        here.run(name, network, "--label", GOOD_LABEL)
    words = f"4 labels have no effect: container cart1, cart2, cart3, cart4: label '{GOOD_LABEL}' needs a"
    wait_for("status reports all", NOTICED_S, lambda: words in "".join(complaints(here)))
    here.host.stop()
    here.host.start()
    wait_for("status reports them again", NOTICED_S, lambda: words in "".join(complaints(here)))
    here.well("kill", *others)
    here.well("network", "connect", "blue", "cart1")
    ends(here.host, "needs a meshd network")
    here.well("network", "disconnect", "blue", "cart1")
    wait_for("status reports the disconnected container", NOTICED_S, lambda: complaints(here))
    here.well("network", "connect", "blue", "cart1")
    cart_answers(here)
    here.well("rm", *others)


@pytest.mark.remedy("docker-labels")
def test_a_label_that_is_moved_from_the_image_to_the_container_takes_effect(pair):
    here, _ = pair
    here.well("import", "-c", 'LABEL meshd.service="cart 80"', str(image(here.dir.parent)), "declaring")
    here.well("run", "-d", "--name", "cart1", "--network", "blue", "declaring", *SERVER)
    wait_for("status reports the label", NOTICED_S, lambda: complaints(here))
    assert "'meshd.service=cart 80' is ignored, because the image has it" in complaints(here)[0]
    here.well("rm", "-f", "cart1")
    here.run("cart1", "blue", "--label", GOOD_LABEL, command=SERVER)
    cart_answers(here)


def test_the_manuals_workarounds_make_a_containers_own_name_its_ipv4_address(pair):
    here, _ = pair
    sysctl = SYSCTL_WORKAROUND.strip().replace(": ", "=")
    debian = [f"--volume={each}:{each}:ro" for each in ("/usr", "/lib", "/lib64") if Path(each).exists()]
    for flags, first in ((["--sysctl", sysctl], "true"), ([], HOSTS_WORKAROUND)):
        script = f"{first}; /usr/bin/hostname -i; /usr/bin/hostname -I"
        shown = here.well("run", "--rm", "--network", "blue", *debian, *flags, IMAGE, "sh", "-c", script)
        by_name, of_interface = shown.split()
        assert by_name == of_interface
