"""Hosts with several cards and addresses: each is where its peers reach it, and stays there."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attached, no_ping_is_lost
from tests.support.advice import printed, run

pytestmark = pytest.mark.long

PINGS = 50


def second_card(lab: Lab, *hosts: Host) -> None:
    """Give hosts an eth1 on a LAN of its own: host N has 198.51.100.N. The default route stays on eth0."""
    lan = [f"link add q{host.number} type veth peer name eth1 netns {host.ns}" for host in hosts]
    lan += [f"link set q{host.number} master br1 up" for host in hosts]
    wires.batch(lab.lan, ["link add br1 type bridge mcast_snooping 0", "link set br1 up", *lan])
    for host in hosts:
        wires.batch(host.ns, [f"addr add {private(host)}/24 dev eth1", "link set eth1 up"])


def private(host: Host) -> str:
    return f"198.51.100.{host.number}"


def set_up(host: Host, *command: str, package: Path | None = None) -> dict[str, object]:
    """Run ``meshctl init`` or ``join`` on a host and start its daemon, optionally from another ``package``.

    After ``init``, the result has a token."""
    said: dict[str, object] = host.json(*command, "--name", host.name, "--config-dir", str(host.dir / "etc"))
    host.configure(gossip={"keyring": "/etc/meshd/keyring"}, log={"format": "console"})
    host.start(package)
    if command[0] == "init":
        said = host.json("token", "--shared") if package else host.json("token")
    return said


def addresses(host: Host) -> dict[str, str]:
    return {member["name"]: member["address"] for member in host.get("members")}


def sent(host: Host, nic: str) -> int:
    (link,) = json.loads(host.run("ip", "-j", "-s", "link", "show", nic).stdout)
    return int(link["stats64"]["tx"]["packets"])


@pytest.fixture
def lab(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Lab]:
    made = Lab.up(2, tmp_path / "lab", bare=getattr(request, "param", "") == "bare")
    try:
        yield made
        for host in made.hosts:
            host.wait_in_sync()
    finally:
        made.down()


no_cluster_yet = pytest.mark.parametrize("lab", ["bare"], indirect=True)


def pair(lab: Lab) -> list[Attached]:
    """Attach a container on each host to one overlay."""
    first, second = lab.hosts
    first.json("network", "create", "blue")
    second.wait_network("blue")
    found = []
    for host in lab.hosts:
        ns = lab.container(host.name)
        found.append(Attached(host, ns, host.json("attach", "blue", "--netns", f"/run/netns/{ns}")))
    for host in lab.hosts:
        host.wait_rows(*(each.mac for each in found))
    return found


@no_cluster_yet
def test_a_host_that_joins_by_a_private_network_sends_nothing_by_its_public_card(lab: Lab) -> None:
    first, second = lab.hosts
    second_card(lab, first, second)
    token = set_up(first, "init", "--bind", private(first))["token"]
    set_up(second, "join", str(token))
    for host in lab.hosts:
        host.wait_alive(2)
        assert addresses(host) == {"host1": private(first), "host2": private(second)}
    here, there = pair(lab)
    before = {(host, nic): sent(host, nic) for host in lab.hosts for nic in ("eth0", "eth1")}
    no_ping_is_lost([(here, there), (there, here)], PINGS)
    for host in lab.hosts:
        assert sent(host, "eth1") - before[host, "eth1"] >= 2 * PINGS
        assert sent(host, "eth0") - before[host, "eth0"] < PINGS / 5, "ARP and the like alone"


@pytest.mark.remedy("two-networks")
def test_a_host_that_is_at_its_public_address_though_peers_are_private_says_so(lab: Lab) -> None:
    first, second = lab.hosts
    second_card(lab, first, second)
    for host, bind in (
        (first, "eth1"),
        (second, None),
    ):
        host.stop()
        host.configure(gossip={"bind": bind})
        host.start()
    first.wait_alive(2)
    assert addresses(first) == {"host1": private(first), "host2": second.address}

    def said() -> list[str]:
        return [
            line
            for line in second.status()["health"]
            if "overlay traffic between them uses both networks" in line
        ]

    wait_for("it says so", 45, lambda: bool(said()))
    assert (
        f"host1 is at {private(first)}, on the network of eth1, but this host is at {second.address} (eth0)"
        in said()[0]
    )
    nic, command = printed(second, r"both networks; set \[gossip\] bind to (\w+), .* then: (.*)")
    second.configure(gossip={"bind": nic})
    run(second, command)
    for host in lab.hosts:
        wait_for("it is there", 45, lambda host=host: addresses(host)["host2"] == private(second))
        host.wait_alive(2)
    assert said() == []
    here, there = pair(lab)
    no_ping_is_lost([(here, there), (there, here)])


@no_cluster_yet
def test_a_named_interface_is_followed_whatever_address_it_has(lab: Lab) -> None:
    first, second = lab.hosts
    second_card(lab, first, second)
    token = set_up(first, "init", "--bind", "eth1")["token"]
    set_up(second, "join", "--bind", "eth1", str(token))
    first.wait_alive(2)
    wires.batch(second.ns, [f"addr del {private(second)}/24 dev eth1", "addr add 198.51.100.77/24 dev eth1"])
    for host in lab.hosts:
        wait_for("it is followed", 45, lambda host=host: addresses(host)["host2"] == "198.51.100.77")
        host.wait_alive(2)


@no_cluster_yet
def test_the_token_names_the_address_that_the_daemon_has_of_several(lab: Lab) -> None:
    first, second = lab.hosts
    wires.batch(first.ns, [
        "addr flush dev eth0 scope global",
        "addr add 203.0.113.7/24 dev eth0",
        f"addr add {first.address}/24 dev eth0",
        f"route add default via {wires.address(wires.GATEWAY_NUMBER)}",
    ])  # fmt: skip
    token = set_up(first, "init")["token"]
    set_up(second, "join", str(token))
    first.wait_alive(2)
    assert addresses(first) == {"host1": first.address, "host2": second.address}


def test_a_vpn_with_a_better_default_route_moves_no_host(lab: Lab) -> None:
    first, second = lab.hosts
    second.configure(gossip={"bind": None})
    second.stop()
    second.start()
    here, there = pair(lab)
    wires.batch(second.ns, [
        "route del default",
        f"route add default via {wires.address(wires.GATEWAY_NUMBER)} metric 100",
        "tuntap add tun0 mode tun",
        "addr add 10.8.0.2/24 dev tun0",
        "link set tun0 up",
        "route add default via 10.8.0.1 dev tun0 metric 50",
    ])  # fmt: skip
    no_ping_is_lost([(here, there), (there, here)], PINGS)
    second.run("ip", "addr", "del", f"{second.address}/24", "dev", "eth0")  # its lease is renewed
    wait_for("it says so", 25, lambda: cut_off(second))
    second.stop()
    second.start()
    wait_for("a daemon that starts meanwhile says so", 25, lambda: cut_off(second))
    assert addresses(second)["host2"] == second.address
    second.run("ip", "addr", "add", f"{second.address}/24", "dev", "eth0")
    wait_for("it is well again", 25, lambda: not cut_off(second))
    for host in lab.hosts:
        host.wait_alive(2)
        assert addresses(host) == {"host1": first.address, "host2": second.address}
    no_ping_is_lost([(here, there), (there, here)])


def cut_off(host: Host) -> bool:
    """Whether a host says that its interface has no address."""
    return any(
        "peers cannot reach this host: eth0 no longer has an IPv4" in line for line in host.status()["health"]
    )
