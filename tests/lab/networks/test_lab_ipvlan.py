"""ipvlan networks, and parents that are VLANs or bonds, on two hosts. Each test has a LAN of its own on eth1."""

import json
from contextlib import suppress

import pytest

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab.labtools import no_ping_is_lost

ROUTER, ROUTER6 = "10.40.0.254", "fd00:40::254"
ON_THE_LAN = (
    *("--subnet", "10.40.0.0/24", "--gateway", ROUTER, "--ip-range", "10.40.0.128/26"),
    *("--subnet", "fd00:40::/64", "--gateway", ROUTER6, "--exclude", "fd00:40::1", "--exclude", "fd00:40::2"),
)
OWN_SUBNETS = ("--subnet", "10.41.0.0/24", "--subnet", "fd00:41::/64")
IPVLAN = ("-d", "ipvlan", "--parent", "eth1")
WAIT_S = 45


@pytest.fixture
def lan(lab2, request):
    """Connect eth1 of both hosts to a switch that is also the router, and return the switch's namespace."""
    switch = lab2.container(f"lan{abs(hash(request.node.name)) % 10**6}")
    wires.batch(switch, [
        "link add sw address 02:00:00:00:00:fe up type bridge mcast_snooping 0",
        f"addr add {ROUTER}/24 dev sw", f"addr add {ROUTER6}/64 dev sw nodad",
        *(f"link add p{h.number} up master sw type veth peer name eth1 netns {h.ns}" for h in lab2.hosts),
    ])  # fmt: skip
    for host in lab2.hosts:
        wires.batch(host.ns, ["link set eth1 up", *addresses(host.number, "eth1")])
    yield switch
    for host in lab2.hosts:
        wires.ip("-n", host.ns, "link", "del", "eth1")


def addresses(number, device):
    return f"addr add 10.40.0.{number}/24 dev {device}", f"addr add fd00:40::{number}/64 dev {device} nodad"


def answers(ns, ip):
    with suppress(Failed):  # no route yet
        return ping(ns, ip, count=1).lost == 0
    return False


def reaches(ns, *ips):
    for ip in ips:
        wait_for(f"{ns} reaches {ip}", WAIT_S, lambda ip=ip: answers(ns, ip))


def listed(ns, *command):
    return json.loads(wires.ip("-n", ns, "-j", "-d", *command))


def links(ns):
    return {link["ifname"]: link for link in listed(ns, "link")}


def cached_macs(ns, ips):
    return {entry.get("lladdr") for entry in listed(ns, "neigh") if entry["dst"] in ips}


def gateways(host):
    """Return meshd's routes to other hosts' endpoints."""
    routes = (route for family in ("-4", "-6") for route in listed(host.ns, family, "route"))
    return {
        each["dst"]: each["gateway"] for each in routes if each["protocol"] == "109" and "gateway" in each
    }


def refusal(host, network, ns, *flags):
    with pytest.raises(Failed) as refused:
        host.json("attach", network, "--netns", f"/run/netns/{ns}", *flags)
    return refused.value.what


def detach(end):
    end.host.json("detach", end.endpoint["network"], "--netns", end.path)


@pytest.mark.guest("ipvlan")
def test_l2_endpoints_reach_each_other_and_their_host_and_follow_the_parents_mac(
    lab2, lan, new_network, attach
):
    one, two = lab2.hosts
    network = new_network(*IPVLAN, *ON_THE_LAN, "--host-access")
    a, b, c = attach(one, network), attach(two, network), attach(one, network)
    no_ping_is_lost([(a, b), (a, c)], 1)
    reaches(lan, *a.ips)
    reaches(one.ns, *a.ips, *b.ips)
    steps = one.json("trace", c.name, b.name)["steps"]
    assert (steps[-1]["step"], steps[-1]["state"]) == ("reply", "ok")

    mac = "02:00:00:00:40:01"
    wires.ip("-n", one.ns, "link", "set", "eth1", "address", mac)
    wait_for("the LAN is told", WAIT_S, lambda: mac in cached_macs(lan, [a.v4]) & cached_macs(lan, [a.v6]))
    assert one.json("attach", network, "--netns", a.path)["mac"] == mac

    def recorded():
        return {each["mac"] for each in two.get("endpoints", network=network, host=one.name)}

    wait_for("all records follow", WAIT_S, lambda: recorded() == {mac})

    detach(a)
    wait_for("the address is free", WAIT_S, lambda: len(two.get("endpoints", network=network)) == 4)
    moved = attach(two, network, "--ip", a.v4, "--ip", a.v6)
    wait_for("the LAN is told of the move", 3, lambda: cached_macs(lan, a.ips) == {moved.mac})


