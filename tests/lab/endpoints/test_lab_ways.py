"""A container on several networks: what comes to a port that any of them publishes is answered by it, whoever asks, in
whatever order the networks came."""

import json

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.ping import Ping
from tests.lab.cnitools import Runtime
from tests.lab.labtools import LATE_S, Attach, Attached, NewNetwork, no_ping_is_lost
from tests.support.published import (
    BOTH,
    LAN_V4,
    LAN_V6,
    NOTHING,
    SERVER,
    V4,
    V6,
    asked,
    explained,
    served,
    server_in,
)

pytestmark = pytest.mark.long

FAMILIES = (4, 6)
EVERYWHERE = [(kind, where, 8080) for kind in BOTH for where in (V4, V6)]
PUBLISH = ("--publish", "8080:80", "--publish", "8080:80/udp")


def also_on(one: Attached, network: str, *flags: str) -> Attached:
    """Attach the same namespace to one more network."""
    return Attached(one.host, one.ns, one.host.json("attach", network, "--netns", one.path, *flags))


def leave(one: Attached, network: str) -> None:
    one.host.json("detach", network, "--netns", one.path)


def rules(one: Attached) -> list[str]:
    return [
        f"v{version} {line}"
        for version in FAMILIES
        for line in wires.ip("-n", one.ns, f"-{version}", "rule").splitlines()
    ]


def check(lab: Lab, *neighbours: Attached) -> None:
    """Ask from the LAN, another host, this one and containers; each caller's address is heard."""
    host, other = lab.hosts[:2]
    with explained(host):
        assert asked(lab.lan, *EVERYWHERE) == [LAN_V4, LAN_V6] * 2
        assert asked(other.ns, *EVERYWHERE) == [wires.address(2), wires.address(2, 6)] * 2
        assert asked(host.ns, *EVERYWHERE) == [V4, V6] * 2
        assert not set(asked(host.ns, *((kind, "127.0.0.1", 8080) for kind in BOTH))) & {*NOTHING, "OSError"}
        for each in neighbours:
            assert not set(asked(each.ns, *EVERYWHERE)) & {*NOTHING, "OSError"}, each.name


@pytest.mark.parametrize("driver", ["bridge", "overlay"])
def test_a_port_published_with_a_second_network_answers_whoever_asks(
    lab2: Lab, attach: Attach, new_network: NewNetwork, driver: str
) -> None:
    host = lab2.hosts[0]
    first, second = (new_network("-d", driver, "--ipv6") for _ in range(2))
    web, near, stranger = attach(host, first), attach(host, second), attach(host, "bridge")
    wires.ip("-n", web.ns, "rule", "add", "to", "198.51.100.0/24", "lookup", "77")
    assert len(rules(web)) == 3 + 1 + 2, "one network needs no rules"
    also_on(web, second, "--ifname", "eth1", *PUBLISH)
    with served(web):
        check(lab2, near)
        assert asked(stranger.ns, ("tcp", V4, 8080)) == [stranger.v4]
        leave(web, first)
        check(lab2, near)
        also_on(web, first, "--ifname", "eth0")
        check(lab2, near)
        leave(web, second)
        also_on(web, second, "--ifname", "eth1", *PUBLISH)
        check(lab2, near)
    mine = rules(web)
    assert sum("to 198.51.100.0/24 lookup 77" in rule for rule in mine) == 1, (
        "the container's own rule is there still"
    )
    assert len(mine) == len(set(mine))
    leave(web, second)


