"""The addresses of an endpoint are chosen family by family: by meshctl on three hosts, and on a LAN."""

import pytest

from meshctl.errors import CommandError
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab.labtools import Attach, Attached, NewNetwork, no_ping_is_lost
from tests.support.safety import promise

pytestmark = pytest.mark.long

SUBNETS = ("--subnet", "172.16.238.0/24", "--subnet", "fd00:3989::/64")


def both(four: str, six: str) -> tuple[str, ...]:
    """Say which addresses an endpoint is to have."""
    return "--ip", f"172.16.238.{four}", "--ip", f"fd00:3989::{six}"


def all_reach_all(lab: Lab, everybody: list[Attached]) -> None:
    for host in lab.hosts:
        host.wait_rows(*(each.mac for each in everybody))
    no_ping_is_lost([(one, other) for one in everybody for other in everybody if one is not other])


def test_services_have_the_addresses_that_were_said_on_whichever_host_they_are(
    lab3: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    app = new_network(*SUBNETS, host=lab3.hosts[1])
    said = {
        "web": ("10", "10"),
        "db": ("16", "16"),
        "api": ("22", "dead:beef"),
        "old": ("30", "42:acff:fe11:2"),
    }
    made = [
        attach(lab3.hosts[number % 3], app, "--name", name, *both(*ends))
        for number, (name, ends) in enumerate(said.items())
    ]
    made += [attach(host, app) for host in lab3.hosts]
    assert [each.ips for each in made[:4]] == [
        [f"172.16.238.{four}", f"fd00:3989::{six}"] for four, six in said.values()
    ]
    all_reach_all(lab3, made)
    taken = [ip for each in made for ip in each.ips]
    with promise("no address is given twice"):
        assert len({*taken}) == len(taken)
    for ip in (*made[0].ips, *made[2].ips):
        with pytest.raises(CommandError, match="in use by endpoint"):
            attach(lab3.hosts[2], app, "--ip", ip)

    here, there = lab3.hosts[0], lab3.hosts[2]
    here.json("detach", app, "--netns", made[0].path)
    wait_for("host3 knows", 25, lambda: "web" not in {each["name"] for each in there.get("endpoints")})
    moved = attach(there, app, "--name", "web", *both("10", "10"))
    assert (moved.ips, moved.mac) == (made[0].ips, made[0].mac)
    all_reach_all(lab3, [moved, *made[1:]])


def test_an_ip_range_is_any_part_of_a_v6_subnet(lab3: Lab, new_network: NewNetwork, attach: Attach) -> None:
    app = new_network(*SUBNETS, "--ip-range", "fd00:3989::8000:0/112")
    made = [attach(host, app) for host in lab3.hosts]
    assert all(each.v6.startswith("fd00:3989::8000:") for each in made)
    all_reach_all(lab3, [*made, attach(lab3.hosts[1], app, *both("9", "9"))])


def test_on_the_lan_too(lab3: Lab, new_network: NewNetwork, attach: Attach) -> None:
    lan = new_network("-d", "macvlan", *SUBNETS, "--ip-range", "172.16.238.0/24", "--opt", "check-subnet=no")
    made = [
        attach(host, lan, *both(str(number), str(number))) for number, host in enumerate(lab3.hosts, start=10)
    ]
    assert [each.v6 for each in made] == [f"fd00:3989::{number}" for number in range(10, 13)]
    no_ping_is_lost([(one, other) for one in made for other in made if one is not other])
