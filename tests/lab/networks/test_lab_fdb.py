"""`meshctl network fdb` on real daemons. tests/kernel/test_kernel_fdb_listing.py has the states of changed entries."""

import json
import re

from meshctl.lab.cluster import Lab
from tests.lab.labtools import Attach, NewNetwork
from tests.support import manual

(EXAMPLE,) = manual.steps(manual.sections(manual.page("docs/start/concepts.md"))["The daemon and the kernel"])
RANDOM = re.compile(r"02(:\w\w){5}|\b10(\.\d+){3}")


def cells(table: str) -> list[list[str]]:
    return [line.split() for line in RANDOM.sub("X", table).splitlines()]


def test_listing_matches_the_manual_and_iproute2(lab2: Lab, new_network: NewNetwork, attach: Attach) -> None:
    first, second = lab2.hosts
    new_network(name="blue")
    db = attach(second, "blue", "--name", "db")
    without_devices = first.meshctl("-o", "json", "network", "fdb", "blue")
    assert (without_devices.returncode, without_devices.stdout) == (0, "[]\n")
    assert "this host has no endpoint on blue" in without_devices.stderr

    attach(first, "blue", "--name", "web")
    first.wait_rows(db.mac)
    assert cells(first.run(*EXAMPLE.line.split()).stdout) == cells(EXAMPLE.shown)

    listed = {each["entry"]: each for each in first.json("network", "fdb", "blue") if each["name"] == "db"}
    fdb = json.loads(first.run("bridge", "-j", "fdb", "show", "dev", listed["vxlan"]["device"]).stdout)
    assert [(each["mac"], each["dst"]) for each in fdb if "dst" in each] == [
        (listed["vxlan"]["mac"], second.address)
    ]
    neighbour = listed["neighbour"]
    shown = first.run("ip", "neigh", "show", neighbour["ip"], "dev", neighbour["device"]).stdout
    assert neighbour["mac"] == db.mac
    assert db.mac in shown


def test_bridge_network_lists_only_its_own_endpoints(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    host = lab2.hosts[0]
    network = new_network("-d", "bridge")
    local = attach(host, network)
    attach(host, new_network())
    entries = host.json("network", "fdb", network)
    assert [(each["entry"], each["mac"], each["state"]) for each in entries] == [("bridge", local.mac, "ok")]


def test_macvlan_network_is_refused(lab2: Lab, new_network: NewNetwork) -> None:
    network = new_network("-d", "macvlan", "--subnet", "198.51.100.0/24", "--ip-range", "198.51.100.0/24")
    done = lab2.hosts[0].meshctl("network", "fdb", network)
    assert done.returncode != 0
    assert "macvlan uses no bridge or tunnel" in done.stderr
