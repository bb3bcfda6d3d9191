"""A host gets a new identity without a reboot, while its containers keep running."""

import re

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab import wireguard
from tests.lab.labtools import Attached, reinstall

pytestmark = pytest.mark.long

RECOVERED_S = 120


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(2, tmp_path / "lab")
    yield made
    made.down()


def test_containers_keep_their_records_and_an_encrypted_network_comes_up_again(lab):
    one, two = lab.hosts

    def attach(host, name):
        host.wait_network("blue")
        ns = lab.container(name)
        flags = ("--netns", f"/run/netns/{ns}", "--name", name, "--label", f"app={name}")
        return Attached(host, ns, host.json("attach", "blue", *flags))

    def records():
        return sorted((each["name"], each["labels"], each["ips"]) for each in one.get("endpoints"))

    def tunnel_devices():
        return set(re.findall(r"^m[wd][0-9a-f]{8}", two.run("ip", "-br", "link").stdout, re.MULTILINE))

    with wireguard.on_hosts(one, two) as running:
        two.json("network", "create", "blue", "--encrypted", "--host-access")
        web, db = attach(one, "web"), attach(two, "db")
        two.json("service", "create", "blue", "sql", "--port", "5432", "--select", "app=db")
        two.json("policy", "allow", "blue", "--from", "app=web", "--to", "app=db")
        two.json("policy", "isolate", "blue", "--select", "app=db")
        wait_for("web reaches db", RECOVERED_S, lambda: ping(web.ns, db.v4).received > 0)
        wait_for("both hosts have their own endpoint", RECOVERED_S, lambda: len(records()) == 4)
        before, old = records(), tunnel_devices()
        assert len(old) == 3

        two.stop()
        reinstall(two)
        two.start()
        wait_for("the old tunnel is deleted", RECOVERED_S, lambda: not old & tunnel_devices())
        if running.pids:
            running.restart(two)
        wait_for("web reaches db again", RECOVERED_S, lambda: ping(web.ns, db.v4).received > 0)
        wait_for("the old identity is forgotten", RECOVERED_S, lambda: not one.status()["cluster"]["failed"])
        wait_for("all is well", RECOVERED_S, lambda: not any(host.status()["health"] for host in lab.hosts))
        assert records() == before
        two.wait_in_sync()
