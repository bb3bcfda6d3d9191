"""Labs with several sites: hosts on the internet, and hosts in homes behind real NAT.

with sites(tmp_path) as site:  # host1 is a server, host2 and host3 share a home, host4 has its own
    web, db = site.containers("blue", site.hosts[1], site.hosts[3])
    site.redial(site.hosts[1])
    talk(web, db)
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab import homes, wireguard, wires
from meshctl.lab.cluster import Lab
from meshctl.lab.daemon import tail
from meshctl.lab.homes import SITES, Home
from meshctl.lab.host import OPERATOR_CODE, Host, wait_for
from meshctl.lab.ping import Ping
from tests.lab.labtools import Attached
from tests.support.sockets import Server, ask

RESUMES_S = 90  # three times the target, for a busy machine

TWO_SERVERS = (Home(1, (3,)), Home(2, (4,), random_ports=True))
"""host1 and host2 are servers. host3 and host4 are in different homes, and have the same private address."""

ORDINARY_HOMES = (Home(1, (2, 3)), Home(2, (4,)))
"""host1 is a server. The routers of both homes allow direct paths."""


class Sites:
    """A lab, and the things that happen to its sites."""

    def __init__(self, lab: Lab, stack: ExitStack) -> None:
        self.lab, self.hosts, self.stack = lab, lab.hosts, stack
        self._public = {home: home.public for home in lab.homes}
        self._spare = (wires.address(number) for number in range(220, 254))
        self._numbers = itertools.count(1)

    def join(
        self,
        host: Host,
        *flags: str,
        package: Path | None = None,
        token: str = "",
        **settings: Any,
    ) -> None:
        """Run `meshctl init` on the first host or `join` on another, and start it with WireGuard."""
        first = self.hosts[0]
        command = ("init",) if host is first else ("join", token or first.json("token")["token"])
        written = host.json(*command, "--name", host.name, "--config-dir", str(host.dir / "etc"), *flags)
        if host is first:
            (self.lab.dir / OPERATOR_CODE).write_text(written["operator_code"])
        host.configure(gossip={"keyring": "/etc/meshd/keyring"}, log={"format": "console"})
        host.configure(**settings)
        host.start(package)
        self.lab.provide_wireguard(host)

    def only(self, host: Host, family: int) -> None:
        """Leave a host on the internet, which has not joined yet, only its address of this family."""
        other = {4: 6, 6: 4}[family]
        wires.ip("-n", host.ns, f"-{other}", "addr", "flush", "dev", "eth0", "scope", "global")
        wires.ip("-n", host.ns, f"-{other}", "route", "flush", "default")
        host.address = wires.address(host.number, family)

    def public(self, host: Host) -> str:
        """Return the address from which the internet sees a host."""
        return self._public[host.home] if host.home else host.address

    def switch(self, host: Host) -> str:
        """Return the namespace with the bridge that a host is plugged into: its router's, or the internet's."""
        return host.home.namespace(self.lab.id) if host.home else self.lab.lan

    def redial(self, host: Host) -> None:
        """Give a host's home a new public address. Its router forgets the flows that it has masqueraded."""
        assert host.home
        old, new = self.public(host), next(self._spare)
        wires.batch(self.switch(host), [
            f"addr del {old}/24 dev {homes.WAN}",
            f"addr add {new}/24 dev {homes.WAN}",
            f"route replace default via {wires.address(wires.GATEWAY_NUMBER)}",
        ])  # fmt: skip
        drops = f"ip saddr {old} drop; ip daddr {old} drop;"  # forwarded flows would keep working otherwise
        chain = f"chain gone {{ type filter hook forward priority 0; {drops} }};"
        wires.nft(self.lab.lan, f"table bridge former {{ {chain} }}")
        self._public[host.home] = new

    @contextmanager
    def cut(self, one: Host, other: Host) -> Iterator[None]:
        """Drop all packets between two hosts of one LAN, or else between their sites."""
        if one.home == other.home:
            switch, ports = self.switch(one), [f"p{host.number}" for host in (one, other)]
        else:
            switch = self.lab.lan
            ports = [f"r{host.home.number}" if host.home else f"p{host.number}" for host in (one, other)]
        # ARP still passes, so the senders get no error, as with a fault somewhere on the way.
        drops = "".join(
            f'iifname "{a}" oifname "{b}" ether type != arp meta l4proto != ipv6-icmp drop; '
            for a, b in itertools.permutations(ports)
        )
        with self._filtered(switch, f"chain cut {{ type filter hook forward priority 0; {drops} }};"):
            yield

    @contextmanager
    def unplugged(self, host: Host) -> Iterator[None]:
        """Drop all of a host's frames at its switch. To the other hosts, this looks like a power failure."""
        chains = (
            f'chain {hook} {{ type filter hook {hook} priority 0; {way} "p{host.number}" drop; }};'
            for hook, way in (("prerouting", "iifname"), ("postrouting", "oifname"))
        )
        with self._filtered(self.switch(host), " ".join(chains)):
            yield

    @contextmanager
    def _filtered(self, switch: str, chains: str) -> Iterator[None]:
        table = f"bridge fault{next(self._numbers)}"
        wires.nft(switch, f"table {table} {{ {chains} }}")
        try:
            yield
        finally:
            wires.nft(switch, f"delete table {table}")

    def set_hops(self, count: int = 5) -> None:
        """Make packets between the sites expire as if they crossed ``count`` routers."""
        chain = f"chain hops {{ type filter hook forward priority 0; ip ttl <= {count} drop; }};"
        wires.nft(self.lab.lan, f"table bridge far {{ {chain} }}")

    def dropping(self, match: str) -> AbstractContextManager[None]:
        """Drop the packets between two homes that an nft expression matches."""
        rule = f'iifname "r*" oifname "r*" {match} drop'
        return self._filtered(
            self.lab.lan, f"chain lossy {{ type filter hook forward priority 0; {rule}; }};"
        )

    def all_alive(self) -> None:
        """Wait until every running host sees every other one alive."""
        running = [host for host in self.hosts if host.alive]
        for host in running:
            host.wait_alive(len(running))

    def attach(self, host: Host, network: str, name: str, *flags: str) -> Attached:
        """Start a container that answers on port 8000 (tests/support/sockets.py)."""
        host.wait_network(network)
        ns = self.lab.container(f"{name}-{next(self._numbers)}")
        self.stack.enter_context(closing(Server(ns, name)))
        return Attached(host, ns, host.json("attach", network, "--netns", ns, "--name", name, *flags))

    def containers(self, network: str, *hosts: Host) -> list[Attached]:
        """Create an encrypted network, with a container named after each host's number: c1, c2 and so on."""
        self.hosts[0].json("network", "create", network, "--encrypted")
        return [self.attach(host, network, f"c{host.number}") for host in hosts or self.hosts]


