"""The RPM, installed by the real dnf and rpm on a Debian host, in a cluster with a host that has the Debian package.

Like RHEL 9, the host has Python 3.9 as python3 beside 3.12, and bash as sh. An empty package provides the RPM's
dependencies, so these tests cannot tell whether RHEL knows them by those names.
"""

import json
import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.platforms.common import call
from tests.real.rigs import conda
from tests.real.rigs.booted import ROOT, WRITABLE_CGROUPS, BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    EARLIER,
    NETWORK,
    UNIT_S,
    VERSION,
    has_version,
    install,
    knows,
    main_pid,
    pinging,
    released_deb,
    wait_alive,
    wait_in_sync,
    wait_ready,
)
from tests.real.rigs.realdocker import image
from tests.support import manual, releases

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

PAGE = manual.page("docs/start/install.md")
(INSTALL,) = manual.lines(PAGE, "dnf install")
REMOVE, PURGE = manual.example(PAGE, "meshd-purge").splitlines()
DEPENDENCIES = """
Name: dependencies
Version: 1
Release: 1
Summary: Stands for the programs that Debian has installed
License: Apache-2.0
BuildArch: noarch
Provides: /bin/sh, /usr/bin/python3, /usr/bin/python3.12, glibc = 2.34, nftables = 1:1.0.6, systemd = 252
Provides: iproute, libbpf, findutils, gawk, shadow-utils, util-linux
%description
%files
"""
LIKE_RHEL = """
ln -sf bash /usr/bin/sh
sed -i '1s/python3$/python3.11/' $(realpath /usr/bin/dnf)
ln -s /opt/python3.12/bin/python3.12 /usr/bin/
ln -sf /opt/python3.9/bin/python3.9 /usr/bin/python3
mkdir -p /etc/dnf/vars; echo 9 >/etc/dnf/vars/releasever
printf '[main]\\nassumeyes=1\\n' >/etc/dnf/dnf.conf
rm /etc/os-release; printf 'ID=rhel\\nID_LIKE=fedora\\n' >/etc/os-release
dnf install /root/dependencies-1-1.noarch.rpm
"""
PIP_UNIT = "/usr/local/lib/systemd/system/meshd.service"
LEFTOVERS = "find /etc /usr /var /opt /run -xdev -name '*meshd*' -o -name '*meshctl*'"


@pytest.fixture(scope="module")
def rpms(packages, tmp_path_factory):
    """The RPMs of this checkout and of the last release's code, by version."""
    folder = tmp_path_factory.mktemp("rpms")
    debs = {VERSION: packages[VERSION], EARLIER: released_deb(releases.PREVIOUS)}
    return {
        version: Path(call(ROOT / "systemd/rpm/build", shutil.copy(deb, folder)).strip())
        for version, deb in debs.items()
    }


def prepare(host):
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.add_disk("/var/lib/docker")


@pytest.fixture
def lan(packages, tmp_path):
    """The first host runs the Debian package and has a network. The second is ready for the RPM."""
    (tmp_path / "dependencies.spec").write_text(DEPENDENCIES)
    call(
        "rpmbuild", "-bb", "dependencies.spec", cwd=tmp_path, env={"HOME": str(tmp_path), "PATH": "/usr/bin"}
    )
    pythons = {version: conda.install("python", f"python={version}") for version in ("3.9", "3.12")}
    made = BootedLan(2, ["docker.io", "dnf", "rpm"], prepare)
    try:
        debian, host = made.hosts
        install(debian, packages[VERSION])
        debian.sh(f"meshctl init; meshctl network create {NETWORK}")
        for version, prefix in pythons.items():
            shutil.copytree(prefix, host.root / f"opt/python{version}", symlinks=True)
        host.put(next(tmp_path.rglob("*.rpm")), "/root")
        host.put(image(tmp_path), "/root/image.tar")
        host.sh(LIKE_RHEL)
        yield made
    finally:
        made.remove()


def dnf(host, command):
    """Run a dnf command, and return its output. dnf also succeeds if a scriptlet fails."""
    said = host.sh(f"exec 2>&1; cd /root; {command}")
    assert "scriptlet failed" not in said, said
    return said


