"""A cluster whose earlier version has lost addresses gets them back after the upgrade."""

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.keytools import together
from tests.lab.labtools import released_package
from tests.support.advice import NOTICED_S, printed, run

pytestmark = [pytest.mark.long, pytest.mark.remedy("takeover-waits"), pytest.mark.timeout(600)]


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(5, tmp_path / "lab")
    yield made
    made.down()


def restart(host, package=None):
    host.stop()
    host.start(package)


def attach(host, ip):
    namespace = f"/run/netns/{host.lab.container(host.name)}"
    command = ("attach", "blue", "--netns", namespace, "--ip", ip)
    wait_for("the address is free", NOTICED_S, lambda: not host.meshctl(*command).returncode)


def test_upgrading_the_heir_that_status_names_recovers_the_addresses(lab):
    with released_package(lab, "0.2.1987") as package:
        for host in lab.hosts:
            restart(host, package)
        old = lab.hosts[:3]
        heir, other = sorted(lab.hosts[3:], key=lambda host: host.status()["host"]["id"])
        for host in (heir, other):
            host.kill()
        together(*old)
        old[0].json("network", "create", "blue", "--subnet", "10.9.0.0/24")
        for host in (heir, other):
            host.start(package)
        together(*lab.hosts)
        for host in old:
            host.kill()
        together(heir, other)
        wait_for("all have failed", NOTICED_S, lambda: other.status()["cluster"]["failed"] == len(old))
        for host in old:
            other.json("forget", host.name, "--fenced")

        restart(other)
        advice = f"upgrade meshd on {heir.name}"
        wait_for("status names the heir", 180, lambda: advice in str(other.status()["health"]))
        restart(heir)
        attach(other, "10.9.0.10")
        heir.json("network", "update", "blue", "--add-subnet", "10.8.0.0/24")
        attach(heir, "10.8.0.10")
        together(heir, other)
        for host in (heir, other):
            assert {each["owner"] for each in host.get("networks", "blue")["blocks"]} == {
                heir.name,
                other.name,
            }
            wait_for("all is well", NOTICED_S, lambda host=host: not host.status()["health"])


def test_forgetting_a_host_that_left_with_a_services_address_frees_the_address(lab):
    creator, host, *_ = lab.hosts
    with released_package(lab, "0.2.1807") as package:
        restart(creator, package)
        creator.json("network", "create", "blue")
        service = creator.json("service", "create", "blue", "web", "--select", "app=web", "--port", "80")
        together(*lab.hosts)
        creator.json("leave")
        wait_for("the creator stops", NOTICED_S, lambda: not creator.alive)
    host.json("service", "rm", "web")
    run(host, printed(host, "host1 has left the cluster, .* permanently off: (.*)"))
    attach(host, service["ips"][0].partition("/")[0])
    wait_for("all is well", NOTICED_S, lambda: not host.status()["health"])