def answers(source: Attached, target: Attached) -> bool:
    """Return whether one ping is answered."""
    return Ping(source.ns, target.v4, count=1, every_ms=200).result().received > 0


def talk(*containers: Attached, seconds: float = RESUMES_S) -> None:
    """Wait until each of these containers reaches every other one."""
    for one, other in itertools.permutations(containers, 2):
        what = f"{one.name} on {one.host.name} reaches {other.name} on {other.host.name}"
        wait_for(what, seconds, lambda one=one, other=other: answers(one, other))


@contextmanager
def sites(
    folder: Path,
    hosts: int = 4,
    layout: Sequence[Home] = SITES,
    *,
    families: Mapping[int, int] | None = None,
    bare: bool = False,
) -> Iterator[Sites]:
    """Bring up a lab whose hosts have joined with nothing but a token, or with ``bare`` have not joined yet.

    ``families`` maps the number of a host on the internet to its only IP version. A failure in the body gets
    the daemons' logs as notes.
    """
    if not wireguard.in_kernel() and not wireguard.in_userspace():
        pytest.skip("WireGuard: neither the kernel's nor wireguard-go with /dev/net/tun")
    with ExitStack() as stack:
        lab = Lab.up(hosts, folder / "lab", bare=True, homes=layout)
        stack.callback(lab.down)
        site = Sites(lab, stack)
        try:
            for number, family in (families or {}).items():
                site.only(lab.hosts[number - 1], family)
            for host in () if bare else lab.hosts:
                site.join(host)
            yield site
        except Exception as error:
            for host in lab.hosts:
                error.add_note(f"log of {host.name}:\n{tail(host.log, 25)}")
            raise


def member(host: Host, other: Host) -> dict[str, Any]:
    """Return what `meshctl members` on ``host`` says about ``other``."""
    return next(each for each in host.get("members") if each["name"] == other.name)


def reaches(host: Host, other: Host, path: str, via: Host | None = None) -> None:
    """Wait until two hosts report this path to each other."""
    wanted = path, via and via.name

    def agree() -> bool:
        seen = member(host, other), member(other, host)
        return all((each["path"], each["via"]) == wanted for each in seen)

    wait_for(f"the path between {host.name} and {other.name} is {wanted}", RESUMES_S, agree)


def relay_of(host: Host, other: Host) -> str:
    """Wait until a host reaches another through a relay, and return the relay's name."""
    wait_for(f"a relay from {host.name} to {other.name}", RESUMES_S, lambda: member(host, other)["via"])
    return member(host, other)["via"]


def complaints(*hosts: Host, since: float = 0.0) -> list[tuple[str, Any]]:
    """Return the hosts' current warnings, and their suspicions and alarms after the Unix time ``since``."""
    kinds = ("member-suspect", "member-failed", "member-degraded", "alarm", "conflict")
    found: list[tuple[str, Any]] = []
    for host in hosts:
        found += [(host.name, line) for line in host.status()["health"]]
        found += [(host.name, e) for e in host.events() if e["kind"] in kinds and e["time"] >= since]
    return found


def carries(source: Attached, target: Attached, size: int = 200_000) -> bool:
    """Return whether a TCP connection carries many full-size packets in both directions."""
    return ask(source.ns, target.v4, 8000, size=size, seconds=30) == (target.name, source.v4)
