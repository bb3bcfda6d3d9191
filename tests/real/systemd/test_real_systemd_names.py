"""The host itself finds containers by name: by systemd-resolved on a booted host, and by the line for dnsmasq that
docs/guides/names.md has."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from tests.real.rigs.booted import ROOT, BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import NETWORK, UNIT_S, VERSION, Container, form, wait_in_sync, wait_ready

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SITE, SITES_ADDRESS = "192.0.2.1", "203.0.113.80"
"""The first host has the site's resolver, a dnsmasq that knows one name."""

ELSEWHERE = "www.example.org"
MAC_IS_RANDOM, MAC_WAS_SET = "1", "3"  # addr_assign_type in sysfs


@pytest.fixture(scope="module")
def lan(packages) -> Iterator[BootedLan]:
    """Two booted hosts; the second resolves by systemd-resolved."""
    made = BootedLan(2, ["systemd-resolved", "dnsmasq-base"])
    try:
        first, second = made.hosts
        first.sh(
            "systemctl disable --now systemd-resolved; rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf"
        )
        serve = f"dnsmasq --no-hosts --no-resolv --bind-interfaces --listen-address={SITE} --port=53"
        first.sh(f"{serve} --address=/{ELSEWHERE}/{SITES_ADDRESS}")
        second.write("/etc/systemd/resolved.conf.d/site.conf", f"[Resolve]\nDNS={SITE}\n")
        second.sh(
            "systemctl restart systemd-resolved; ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf"
        )
        form(made, packages[VERSION])
        yield made
    finally:
        made.remove()


@contextmanager
def container(host: BootedHost, name: str) -> Iterator[str]:
    """Run a container; its address."""
    running = Container(host, name, "sleep", "1000")
    try:
        yield running.address
    finally:
        running.end()


def resolves(host: BootedHost, name: str, address: str) -> bool:
    return address in host.run("getent", "ahostsv4", name, check=False).stdout.split()


def test_a_host_finds_containers_and_loses_no_other_name(lan: BootedLan) -> None:
    first, second = lan.hosts
    with container(first, "web") as address:
        _stays_resolved(second, address)


def _stays_resolved(second: BootedHost, address: str) -> None:
    ours = partial(resolves, second, f"web.{NETWORK}.mesh.internal", address)
    others = partial(resolves, second, ELSEWHERE, SITES_ADDRESS)
    wait_for("the container's name", ours, UNIT_S)
    assert others()
    for what in ("systemd-resolved", "meshd"):
        second.sh(f"systemctl restart {what}")
        assert others()
        wait_ready(second)
        wait_for(f"the container's name after a restart of {what}", ours, UNIT_S)
    second.sh("systemctl stop meshd meshd-dns.socket")
    second.sh("resolvectl flush-caches")
    assert others(), "without the daemon"
    second.sh("systemctl start meshd")
    wait_for("the container's name", ours, UNIT_S)


def test_a_containers_name_does_not_lead_outside_while_the_daemon_is_stopped(lan: BootedLan) -> None:
    first, second = lan.hosts

    def look_up(name: str) -> list[str]:
        inside = f"nsenter -n -m -t $(cat /run/app.pid) getent ahostsv4 {name}"
        return second.sh(inside, check=False).split()[:1]

    with container(first, ELSEWHERE) as address, container(second, "app"):
        wait_for("the container's name", lambda: look_up(ELSEWHERE) == [address], UNIT_S)
        second.sh("systemctl stop meshd meshd-dns.socket")
        try:
            assert (look_up(f"other.{ELSEWHERE}"), look_up(ELSEWHERE)) == ([SITES_ADDRESS], [])
        finally:
            second.sh("systemctl start meshd")
        wait_for("the container's name", lambda: look_up(ELSEWHERE) == [address], UNIT_S)


def test_dns_host_replaces_a_device_that_has_lost_its_carrier(lan: BootedLan) -> None:
    first, second = lan.hosts
    second.sh(
        "ip link delete moresolved; ip link add moresolved up type bridge"
    )  # as earlier versions had it
    second.sh("ip link set moresolved address 02:00:00:00:00:53")  # as udev did
    wait_for("the carrier to go", lambda: "NO-CARRIER" in second.sh("ip link show moresolved"), UNIT_S)
    second.sh("meshctl dns host; udevadm settle")
    with container(first, "api") as address:
        ours = partial(resolves, second, f"api.{NETWORK}.mesh.internal", address)
        wait_for("the container's name", ours, UNIT_S)


def test_udev_changes_nothing_on_the_devices_of_meshd(lan: BootedLan) -> None:
    _, host = lan.hosts
    host.write("/etc/sysctl.d/50-strict.conf", "net.ipv4.conf.*.rp_filter = 1\n")  # as on RHEL

    def settled(files: str) -> set[str]:
        wait_in_sync(host)
        return set(host.sh(f"udevadm settle; cat {files}").split())

    host.sh("ip link add foreign type veth")
    assert settled("/sys/class/net/foreign/addr_assign_type") == {MAC_WAS_SET}, "udev is not at work"
    assert settled("/proc/sys/net/ipv4/conf/foreign/rp_filter") == {"1"}, "udev is not at work"
    with container(host, "db"):
        assert settled("/sys/class/net/{mh*,moresolved}/addr_assign_type") == {MAC_IS_RANDOM}
    host.sh("meshctl network create green --host-access")
    lan_flags = "-d macvlan --parent eth0 --subnet 192.0.2.0/24 --ip-range 192.0.2.128/26"
    host.sh(f"meshctl network create lan {lan_flags} --host-access; ip netns add box")
    for number, network in enumerate(("green", "lan")):
        host.sh(f"meshctl attach {network} --netns /run/netns/box --ifname eth{number}")
    assert settled("/proc/sys/net/ipv4/conf/{mox*,ms*,mo[0-9a-f]*}/rp_filter") == {"2"}


def test_dnsmasq_asks_meshd_by_the_documented_line(lan: BootedLan) -> None:
    first, _ = lan.hosts
    assert "is not running on this host; nothing was changed" in first.run("meshctl", "dns", "host").stderr
    line = re.search(r"`(server=/mesh\.internal/\S+)`", (ROOT / "docs/guides/names.md").read_text())
    assert line is not None
    first.write("/etc/dnsmasq.conf", f"{line[1]}\nserver={SITE}\n")
    first.sh("dnsmasq --no-resolv --bind-interfaces --listen-address=127.0.0.1")
    with container(first, "db") as address:
        ours = partial(resolves, first, f"db.{NETWORK}.mesh.internal", address)
        wait_for("the container's name", ours, UNIT_S)
    assert resolves(first, ELSEWHERE, SITES_ADDRESS)