def install_rpm(host, package):
    host.sh("rm -f /root/meshd-*.rpm")
    host.put(package, "/root")
    said = dnf(host, INSTALL)
    assert "warning" not in said.replace("warning: some kernel settings", ""), said


def join_and_run_container(lan):
    """Join the second host, start the Docker container web on it, and return the container's address."""
    debian, host = lan.hosts
    host.run("meshctl", "join", json.loads(debian.sh("meshctl -o json token"))["token"])
    wait_alive(debian, 2)
    wait_for("the network", lambda: knows(host, NETWORK), UNIT_S)
    host.sh(f"docker import /root/image.tar box; meshctl docker create {NETWORK}")
    host.sh(f"docker run --detach --init --name web --network {NETWORK} box sleep 100000")
    return host.sh("docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' web").strip()


def refusal(host, command):
    done = host.run("sh", "-c", command, check=False)
    assert done.returncode == 1, done
    return done.stderr


def test_upgrade_and_rollback_lose_no_packet_of_a_running_container(lan, rpms):
    debian, host = lan.hosts
    install_rpm(host, rpms[EARLIER])
    address = join_and_run_container(lan)
    debian.sh(f"meshctl run {NETWORK} -- ping -c 1 -w 30 web")
    with pinging(debian, address):
        for version in (VERSION, EARLIER, VERSION):
            install_rpm(host, rpms[version])
            wait_ready(host)
            wait_for(f"version {version}", partial(has_version, debian, host, version), UNIT_S)
            wait_in_sync(host)
            # The package owns all files, so none of the other version is left, and all code is compiled.
            owned = host.sh("rpm --verify meshd; rpm --query --list meshd | grep ^/usr/lib/meshd")
            found = host.sh("find /usr/lib/meshd")
            assert sorted(found.splitlines()) == sorted(owned.splitlines())
            compiled = host.sh("find /usr/lib/meshd -name '*.cpython-312.pyc'")
            assert len(compiled.splitlines()) == found.count(".py\n")
    assert host.run("test", "-e", "/usr/sbin/meshd-purge", check=False).returncode == 1

    host.sh("systemctl stop meshd")
    dnf(host, INSTALL.replace("install", "reinstall"))
    assert main_pid(host) == 0


def test_upgrade_lists_the_published_ports_that_it_closes(lan, rpms, tmp_path):
    host = lan.hosts[1]
    ignores_firewall = shutil.copy(released_deb("0.2.2587"), tmp_path)
    install_rpm(host, Path(call(ROOT / "systemd/rpm/build", ignores_firewall).strip()))
    join_and_run_container(lan)
    host.sh(f"meshctl service create {NETWORK} web --port 80 --publish 8080:80; rm /root/meshd-*.rpm")
    host.sh("iptables -A INPUT -p tcp --dport 8080 -j DROP")
    host.put(rpms[VERSION], "/root")
    assert f"warning: 8080/tcp of service {NETWORK}/web is closed; to open it" in dnf(host, INSTALL)
    assert "8080" not in dnf(host, INSTALL.replace("install", "reinstall"))


def test_libvirt_has_the_hook_only_where_it_is_enabled_or_in_use(lan, rpms):
    host = lan.hosts[1]
    hook = "/etc/libvirt/hooks/qemu.d/meshd"
    shipped = (ROOT / "systemd/libvirt-hook").read_text()
    reinstall = INSTALL.replace("install", "reinstall")
    install_rpm(host, rpms[VERSION])
    assert not (host.root / "etc/libvirt").exists()
    assert "bundled(python3dist(trio)) = " in host.sh("rpm --query --provides meshd")

    host.write(hook, "the hook of 0.2.2314", 0o755)
    dnf(host, reinstall)
    assert not (host.root / f"{hook}-local"[1:]).exists()
    host.write("/etc/libvirt/qemu/vm1.xml", "<script path='/run/libvirt/meshd/vms'/>")
    dnf(host, reinstall)
    host.sh(f"rm {hook}")  # as rpm does in an upgrade
    dnf(host, reinstall)
    assert host.sh(f"cat {hook}-local") == shipped

    host.sh(f"rm {hook}-local; meshctl libvirt enable")
    assert host.sh(f"test -x {hook}-local; cat {hook}-local") == shipped
    dnf(host, REMOVE)
    host.sh(PURGE)
    assert host.sh("find /etc/libvirt/hooks -type f") == ""


