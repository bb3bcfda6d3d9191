"""A healthy cluster reports nothing. A false alarm means that meshd misreads this kernel or these tools."""

import time

import pytest

from meshctl.lab.cluster import Lab
from tests.lab.labtools import Attached, no_ping_is_lost

QUIET_S = 600
CHECK_EVERY_S = 60
EXPECTED_EVENTS = {"network-created", "endpoint-added", "endpoint-up", "member-alive", "member-changed"}

pytestmark = [pytest.mark.long, pytest.mark.guest, pytest.mark.timeout(3 * QUIET_S)]


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(2, tmp_path / "lab")
    yield made
    made.down()


def attach(lab, host, network, name, *flags):
    host.wait_network(network)
    ns = lab.container(name)
    endpoint = host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", name, *flags)
    return Attached(host, ns, endpoint)


def complaints(host):
    """Return everything that would tell an operator that something is wrong with a host."""
    diff = host.get("diff")
    return [
        *host.status()["health"],
        *(event for event in host.events() if event["kind"] not in EXPECTED_EVENTS),
        *([] if diff["in_sync"] and not diff["foreign"] else [diff]),
        *(line for line in host.log.read_text().splitlines() if "[warning" in line or "[error" in line),
    ]


def test_a_healthy_cluster_reports_nothing_for_ten_minutes(lab):
    first, second = lab.hosts
    first.json("network", "create", "blue", "--ipv6")
    first.json("network", "create", "local", "-d", "bridge")
    web, db = attach(lab, first, "blue", "web", "--publish", "8080:80"), attach(lab, second, "blue", "db")
    left, right = (attach(lab, first, "local", name) for name in ("left", "right"))
    for host in lab.hosts:
        host.wait_rows(web.mac, db.mac)
        host.wait_in_sync()

    for _ in range(QUIET_S // CHECK_EVERY_S):
        no_ping_is_lost([(web, db), (db, web), (left, right)])
        time.sleep(CHECK_EVERY_S)
        assert [complaints(host) for host in lab.hosts] == [[], []]

    for host in lab.hosts:
        done = host.meshctl("diff")
        assert done.returncode == 0, done.stdout
