"""Hosts that were set up anew, copies of disks, and a machine whose memory was put back."""

import shutil
import subprocess
from typing import Any

import pytest

from meshctl.lab import daemon, wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import reinstall

pytestmark = pytest.mark.long


def empty(host: Host, like: Host | None = None) -> None:
    """Set a stopped host's disk up anew, or as a copy of another's."""
    state = host.dir / "state"
    reinstall(host)
    if like is not None:
        shutil.copytree(like.dir / "state", state, dirs_exist_ok=True)
    daemon.chown_to_daemon(state)


def attach(lab: Lab, host: Host, network: str, name: str, *flags: str) -> dict[str, Any]:
    path = f"/run/netns/{lab.container(name)}"
    found: dict[str, Any] = host.json("attach", network, "--netns", path, "--name", name, *flags)
    return found


def host_id(host: Host) -> str:
    return str(host.status()["host"]["id"])


def all_well(lab: Lab) -> None:
    for host in lab.hosts:
        host.wait_alive(len(lab.hosts))
        host.wait_in_sync()
    wait_for("all agree", 25, lambda: len({host.status()["digest"] for host in lab.hosts}) == 1)


def test_a_host_that_was_set_up_anew_has_what_the_one_before_had(lab4: Lab) -> None:
    first, second, third, _ = lab4.hosts
    second.json("network", "create", "made-there", "--subnet", "10.61.0.0/24")
    first.json("network", "create", "made-elsewhere", "--subnet", "10.62.0.0/24")
    for host in lab4.hosts:
        for network in ("made-there", "made-elsewhere"):
            host.wait_network(network)
    old = host_id(second)
    had = {
        n: attach(lab4, second, n, f"old-{n}")["ips"][0] for n in ("made-there", "made-elsewhere", "bridge")
    }
    second.kill()
    for network in had:  # no container outlives an installation
        wires.ip("netns", "del", wires.container_namespace(lab4.id, f"old-{network}"))
    empty(second)
    second.start()
    wait_for("the old identity is given up", 60, lambda: forgotten(third) == [old])
    all_well(lab4)
    assert [m["id"] for m in third.json("members", "--all") if m["forgotten"]] == [old]
    assert {e["name"] for e in third.get("endpoints")} == set()
    for network in ("made-there", "made-elsewhere"):
        wait_for("the successor has what it left", 25, lambda n=network: old[:8] not in owners(third, n))
        address = had[network].partition("/")[0]
        assert attach(lab4, second, network, f"new-{network}", "--ip", address)["ips"] == [had[network]]
        attach(lab4, third, network, f"third-{network}")
    third.json("network", "update", "made-there", "--add-subnet", "10.63.0.0/24")
    wait_for(
        "host1 knows the subnet", 25, lambda: "10.63.0.0/24" in first.get("networks", "made-there")["subnets"]
    )
    assert [host.status()["health"] for host in lab4.hosts] == [[]] * 4


def owners(seen_by: Host, network: str) -> set[str]:
    return {str(block["owner"]) for block in seen_by.get("networks", network)["blocks"]}


def forgotten(seen_by: Host) -> list[str]:
    return [str(member["id"]) for member in seen_by.get("members") if member["forgotten"]]


def test_a_copy_of_a_disk_that_boots_is_a_host_of_its_own(lab4: Lab) -> None:
    _, second, _, fourth = lab4.hosts
    before = host_id(second)
    fourth.stop()
    empty(fourth, like=second)
    fourth.start()
    assert host_id(fourth) != before
    all_well(lab4)
    assert host_id(second) == before
    assert [event for event in second.events() if event["kind"] == "session-renewed"] == []
    assert (fourth.dir / "state" / "cloned-1" / "journal").exists()


def test_a_copy_that_hears_of_the_first_later_makes_way_for_it(lab4: Lab) -> None:
    first, second, _, fourth = lab4.hosts
    before = host_id(second)
    fourth.stop()
    empty(fourth, like=second)
    for host, other in ((second, fourth), (fourth, second)):
        rules = f"table inet apart {{\nchain in {{\ntype filter hook input priority -300\nip saddr {other.address} drop\n}}\n}}\n"
        subprocess.run(host.argv("nft", "-f", "-"), input=rules, text=True, check=True)
    fourth.begin()
    wait_for("the copy ends", 60, lambda: not fourth.alive)
    assert f"this host has the same identity as the host at {second.address}" in fourth.log.read_text()
    for host in (second, fourth):
        host.run("nft", "delete", "table", "inet", "apart")
    fourth.start()
    all_well(lab4)
    assert host_id(second) == before != host_id(fourth)
    place = {member["id"]: member["address"] for member in first.get("members")}
    assert place[before] == second.address
