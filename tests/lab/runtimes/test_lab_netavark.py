"""The netavark plugin by its documented protocol (netavark's plugin-API.md), in each order of calls."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from meshctl.lab.ping import ping
from tests.lab.labtools import NewNetwork
from tests.support.published import BOTH, LAN_V4, LAN_V6, SERVER, V4, V6, asked, server_in

NETWORK_ID = "2f259bab93aaaaa2542ba43ef33eb990d0999ee1b9924b557b7be53c0b7a1bb9"
SETTLE_S = 20.0

Plugin = Callable[..., tuple[int, Any]]


@pytest.fixture
def plugin(tmp_path: Path) -> Plugin:
    """Run the installed executable on a host, as netavark does; return exit status and what it printed."""

    def run(host: Host, *args: str, **asked: Any) -> tuple[int, Any]:
        folder = tmp_path / host.name
        if not (folder / "meshd").exists():
            host.json("netavark", "install", "--dir", str(folder))
        done = subprocess.run(
            host.argv(str(folder / "meshd"), *args), env=host.environment(), input=json.dumps(asked),
            capture_output=True, text=True, check=False, timeout=60,
        )  # fmt: skip
        return done.returncode, json.loads(done.stdout) if done.stdout else None

    return run


def network(name: str, **more: Any) -> dict[str, Any]:
    return {
        "name": name, "id": NETWORK_ID, "driver": "meshd", "network_interface": "", "subnets": None, "ipv6_enabled": False,
        "internal": False, "dns_enabled": True, "ipam_options": {"driver": ""}, "options": None, **more,
    }  # fmt: skip


def container(name: str, of: dict[str, Any], **options: Any) -> dict[str, Any]:
    ports = options.pop("port_mappings", None)
    return {
        "container_id": name.ljust(64, "0"), "container_name": name, "port_mappings": ports, "network": of,
        "network_options": {"interface_name": "eth0", "aliases": [name[:12]], "static_ips": None, "static_mac": "", **options},
    }  # fmt: skip


def test_containers_of_two_hosts_meet_on_a_network_that_podman_made(lab2: Lab, plugin: Plugin) -> None:
    one, two = lab2.hosts
    code, made = plugin(one, "create", **network("pods", ipv6_enabled=True))
    assert (code, made["name"], made["id"], made["driver"]) == (0, "pods", NETWORK_ID, "meshd")
    two.wait_network("pods")
    code, joined = plugin(two, "create", **network("mine", options={"network": "pods"}))
    assert (code, joined["options"]) == (0, {"network": "pods"})

    spaces = [lab2.container(name) for name in ("na-one", "na-two")]
    requests = [
        container("web", made, port_mappings=[{"container_port": 80, "host_ip": "", "host_port": 8080, "protocol": "tcp,udp", "range": 2}]),
        container("db", joined, static_mac="02:11:22:33:44:55"),
    ]  # fmt: skip
    found = []
    for host, ns, each in zip((one, two), spaces, requests, strict=True):
        code, status = plugin(host, "setup", f"/run/netns/{ns}", **each)
        assert code == 0, status
        found.append(status["interfaces"]["eth0"])
    assert found[1]["mac_address"] == "02:11:22:33:44:55"
    (web,) = [each for each in one.get("endpoints", network="pods") if each["name"] == "web"]
    assert web["aliases"] == ["web"]
    assert sorted(web["published"]) == ["8080:80/tcp", "8080:80/udp", "8081:81/tcp", "8081:81/udp"]
    two.wait_rows(web["mac"])
    one.wait_rows(found[1]["mac_address"])
    for subnet in found[0]["subnets"]:
        assert ping(spaces[1], subnet["ipnet"].partition("/")[0]).lost == 0
    for host, ns, each in zip((one, two), spaces, requests, strict=True):
        for _ in range(2):  # podman may ask again for what is gone
            assert plugin(host, "teardown", f"/run/netns/{ns}", **each) == (0, None)
    wait_for("both to be gone", SETTLE_S, lambda: one.get("endpoints", network="pods") == [])
    one.json("network", "rm", "pods")


PORT = [{"container_port": 80, "host_ip": "", "host_port": 8080, "protocol": "tcp,udp", "range": 1}]


def port_answers(lab: Lab, ns: str) -> bool:
    questions = [(kind, address, 8080) for kind in BOTH for address in (V4, V6)]
    with server_in(ns, SERVER):
        return asked(lab.lan, *questions, seconds=3) == [LAN_V4, LAN_V6] * 2


def way_out(ns: str, destination: str = LAN_V4) -> dict[str, Any]:
    return dict(json.loads(wires.ip("-j", "-n", ns, "route", "get", destination))[0])


@pytest.mark.long
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_routes_and_ports_do_not_depend_on_the_order_of_two_networks(
    lab2: Lab, plugin: Plugin, new_network: NewNetwork, order: tuple[int, int]
) -> None:
    host, ns = lab2.hosts[0], lab2.container(f"order{order[0]}")
    both = [
        container("web", network(new_network("--ipv6")), interface_name=f"eth{number}", port_mappings=PORT)
        for number in range(2)
    ]
    for number in order:
        assert plugin(host, "setup", f"/run/netns/{ns}", **both[number])[0] == 0
    assert [way_out(ns, address)["dev"] for address in (LAN_V4, LAN_V6)] == ["eth0", "eth0"]
    assert [each["ifname"] for each in host.get("endpoints") if each["published"]] == ["eth0"]
    assert port_answers(lab2, ns)
    plugin(host, "teardown", f"/run/netns/{ns}", **both[0])
    wait_for("eth1 to take over", SETTLE_S, lambda: way_out(ns)["dev"] == "eth1")
    assert port_answers(lab2, ns)
    plugin(host, "teardown", f"/run/netns/{ns}", **both[1])


PODMAN_RULES = """table inet podman {
    chain prerouting {
        type nat hook prerouting priority dstnat;
        fib daddr type local meta l4proto { tcp, udp } th dport 8080 dnat ip to 10.88.0.2:80
    }
}"""


@pytest.mark.long
@pytest.mark.parametrize(("ours", "podmans"), [("eth0", "eth1"), ("eth1", "eth0")])
def test_a_port_answers_when_podmans_own_bridge_is_set_up_afterwards(
    lab2: Lab, plugin: Plugin, new_network: NewNetwork, ours: str, podmans: str
) -> None:
    host, ns = lab2.hosts[0], lab2.container(f"beside-{ours}")
    route = {"destination": "10.9.0.0/16", "gateway": "10.68.0.9"}
    blue = network(new_network("--subnet", "10.68.0.0/24", "--ipv6"), routes=[route])
    request = container("web", blue, interface_name=ours, port_mappings=PORT)
    assert plugin(host, "setup", f"/run/netns/{ns}", **request)[0] == 0
    try:
        wires.ip("-n", host.ns, "link", "add", "podman0", "up", "type", "veth", "peer", podmans, "netns", ns)
        wires.ip("-n", host.ns, "address", "add", "10.88.0.1/16", "dev", "podman0")
        wires.ip("-n", ns, "address", "add", "10.88.0.2/16", "dev", podmans)
        wires.ip("-n", ns, "link", "set", podmans, "up")
        wires.ip("-n", ns, "route", "add", "default", "via", "10.88.0.1", "metric", "100")
        host.run("nft", PODMAN_RULES).check_returncode()
        assert way_out(ns)["dev"] == "eth0"
        assert way_out(ns, "10.9.0.1")["gateway"] == route["gateway"]
        assert port_answers(lab2, ns)
    finally:
        host.run("nft", "delete table inet podman")
        host.run("ip", "link", "delete", "podman0")
        plugin(host, "teardown", f"/run/netns/{ns}", **request)


@pytest.mark.long
def test_what_cannot_be_done_is_said_as_netavark_reads_it(lab2: Lab, plugin: Plugin) -> None:
    host = lab2.hosts[0]
    assert plugin(host, "info")[1]["api_version"] == "1.0.0"
    subnet = {"subnet": "10.77.0.0/24", "gateway": "10.77.0.1"}
    assert plugin(host, "create", **network("taken", subnets=[subnet]))[0] == 0
    code, answer = plugin(host, "create", **network("taken", subnets=[{"subnet": "10.78.0.0/24"}]))
    assert (code, "subnet is 10.77.0.0/24" in answer["error"]) == (1, True)
    code, answer = plugin(host, "setup", "/run/netns/nosuch", **container("x", network("taken")))
    assert (code, "/run/netns/nosuch does not exist" in answer["error"]) == (1, True)
    code, answer = plugin(host, "setup", "/run/netns/nosuch", nonsense=True)
    assert (code, "plugin API" in answer["error"]) == (1, True)
    host.json("network", "rm", "taken")
