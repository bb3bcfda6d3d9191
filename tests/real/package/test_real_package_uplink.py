"""Installing, upgrading and removing the package changes none of the host's addresses and routes."""

import re
import time
from contextlib import contextmanager

import pytest

from tests.real.rigs import managers
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import NEXT, UNIT_S, VERSION, ask, install, wait_in_sync, wait_ready

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

NAMES = ("NetworkManager", "systemd-networkd", "ifupdown", "netplan")
REACTION_S = 3  # a manager reconfigures a device after its reload has returned
STATE = "ip -br address show eth0; ip route show dev eth0; ip -6 route show dev eth0"
CATCH_ALL = "[Match]\nName=m*\n\n[Network]\nDHCP=yes\n"


def prepare(host):
    managers.prepare(host)
    host.write("/etc/systemd/network/99-all.network", CATCH_ALL)


@pytest.fixture(scope="module")
def lan():
    made = BootedLan(len(NAMES), managers.PACKAGES, prepare)
    try:
        yield made
    finally:
        made.remove()


@pytest.fixture
def host(lan, request):
    """The host of a network manager. Its uplink also has another program's address and route."""
    host = lan.hosts[managers.MANAGERS[request.param].number - 1]
    wait_for("both default routes", lambda: host.sh(STATE).count("default") == 2, UNIT_S)
    wait_for("the addresses", lambda: not host.sh("ip address show eth0 tentative"), UNIT_S)
    host.sh("ip address replace 192.0.2.77/32 dev eth0; ip route replace 198.18.0.0/24 via 192.0.2.253")
    yield host
    host.sh("dpkg --purge meshd")


@contextmanager
def uplink_untouched(host):
    before = host.sh(STATE)
    host.sh("systemd-run -u watch -p StandardOutput=truncate:/run/seen ip -o monitor address route dev eth0")
    try:
        yield
        time.sleep(REACTION_S)
    finally:
        host.sh("systemctl stop watch")
    assert host.sh("grep '^Deleted.* eth0' /run/seen", check=False) == ""
    assert host.sh(STATE) == before


def start(host):
    host.sh(f"meshctl init --bind {host.address}; meshctl network create blue --ipv6 --host-access")


@pytest.mark.parametrize("host", NAMES, indirect=True)
def test_the_uplink_is_untouched_from_the_installation_to_the_purge(host, packages):
    with uplink_untouched(host):
        install(host, packages[VERSION])
        start(host)
        install(host, packages[NEXT])
        wait_ready(host)
        host.sh("apt-get remove -y meshd; apt-get purge -y meshd")


@pytest.mark.parametrize("host", ["systemd-networkd"], indirect=True)
def test_networkd_reads_the_drop_in_if_its_other_files_are_unchanged(host, packages):
    host.sh("systemctl restart systemd-networkd")
    install(host, packages[VERSION])
    start(host)
    bridge = host.sh("ip -br link show type bridge").split()[0]
    wait_for("an unmanaged bridge", lambda: bridge in host.sh(managers.NETWORKCTL).split(), UNIT_S)


@pytest.mark.parametrize("host", ["systemd-networkd"], indirect=True)
def test_an_edit_that_the_operator_has_not_applied_stays_unapplied(host, packages):
    host.sh(f"sed -i s/203.0.113.0/198.19.0.0/ {managers.MANAGERS['systemd-networkd'].file}")
    with uplink_untouched(host):
        install(host, packages[VERSION])


@pytest.mark.remedy("networkd")
@pytest.mark.parametrize("host", ["netplan"], indirect=True)
def test_status_asks_for_the_reload_if_another_file_matches_meshds_devices(host, packages):
    def advice():
        return re.search(r"systemd-networkd manages.*: (.*)", host.sh("meshctl status 2>&1", check=False))

    install(host, packages[VERSION])
    start(host)
    host.sh("ip netns add web; meshctl attach blue --netns web --name web")
    wait_for("the alarm", advice, 3 * UNIT_S)
    host.sh(advice()[1])
    wait_for("the alarm to end", lambda: not advice(), 3 * UNIT_S)
    wait_in_sync(host)
    (address,) = [each["ips"][0] for each in ask(host, "endpoint", "ls") if each["name"] == "web"]
    host.sh(f"meshctl run blue -- ping -c 1 -w 20 {address.partition('/')[0]}")


@pytest.mark.parametrize("host", ["NetworkManager"], indirect=True)
def test_a_device_with_a_name_like_meshds_stays_managed(host, packages):
    host.sh("""
        nmcli general reload conf
        nmcli connection add type macvlan con-name shim ifname mvlan-shim dev eth0 mode bridge ip4 198.19.0.1/32
        nmcli connection up shim
    """)
    assert "give mvlan-shim a shorter name" in install(host, packages[VERSION])
    assert "mvlan-shim:connected" in host.sh("nmcli -g DEVICE,STATE device").split()
