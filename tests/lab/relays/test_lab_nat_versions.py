"""Hosts behind NAT beside hosts that run the last version without relays."""

import subprocess

import pytest

from meshctl.lab import homes, wires
from meshctl.lab.cluster import HOST_VARIABLE
from meshctl.lab.homes import Home
from tests.lab.labtools import released_package
from tests.lab.sites import TWO_SERVERS, member, sites, talk
from tests.support.advice import ends, printed, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

BEFORE_RELAYS = "0.2.1559"


def join(host, through):
    """Run `meshctl join` as `meshctl lab exec` does, so that it starts the daemon and waits for the result."""
    argv = host.argv("meshctl", "join", through.json("token")["token"])
    environment = {**host.environment(), HOST_VARIABLE: str(host.dir)}
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False, timeout=120)


def knows_of(host, other):
    """Return whether a host has another as a member, or its address in the firewall."""
    names = [each["name"] for each in host.get("members")]
    return other.name in names or other.address in run(host, "nft list ruleset")


@pytest.mark.remedy("nat-refused")
def test_a_host_behind_nat_joins_only_once_the_released_host_is_upgraded(tmp_path):
    with sites(tmp_path, 4, TWO_SERVERS, bare=True) as site, released_package(site.lab, BEFORE_RELAYS) as old:
        server, released, one, other = site.hosts
        site.join(server)
        site.join(released, package=old)
        containers = site.containers("blue", server, released)
        talk(*containers)
        for host, through in ((one, server), (other, released)):
            done = join(host, through)
            assert done.returncode == 1
            seen = f"(192.168.1.2 is seen as {site.public(host)})"
            assert f"behind NAT {seen}, and meshd on host2 is too old" in done.stderr
        assert printed(one, r"meshd on (\w+) is too old to reach such a host; upgrade meshd there") == "host2"
        assert len(one.status()["health"]) == 1
        assert not any(knows_of(host, hidden) for host in (server, released) for hidden in (one, other))

        released.stop()
        released.start()
        site.all_alive()
        containers += [site.attach(host, "blue", f"c{host.number}") for host in (one, other)]
        talk(*containers)
        for host in site.hosts:
            ends(host)


@pytest.mark.remedy("nat-refused")
def test_a_host_with_forwarded_ports_joins_released_hosts_once_it_advertises_its_address(tmp_path):
    with (
        sites(tmp_path, 2, (Home(1, (2,)),), bare=True) as site,
        released_package(site.lab, BEFORE_RELAYS) as old,
    ):
        released, home = site.hosts
        wires.nft(
            site.switch(home),
            "flush chain ip home forward; table ip home { chain forwarded { "
            f'type nat hook prerouting priority dstnat; iifname "{homes.WAN}" dnat to {home.address}; }}; }}',
        )
        site.join(released, package=old)
        site.join(home)
        address, command = printed(home, r'too old.* set \[gossip\] advertise = "(.*)", then: (.*)')
        home.configure(gossip={"advertise": address})
        run(home, command)
        site.all_alive()
        assert member(released, home)["address"] == site.public(home)
        released.json("network", "create", "plain")
        talk(*(site.attach(host, "plain", f"p{host.number}") for host in site.hosts))
        released.stop()
        released.start()
        talk(*site.containers("blue"))
        for host in site.hosts:
            ends(host)
