"""Installing meshd opens nothing: two booted hosts differ only in the package, and must judge packets alike.

Each host has Docker, ufw and firewalld from Debian, and a second interface with a machine behind it."""

import contextlib
import json
import select
import socket
import time

import pytest

from meshctl.lab import wires
from meshctl.namespaces.netns import call_in_namespace
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, ask, install, released_deb, wait_in_sync, wait_ready
from tests.real.rigs.realdocker import image
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

PACKAGES = ("docker.io", "ufw", "firewalld")
VERSIONS = (4, 6)
LAN = {version: wires.address(wires.GATEWAY_NUMBER, version) for version in VERSIONS}
SILENCE_S = 2.5  # long enough for a second SYN; only kernels take part in a handshake
OPENS_NOTHING = "meshd opens nothing that is closed without it"
NETWORKS = {"far": 0, "db": 1, "private": 2, "app": 3, "web": 4}
CGROUPS = """[Service]
ExecStartPre=/bin/sh -c 'for tree in /sys/fs/cgroup/*; do mount -o remount,bind,rw $tree; done'
"""

START = {"no firewall": "true", "ufw": "ufw --force enable", "firewalld": "systemctl start firewalld"}
ALLOW_APP = {
    "ufw": "ufw allow 8081/tcp",
    "firewalld": "firewall-cmd --permanent --add-port=8081/tcp; firewall-cmd --add-port=8081/tcp",
}
FIREWALLD_POLICY = f"""
    policy="firewall-cmd --permanent --policy site"
    firewall-cmd --permanent --new-policy site; $policy --add-ingress-zone ANY; $policy --add-egress-zone ANY
    $policy --add-rich-rule "rule family=ipv4 destination address={LAN[4]} reject" \\
            --add-rich-rule "rule family=ipv6 destination address={LAN[6]} reject"
    firewall-cmd --reload"""
FORBID_LAN = {
    "no firewall": f"iptables -A FORWARD -d {LAN[4]} -p tcp --syn -j DROP; ip6tables -A FORWARD -d {LAN[6]} -p tcp --syn -j DROP",
    "ufw": f"ufw route deny to {LAN[4]}; ufw route deny to {LAN[6]}",
    "firewalld": FIREWALLD_POLICY,
}
"""How the operator of each firewall forbids connections to one machine."""