def test_who_is_on_the_container_s_other_network_reaches_its_published_port_too(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    host = lab2.hosts[0]
    networks = [new_network("-d", "bridge", "--ipv6") for _ in range(2)]
    for first, second in (networks, networks[::-1]):
        web, near = attach(host, first, *PUBLISH), attach(host, second)
        also_on(web, second, "--ifname", "eth1")
        with served(web), explained(host):
            assert asked(near.ns, ("tcp", V4, 8080), ("tcp", V6, 8080)) == [near.v4, near.v6]
            assert asked(near.ns, ("tcp", V4, 8080)) == [near.v4]
        for network in (first, second):
            leave(web, network)


def test_a_network_that_is_never_the_way_out_answers_at_its_published_ports_all_the_same(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    host = lab2.hosts[0]
    aside = new_network("-d", "bridge", "--ipv6", "--opt", "default-route=no")
    web = attach(host, aside, *PUBLISH)
    with served(web):
        assert json.loads(wires.ip("-n", web.ns, "-j", "route", "show", "default")) == []
        check(lab2)


def test_what_a_container_begins_takes_its_own_routes_first(
    lab2: Lab, attach: Attach, new_network: NewNetwork
) -> None:
    """A route by a neighbour on the second network, to a subnet behind it."""
    host = lab2.hosts[0]
    first, second = new_network("-d", "bridge"), new_network("-d", "bridge", "--opt", "allow=forwarding")
    client, router = attach(host, first), attach(host, second)
    mine = also_on(client, second, "--ifname", "eth1")
    wires.ip("-n", router.ns, "addr", "add", "198.51.100.1/32", "dev", "lo")
    wires.ip("-n", client.ns, "route", "add", "198.51.100.0/24", "via", router.v4)
    with served(router):
        assert asked(client.ns, ("tcp", "198.51.100.1", 80)) == [mine.v4]
    leave(client, second)


def test_cni_gives_a_second_interface_a_way_of_its_own(lab2: Lab, new_network: NewNetwork) -> None:
    host = lab2.hosts[0]
    names = [new_network("-d", "bridge", "--ipv6") for _ in range(2)]
    plugin = {"type": "meshd", "capabilities": {"portMappings": True}}
    first, second = (Runtime(host, name, [plugin]) for name in names)
    ns = lab2.container("cni-ways")
    path = f"/run/netns/{ns}"
    ports = [{"hostPort": 8080, "containerPort": 80, "protocol": kind} for kind in BOTH]
    first.add("c1", path)
    second.add("c1", path, ifname="eth1", portMappings=ports)
    with server_in(ns, SERVER):
        check(lab2)
        first.delete("c1")
        host.wait_in_sync()
        check(lab2)
        first.add("c1", path)
        check(lab2)
        second.delete("c1", "eth1")
        second.add("c1", path, ifname="eth1", portMappings=ports)
        check(lab2)
    for runtime, ifname in ((first, "eth0"), (second, "eth1")):
        runtime.delete("c1", ifname)
    wires.ip("netns", "del", ns)


@pytest.mark.parametrize("flags", [(), ("--internal",)])
def test_two_interfaces_on_one_network_both_answer(
    lab2: Lab, attach: Attach, new_network: NewNetwork, flags: tuple[str, ...]
) -> None:
    here, there = lab2.hosts
    network = new_network("--ipv6", *flags)
    first, near, far = attach(here, network), attach(here, network), attach(there, network)
    wires.ip("netns", "exec", first.ns, "sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter")
    second = also_on(first, network, "--ifname", "eth1")
    for host in (here, there):
        host.wait_rows(first.mac, second.mac, far.mac)
    no_ping_is_lost([(asker, target) for asker in (near, far) for target in (second, first)] + [(first, far)])
    for address in (f"::ffff:{second.v4}", second.v6):
        with server_in(first.ns, SERVER.replace('"::"', f'"{address}"')):
            questions = [(kind, address.removeprefix("::ffff:"), 80) for kind in BOTH]
            assert asked(far.ns, *questions) == [far.v6 if address == second.v6 else far.v4] * 2


def test_two_interfaces_from_cni_on_one_network_both_answer(lab2: Lab, attach: Attach, overlay: str) -> None:
    host, ns = lab2.hosts[0], lab2.container("cni-twice")
    runtime, near = Runtime(host, overlay, [{"type": "meshd"}]), attach(host, overlay)
    results = [runtime.add("c2", f"/run/netns/{ns}", ifname=name) for name in ("eth0", "eth1")]
    addresses = [each["address"].partition("/")[0] for result in results for each in result["ips"]]
    assert [Ping(near.ns, each, count=2, within_s=LATE_S).result().lost for each in addresses] == [0] * 4
    for name in ("eth0", "eth1"):
        runtime.delete("c2", name)
