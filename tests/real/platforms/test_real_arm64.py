"""The arm64 package on an emulated Debian 12 arm64 machine, beside lab hosts that run on this machine."""

import json
import shutil
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.files import ROOT
from meshctl.lab.host import wait_for
from tests.platforms import arm64
from tests.platforms.common import CHECKOUT
from tests.real.rigs.bootedmesh import VERSION, build

pytestmark = [pytest.mark.emulated, pytest.mark.timeout(4 * 3600)]

PATIENCE_S = 1200.0
PAGE_BYTES = {"6.1": 4096, "6.12-16k": 16384}
RESET = """
systemctl stop 'meshd*'
ip -all netns delete
sh /job/forget
rm -rf /etc/meshd/* /var/lib/meshd/* /run/meshd/state
ip address flush dev eth0
"""


@pytest.fixture(scope="module")
def package(tmp_path_factory):
    return build(VERSION, tmp_path_factory.mktemp("arm64"), architecture="arm64")


def install(guest, package, kernel):
    assert guest.sh("uname -m; getconf PAGESIZE").split() == ["aarch64", str(PAGE_BYTES[kernel])]
    shutil.copy(package, guest.job / "meshd.deb")
    guest.sh("DEBIAN_FRONTEND=noninteractive apt-get install --yes /job/meshd.deb")


def ask(guest, *words):
    return json.loads(guest.sh(f"meshctl -o json {' '.join(words)}"))


def test_the_demo_passes(package, record_property):
    with arm64.booted("6.1") as guest:
        install(guest, package, "6.1")
        output = guest.sh("PYTHONPATH=/usr/lib/meshd python3 -m meshctl.lab.demo")
        print(output)
        record_property("figure", f"{guest.sh('uname -rm').strip()}: {output.splitlines()[-1]}")


@pytest.fixture(scope="module")
def machine(package):
    """A guest with 16 KiB pages and the package, and the namespace that holds its tap device between tests."""
    owner = wires.new_id()
    with ExitStack() as stack:
        stack.callback(wires.remove, owner)
        namespace = wires.make_container(owner, "qemu")
        guest = stack.enter_context(arm64.booted("6.12-16k", namespace, "arm"))
        install(guest, package, "6.12-16k")
        shutil.copy(CHECKOUT / "systemd/install-scripts/forget", guest.job)
        yield guest, namespace


@pytest.fixture
def mixed(machine):
    """Two lab hosts, the addresses of a container on the first, and the guest, plugged into their LAN."""
    guest, namespace = machine
    with ExitStack() as stack:
        lab = Lab.up(2, ROOT / wires.new_id())
        stack.callback(lab.down)
        wires.ip("-n", namespace, "link", "set", "arm", "netns", lab.lan)
        stack.callback(wires.ip, "-n", lab.lan, "link", "set", "arm", "netns", namespace)
        wires.ip("-n", lab.lan, "link", "set", "arm", "master", wires.LAN_BRIDGE, "up")
        first = lab.hosts[0]
        first.json("network", "create", "blue", "--ipv6")
        web = first.json("attach", "blue", "--netns", f"/run/netns/{lab.container('web')}", "--name", "web")
        stack.callback(guest.sh, RESET)
        yield lab, [ip.partition("/")[0] for ip in web["ips"]], guest
        journal = guest.sh("journalctl --merge --unit='meshd*'")
        print(journal)
        assert "Traceback" not in journal


def connect(guest, address):
    gateway = wires.address(wires.GATEWAY_NUMBER)
    guest.sh(f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}")


def a_new_container_reaches(lab, guest, ips):
    def agree():
        return ask(guest, "status")["digest"] == lab.hosts[0].status()["digest"]

    wait_for("both architectures have the same digest", PATIENCE_S, agree)
    guest.sh("ip netns add client; meshctl attach blue --netns /run/netns/client --name client")
    for ip in ips:
        guest.sh(f"ip netns exec client ping -c 3 -w 60 {ip}")
    guest.sh("meshctl diff")


def test_a_token_from_this_machine_admits_the_guest(mixed):
    lab, ips, guest = mixed
    connect(guest, wires.address(3))
    guest.sh(f"meshctl join {lab.hosts[0].json('token')['token']}")
    a_new_container_reaches(lab, guest, ips)

    # These use ctypes and bpf(2), under the system call filters of two units.
    wait_for("acceleration is active", PATIENCE_S, lambda: ask(guest, "status")["acceleration"]["active"])
    guest.sh(f"ip netns exec client bash -c '! : </dev/tcp/{ips[0]}/9' 2>&1 | grep refused")
    assert [each for each in ask(guest, "doctor") if each["state"] == "absent"] == []


def test_the_guest_continues_with_a_state_directory_from_this_machine(mixed):
    lab, ips, guest = mixed
    old = lab.hosts[1]
    old.json("service", "create", "blue", "web", "--port", "80:8000")
    old.json("policy", "isolate", "blue", "--select", "app=db")
    identity, exported = old.status()["host"]["id"], old.meshctl("export").stdout
    assert "app=db" in exported
    old.stop()
    wires.ip("-n", old.ns, "link", "delete", "eth0")
    for tree in ("etc", "state"):
        shutil.copytree(old.dir / tree, guest.job / tree)
    (guest.job / "machine-id").write_text(old.run("cat", "/etc/machine-id").stdout)

    wires.ip("-n", lab.lan, "link", "set", "arm", "nomaster")  # so the records can only come from the disk
    connect(guest, old.address)
    guest.sh(
        "cp -rT /job/etc /etc/meshd; cp -rT /job/state /var/lib/meshd; chown -R meshd: /var/lib/meshd\n"
        "mount --bind /job/machine-id /etc/machine-id\n"  # or meshd would take the state for a clone's
        "systemctl start meshd || { journalctl --merge --unit=meshd; false; }"
    )
    assert ask(guest, "status")["host"]["id"] == identity
    assert guest.sh("meshctl export") == exported

    wires.ip("-n", lab.lan, "link", "set", "arm", "master", wires.LAN_BRIDGE)
    a_new_container_reaches(lab, guest, ips)
