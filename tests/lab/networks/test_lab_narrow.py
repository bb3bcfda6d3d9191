"""Underlays on which little fits: below 1,280 bytes a device has no IPv6 (Linux), and VXLAN takes 50 of them, or 70."""

import itertools
import subprocess
from collections.abc import Iterator

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.cnitools import Runtime
from tests.lab.labtools import Attached
from tests.support.lab_engine import Engine

pytestmark = pytest.mark.long

UNDERLAYS = {
    "a VPN's LAN": pytest.param((4, 1280), marks=pytest.mark.long),
    "IPv6 with the least it needs": (6, 1280),
    "a LAN without IPv6": (4, 1000),
}

_numbers = itertools.count(1)


@pytest.fixture(scope="module", params=UNDERLAYS.values(), ids=UNDERLAYS)
def narrow(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    family, mtu = request.param
    lab = Lab.up(2, tmp_path_factory.mktemp("narrow") / "lab", underlay=family, mtu=mtu)
    yield lab
    lab.down()


def pings(attached: Attached, to: str, size: int) -> bool:
    """Ping with packets of ``size`` bytes that may not be fragmented."""
    command = [
        "ip",
        "netns",
        "exec",
        attached.ns,
        "ping",
        "-n",
        "-c",
        "3",
        "-i",
        "0.2",
        "-W",
        "1",
        "-M",
        "do",
    ]
    return (
        subprocess.run(
            [*command, "-s", str(size - (48 if ":" in to else 28)), to], capture_output=True, check=False
        ).returncode
        == 0
    )


def attach(lab: Lab, host: Host, network: str, *flags: str) -> Attached:
    ns = lab.container(f"n{next(_numbers)}")
    return Attached(host, ns, host.json("attach", network, "--netns", f"/run/netns/{ns}", *flags))


def test_an_overlay_with_the_hosts_on_it_carries_full_packets(narrow: Lab) -> None:
    first, second = narrow.hosts
    first.json("network", "create", "blue", "--host-access")
    second.wait_network("blue")
    size = first.get("networks", "blue")["mtu"]
    one, two = (attach(narrow, host, "blue") for host in narrow.hosts)
    for host in narrow.hosts:
        host.wait_rows(one.mac, two.mac)
        host.wait_in_sync()
        assert host.status()["health"] == []
    assert pings(one, two.v4, size)
    assert pings(two, one.v4, size)
    assert not pings(one, two.v4, size + 1)
    own = [e["ips"][0].partition("/")[0] for e in first.get("endpoints") if e["name"] in ("host1", "host2")]
    assert len(own) == 2
    wait_for("both hosts answer", 20, lambda: all(pings(one, ip, size) for ip in own))


def test_ipv6_is_refused_where_it_does_not_fit_with_the_reason_and_what_works(narrow: Lab) -> None:
    host = narrow.hosts[0]
    room = host.get("networks", "blue")["mtu"]
    done = host.meshctl("network", "create", "six", "--ipv6")
    assert done.returncode == 1
    assert f"mtu {room} is too small: IPv6 (RFC 8200) needs 1280, but host" in done.stderr
    assert "create the network without IPv6" in done.stderr
    done = host.meshctl(
        "network", "update", "blue", "--add-subnet", "10.9.0.0/24", "--add-subnet", "fd09::/64"
    )
    assert done.returncode == 1
    assert (
        f"network blue has an mtu of {room}: IPv6 (RFC 8200) needs 1280; nothing was changed" in done.stderr
    )
    assert len(host.get("networks", "blue")["subnets"]) == 1


@pytest.mark.parametrize("flags", [(), ("--mtu", "600"), ("--mtu", "1280"), ("--mtu", "1280", "--ipv6")])
def test_a_bridge_network_works_at_any_mtu(narrow: Lab, flags: tuple[str, ...]) -> None:
    host, name = narrow.hosts[0], "local" + "".join(flags).replace("-", "")
    host.json("network", "create", name, "-d", "bridge", *flags)
    mtu = host.get("networks", name)["mtu"]
    inside = attach(narrow, host, name)
    assert pings(inside, inside.host.get("networks", name)["gateways"][0], mtu)
    assert pings(inside, wires.address(wires.GATEWAY_NUMBER), min(mtu, host.get("networks", "bridge")["mtu"]))
    host.wait_in_sync()


def test_runtimes_get_what_fits(narrow: Lab) -> None:
    host = narrow.hosts[1]
    size = host.get("networks", "blue")["mtu"]
    pod, one = narrow.container("pod"), attach(narrow, host, "blue", "--name", "beside")
    result = Runtime(host, "blue").add("pod", f"/run/netns/{pod}")
    assert pings(one, result["ips"][0]["address"].partition("/")[0], size)
    engine = Engine(narrow, host)
    engine.create("blue")
    assert pings(one, engine.run().address.partition("/")[0], size)


def test_a_restarted_daemon_finds_its_devices_right(narrow: Lab) -> None:
    host = narrow.hosts[0]
    host.stop()
    host.start()
    host.wait_in_sync()
    assert [e for e in host.events() if e["kind"] == "kernel-repaired"] == []


def test_a_host_whose_underlay_shrinks_keeps_its_networks_and_says_what_is_lost(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    lab = Lab.up(2, tmp_path_factory.mktemp("shrinks") / "lab")
    try:
        wide, host = lab.hosts
        wide.json("network", "create", "blue", "--ipv6", "--host-access")
        host.wait_network("blue")
        before = [attach(lab, each, "blue") for each in lab.hosts]
        wires.ip("-n", lab.lan, "link", "set", "p2", "mtu", "1200")
        wires.ip("-n", host.ns, "link", "set", "eth0", "mtu", "1200")
        after = attach(lab, host, "blue")
        for each in lab.hosts:
            each.wait_rows(*(one.mac for one in (*before, after)))
        for one in (before[1], after):
            assert pings(one, before[0].v4, 1150)
            assert pings(one, before[0].v6, 1150)

        def told(each: Host) -> bool:
            return any("and delete all IPv6 addresses" in line for line in each.status()["health"])

        for each in lab.hosts:
            wait_for(f"{each.name} says that large packets are lost", 90, lambda each=each: told(each))
        host.json("network", "create", "thin")
        assert host.get("networks", "thin")["mtu"] == 1150
        host.stop()
        host.start()
        host.wait_in_sync()
        assert pings(after, before[0].v6, 1150)
    finally:
        lab.down()
