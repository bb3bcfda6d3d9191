"""Cases for the stand-ins for Docker 29 (tests/support/dockers.py), which the other versions must pass too.

tests/long/parts.py lists the other tests that run on the stand-ins.
"""

import json
import subprocess

import pytest

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from tests.support import composefolders, dockers, manual
from tests.support.composefolders import UP, place, write
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
RESTRICT = manual.sections(manual.page("docs/operation/firewalls.md"))["Restrict containers"]
EXAMPLES = {tool: "\n".join(manual.lines(RESTRICT, tool)) for tool in ("iptables", "nft")}
UNDO = {"iptables": "iptables -F DOCKER-USER", "nft": "nft delete table inet restrict"}
BANNED, WELCOME = "203.0.113.7", "198.51.100.7"
DOCKERFILE = 'FROM busybox\nCOPY version /www/index.html\nCMD ["httpd", "-f", "-h", "/www"]\n'
PROJECT = """
services:
  api: {build: ., init: true, ports: ["8080:80"]}
  admin: {build: ., init: true, ports: ["8081:80"]}
"""


@pytest.fixture
def first(folders):
    """The folder of a running project. host1 serves port 8081 itself, and forwards 8080 to the other hosts."""
    for name, text in {"compose.yaml": PROJECT, "Dockerfile": DOCKERFILE, "version": "1"}.items():
        write(folders[:1], name, text)
    place(folders[:1], 'balance.api = "publish-on=host1"', api=["host2", "host3"])
    folders[0](f"{ALL} --build")
    yield folders[0]
    folders[0].run("meshctl compose down --all")


@pytest.fixture(scope="module")
def fetch(lab):
    """Return a function that calls a port of host1 from an outside address, and returns the page or ""."""
    outside = wires.lan_namespace(lab.id)
    wires.batch(outside, [f"address add {address}/32 dev lo" for address in (BANNED, WELCOME)])

    def call(source, port):
        curl = ["curl", "--noproxy", "*", "-m", "3", "--interface", source, f"{lab.hosts[0].address}:{port}"]
        command = [*wires.netns_prefix(outside), *curl]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    return call


def test_all_engines_have_the_requested_image_store_and_firewall(folders):
    is_stand_in = dockers.default() == dockers.STAND_IN
    for each in folders:
        has_store = "io.containerd.snapshotter" in each("docker info")
        assert has_store == (is_stand_in or dockers.reported(max(dockers.default(), 26)) >= 29)
        if is_stand_in:
            assert each("docker version --format {{.Client.Version}}").startswith("29.")
        on_host = each("nft list ruleset")
        assert ("docker-bridges" in on_host) == ("DOCKER-USER" not in on_host) == dockers.imitates_nftables()


def test_a_rebuild_restarts_containers_only_if_the_image_has_changed(first, folders, fetch):
    running = [each.containers() for each in folders]
    first(f"{ALL} --build")
    assert [each.containers() for each in folders] == running

    first(f"printf 2 >version; {ALL} --build")
    assert [each.inside("api", "cat /www/index.html") for each in folders[1:]] == ["2", "2"]
    wait_for("both ports answer", SETTLE_S, lambda: fetch(WELCOME, 8080) == fetch(WELCOME, 8081) == "2")


def test_diff_trace_and_status_find_no_fault(first, folders):
    for each in folders:
        each.host.wait_in_sync()
        assert each.host.status()["health"] == []
    traced = json.loads(first(f"meshctl -o json trace {first.project}-admin-1 api --port 80"))
    assert traced["ok"]
    assert [step for step in traced["steps"] if step["state"] in ("warn", "wrong")] == []


@pytest.mark.parametrize("tool", ["nft"] if dockers.imitates_nftables() else EXAMPLES)
def test_the_manuals_rule_keeps_a_subnet_from_published_ports(first, fetch, tool):
    def open_ports(source):
        return [port for port in (8080, 8081) if fetch(source, port)]

    wait_for("both ports answer", SETTLE_S, lambda: len(open_ports(BANNED)) == 2)
    first(f"set -e; {EXAMPLES[tool]}")
    try:
        first.host.stop()  # a daemon that starts reviews all other firewalls
        first.host.start()
        first.host.wait_in_sync()
        wait_for("other clients are served", SETTLE_S, lambda: len(open_ports(WELCOME)) == 2)
        with promise("meshd lifts no explicit drop"):
            assert open_ports(BANNED) == []
        assert first.host.status()["health"] == []
    finally:
        first(UNDO[tool])
