"""Networks that are the LAN itself: macvlan endpoints on several hosts and a router that is no host of ours. The
lab's LAN, 192.0.2.0/24, has the hosts on it and the gateway 192.0.2.254."""

import itertools
from collections.abc import Iterator

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.ping import ping
from tests.lab.labtools import Attach, NewNetwork, no_ping_is_lost
from tests.support.lab_lan import GATEWAY, GATEWAY6, YARD, links, refused
from tests.support.safety import promise

pytestmark = pytest.mark.long

STRANGER = "192.0.2.70"


@pytest.fixture
def yard(new_network: NewNetwork) -> str:
    """A dual-stack macvlan network on the device of each host's default route."""
    return new_network(*YARD)


@pytest.fixture
def stranger(lab2: Lab) -> Iterator[str]:
    """A machine on the LAN that nobody told about meshd; its MAC."""
    ns, port = lab2.container("stranger"), "stranger0"
    wires.batch(lab2.lan, [
        f"link add {port} type veth peer name eth0 netns {ns}",
        f"link set {port} master {wires.LAN_BRIDGE} up",
    ])  # fmt: skip
    wires.batch(ns, [f"addr add {STRANGER}/24 dev eth0", "link set eth0 up"])
    link = wires.ip("-n", ns, "-o", "link", "show", "dev", "eth0")
    yield link.partition("link/ether ")[2].split()[0]
    wires.ip("-n", lab2.lan, "link", "del", port)


def test_endpoints_of_all_hosts_and_the_lans_router_reach_each_other(
    lab2: Lab, yard: str, attach: Attach
) -> None:
    ends = [attach(host, yard) for host in lab2.hosts for _ in range(2)]
    no_ping_is_lost([pair for pair in itertools.permutations(ends, 2) if pair[0].host is not pair[1].host], 1)
    no_ping_is_lost([(ends[0], ends[1])])
    for end in ends[::2]:
        assert ping(end.ns, GATEWAY).lost == 0
        assert ping(end.ns, GATEWAY6).lost == 0
        assert f"default via {GATEWAY}" in wires.ip("-n", end.ns, "route", "show")
    addresses = [ip for end in ends for ip in end.ips]
    with promise("no address is given twice"):
        assert len(set(addresses)) == len(addresses), "no address twice, whichever host gave it out"
        assert not {GATEWAY, GATEWAY6} & set(addresses)
    assert all(end.v4.rpartition(".")[2] in map(str, range(64, 128)) for end in ends)


def test_the_lans_router_is_nobodys_address_and_on_none_of_our_devices(
    lab2: Lab, yard: str, attach: Attach
) -> None:
    host = lab2.hosts[0]
    ns = lab2.container("greedy")
    told = refused(host, "attach", yard, "--netns", f"/run/netns/{ns}", "--ip", GATEWAY)
    assert "the gateway" in told
    before = {name for name in links(host) if name.startswith(("mo", "mv"))}  # the network `bridge` has one
    attach(host, yard)
    assert GATEWAY not in host.run("ip", "addr").stdout
    assert {name for name in links(host) if name.startswith(("mo", "mv"))} == before


def test_an_address_that_a_stranger_has_is_refused_with_his_mac_and_never_chosen(
    lab2: Lab, yard: str, attach: Attach, stranger: str
) -> None:
    host = lab2.hosts[0]
    ns = lab2.container("late")
    before = links(host)
    told = refused(host, "attach", yard, "--netns", f"/run/netns/{ns}", "--ip", STRANGER)
    assert f"address in use on the LAN of eth0: {STRANGER} by {stranger}" in told
    assert links(host) == before
    assert host.get("endpoints", network=yard) == []
    ends = [attach(host, yard) for host in lab2.hosts for _ in range(2)]
    with promise("no address is given twice"):
        assert STRANGER not in {end.v4 for end in ends}
    own = wires.address(2)
    assert own in refused(host, "attach", yard, "--netns", f"/run/netns/{ns}", "--ip", own), "another host's"


def test_detach_deletes_the_device_in_a_container_that_runs_on(lab2: Lab, yard: str, attach: Attach) -> None:
    host = lab2.hosts[0]
    end = attach(host, yard)
    assert "eth0" in wires.ip("-n", end.ns, "link")
    host.wait_in_sync()
    host.json("detach", yard, "--netns", end.path)
    assert "eth0" not in wires.ip("-n", end.ns, "link")
    assert host.get("endpoints", network=yard) == []
    assert not {name for name in links(host) if name.startswith("mu")}


def test_a_restarted_daemon_knows_its_endpoints_in_containers_again(
    lab2: Lab, yard: str, attach: Attach
) -> None:
    host = lab2.hosts[1]
    end = attach(host, yard)
    host.kill()
    host.start()
    host.wait_in_sync()
    assert ping(end.ns, GATEWAY).lost == 0
    wires.ip("-n", end.ns, "link", "del", "eth0")
    successor = attach(host, yard, "--ip", end.endpoint["ips"][0].split("/")[0])
    assert [each["id"] for each in host.get("endpoints", network=yard)] == [successor.endpoint["id"]]
    host.json("detach", yard, "--netns", successor.path)
    host.wait_in_sync()


def test_a_command_on_the_lan_leaves_nothing(lab2: Lab, yard: str) -> None:
    host = lab2.hosts[1]
    done = host.meshctl("run", yard, "--", "ping", "-c", "1", "-W", "5", GATEWAY)
    assert done.returncode == 0, done.stderr
    assert host.get("endpoints", network=yard) == []