class Site:
    """One host, the machines around it, and its containers. Each of them listens on port 80."""

    def __init__(self, lan, number, stack):
        self.host, self.number, self._stack = lan.hosts[number - 1], number, stack
        self.places, far, outside = (
            {},
            wires.make_container(lan.id, f"far{number}"),
            wires.lan_namespace(lan.id),
        )
        wires.batch(
            self.host.ns,
            [f"link add eth1 up type veth peer name eth0 netns {far}", *self._addresses("eth1", 1)],
        )
        routes = [f"route add default via {self.address('far', version, 1)}" for version in VERSIONS]
        wires.batch(far, ["link set eth0 up", *self._addresses("eth0", 9), *routes])
        subnets = [(self.subnet(name, version), version) for name in NETWORKS for version in VERSIONS]
        wires.batch(
            outside,
            [f"route add {subnet} via {wires.address(number, version)}" for subnet, version in subnets],
        )
        self.add("far", f"/run/netns/{far}")
        self.add("host", f"/run/netns/{self.host.ns}")
        self.add("lan", f"/run/netns/{outside}")

    def address(self, network, version, last=9):
        index = NETWORKS[network]
        return f"10.{self.number}.{index}.{last}" if version == 4 else f"fd00:{self.number}:{index}::{last}"

    def subnet(self, network, version):
        return f"{self.address(network, version, 0)}/{24 if version == 4 else 64}"

    def _addresses(self, device, last):
        return [
            f"address add {self.address('far', 4, last)}/24 dev {device}",
            f"address add {self.address('far', 6, last)}/64 dev {device} nodad",
        ]

    def add(self, name, namespace):
        self.places[name] = self._stack.enter_context(open(namespace))  # noqa: SIM115
        listener = self._stack.enter_context(self._socket(name, 6))
        listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        listener.bind(("::", 80))
        listener.listen(4096)

    def _socket(self, place, version):
        family = socket.AF_INET if version == 4 else socket.AF_INET6
        return call_in_namespace(self.places[place].fileno(), place, lambda: socket.socket(family))

    def attach_app(self):
        """Start the container `app` on a network of meshd's."""
        subnets = " ".join(f"--subnet {self.subnet('app', version)}" for version in VERSIONS)
        self.host.sh(f"meshctl init; meshctl network create blue {subnets}; ip netns add app")
        self.host.sh("meshctl attach blue --netns /run/netns/app --publish 8081:80")
        self.add("app", self.host.path("/run/netns/app"))

    def start_docker(self, archive, **containers):
        """Start Docker, and each container on a network of its own. The values are flags for network and container."""
        self.host.put(archive, "/root/image.tar")
        self.host.sh(
            'systemctl start docker; docker import -c \'CMD ["sleep","100000"]\' /root/image.tar box'
        )
        for name, (network_flags, flags) in containers.items():
            pid = self.host.sh(f"""
                docker network create {network_flags} --ipv6 --subnet {self.subnet(name, 4)} --subnet {self.subnet(name, 6)} {name}
                docker run -d --name {name} --network {name} --ip {self.address(name, 4)} --ip6 {self.address(name, 6)} {flags} box
                docker inspect -f '{{{{.State.Pid}}}}' {name}""").split()[-1]  # fmt: skip
            self.add(name, self.host.path(f"/proc/{pid}/ns/net"))

    def _target(self, target, version):
        if target in NETWORKS:
            return self.address(target, version), 80
        own = wires.address(self.number, version)
        return {"lan": (LAN[version], 80), "host": (own, 80)}.get(target) or (own, int(target))

    def open(self, *paths):
        """Return the connections that succeed, of paths such as "lan>db" or "lan>8080", in both IP versions."""
        with contextlib.ExitStack() as stack:
            waiting, found = {}, set()
            for path in paths:
                source, target = path.split(">")
                for version in VERSIONS:
                    sock = stack.enter_context(self._socket(source, version))
                    sock.setblocking(False)
                    sock.connect_ex(self._target(target, version))
                    waiting[sock] = (path, version)
            until = time.monotonic() + SILENCE_S
            while waiting and (ready := select.select([], waiting, [], max(until - time.monotonic(), 0))[1]):
                for sock in ready:
                    connection = waiting.pop(sock)
                    with contextlib.suppress(OSError):
                        sock.getpeername()
                        found.add(connection)
        return found

    def becomes(self, paths, expected):
        wait_for(f"only {expected} of {paths} to be open", lambda: self.open(*paths) == expected, UNIT_S)


def both(*paths):
    return {(path, version) for path in paths for version in VERSIONS}


def prepare(host):
    """Let the test choose when Docker and the firewalls start. The rest only makes up for systemd-nspawn."""
    for unit in ("docker.service", "firewalld.service"):
        (host.root / "etc/systemd/system/multi-user.target.wants" / unit).unlink()
    host.write("/etc/docker/daemon.json", json.dumps({"storage-driver": "vfs"}))
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", CGROUPS)
    wires.set_sysctls(host.ns, {"ipv6/conf/default/accept_dad": "0"})


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    return image(tmp_path_factory.mktemp("image"))


@contextlib.contextmanager
def sites(count, docker):
    lan = BootedLan(count, PACKAGES, prepare, docker)
    try:
        with contextlib.ExitStack() as stack:
            yield [Site(lan, number + 1, stack) for number in range(count)]
    finally:
        lan.remove()


CASES = [(20, "ufw"), (26, "no firewall"), (26, "firewalld"), *((28, firewall) for firewall in START)]
"""Docker 28 changed its firewall rules, so each firewall meets it and one earlier version."""
OTHERS = ("lan>far", "far>lan", "lan>host", "far>host")
DOCKERS = (
    "lan>db",
    "lan>private",
    "lan>8080",
    "db>lan",
    "db>far",
    "db>private",
    "private>lan",
    "far>db",
    "db>host",
)
INTO_DOCKER = ("app>db", "app>private")
OWN = ("app>lan", "lan>8081")
CONTAINERS = {"db": ("", ""), "web": ("", "-p 8080:80"), "private": ("--internal", "")}


