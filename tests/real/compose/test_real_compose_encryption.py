"""The placement's `encrypted`, on a project that runs on real Docker."""

import pytest

from tests.lab import wireguard
from tests.support import composefolders
from tests.support.composefolders import UP, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
COMPOSE = """
x-idle: &idle {image: busybox, init: true, stop_grace_period: 0s, command: sleep 9999}
services: {web: *idle, db: *idle}
"""


def test_placement_encrypts_a_running_project_without_recreating_its_containers(lab, folders):
    one, two, _ = folders

    def place(setting):
        write([one], "placement.toml", f'default = "host1"\n{setting}\n[services]\ndb = "host2"\n')

    def network():
        return two.host.get("networks", f"{one.project}_default")

    write([one], "compose.yaml", COMPOSE)
    place("encrypted = false")
    one(ALL)
    assert network()["clear_text"] == "chosen"
    running = one.containers(), two.containers()

    place("encrypted = true")
    with wireguard.on_hosts(*lab.hosts):
        assert "encrypt network" in one(f"{ALL} --dry-run")
        assert network()["options"] == {}
        one(ALL)
        assert network()["options"] == {"encrypted": "yes"}
        assert (one.containers(), two.containers()) == running
        one(f"docker exec {one.project}-web-1 ping -c 1 -W 10 -s 4000 db")

        place("encrypted = false")
        assert "cannot be undone" in one.refuses(ALL)
        place("")
        one(ALL)
        assert network()["options"] == {"encrypted": "yes"}
        one("meshctl compose down --all")
