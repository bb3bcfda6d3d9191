"""A user upgrades a whole estate from 0.2.2314, following only the changelog and what the commands print."""

import re
from ipaddress import ip_address, ip_network

import pytest

from meshctl.lab import wires
from meshd.config import VXLAN_PORT
from tests.lab.capture import Capture
from tests.real.rigs import estate as rig
from tests.real.rigs.booted import wait_for
from tests.real.rigs.bootedmesh import VERSION, ask, install, members, wait_ready
from tests.real.rigs.estate import FAMILY, FILE, RECOVER_S, SHOP
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(5400)]

APPLY = f"meshctl apply -f {FILE}"
UP = "meshctl compose up --all"
NEW_SUBNETS = {SHOP: "10.64.0.0/20", FAMILY: "10.65.0.0/20"}
BOTH_NEW_SUBNETS = "10.64.0.0/15"


@pytest.fixture
def estate(tmp_path):
    with rig.booted(tmp_path) as made:
        yield made


def upgrade(estate, host, package):
    before = estate.inventory()
    with estate.connections_survive(), estate.no_request_fails():
        install(host, package)
        wait_ready(host)
    assert members(host)[host.name]["version"] == VERSION
    assert estate.inventory() == before


def adopt_the_file(estate):
    """Apply the unchanged file, and then add the rule that keeps an internal domain reachable."""
    before = estate.inventory()
    refusal = estate.type(estate.entry, APPLY, status=1)
    assert "client family/laptop" in refusal
    assert "--keep-extra" in refusal
    assert "no changes" in estate.type(estate.entry, f"{APPLY} --keep-extra")
    assert estate.inventory() == before
    both = r'"domain:\1", "internal-domain:\1"'
    estate.type(estate.entry, rf"""sed -Ei 's/"domain:([^"]+)"/[{both}]/' {FILE}; {APPLY}""")


def upgrade_all(estate, package):
    """Begin with the host that has the file, because the domain rule's callers run on the others."""
    upgrade(estate, estate.entry, package)
    adopt_the_file(estate)
    upgrade(estate, estate.origin, package)
    assert "install the same version" in estate.type(estate.origin, UP, status=1)
    upgrade(estate, estate.hypervisor, package)
    upgrade(estate, estate.home, package)


def rotate_the_key(estate):
    def keys():
        return {key["id"] for host in estate.hosts for key in ask(host, "key", "list")}

    (old,) = keys()
    with estate.connections_survive(), estate.no_request_fails():
        estate.type(estate.entry, "meshctl key rotate")
        wait_for("the old key's end", lambda: old not in keys(), RECOVER_S)


def deploy_again(estate):
    """Answer each refusal as it says. Neither the variable nor the entry host's port is dropped in silence."""
    origin = estate.origin
    with estate.connections_survive(), estate.no_request_fails():
        assert "variable BANNER" in estate.type(origin, f"{UP} --dry-run", status=1)
        refusal = estate.type(origin, f"echo BANNER= >.env; {UP} --dry-run", status=1)
        assert "would close on host3" in refusal
        word = re.search(r"publish-on=host\S+", refusal)[0]
        estate.type(origin, f"sed -i 's/check=tcp/& {word}/' placement.toml; {UP}")


def encrypt(estate):
    """Run the command that `status` prints."""
    before = estate.addresses
    advice = re.search(r"crosses the internet in clear text.*: (meshctl .*)", estate.status(estate.origin))
    with estate.connections_survive(), estate.no_request_fails():
        estate.type(estate.origin, advice[1])
    assert estate.addresses == before


def renumber(estate):
    """Move the project's network by command and the other by its file, and work down their lists."""
    old = {name: ask(estate.entry, "network", "inspect", name)["subnets"][0] for name in NEW_SUBNETS}
    with estate.connections_survive(), estate.no_request_fails():
        estate.type(
            estate.origin,
            f"meshctl network update {SHOP} --add-subnet {NEW_SUBNETS[SHOP]} --retire-subnet {old[SHOP]}",
        )
        estate.type(estate.entry, f"sed -i 's,{old[FAMILY]},{NEW_SUBNETS[FAMILY]},' {FILE}; {APPLY}")
    for name in NEW_SUBNETS:
        for item in ask(estate.entry, "network", "inspect", name)["remaining"]:
            with estate.no_order_is_lost():
                move(estate, item)
        wait_for(
            f"the end of {name}'s move",
            lambda name=name: not ask(estate.entry, "network", "inspect", name)["remaining"],
            RECOVER_S,
        )
    assert all(ip_address(each) in ip_network(BOTH_NEW_SUBNETS) for each in estate.addresses.values())


def move(estate, item):
    """Do what `network inspect` lists for something that has an old address."""
    host = next(each for each in estate.hosts if item["host"] in (each.name, ""))
    if item["kind"] == "guest":
        assert item["action"] == "shut it down, and start it again"
        estate.type(host, f"virsh destroy {item['name']}; virsh start {item['name']}")
        return
    printed = estate.type(host, item["action"])
    if item["kind"] == "client":
        estate.laptop.down()
        for line, key in re.findall(r"(?m)^((\w+) = .*)", printed):
            estate.laptop_file = re.sub(f"(?m)^{key} = .*", line, estate.laptop_file)
        estate.laptop.up(estate.laptop_file)


def reboot(estate, host, end):
    before = estate.addresses
    with estate.no_order_is_lost():
        estate.reboot(host, end)
    assert estate.addresses == before


def reload_firewalls(estate):
    """Debian's nftables.service flushes the ruleset, which may reset busy connections but not idle ones."""
    with estate.connections_survive(), estate.no_order_is_lost():
        for host in estate.hosts:
            estate.type(host, "systemctl restart nftables")


def assert_settled(estate):
    """No host reports a problem, and the user's files still describe what runs."""
    for host in estate.hosts:
        wait_for(f"all is well on {host.name}", lambda h=host: "all is well" in estate.status(h), RECOVER_S)
    before = estate.inventory()
    assert "no changes" in estate.type(estate.entry, APPLY)
    estate.type(estate.origin, UP)
    assert estate.inventory() == before


def test_estate_is_upgraded_encrypted_and_renumbered_without_loss_or_exposure(estate, packages, tmp_path):
    def clear_text(name):
        outsider = wires.address(wires.GATEWAY_NUMBER)
        what = f"udp port {VXLAN_PORT} or (ip and net {BOTH_NEW_SUBNETS} and not host {outsider})"
        return Capture(estate.outsider, wires.LAN_BRIDGE, what, tmp_path / name, "-c", "10")

    package = packages[VERSION]
    try:
        rig.form_cluster(estate)
        rig.deploy(estate)
        estate.works()
        with estate.nothing_opens():
            upgrade_all(estate, package)
            rotate_the_key(estate)
            with clear_text("plain") as plain:
                deploy_again(estate)
            encrypt(estate)
            with clear_text("encrypted") as encrypted:
                assert_settled(estate)
                renumber(estate)
                reboot(estate, estate.hypervisor, estate.hypervisor.pull_the_plug)
                reboot(estate, estate.entry, estate.entry.power_off)
                reload_firewalls(estate)
                assert_settled(estate)
    except AssertionError as error:
        error.add_note(estate.report())
        raise
    assert plain.frames()
    with promise("an encrypted network sends nothing in clear text"):
        assert encrypted.frames() == []