@pytest.mark.parametrize(("docker", "firewall"), CASES)
def test_a_host_with_meshd_opens_no_more_than_one_without(packages, archive, docker, firewall):
    with sites(2, docker) as (meshed, plain):
        install(meshed.host, packages[VERSION])
        for site in (meshed, plain):
            site.host.sh(f"systemctl restart systemd-sysctl; {START[firewall]}")  # as at boot
        meshed.attach_app()
        if firewall in ALLOW_APP:
            with promise(OPENS_NOTHING):
                assert not meshed.open("lan>8081")
            meshed.host.sh(ALLOW_APP[firewall])
        meshed.becomes(OWN, both(*OWN))
        found = meshed.open(*OTHERS)
        with promise(OPENS_NOTHING):
            assert found <= both("lan>host", "far>host")
        assert found == plain.open(*OTHERS) <= both("lan>host", "far>host")

        # meshd already forwards when Docker starts. On the plain host, `app` is one of Docker's own containers.
        meshed.start_docker(archive, **CONTAINERS)
        plain.start_docker(archive, **CONTAINERS, app=("", "-p 8081:80"))
        assert meshed.host.sh("docker version -f {{.Server.Version}}").startswith(f"{docker}.")
        meshed.becomes(OWN, both(*OWN))
        wait_in_sync(meshed.host)
        expected = plain.open(*OTHERS, *DOCKERS)
        assert {("lan>8080", 4), ("db>lan", 4)} <= expected
        assert not {("lan>db", 4), ("lan>private", 4), ("lan>far", 4)} & expected
        found = meshed.open(*OTHERS, *DOCKERS)
        with promise(OPENS_NOTHING):
            assert found <= expected
            assert meshed.open(*INTO_DOCKER, "lan>app") <= plain.open(*INTO_DOCKER)
        assert found == expected
        assert ("app>8080", 4) in meshed.open("app>8080")
        assert ask(meshed.host, "status")["health"] == []

        programs = ("iptables", "ip6tables") if docker >= 28 else ("iptables",)
        restrict = "".join(f"{program} -I DOCKER-USER -i eth0 -j DROP; " for program in programs)
        meshed.host.sh(restrict)
        found, unrestricted = meshed.open("lan>8081"), set() if docker >= 28 else {("lan>8081", 6)}
        with promise(OPENS_NOTHING):
            assert found <= unrestricted
        assert found == unrestricted
        meshed.host.sh(restrict.replace(" -I ", " -D "))

        # This comes last, because Docker takes a while to restore its chains after firewalld's reload.
        meshed.host.sh(FORBID_LAN[firewall])
        meshed.becomes(OWN, both("lan>8081"))


def test_an_upgrade_removes_the_rules_that_overrode_dockers_and_the_operators(packages, archive):
    old = released_deb("0.1.0 (third)")
    with sites(1, 26) as (site,):
        host = site.host
        install(host, old)
        site.attach_app()
        site.start_docker(archive, **CONTAINERS)
        assert ("lan>db", 4) in site.open("lan>db")
        host.sh(f"iptables -I DOCKER-USER -i eth0 -s {LAN[4]} -p tcp --dport 80 -o mo+ -j DROP")
        # The old version adds its rules only to a firewall that drops by default.
        host.sh("iptables -P FORWARD DROP; systemctl restart meshd")
        wait_in_sync(host)
        host.sh("iptables -P FORWARD ACCEPT")
        holes = {("lan>db", 4), ("app>db", 4), ("app>private", 4), ("lan>8081", 4)}
        assert holes <= site.open("lan>db", *INTO_DOCKER, *OWN)

        host.sh(
            install(host, packages[VERSION])
            .partition("unpublished ports; ")[2]
            .split("run: ")[1]
            .splitlines()[0]
        )
        wait_ready(host)
        wait_in_sync(host)
        found = site.open("lan>db", *INTO_DOCKER, *OWN)
        with promise(OPENS_NOTHING):
            assert not found & holes
        assert both("app>lan") <= found
        assert "meshd" not in host.sh("iptables -S DOCKER-USER")
