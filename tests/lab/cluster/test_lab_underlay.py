"""What carries the overlay: an IPv6 underlay, and an address that is replaced under the running daemon."""

import itertools
import json
import re
import subprocess
from collections.abc import Iterator

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.labtools import Attached, monitored, no_ping_is_lost

VXLAN_OVERHEAD_V6 = 40 + 8 + 8 + 14
TWO_ON_V6, THREE_ON_V4 = (2, 6), (3, 4)  # hosts and IP version; tests with the same value share a lab


def attach(lab: Lab, host: Host, network: str, name: str) -> Attached:
    ns = lab.container(name)
    endpoint = host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", name)
    return Attached(host, ns, endpoint)


@pytest.fixture(scope="module")
def lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    hosts, underlay = request.param
    made = Lab.up(hosts, tmp_path_factory.mktemp("underlay") / "lab", underlay=underlay)
    try:
        yield made
        for host in made.hosts:
            host.wait_in_sync()
    finally:
        made.down()


@pytest.mark.parametrize("lab", [TWO_ON_V6], indirect=True)
def test_an_underlay_of_v6_carries_both_families_at_its_full_mtu(lab: Lab) -> None:
    first, second = lab.hosts
    made = first.json("network", "create", "blue", "--ipv6")
    assert made["mtu"] == wires.UNDERLAY_MTU - VXLAN_OVERHEAD_V6
    second.wait_network("blue")
    here, there = (attach(lab, host, "blue", f"on-{host.name}") for host in lab.hosts)
    for host in lab.hosts:
        host.wait_rows(here.mac, there.mac)
    no_ping_is_lost([(here, there), (there, here)])
    for to, headers in ((there.v4, 28), (there.v6, 48)):
        fits, beyond = (
            subprocess.run(
                ["ip", "netns", "exec", here.ns, "ping", "-n", "-c1", "-W2", "-Mdo", f"-s{size}", to],
                capture_output=True,
                check=False,
            ).returncode
            for size in (made["mtu"] - headers, made["mtu"] - headers + 1)
        )
        assert (fits, beyond != 0) == (0, True)


@pytest.mark.long
@pytest.mark.parametrize("lab", [TWO_ON_V6], indirect=True)
def test_a_host_of_both_families_takes_the_address_by_which_its_seeds_are_reached(lab: Lab) -> None:
    first, second = lab.hosts
    second.stop()
    second.run("ip", "addr", "add", "192.0.2.2/24", "dev", "eth0")
    second.run("ip", "route", "add", "default", "via", "192.0.2.254")
    second.run("ip", "-6", "route", "add", "default", "via", "2001:db8::fe")
    config = second.dir / "etc" / "meshd.toml"
    config.write_text(re.sub("(?m)^bind.*\n", "", config.read_text()))
    second.start()
    wait_for(
        "they see each other", 25, lambda: [m["state"] for m in first.get("members")] == ["alive", "alive"]
    )
    assert second.status()["host"]["address"] == second.address


def leads(host: Host, address: str) -> bool:
    """Say whether all rows for one of its peers lead to that address, and there are some."""
    return (
        f" dst {address} " in (found := host.run("bridge", "fdb", "show").stdout)
        and " dst 192.0.2.3 " not in found
    )


def links(host: Host) -> dict[str, int]:
    return {link["ifname"]: link["ifindex"] for link in json.loads(host.run("ip", "-j", "link").stdout)}