def test_installed_rpm_serves_the_runtimes_and_survives_a_reboot(lan, rpms):
    debian, host = lan.hosts
    install_rpm(host, rpms[VERSION])
    assert main_pid(host) == 0
    assert host.sh("sysctl -n net.ipv4.conf.all.arp_notify") == "1\n"
    join_and_run_container(lan)
    assert host.sh(f"readlink /proc/{main_pid(host)}/exe") == "/opt/python3.12/bin/python3.12\n"
    assert "dnf install tcpdump" in refusal(host, "meshctl capture web")
    assert "was installed by a package" in refusal(host, "meshctl install")
    for command in ("meshctl uninstall", "meshctl uninstall --purge --yes"):
        assert f"hint: {REMOVE}; to purge it, then run {PURGE}" in refusal(host, command)
    assert "meshd is installed" in refusal(host, "sh /usr/lib/meshd/meshd-purge")

    host.sh("docker update --restart always web")
    host.power_off()
    host.clear_network()
    host.boot()
    wait_ready(host)
    ping = f"meshctl run {NETWORK} -- ping -c 1 -w 5 web"
    wait_for("the container", lambda: "1 received" in debian.sh(ping, check=False), 2 * UNIT_S)

    # The CNI plugin runs on Python 3.9.
    config = json.dumps({"cniVersion": "1.0.0", "name": NETWORK, "type": "meshd"})
    plugin = f"""
        meshctl cni install >&2
        ip netns add pod
        export CNI_CONTAINERID=pod CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin
        for command in ADD DEL; do echo '{config}' | CNI_COMMAND=$command /opt/cni/bin/meshd; done
    """
    assert json.loads(host.sh(plugin))["ips"]


def test_erase_keeps_the_host_for_a_reinstall_and_purge_leaves_nothing(lan, rpms):
    debian, host = lan.hosts
    users = host.sh("getent passwd; getent group")
    install_rpm(host, rpms[VERSION])
    address = join_and_run_container(lan)
    host.sh("meshctl cni install")
    debian.sh(f"meshctl run {NETWORK} -- ping -c 1 -w 30 web")

    with pinging(debian, address):
        said = dnf(host, REMOVE)
        assert "1 endpoint(s) still attached" in said
        assert f"Docker still has networks of meshd ({NETWORK})" in said
        assert f"provided that Docker runs: {PURGE}" in said
        assert host.sh("systemctl list-units --plain --no-legend --state=active 'meshd*'") == ""
        assert host.sh("find /usr -name '*meshd*' -o -name '*meshctl*'") == "/usr/sbin/meshd-purge\n"
        install_rpm(host, rpms[VERSION])
        wait_ready(host)
    wait_alive(host, 2)
    assert host.run("test", "-e", "/usr/sbin/meshd-purge", check=False).returncode == 1

    host.sh("rpm --erase meshd")
    assert "takes no arguments" in refusal(host, f"{PURGE} --help")
    assert "needs root" in refusal(host, f"setpriv --reuid=nobody {PURGE}")
    host.sh("mv /usr/sbin/nft /root/")
    assert "nft is not installed" in refusal(host, PURGE)
    host.sh("mv /root/nft /usr/sbin/")
    host.write(PIP_UNIT, "")
    assert "installed with pip" in refusal(host, PURGE)
    host.sh(f"rm {PIP_UNIT}; test -s /etc/meshd/keyring")

    assert f"removed Docker's network {NETWORK}" in host.sh(f"{PURGE} 2>&1")
    assert "meshd" not in host.sh("docker network ls; ip -o link; ip nexthop; nft list ruleset")
    assert host.sh("docker ps --format '{{.Names}}'") == "web\n"
    assert host.sh("getent passwd; getent group") == users
    assert [path for path in host.sh(LEFTOVERS).split() if not path.startswith("/var/log/")] == []