@pytest.mark.guest("ipvlan")
@pytest.mark.parametrize(("mode", "subnets"), [("l3", OWN_SUBNETS), ("l3s", ON_THE_LAN)], ids=["l3", "l3s"])
def test_hosts_route_to_each_others_endpoints(lab2, lan, new_network, attach, mode, subnets):
    one, two = lab2.hosts
    network = new_network(*IPVLAN, "--mode", mode, *subnets, "--host-access")
    a, b = attach(one, network), attach(two, network)
    reaches(b.ns, *a.ips)
    reaches(a.ns, *b.ips)
    reaches(one.ns, *a.ips, *b.ips)
    assert gateways(one).items() >= {b.v4: "10.40.0.2", b.v6: "fd00:40::2"}.items()
    wires.batch(lan, [f"route add {a.v4} via 10.40.0.1", f"route add {a.v6} via fd00:40::1"])
    reaches(lan, *a.ips)

    wires.ip("-n", one.ns, "route", "del", b.v4)
    reaches(a.ns, b.v4)
    wires.batch(two.ns, ["addr del 10.40.0.2/24 dev eth1", "addr add 10.40.0.3/24 dev eth1"])
    wait_for("the route follows", WAIT_S, lambda: gateways(one).get(b.v4) == "10.40.0.3")
    reaches(a.ns, b.v4)
    detach(b)
    wait_for("the routes are withdrawn", WAIT_S, lambda: gateways(one) == gateways(two) == {})


@pytest.mark.guest("ipvlan")
def test_another_programs_ipvlan_keeps_its_mode(lab2, lan, new_network, attach):
    host, other, ns = lab2.hosts[0], lab2.container("their-ipvlan"), lab2.container("refused")
    wires.batch(host.ns, [f"link add link eth1 name theirs netns {other} type ipvlan mode l2"])
    routed = new_network(*IPVLAN, "--mode", "l3", *OWN_SUBNETS, "--host-access")
    assert "ipvlan theirs in another network namespace in mode l2" in refusal(host, routed, ns)
    assert links(other)["theirs"]["linkinfo"]["info_data"]["mode"] == "l2"
    host.json("network", "rm", routed)
    reaches(lan, attach(host, new_network(*IPVLAN, *ON_THE_LAN)).v4)


@pytest.mark.guest("ipvlan", "vlan")
@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_a_vlan_is_probed_in_both_families_and_deleted_only_when_unused(
    lab2, lan, new_network, attach, driver
):
    host, other = lab2.hosts[0], lab2.container(f"beside-{driver}")
    wires.batch(
        lan, ["link add link sw name sw.10 up type vlan id 10", "addr flush dev sw", *addresses(50, "sw.10")]
    )
    network = new_network("-d", driver, "--parent", "eth1.10", *ON_THE_LAN)
    for ip in ("10.40.0.50", "fd00:40::50"):
        assert f"{ip} by 02:00:00:00:00:fe" in refusal(host, network, other, "--ip", ip)
    assert "eth1.10" not in links(host.ns)

    end = attach(host, network)
    reaches(lan, *end.ips)
    assert listed(host.ns, "addr", "show", "eth1.10")[0]["addr_info"] == []
    wires.batch(
        host.ns, [f"link add link eth1.10 name theirs netns {other} type {driver} mode {mode_of(end)}"]
    )
    detach(end)
    assert "theirs" in links(other)
    wires.ip("-n", other, "link", "del", "theirs")
    detach(attach(host, network))
    assert "eth1.10" not in links(host.ns)

    wires.batch(host.ns, ["link add link eth1 name storage up type vlan id 10"])
    assert "exists on this host as storage" in refusal(host, network, other)
    wires.batch(host.ns, ["link property add dev storage altname eth1.10"])
    end = attach(host, network)
    reaches(lan, end.v4)
    detach(end)
    assert "storage" in links(host.ns)


def mode_of(end):
    return links(end.ns)["eth0"]["linkinfo"]["info_data"]["mode"]


@pytest.mark.guest("ipvlan", "bond")
@pytest.mark.parametrize(("driver", "fail_over_mac"), [("macvlan", "none"), ("ipvlan", "active")])
def test_endpoints_on_a_bond_survive_a_failover(lab2, lan, new_network, attach, driver, fail_over_mac):
    """With fail_over_mac=active the bond, and so each ipvlan, gets another MAC at a failover."""
    host, bond = lab2.hosts[0], f"bond-{driver}"
    wires.batch(lan, [f"link add q1 up master sw type veth peer name {bond}2 netns {host.ns}"])
    wires.batch(host.ns, [
        f"link add {bond} type bond mode active-backup miimon 100 fail_over_mac {fail_over_mac}",
        "addr flush dev eth1", "link set eth1 down", f"link set eth1 master {bond}",
        f"link set {bond}2 master {bond}", f"link set {bond} up",
    ])  # fmt: skip
    end = attach(host, new_network("-d", driver, "--parent", bond, *ON_THE_LAN))
    reaches(lan, *end.ips)
    wires.ip("-n", lan, "link", "set", "p1", "down")
    wait_for("the bond fails over", WAIT_S, lambda: active_port(host, bond) == f"{bond}2")
    wait_for(
        "the LAN has its MAC", 3, lambda: cached_macs(lan, end.ips) == {links(end.ns)["eth0"]["address"]}
    )
    reaches(lan, *end.ips)
    port = new_network("-d", driver, "--parent", "eth1", *OWN_SUBNETS)
    assert f"is a port of bond {bond}" in refusal(host, port, lab2.container(bond))


def active_port(host, bond):
    return links(host.ns)[bond]["linkinfo"]["info_data"].get("active_slave")
