"""apt upgrades a booted host with running endpoints from Debian 12 to 13."""

import re

import pytest

from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan, base, wait_for
from tests.real.rigs.bootedmesh import (
    VERSION,
    ask,
    form,
    main_pid,
    pinged,
    wait_alive,
    wait_in_sync,
    wait_ready,
)
from tests.real.rigs.realdocker import image
from tests.support import debian
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

PACKAGES = ("docker.io", "wireguard-go")
APT = "DEBIAN_FRONTEND=noninteractive apt-get --yes --no-download -o Dpkg::Options::=--force-confold"
SOON_S = 120


def switch_to_debian_13(host):
    """Do what `apt update` and the downloads would do, since the host has no internet."""
    host.sh("umount /etc/localtime", check=False)  # systemd-nspawn's mount would make tzdata's setup fail
    debian.provide_downloads(host.root, base(*PACKAGES), "trixie", "--no-install-recommends", "full-upgrade")


def prepare(host):
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.add_disk("/var/lib/docker")


@pytest.fixture
def lan(packages, tmp_path):
    """Two hosts. The first has an isolated container behind the service shop, which only `friend` may call."""
    made = BootedLan(2, PACKAGES, prepare, docker=20)
    try:
        form(made, packages[VERSION])
        host = made.hosts[0]
        host.put(image(tmp_path), "/root/image.tar")
        host.sh("""
            docker import /root/image.tar box
            meshctl docker create blue
            docker run -d --init --restart always --name web --network blue --network-alias shop box busybox httpd -f -p 80
            meshctl service create blue shop --port 80
            meshctl policy allow blue --from friend --to web --port 80
            meshctl policy isolate blue --select web
            meshctl client add blue phone
            meshctl cni install
        """)
        yield made
    finally:
        made.remove()


def assert_works(host, peer):
    def reaches_shop(name):
        command = f"meshctl run blue --name {name} -- curl --max-time 3 http://shop/"
        return peer.run(*command.split(), check=False).returncode == 0

    wait_ready(host)
    wait_alive(host, 2)
    wait_for("the service", lambda: reaches_shop("friend"), SOON_S)
    with promise("an isolated endpoint gets only what a rule allows"):
        assert not reaches_shop("stranger")
    wait_in_sync(host)
    assert "supportedVersions" in host.sh("echo {} | CNI_COMMAND=VERSION /opt/cni/bin/meshd")
    host.sh("meshctl client add blue laptop; meshctl client rm blue laptop")


def test_meshd_keeps_working_through_the_upgrade_and_after_the_reboot(lan):
    host, peer = lan.hosts
    assert_works(host, peer)
    switch_to_debian_13(host)
    with pinged(peer, host):
        print(host.sh(f"{APT} --no-install-recommends full-upgrade 2>&1"))
        host.sh(f"{APT} autoremove --purge 'libpython3.11*'")
    assert "server" not in [each["name"] for each in ask(host, "endpoint", "ls")]
    assert host.sh(f"readlink /proc/{main_pid(host)}/exe") == "/usr/bin/python3.13\n"
    assert {*re.findall(r"cpython-(\d+)", host.sh("find /usr/lib/meshd -name '*.pyc'"))} == {"313"}
    assert "Failed with result" not in host.sh("journalctl -u meshd")
    assert_works(host, peer)

    host.power_off()
    host.clear_network()
    host.boot()
    assert_works(host, peer)
    host.sh(f"{APT} purge meshd")
    assert host.sh("find /etc /usr -name '*meshd*'") == ""
