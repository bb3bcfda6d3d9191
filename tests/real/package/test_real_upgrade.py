"""A running cluster of the released version goes to this one, host by host, and back if it can. Programs that were written for
the released version go on: every command here is that version's own, whichever daemon answers.

From one package of this version to another: test_real_systemd.py. What the next version may add:
tests/lab/cluster/test_lab_versions.py.
"""

import itertools
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from tests.lab.cnitools import Runtime
from tests.lab.labtools import Attached, no_ping_is_lost, pings_between, released_json, released_package
from tests.real.rigs.booted import BootedLan
from tests.real.rigs.bootedmesh import (
    VERSION,
    ask,
    form,
    install,
    pinged,
    released_deb,
    wait_alive,
    wait_in_sync,
    wait_ready,
)
from tests.support import releases
from tests.support.advice import NOTICED_S

pytestmark = [pytest.mark.long, pytest.mark.first, pytest.mark.timeout(600)]

BLUE = "blue"
LAN_SUBNET = "10.82.0.0/24"
NETWORKS = {
    BLUE: ("--ipv6",),
    "open": ("--subnet", "10.81.0.0/24", "--opt", "vip=10.81.0.240", "--host-access", "--broadcast"),
    "closed": ("--internal", "--ipv6"),
    "lan": ("-d", "macvlan", "--parent", "eth0", "--subnet", LAN_SUBNET, "--opt", "check-subnet=no"),
}
"""What the released version makes over all hosts, with a container on each host."""


class Released:
    """The released version: ``package`` runs as a daemon, ``ask`` runs its commands."""

    def __init__(self, lab: Lab, release: str, package: Path) -> None:
        self.lab = lab
        self.is_previous = release == releases.PREVIOUS
        self.is_safe = release in releases.SAFE
        self.needs_lan_range = not releases.is_before(release, "0.2.2587")
        self.package = package

    def ask(self, host: Host, *words: str) -> Any:
        """Run its ``meshctl -o json WORDS`` on a host and return the document."""
        return released_json(self.package, host, *words)

    def begin(self, host: Host, *words: str) -> None:
        """Run its ``meshctl init`` or ``join`` on a host and start it there."""
        self.ask(host, *words, *own(host))
        start(host, self.package)

    def token(self, host: Host) -> str:
        """Return a token with which one host can join."""
        return self.ask(host, "token")["token"]

    def attach(self, host: Host, network: str, name: str, *flags: str) -> Attached:
        """Attach a new container."""
        ns = self.lab.container(name)
        words = ("attach", network, "--netns", f"/run/netns/{ns}", "--name", name, *flags)
        return Attached(host, ns, self.ask(host, *words))


def own(host: Host) -> tuple[str, ...]:
    """Return what `meshctl init` and `join` are told on a host of a lab."""
    return ("--name", host.name, "--bind", host.address, "--config-dir", str(host.dir / "etc"))


def start(host: Host, package: Path | None = None) -> None:
    """Start a host with the files that `init` or `join` wrote."""
    host.configure(gossip={"keyring": "/etc/meshd/keyring"}, log={"format": "console"})
    host.start(package)


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """Three hosts that are in no cluster."""
    made = Lab.up(3, tmp_path / "lab", bare=True)
    yield made
    made.down()


@pytest.fixture(
    params=[
        pytest.param(each, marks=pytest.mark.ci) if each in (releases.FIRST, releases.PREVIOUS) else each
        for each in releases.ALL
    ]
)
def released(lab: Lab, request: pytest.FixtureRequest) -> Iterator[Released]:
    with released_package(lab, request.param) as package:
        yield Released(lab, request.param, package)


def make_cluster(lab: Lab, released: Released) -> None:
    """Have the released version make a cluster of all hosts, with its networks."""
    first, *others = lab.hosts
    released.begin(first, "init")
    for host in others:
        released.begin(host, "join", released.token(first))
    for host in lab.hosts:
        host.wait_alive(len(lab.hosts))
    for name, flags in NETWORKS.items():
        ip_range = ("--ip-range", LAN_SUBNET) if name == "lan" and released.needs_lan_range else ()
        released.ask(first, "network", "create", name, *flags, *ip_range)
        for host in lab.hosts:
            host.wait_network(name)
    for host in lab.hosts:
        released.ask(host, "network", "create", "nat", "-d", "bridge", "--opt", "isolate-ports=yes")
    released.ask(first, "cni", "install", "--dir", str(lab.dir / "cni-bin"))


