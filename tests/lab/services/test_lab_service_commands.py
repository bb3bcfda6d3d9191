"""``meshctl service`` as a user types it."""

import pytest

from meshctl.lab.host import wait_for
from tests.support.lab_services import SPREAD_S

pytestmark = pytest.mark.long


def test_create_list_inspect_update_and_remove(lab3, overlay, attach):
    one, two, _ = lab3.hosts
    backend = attach(one, overlay, "--alias", "web")
    create = (
        "service",
        "create",
        overlay,
        "web",
        "--port",
        "80:8000",
        "--port",
        "53/udp",
        "--publish",
        "8080:80",
    )
    made = one.json(*create)
    assert (made["name"], made["network"], len(made["ips"])) == ("web", overlay, 2)
    assert [(b["endpoint"], b["host"], b["state"]) for b in made["backends"]] == [
        (backend.name, one.name, "ready")
    ]
    assert "already exists" in one.meshctl(*create).stderr
    assert one.meshctl(*create, "--affinity").returncode == 1
    owners = {block["owner"] for block in one.get("networks", overlay)["blocks"]}
    assert owners == {host.name for host in lab3.hosts}  # not the placeholder that has the address

    wait_for("the service", SPREAD_S, lambda: two.get("services") == [made])
    assert "1/1" in two.meshctl("service", "ls").stdout
    assert backend.v4 in two.meshctl("service", "inspect", f"{overlay}/web").stdout

    changed = two.json(
        "service", "update", "web", "--select", "app=x", "--check", "http:/ready", "--affinity"
    )
    assert changed == made | {"selector": ["app=x"], "check": "http:/ready", "affinity": True, "backends": []}
    cleared = two.json(
        "service", "update", "web", "--no-select", "--no-check", "--no-affinity", "--no-publish"
    )
    assert cleared == made | {"published": []}
    for wrong in (
        ("update", "web"),
        ("update", "web", "--check", "tcp", "--no-check"),
        ("create", overlay, "db"),
    ):
        assert two.meshctl("service", *wrong).returncode == 2

    assert [two.json("service", "rm", "web")["removed"] for _ in range(2)] == [True, False]
    assert two.meshctl("service", "inspect", "web").returncode == 1
    wait_for("the removal", SPREAD_S, lambda: one.get("services") == [])
