"""An address moves between two running hosts, whatever has just happened to its earlier owners."""

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from tests.lab.keytools import together
from tests.lab.labtools import released_package
from tests.support import releases
from tests.support.guests import Guest
from tests.support.lab_lanaddress import cut_off
from tests.support.sockets import answers

pytestmark = pytest.mark.long


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(4, tmp_path / "lab")
    yield made
    made.down()


def create_network(lab):
    lab.hosts[0].json("network", "create", "vms", "--subnet", "10.60.0.0/24")
    for host in lab.hosts:
        host.wait_network("vms")


@pytest.mark.parametrize("stop", [Host.stop, Host.kill], ids=["shutdown", "power-loss"])
def test_guest_migrates_right_after_its_first_host_was_switched_off(lab, stack, stop):
    creator, first, second, third = lab.hosts
    create_network(lab)
    client = lab.container("client")
    creator.json("attach", "vms", "--netns", f"/run/netns/{client}")
    guest = Guest(lab, stack).start(first, "vms")
    guest.migrate(second)
    wait_for("the first migration", SETTLE_S, lambda: answers(client, guest.v4, 8000))
    together(*lab.hosts)
    tap = guest.new_tap(third)
    guest.attach(third, "vms", tap, "--takeover")
    stop(first)
    with cut_off(lab, first):
        guest.resume(third, tap)
        guest.wait_on(third)
        wait_for("the second migration", SETTLE_S, lambda: answers(client, guest.v4, 8000))


def test_address_moves_among_hosts_of_this_and_the_previous_release(lab):
    with released_package(lab, releases.PREVIOUS) as package:
        for host in lab.hosts[1::2]:
            host.stop()
            host.start(package)
        together(*lab.hosts)
        create_network(lab)
        container = ("vms", "--netns", f"/run/netns/{lab.container('mover')}")
        for number in (2, 3, 4, 3, 2, 4, 1, 3, 4, 2, 1, 4, 2, 3):
            host = lab.hosts[number - 1]
            assert host.json("attach", *container, "--ip", "10.60.0.9")["ips"] == ["10.60.0.9/24"]
            host.json("detach", *container)

        def owners():
            blocks = (each for host in lab.hosts for each in host.get("networks", "vms")["blocks"])
            return [each["owner"] for each in blocks if each["block"] == "10.60.0.9/32"]

        wait_for("all hosts to name the same owner", SETTLE_S, lambda: owners() == ["host3"] * 4)
