"""Forwarding and router advertisements, with a router that really advertises."""

import errno
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from meshd.core.plan.host.forwarding import Device, ForwardingSettings, forwarding_alarms
from meshd.system.kernel.host.forwarding import read_forwarding
from meshd.system.kernel.namespace import Namespace
from tests.kernel.layout import ALIAS
from tests.kernel.scripted import several_buffers
from tests.support.alarms import texts_of

ADVERTISE = """
import socket, struct, sys
prefix = struct.pack("!BBBBIII16s", 3, 4, 64, 0xC0, 3600, 1800, 0, socket.inet_pton(socket.AF_INET6, "2001:db8:1::"))
with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as raw:
    raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    raw.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, sys.argv[1].encode())
    advertisement = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, int(sys.argv[2]), 0, 0) + prefix  # RFC 4861, 4.2
    raw.sendto(advertisement, ("ff02::1", 0, 0, socket.if_nametoindex(sys.argv[1])))
"""
DEVICE = "eth0.10"
ROOT = Path(__file__).parents[3]


def wait_for(what, holds):
    for _ in range(3000):
        if holds():
            return
        time.sleep(0.02)
    raise AssertionError(f"never: {what}")


class Learner:
    """A host on whose ``eth0.10`` a router advertises."""

    def __init__(self, netns, router):
        self.netns, self.router = netns, router
        router.run("ip", "link", "add", "lan0", "type", "veth", "peer", "name", DEVICE, "netns", netns.name)
        for side, device in ((router, "lan0"), (netns, DEVICE)):
            side.run("sh", "-c", f"echo 0 >/proc/sys/net/ipv6/conf/{device}/accept_dad")
        self.set("all/forwarding", 0)
        self.set(f"{DEVICE}/accept_ra", 1)
        router.run("ip", "link", "set", "lan0", "up")
        netns.run("ip", "link", "set", DEVICE, "up")
        wait_for(
            "a link-local address", lambda: "tentative" not in self.addresses() and "fe80" in self.addresses()
        )

    def addresses(self):
        return self.router.run("ip", "-6", "addr", "show", "dev", "lan0").stdout

    def set(self, knob, value):
        self.netns.run("sh", "-c", f"echo {value} >/proc/sys/net/ipv6/conf/{knob}")

    def advertise(self, lifetime_s=1800):
        """``lifetime_s``: 0 from a router that gives addresses and leads nowhere."""
        self.router.run(sys.executable, "-c", ADVERTISE, "lan0", str(lifetime_s))

    def has_route(self):
        return "proto ra" in self.netns.run("ip", "-6", "route", "show", "default").stdout

    def read(self):
        def read():
            with Namespace() as namespace:
                return namespace.forwarding()

        return self.netns.call(read)

    def advice(self):
        return texts_of(forwarding_alarms(self.read(), (), ("blue",)))


@pytest.fixture
def addressed(make_netns):
    """A host that has an address, and no way out, from a router's advertisement."""
    made = Learner(make_netns(), make_netns())

    def learnt():
        made.advertise(lifetime_s=0)
        return made.read().devices == (Device(DEVICE, False, 1, False, True),)

    wait_for("an address and no route by advertisement", learnt)
    return made


@pytest.mark.long
def test_the_installer_keeps_addresses_of_a_router_that_is_no_way_out(addressed):
    line = f"net/ipv6/conf/{DEVICE}/accept_ra = 2\n"
    assert addressed.netns.run(str(ROOT / "systemd/install-scripts/accept-ra")).stdout == line


@pytest.mark.long
def test_a_card_with_such_an_address_needs_a_bridge_that_hears_the_router(addressed):
    def advertised():
        with Namespace() as namespace:
            return namespace.bridging.device_configuration(namespace.bridging.nic(DEVICE).index).advertised

    assert addressed.netns.call(advertised)


@pytest.fixture
def learner(make_netns):
    made = Learner(make_netns(), make_netns())

    def learnt():
        made.advertise()
        return made.has_route()

    wait_for("a default route by advertisement", learnt)
    return made


def test_what_a_host_learnt_by_advertisement_is_seen(learner):
    seen = learner.read()
    assert not seen.v6
    assert seen.devices == (Device(DEVICE, False, 1, True, True),)


def test_forwarding_is_seen_per_family(netns):
    def set_and_read(v4, v6):
        netns.run(
            "sh",
            "-c",
            f"echo {v4} >/proc/sys/net/ipv4/ip_forward; echo {v6} >/proc/sys/net/ipv6/conf/all/forwarding",
        )
        with Namespace() as namespace:
            seen = namespace.forwarding()
        return seen.v4, seen.v6

    for v4, v6 in ((0, 0), (1, 0), (0, 1), (1, 1)):
        assert netns.call(set_and_read, v4, v6) == (bool(v4), bool(v6))


def test_turning_forwarding_on_as_sysctls_alone_would_costs_the_default_route_and_is_told(learner):
    learner.set("all/forwarding", 1)
    wait_for("the route goes", lambda: not learner.has_route())
    learner.advertise()
    assert not learner.has_route(), "and does not come back"
    (line,) = learner.advice()
    assert line.startswith(f"{DEVICE} ignores router advertisements")
    learner.set(*said(line)[0])
    wait_for("the route is back", lambda: (learner.advertise(), learner.has_route())[1])
    assert learner.advice() == []