@pytest.mark.long
@pytest.mark.parametrize("lab", [THREE_ON_V4], indirect=True)
def test_a_replaced_address_moves_the_rows_that_lead_there_and_deletes_none(lab: Lab) -> None:
    first, second, moving = lab.hosts
    moving.stop()
    moving.configure(gossip={"bind": None})  # the default route's source, whatever that is
    moving.start()
    for network in ("blue", "red"):
        first.json("network", "create", network, "--ipv6")
    endpoints: dict[str, list[Attached]] = {}
    for network, hosts in (("blue", [first, second, moving, moving]), ("red", [first, moving])):
        for host in set(hosts):
            host.wait_network(network)
        endpoints[network] = [attach(lab, host, network, f"{network}{n}") for n, host in enumerate(hosts)]
        for host in hosts:
            host.wait_rows(*(one.mac for one in endpoints[network]))
    for host in lab.hosts:
        host.wait_in_sync()
    before, devices = moving.rows(), links(moving)

    with (
        monitored(first, "bridge", "monitor", "fdb") as changed,
        monitored(second, "bridge", "monitor", "fdb") as changed_too,
        monitored(first, "ip", "monitor", "neigh") as neighbours,
        monitored(moving, "bridge", "monitor", "fdb") as own_rows,
    ):
        moving.run("ip", "addr", "del", f"{moving.address}/24", "dev", "eth0")
        moving.run("ip", "addr", "add", "192.0.2.33/24", "dev", "eth0")
        moving.run("ip", "route", "add", "default", "via", wires.address(wires.GATEWAY_NUMBER))
        for host in (first, second):
            wait_for(f"{host.name} follows", 25, lambda host=host: leads(host, "192.0.2.33"))
        wait_for("its own devices follow", 25, lambda: "local 192.0.2.3 " not in details(moving))
        for ring in endpoints.values():
            no_ping_is_lost(list(itertools.permutations(ring, 2)))

    for lines, remote in (
        (changed, 3),
        (changed_too, 2),
    ):  # the moving host's endpoints on networks that are there
        told = [line for line in lines if "mv" in line]
        assert len(told) == remote, lines
        assert all("dst 192.0.2.33 self" in line and "Deleted" not in line for line in told), lines
    assert [line for line in neighbours if "mo" in line and "PERMANENT" in line] == []  # nor ours
    assert [line for line in own_rows if "mv" in line] == []
    assert (moving.rows(), links(moving)) == (before, devices)

    for host in lab.hosts:
        assert {m["name"]: m["address"] for m in host.get("members")}["host3"] == "192.0.2.33"
        assert [e for e in host.events() if e["kind"] == "member-failed"] == []
    late = attach(lab, first, "red", "late")
    moving.wait_rows(late.mac)
    wait_for("all know the same", 25, lambda: len({h.status()["digest"] for h in lab.hosts}) == 1)


@pytest.mark.long
@pytest.mark.parametrize("lab", [THREE_ON_V4], indirect=True)
def test_an_address_that_goes_and_comes_back_is_said_so_and_costs_nothing_more(lab: Lab) -> None:
    first, second, _ = lab.hosts
    second.run("ip", "addr", "del", f"{second.address}/24", "dev", "eth0")

    def said() -> bool:
        return any("192.0.2.2" in line and "cannot reach" in line for line in second.status()["health"])

    wait_for("its health says so", 25, said)
    second.run("ip", "addr", "add", f"{second.address}/24", "dev", "eth0")
    wait_for("and no longer", 25, lambda: not said())
    for host in (first, second):
        host.wait_alive(3)


@pytest.mark.long
@pytest.mark.parametrize("stopped", ["never", "at the loss", "at the return"])
@pytest.mark.parametrize("lab", [THREE_ON_V4, TWO_ON_V6], indirect=True)
def test_a_host_returns_from_a_floating_address_also_across_a_restart(lab: Lab, stopped: str) -> None:
    peer, host = lab.hosts[:2]
    version, prefix = (6, 64) if ":" in host.address else (4, 24)
    floating = wires.address(100, version)

    def change(verb: str, address: str, restart: bool = False) -> None:
        if restart:
            host.stop()
        host.run("ip", "addr", verb, f"{address}/{prefix}", "dev", "eth0")
        if restart:
            host.start()

    def seen_at(address: str) -> bool:
        return any((each["address"], each["state"]) == (address, "alive") for each in peer.get("members"))

    host.configure(gossip={"bind": None})
    wires.set_sysctls(host.ns, {"ipv4/conf/eth0/promote_secondaries": "1"})
    change("add", floating)
    wait_for(
        "the address is usable", 25, lambda: not host.run("ip", "addr", "show", "eth0", "tentative").stdout
    )
    host.stop()
    host.start()
    change("del", host.address, stopped == "at the loss")
    wait_for("the fallback is used", 60, lambda: seen_at(floating))
    change("add", host.address, stopped == "at the return")
    wait_for("the host returns", 60, lambda: seen_at(host.address))
    change("del", floating)


def details(host: Host) -> str:
    return host.run("ip", "-d", "link", "show", "type", "vxlan").stdout
