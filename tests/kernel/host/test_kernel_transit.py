"""Forwarding that meshd turns on serves only meshd's networks, judged by real packets in both families."""

import subprocess
from pathlib import Path

import pytest

from meshd.core.plan.host.forwarding import forwarding_alarms
from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch
from tests.support.safety import promise

DEVICES = ("eth0", "eth1", "modem0", "mo01234567")
FORGET = Path(__file__).parents[3] / "systemd/install-scripts/forget"
VERSIONS = (4, 6)


def address(version, link, host):
    return f"10.0.{link}.{host}" if version == 4 else f"fd00:{link + 1}::{host}"


def configure(ns, device, link, host):
    ip_batch(
        ns, f"link set {device} up", f"address add {address(4, link, host)}/24 dev {device}",
        f"address add {address(6, link, host)}/64 dev {device} nodad",
    )  # fmt: skip


@pytest.fixture
def host(make_netns):
    """A host that does not forward, with a neighbour behind each of DEVICES."""
    host = make_netns()
    host.neighbours = [make_netns() for _ in DEVICES]
    for ns in (host, *host.neighbours):
        ns.run("sysctl", "-qw", "net.ipv6.conf.default.accept_dad=0", "net.ipv4.ip_forward=0")
    for link, (device, neighbour) in enumerate(zip(DEVICES, host.neighbours, strict=True)):
        ip_batch(host, f"link add {device} type veth peer name eth0 netns {neighbour.name}")
        configure(host, device, link, 1)
        configure(neighbour, "eth0", link, 2)
        ip_batch(neighbour, *(f"route add default via {address(version, link, 1)}" for version in VERSIONS))
    with host.call(Namespace) as host.kernel:
        yield host


def assert_reached(host, version, expected):
    """Check that exactly the neighbours on the ``expected`` devices can ping the neighbour on eth0."""

    def ping(ns, limit_s):
        command = ["ping", "-q", "-c1", "-i0.1", f"-w{limit_s}", address(version, 0, 2)]
        return subprocess.Popen(["ip", "netns", "exec", ns.name, *command], stdout=subprocess.DEVNULL)

    neighbours = zip(DEVICES[1:], host.neighbours[1:], strict=True)
    pings = {device: ping(ns, 30 if device in expected else 1) for device, ns in neighbours}
    reached = [device for device, each in pings.items() if each.wait() == 0]
    with promise("the host forwards only what it may"):
        assert set(reached) <= set(expected)
    assert reached == expected


def switch(host, version):
    return host.run("sysctl", "-n", f"net.ipv{version}.conf.all.forwarding").stdout.strip()


def tables(host):
    return host.run("nft", "list", "tables").stdout


@pytest.mark.parametrize("version", VERSIONS)
def test_only_meshds_bridges_are_forwarded_until_another_program_turns_forwarding_on(host, version):
    host.call(host.kernel.transit.enable, version)
    assert_reached(host, version, ["mo01234567"])
    assert switch(host, 10 - version) == "0"
    host.run("nft", "flush", "ruleset")
    with host.call(Namespace) as restarted:
        host.call(restarted.transit.repair)
        assert_reached(host, version, ["mo01234567"])
        assert host.call(restarted.transit.findings) == ([], [])
        saved = host.run("nft", "list", "ruleset").stdout

        host.run("sysctl", "-qw", f"net.ipv{version}.conf.all.forwarding=1")
        assert host.call(restarted.transit.is_outdated)
        host.call(restarted.transit.repair)
        assert_reached(host, version, [*DEVICES[1:]])
        assert tables(host) == ""
        host.run("nft", "-f", "-", input=saved)
        host.call(restarted.transit.repair)
        assert tables(host) == ""


def test_the_printed_command_turns_forwarding_back_on_only_for_meshd(host):
    host.call(host.kernel.transit.enable, 4)
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=0")
    host.call(host.kernel.transit.repair)
    (alarm,) = forwarding_alarms(host.call(host.kernel.forwarding), ["blue"], [])
    host.run("sh", "-c", alarm.remedy)
    assert_reached(host, 4, ["mo01234567"])


def test_forwarding_stays_on_until_the_last_cluster_has_left(host):
    with host.call(Namespace, 8472) as other:
        for kernel in (host.kernel, other):
            host.call(kernel.transit.enable, 4)
            host.call(kernel.transit.repair)
        for kernel, value in ((host.kernel, "2"), (other, "0")):
            host.call(kernel.transit.remove)
            assert switch(host, 4) == value


def test_a_network_that_docker_isolates_only_for_ipv4_is_closed_to_containers_for_ipv6_too(host):
    host.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
    chain = "DOCKER-ISOLATION-STAGE-1"
    for program, expected in (("iptables-nft", ["eth1", "modem0"]), ("ip6tables-nft", [*DEVICES[1:]])):
        # Nothing jumps to the chain, so only meshd's table can drop the pings.
        host.run(
            "sh", "-ec", f"{program} -A FORWARD; {program} -N {chain}; {program} -A {chain} -o eth0 -j DROP"
        )
        host.call(lambda: host.kernel.transit.repair(host.kernel.openings.unfiltered_bridges()))
        assert_reached(host, 6, expected)


def test_a_router_stays_a_router(host):
    host.run(
        "sysctl",
        "-qw",
        "net.ipv6.conf.all.forwarding=1",
        "net.ipv4.conf.eth0.forwarding=1",
        "net.ipv4.conf.eth1.forwarding=1",
    )
    for version in VERSIONS:
        host.call(host.kernel.transit.enable, version)
    assert_reached(host, 4, ["eth1", "mo01234567"])
    assert_reached(host, 6, [*DEVICES[1:]])
    host.call(host.kernel.transit.remove)
    assert_reached(host, 4, ["eth1"])
    assert switch(host, 6) == "1"


def test_other_bridges_still_pass_frames_under_br_netfilter(host):
    if host.run("sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1", check=False).returncode:
        pytest.skip("needs br_netfilter")
    ip_batch(host, "link add br0 up type bridge", "link set eth0 master br0", "link set eth1 master br0")
    configure(host.neighbours[1], "eth0", 0, 3)
    for version in VERSIONS:
        host.call(host.kernel.transit.enable, version)
        host.neighbours[1].run("ping", "-c1", "-i0.1", "-w10", address(version, 0, 2))


@pytest.mark.long
@pytest.mark.parametrize("purge", [False, True])
def test_leaving_or_purging_turns_forwarding_off_again(host, purge):
    host.run("sysctl", "-qw", "net.ipv4.conf.all.accept_redirects=0")
    host.run("iptables-nft", "-P", "FORWARD", "DROP")
    for version in VERSIONS:
        host.call(host.kernel.transit.enable, version)
    if purge:
        host.call(lambda: host.kernel.openings.ensure("forward", wanted=True))
        host.run("sh", "-c", "iptables-nft-save | iptables-nft-restore; ip6tables-nft -P FORWARD DROP")
        host.call(lambda: host.kernel.openings.ensure("forward", wanted=True))
        host.run("sh", str(FORGET))
        assert (
            host.run("sh", "-c", "iptables-nft -S FORWARD; ip6tables-nft -S FORWARD").stdout
            == "-P FORWARD DROP\n" * 2
        )
    else:
        host.call(host.kernel.transit.remove)
    assert [switch(host, version) for version in VERSIONS] == ["0", "0"]
    assert "meshd" not in host.run("nft", "list", "ruleset").stdout
    assert host.run("sysctl", "-n", "net.ipv4.conf.all.accept_redirects").stdout == "0\n"
