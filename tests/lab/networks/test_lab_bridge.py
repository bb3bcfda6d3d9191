"""Bridge networks: one host, its gateway, the outside."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from meshctl.client import Client
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import Ping, ping
from tests.lab.labtools import Attach, NewNetwork, no_ping_is_lost
from tests.support.safety import promise

pytestmark = pytest.mark.long


def test_endpoints_of_a_bridge_network_reach_each_other_their_gateway_and_the_outside(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    host = lab2.hosts[0]
    network = new_network("-d", "bridge")
    pair = [attach(host, network) for _ in range(2)]
    no_ping_is_lost(list(itertools.permutations(pair, 2)))
    (gateway,) = host.get("networks", network)["gateways"]
    assert ping(pair[0].ns, gateway).lost == 0
    assert ping(pair[0].ns, wires.address(wires.GATEWAY_NUMBER)).lost == 0


def test_an_internal_bridge_network_has_no_way_out(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    host = lab2.hosts[0]
    network = new_network("-d", "bridge", "--internal")
    pair = [attach(host, network) for _ in range(2)]
    no_ping_is_lost([(pair[0], pair[1])])
    with promise("an internal network has no way out"):
        assert "default" not in wires.ip("-n", pair[0].ns, "route", "show")


def test_addresses_come_from_the_range_but_for_what_is_excluded_and_others_where_asked_for(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    host = lab2.hosts[0]
    network = new_network(
        *("-d", "bridge", "--subnet", "10.73.0.0/24", "--subnet", "fd73::/64", "--gateway", "10.73.0.254"),
        *("--ip-range", "10.73.0.128/30", "--exclude", "10.73.0.129", "--exclude", "10.73.0.130"),
    )
    pair = [attach(host, network) for _ in range(2)]
    assert {one.v4 for one in pair} == {"10.73.0.128", "10.73.0.131"}
    assert all(one.v6.startswith("fd73::") for one in pair)
    ns = lab2.container("third")
    full = host.meshctl("attach", network, "--netns", f"/run/netns/{ns}")
    assert full.returncode == 1
    assert f"network {network} is full: all 2 addresses are in use" in full.stderr
    excluded = host.meshctl("attach", network, "--netns", f"/run/netns/{ns}", "--ip", "10.73.0.129")
    assert excluded.returncode == 1
    assert "10.73.0.129" in excluded.stderr
    asked = attach(host, network, "--ip", "10.73.0.7")
    assert asked.v4 == "10.73.0.7"
    no_ping_is_lost([(asked, pair[0]), (pair[1], asked)])
    for gateway in host.get("networks", network)["gateways"]:
        assert ping(asked.ns, gateway).lost == 0
    assert "default via 10.73.0.254" in wires.ip("-n", asked.ns, "route", "show")


def test_isolated_endpoints_reach_their_gateway_and_the_outside_and_not_each_other(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    host = lab2.hosts[0]
    network = new_network("-d", "bridge", "--ipv6", "--opt", "isolate-ports=yes")
    first, second = attach(host, network), attach(host, network)
    gateways = host.get("networks", network)["gateways"]

    device = f"mh{first.endpoint['id'][:8]}"

    def lost_between() -> list[int]:
        pairs = [(a.ns, ip) for a, b in itertools.permutations((first, second)) for ip in b.ips]
        return [running.result().lost for running in [Ping(ns, ip, count=2) for ns, ip in pairs]]

    def isolated() -> bool:
        return "isolated on" in host.run("bridge", "-d", "link", "show", "dev", device).stdout

    for one, of_gateway in itertools.product((first, second), gateways):
        assert ping(one.ns, of_gateway).lost == 0
        assert ping(one.ns, wires.address(wires.GATEWAY_NUMBER, 6 if ":" in of_gateway else 4)).lost == 0
    with promise("isolated ports do not reach each other"):
        assert lost_between() == [2] * 4
    for one, other in ((first, second), (second, first)):  # nor by way of the gateway
        for ip, gateway in zip(other.ips, gateways, strict=True):
            wires.ip("-n", one.ns, "route", "add", ip, "via", gateway)
    with promise("isolated ports do not reach each other"):
        assert lost_between() == [2] * 4
    assert isolated()
    host.run("bridge", "link", "set", "dev", device, "isolated", "off")  # somebody's mistake
    wait_for("it is isolated again", 25, isolated)
    refused = host.meshctl("network", "create", "o", "--opt", "isolate-ports=yes")
    assert refused.returncode == 1
    assert "unknown option 'isolate-ports' of an overlay network" in refused.stderr


def test_a_bridge_network_is_its_own_hosts_alone(lab2: Lab, new_network: NewNetwork) -> None:
    first, second = lab2.hosts
    name = new_network("-d", "bridge")
    assert second.meshctl("network", "inspect", name).returncode == 1
    assert new_network("-d", "bridge", host=second, name=name) == name
    assert first.get("networks", name)["id"] != second.get("networks", name)["id"]


def test_an_attach_without_a_network_goes_to_the_default_bridge(lab2: Lab) -> None:
    host = lab2.hosts[1]
    ns = lab2.container("default")
    endpoint = host.json("attach", "--netns", f"/run/netns/{ns}")
    bridge = host.get("networks", "bridge")
    assert endpoint["network"] in (bridge["id"], "bridge")
    assert ping(ns, bridge["gateways"][0]).lost == 0
    host.json("detach", "bridge", "--netns", f"/run/netns/{ns}")


PORTS_MAX = 1023  # net/bridge/br_private.h, BR_MAX_PORTS: 1024, of which 0 is none
# Parallel requests share their waits for the CPU and the disk. A batch is small, because the daemon releases an
# endpoint whose veth stays on the host for half a minute.
AT_ONCE = 16


@pytest.mark.timeout(
    900
)  # it creates, moves and deletes a thousand devices, and the kernel does one at a time
def test_a_bridge_takes_endpoints_up_to_the_kernels_limit_and_refuses_the_next_in_one_line(
    lab2: Lab, new_network: NewNetwork, attach: Attach
) -> None:
    """Asked for over the socket, since a thousand meshctl would take minutes; the devices are real."""
    host = lab2.hosts[0]
    network = new_network("-d", "bridge", "--subnet", "10.80.0.0/16")
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    crowd, ids = lab2.container("crowd"), []

    def ask(number: int) -> dict[str, Any]:
        where = {"cookie": 10**9 + number, "boot_id": boot_id, "path": f"/run/netns/{crowd}"}
        return dict(Client(str(host.socket)).post("endpoints", body={"network": network, "netns": where})[1])

    first = attach(host, network)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        for start in range(1, PORTS_MAX, AT_ONCE):
            made = list(pool.map(ask, range(start, min(start + AT_ONCE, PORTS_MAX))))
            ids += [one["id"] for one in made]
            wires.batch(host.ns, [f"link set {one['plumb']['link']} netns {crowd}" for one in made])
    assert len(ids) + 1 == PORTS_MAX
    ns = lab2.container("late")
    told = host.meshctl("attach", network, "--netns", f"/run/netns/{ns}")
    assert told.returncode == 1
    assert f"has {PORTS_MAX} endpoints on this host, and its bridge has no free port" in told.stderr
    assert ping(first.ns, host.get("networks", network)["gateways"][0]).lost == 0
    host.wait_in_sync()
    with ThreadPoolExecutor(AT_ONCE) as pool:
        list(pool.map(lambda id_: Client(str(host.socket)).delete("endpoints", id_), ids))
    host.wait_in_sync()
