"""Addresses move among four hosts, also while some are off. Only a takeover waits for all of them."""

import itertools
import json
import shutil
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.support.advice import NOTICED_S
from tests.support.safety import promise

MOVES = 7  # the address ends on host1, and so is not among the blocks of host4, which a later test forgets


_numbers = itertools.count(1)


def attach(lab: Lab, host: Host, network: str, *flags: str) -> tuple[Any, str]:
    """Attach a fresh namespace; return what was said, JSON or the error, and the namespace's path."""
    path = f"/run/netns/{lab.container(f'h{next(_numbers)}')}"
    done = host.meshctl("-o", "json", "attach", network, "--netns", path, *flags)
    return (json.loads(done.stdout) if done.returncode == 0 else done.stderr), path


def network_on(lab: Lab, name: str, cidr: str) -> dict[str, Any]:
    made: dict[str, Any] = lab.hosts[0].json("network", "create", name, "--subnet", cidr)
    for host in lab.hosts:
        host.wait_network(name)
    return made


@pytest.mark.long
def test_an_address_moves_on_and_on_among_four_hosts(lab4: Lab) -> None:
    network_on(lab4, "blue", "10.91.0.0/24")
    owner, *others = lab4.hosts[1:]
    address, left = "", []
    for host in (owner, *itertools.islice(itertools.cycle([*others, lab4.hosts[0], owner]), MOVES)):
        said, path = attach(lab4, host, "blue", *(["--ip", address] if address else []))
        assert isinstance(said, dict), said
        assert said["ips"] == [f"{address or said['ips'][0].partition('/')[0]}/24"]
        address = said["ips"][0].partition("/")[0]
        left.append(said["id"])
        host.json("detach", "blue", "--netns", path)
    assert len({*left}) == 1, "it is one endpoint that moves"

    def blocks(host: Host) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = host.get("networks", "blue")["blocks"]
        return found

    wait_for("all agree", 25, lambda: all(blocks(host) == blocks(owner) for host in lab4.hosts))
    assert None not in {block["owner"] for block in blocks(owner)}
    wait_for(
        "nobody has an alarm alone",
        NOTICED_S,
        lambda: len({str(h.status()["health"]) for h in lab4.hosts}) == 1,
    )


def switch_off(lab: Lab, *hosts: Host) -> None:
    for host in hosts:
        host.kill()
    names = {host.name for host in hosts}
    for other in (each for each in lab.hosts if each.alive):
        wait_for(
            f"{other.name} sees that they have failed",
            60,
            lambda other=other: names <= {m["name"] for m in other.get("members") if m["state"] == "failed"},
        )


@pytest.mark.long
def test_an_owner_grants_while_all_other_hosts_are_off_unless_it_has_rebooted_since(lab4: Lab) -> None:
    owner, taker, *others = lab4.hosts
    network_on(lab4, "red", "10.92.0.0/24")
    switch_off(lab4, *others)
    for last in (9, 10):
        said, _ = attach(lab4, taker, "red", "--ip", f"10.92.0.{last}")
        assert isinstance(said, dict), said
        owner.kill()
        owner.start()
    switch_off(lab4, taker)
    owner.kill()
    shutil.rmtree(owner.dir / "run" / "state")  # as a reboot does
    owner.start()
    assert isinstance(attach(lab4, owner, "red")[0], dict), "it uses its own addresses"
    subnet = ("network", "update", "red", "--add-subnet", "10.93.0.0/24")
    assert "host1 has not reached host2 and 2 more since it rebooted" in owner.meshctl(*subnet).stderr
    for host in (taker, *others):
        host.start()
    wait_for("it has checked its state", 25, lambda: owner.meshctl(*subnet).returncode == 0)
    for host in lab4.hosts:
        host.wait_alive(4)
        host.wait_in_sync()


@pytest.mark.long
def test_a_dead_hosts_fixed_address_is_reused_once_every_remaining_host_was_heard(lab4: Lab) -> None:
    heir, taker, off, dead = lab4.hosts
    network_on(lab4, "green", "10.94.0.0/24")
    fixed = ("--ip", "10.94.0.9")
    assert isinstance(attach(lab4, dead, "green", *fixed)[0], dict)
    switch_off(lab4, off, dead)
    said = taker.meshctl("forget", "host4", "--fenced").stdout.splitlines()
    assert said[-1].startswith("the takeover is waiting for host3, which has failed")
    refused, path = attach(lab4, taker, "green", *fixed)
    with promise("no address is given twice"):
        assert isinstance(refused, str), refused
    assert "the takeover of its addresses waits for host3" in refused
    wait_for(
        "the heir says so", NOTICED_S, lambda: "its addresses waits for host3" in str(heir.status()["health"])
    )
    off.start()
    wait_for(
        "it is free", 25, lambda: not taker.meshctl("attach", "green", "--netns", path, *fixed).returncode
    )
    assert "inherits" not in str(heir.status()["health"])