def test_the_command_told_turns_forwarding_on_and_keeps_the_route(learner):
    (line,) = learner.advice()
    assert line.startswith("IPv6 is not forwarded on this host: endpoints of network blue ")
    for knob, value in said(line):
        learner.set(knob, value)
    assert learner.has_route()
    learner.advertise()
    assert learner.has_route()
    assert learner.read().v6
    assert learner.advice() == []


def test_the_daemon_turns_forwarding_on_and_keeps_the_route(learner):
    with learner.netns.call(Namespace) as namespace:
        learner.netns.call(namespace.transit.enable, 6)
    assert learner.has_route()
    assert learner.advice() == []


APPLY = 'mount --bind "$1" /etc/sysctl.d && exec "$2" /etc/sysctl.d/89-meshd-accept-ra.conf /etc/sysctl.d/90-meshd.conf'


def test_the_installer_keeps_the_route_as_well(learner, tmp_path):
    script = [str(ROOT / "systemd/install-scripts/accept-ra")]
    line = learner.netns.run(*script).stdout
    assert line == f"net/ipv6/conf/{DEVICE}/accept_ra = 2\n"
    (tmp_path / "89-meshd-accept-ra.conf").write_text(line)
    shutil.copy(ROOT / "systemd" / "90-meshd.conf", tmp_path)
    apply = str(ROOT / "systemd/install-scripts/apply-sysctl")
    learner.netns.run("unshare", "--mount", "sh", "-c", APPLY, "sh", str(tmp_path), apply)
    learner.set("all/forwarding", 1)
    assert learner.has_route()
    assert learner.netns.run(*script).stdout == line, "running it again forgets nothing"


@pytest.mark.long
def test_the_installer_leaves_devices_alone_whose_advertisements_another_program_handles(learner):
    learner.set(f"{DEVICE}/accept_ra", 0)
    assert learner.netns.run(str(ROOT / "systemd/install-scripts/accept-ra")).stdout == ""
    learner.set("all/forwarding", 1)
    assert learner.advice() == []


@pytest.mark.long
def test_the_installer_does_not_make_a_router_accept_advertisements(addressed):
    addressed.set("all/forwarding", 1)
    assert addressed.netns.run(str(ROOT / "systemd/install-scripts/accept-ra")).stdout == ""


def test_an_upgrade_does_not_turn_advertisements_back_on(netns, tmp_path):
    key = "net/ipv6/conf/lo/accept_ra"
    netns.run("sysctl", "-w", f"{key}=0")
    (tmp_path / "89-meshd-accept-ra.conf").write_text(f"{key} = 2\n")
    (tmp_path / "90-meshd.conf").touch()
    netns.run(
        "unshare",
        "--mount",
        "sh",
        "-c",
        APPLY,
        "sh",
        str(tmp_path),
        str(ROOT / "systemd/install-scripts/apply-sysctl"),
    )
    assert netns.run("sysctl", "-n", key).stdout == "0\n"


def test_a_host_without_advertisements_gets_no_lines(netns):
    assert (
        subprocess.run(
            ["ip", "netns", "exec", netns.name, str(ROOT / "systemd/install-scripts/accept-ra")],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        == ""
    )


def said(line):
    """The knobs of the command that a line names."""
    words = line.partition("run: sysctl -w ")[2].split()
    return [word.removeprefix("net/ipv6/conf/").split("=") for word in words]


@pytest.mark.long
def test_the_hosts_own_devices_are_told_by_name_each_with_what_routers_gave_it(here, monkeypatch):
    several_buffers(monkeypatch)
    expiring = "valid_lft 900 preferred_lft 900"
    here.ip(
        *(f"link add {name} up type bridge" for name in ("static", "routed", "lan", "ours")),
        f"link set ours alias {ALIAS}\nlink set lan alias {ALIAS}:lan",
        f"addr add fd01::1/64 dev static\naddr add fe80::1/64 dev static {expiring}",
        f"addr add 10.1.0.1/24 dev static {expiring}",
        "route add ::/0 dev static\nroute add fd09::/48 dev static proto ra",
        "route add fd09::/48 dev routed table 7",
        "route add ::/0 proto ra table 7 nexthop via fe80::8 dev ours nexthop via fe80::9 dev routed",
        f"addr add fd02::1/64 dev lan {expiring}",
    )
    for knob, value in {
        "ipv4/ip_forward": 1,
        "ipv6/conf/lan/forwarding": 1,
        "ipv6/conf/routed/accept_ra": 2,
    }.items():
        here.sysctl(knob, value)
    devices = (
        Device("lan", True, 1, False, True),
        Device("routed", False, 2, True, False),
        Device("static", False, 1, False, False),
    )
    assert read_forwarding(here.link) == ForwardingSettings(True, False, devices)
    here.link.refuse(82, errno.EOPNOTSUPP)  # RTM_GETNETCONF
    assert read_forwarding(here.link) == ForwardingSettings(False, False, devices)