@pytest.fixture
def other_lan(lab2: Lab) -> Iterator[str]:
    """Another LAN with the same subnet and router, behind a second card of the first host; the card."""
    host, ns, nic = lab2.hosts[0], lab2.container("otherlan"), "eth1"
    wires.batch(ns, [
        f"link add eth0 type veth peer name {nic} netns {host.ns}",
        f"addr add {GATEWAY}/24 dev eth0",
        "link set eth0 up",
    ])  # fmt: skip
    wires.ip("-n", host.ns, "link", "set", nic, "up")
    yield nic
    wires.ip("-n", host.ns, "link", "del", nic)


def test_two_lans_behind_two_cards_may_have_one_subnet(
    lab2: Lab, other_lan: str, new_network: NewNetwork, attach: Attach
) -> None:
    host = lab2.hosts[0]
    same = ("--subnet", "192.0.2.0/24", "--gateway", GATEWAY, "--ip-range", "192.0.2.64/26")
    names = [new_network("-d", "macvlan", *same, "--parent", nic) for nic in ("eth0", other_lan)]
    assert "overlaps network" in refused(host, "network", "create", "flat", *same)
    routers = []
    for end in [attach(host, name, "--ip", "192.0.2.99") for name in names]:
        assert ping(end.ns, GATEWAY).lost == 0
        routers.append(wires.ip("-n", end.ns, "neigh", "show", GATEWAY).split("lladdr ")[1].split()[0])
    assert routers[0] != routers[1]
    ns = lab2.container("onboth")
    for ifname, name in (("eth0", names[0]), ("eth1", names[1])):
        host.json("attach", name, "--netns", f"/run/netns/{ns}", "--ifname", ifname)
    for ifname in ("eth0", "eth1"):
        wires.ip("netns", "exec", ns, "ping", "-c", "1", "-W", "5", "-I", ifname, GATEWAY)
    for name in names:
        host.json("detach", name, "--netns", f"/run/netns/{ns}")
    host.wait_in_sync()


def test_what_this_kernel_lacks_is_refused_by_name_or_works(lab2: Lab, new_network: NewNetwork) -> None:
    """ip(8) says what the kernel has: a kernel without it gets the feature's name, one with it an endpoint."""
    host = lab2.hosts[0]
    ns = lab2.container("features")
    before = links(host)
    has = {}
    for kind, more in (("ipvlan", ()), ("vlan", ("id", "7"))):
        made = host.run("ip", "link", "add", "link", "eth0", "name", "t0", "type", kind, *more)
        has[kind] = made.returncode == 0
        host.run("ip", "link", "del", "t0")
    lan = ("--subnet", "10.71.0.0/24", "--ip-range", "10.71.0.0/24", "--opt", "check-subnet=no")
    if not has["ipvlan"]:
        assert "has no ipvlan (CONFIG_IPVLAN)" in refused(
            host, "network", "create", "ipv", "-d", "ipvlan", *lan
        )
    tagged = new_network("-d", "macvlan", *lan, "--parent", "eth0.10")
    where = ("attach", tagged, "--netns", f"/run/netns/{ns}")
    if not has["vlan"]:
        assert "has no 802.1Q VLAN devices (CONFIG_VLAN_8021Q)" in refused(host, *where)
    else:
        host.json(*where)
        assert "eth0.10" in links(host)
        host.json("detach", tagged, "--netns", f"/run/netns/{ns}")
    assert links(host) == before


def test_of_several_networks_the_first_is_the_way_out_and_the_next_takes_over(
    lab2: Lab, yard: str, new_network: NewNetwork
) -> None:
    host = lab2.hosts[0]
    ns = lab2.container("many")
    at = ("--netns", f"/run/netns/{ns}")
    blue, mute = new_network(), new_network("--opt", "default-route=no")
    for network, ifname in ((mute, "eth0"), (blue, "eth1"), (yard, "eth2")):
        host.json("attach", network, *at, "--ifname", ifname)

    def ways() -> list[str]:
        return [line.split()[4] for line in wires.ip("-n", ns, "route", "show", "default").splitlines()]

    assert ways() == ["eth1", "eth2"]
    assert wires.ip("-n", ns, "route", "get", "203.0.113.1").split()[4] == "eth1"
    host.json("detach", blue, *at)
    assert ways() == ["eth2"]
    assert ping(ns, GATEWAY).lost == 0
    for network in (mute, yard):
        host.json("detach", network, *at)


def test_none_and_host_take_no_endpoint_and_none_can_be_attached_later(lab2: Lab, yard: str) -> None:
    host = lab2.hosts[0]
    ns = lab2.container("plain")
    told = refused(host, "attach", "host", "--netns", f"/run/netns/{ns}")
    assert "network host is this host's own namespace" in told
    assert "network none is a namespace without any network" in refused(
        host, "attach", "none", "--netns", f"/run/netns/{ns}"
    )
    script = (
        f"meshctl run none -- sh -c 'echo $$ >{host.dir}/pid; exec sleep 30' & "
        f"while [ ! -s {host.dir}/pid ]; do sleep 0.02; done; pid=$(cat {host.dir}/pid); "
        f"meshctl attach {yard} --pid $pid >&2 && nsenter -t $pid -n ping -c 1 -W 5 {GATEWAY}; status=$?; "
        "kill $pid; wait; exit $status"
    )
    done = host.run("sh", "-c", script)
    assert done.returncode == 0, done.stdout + done.stderr
    (left,) = host.get("endpoints", network=yard)
    host.json("detach", yard, "--endpoint", left["id"])
