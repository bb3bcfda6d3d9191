"""Containers' link-local addresses: usable at once, and free to choose unless a neighbour has them."""

import json

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, wait_for
from meshctl.lab.ping import Ping
from tests.lab.cnitools import Runtime
from tests.lab.labtools import LATE_S, Attach, Attached, NewNetwork
from tests.support.safety import promise

pytestmark = pytest.mark.long

CHOSEN = "fe80::aaaa:bbbb:cccc:dddd"
SHOW = ("-j", "-6", "address", "show", "dev", "eth0", "scope", "link")


def usable(listing: str) -> list[str]:
    found = [each for device in json.loads(listing) for each in device["addr_info"] if each]
    assert all(each.get("nodad") for each in found), "duplicate address detection delays it by a second"
    return [each["local"] for each in found]


def choose(one: Attached, address: str) -> None:
    wires.ip("-n", one.ns, "-6", "address", "flush", "dev", "eth0", "scope", "link")
    wires.ip("-n", one.ns, "address", "add", f"{address}/64", "dev", "eth0", "nodad")


def reaches(one: Attached, address: str, seconds: int = LATE_S) -> bool:
    return not Ping(one.ns, f"{address}%eth0", count=1, within_s=seconds).result().lost


def test_the_address_is_usable_at_once_after_attach_run_and_cni(
    lab2: Lab, attach: Attach, overlay: str
) -> None:
    host = lab2.hosts[0]
    first = attach(host, overlay)
    (address,) = usable(wires.ip("-n", first.ns, *SHOW))
    assert len(usable(host.meshctl("run", overlay, "--", "ip", *SHOW).stdout)) == 1
    runtime, ns = Runtime(host, overlay, [{"type": "meshd"}]), lab2.container("cni-link-local")
    runtime.add("c1", f"/run/netns/{ns}")
    assert len(usable(wires.ip("-n", ns, *SHOW))) == 1
    assert not Ping(ns, f"{address}%eth0", count=1, within_s=LATE_S).result().lost
    runtime.delete("c1")


def test_a_chosen_address_belongs_to_its_first_user_on_any_host_until_that_is_detached(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    here, there = lab2.hosts
    network, other = new_network("--ipv6", "--broadcast"), new_network("-d", "bridge", "--ipv6")
    owner, peer, rival = attach(here, network), attach(here, network), attach(there, network)
    apart, beside = attach(here, other), attach(here, other)
    for host in (here, there):
        host.wait_rows(owner.mac, peer.mac, rival.mac)
    (peers,), (besides,) = (usable(wires.ip("-n", each.ns, *SHOW)) for each in (peer, beside))

    choose(owner, CHOSEN)
    assert reaches(owner, peers)
    assert reaches(rival, CHOSEN)
    choose(apart, CHOSEN)
    assert reaches(apart, besides), "another network has addresses of its own"
    choose(rival, CHOSEN)
    with promise("an endpoint cannot use another's address"):
        assert not reaches(rival, peers, seconds=1)
    assert owner.mac in wires.ip("-n", peer.ns, "neighbour", "show", CHOSEN)

    here.json("detach", network, "--netns", owner.path)
    wait_for("the address is free again", SETTLE_S, lambda: reaches(rival, peers, seconds=1))