def agree(hosts: Sequence[Host]) -> None:
    """Wait until all hosts see each other, hold the same state and have it in their kernels."""
    for host in hosts:
        host.wait_alive(len(hosts))
    wait_for("one digest", SETTLE_S, lambda: len({host.status()["digest"] for host in hosts}) == 1)
    for host in hosts:
        host.wait_in_sync()


def kept(hosts: Sequence[Host]) -> dict[str, list[list[Any]]]:
    """Return what each host says of all endpoints; a later version may say more."""
    keys = ("id", "network", "host", "name", "ips", "mac", "ifname", "state")
    return {host.name: [[said[key] for key in keys] for said in host.get("endpoints")] for host in hosts}


def wait_for_version_alarm(host: Host, old: Sequence[Host]) -> None:
    """Wait until ``host`` names exactly the hosts ``old`` as too old."""

    def named() -> list[str]:
        alarms = [line for line in host.status()["health"] if "a version of meshd before" in line]
        return re.findall(r"host\d+", "".join(alarms))

    wait_for("the alarm about old versions", NOTICED_S, lambda: named() == [each.name for each in old])


def test_a_cluster_goes_to_this_version_and_back_host_by_host_and_loses_no_packet(
    lab: Lab, released: Released
) -> None:
    make_cluster(lab, released)
    hosts = lab.hosts
    containers = {
        network: [released.attach(host, network, f"{network}-{host.number}") for host in hosts]
        for network in NETWORKS
    }
    runtimes = {host.name: Runtime(host, BLUE) for host in hosts}
    for host in hosts:
        released.attach(host, "nat", f"nat-{host.number}", "--publish", "8080:80")
        runtimes[host.name].add("pod", f"/run/netns/{lab.container(f'pod-{host.number}')}")
    agree(hosts)
    networks = {*NETWORKS}
    back = [("back", released.package)] if released.is_previous else []
    for step, package in (("up", None), *back):
        for number, host in enumerate(hosts):
            before = kept(hosts)
            with pings_between(*containers[BLUE]):  # though each version writes the rows anew
                host.stop()
                host.start(package)
                agree(hosts)
            assert kept(hosts) == before
            wait_for_version_alarm(hosts[0], [] if released.is_safe else hosts[number + 1 :])
            for each in containers.values():
                no_ping_is_lost([*itertools.permutations(each, 2)])
            runtimes[host.name].check("pod")
            runtimes[host.name].add("short", f"/run/netns/{lab.container(f'{step}-{host.number}')}")
            runtimes[host.name].delete("short")

            # one of each on the host that was swapped, and on one that may still have the other version
            made = []
            for one in (host, hosts[number - 1]):
                network = f"{step}-{host.name}-by-{one.name}"
                released.ask(one, "network", "create", network)
                networks.add(network)
                for other in hosts:
                    other.wait_network(network)
                made.append(released.attach(one, BLUE, f"{step}-{one.name}-{number}"))
            agree(hosts)
            every = [*containers[BLUE], *made]
            no_ping_is_lost([(one, other) for one in made for other in every if one is not other])
            for one in hosts:
                found = {endpoint["name"] for endpoint in released.ask(one, "endpoint", "ls")}
                assert {each.name for each in every} <= found
                assert networks <= {network["name"] for network in released.ask(one, "network", "ls")}


def test_hosts_of_both_versions_join_by_each_others_tokens(lab: Lab, released: Released) -> None:
    first, second, third = lab.hosts
    released.begin(first, "init")
    second.json("join", released.token(first), *own(second))
    start(second)
    agree([first, second])
    flags = [] if released.is_safe else ["--shared"]  # the first release knows no other kind
    released.begin(third, "join", second.json("token", *flags)["token"])
    agree(lab.hosts)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("release", releases.ALL)
def test_the_released_debian_package_is_upgraded_and_put_back_without_a_lost_packet(
    release: str, packages: dict[str, Path]
) -> None:
    old = released_deb(release)
    new = packages[VERSION]
    lan = BootedLan(2)
    try:
        form(lan, old)
        first, second = lan.hosts
        for package in (new, old) if release == releases.PREVIOUS else (new,):
            # a `meshctl run` of the version before ends its endpoint though its files were replaced
            with pinged(second, first):
                for host in lan.hosts:
                    install(host, package)
                    wait_ready(host)
                    for one in lan.hosts:
                        wait_alive(one, 2)
            for host in lan.hosts:
                wait_in_sync(host)
                assert ask(host, "endpoint", "ls") == []
    finally:
        lan.remove()
