"""The advice that `status`, `ping` and `trace` print about NAT and relays is followed, and traffic flows."""

import itertools
import json
import re
import shutil

import pytest

from meshctl.lab import wires
from meshctl.lab.homes import Home
from meshctl.lab.host import wait_for
from tests.lab.sites import RESUMES_S, answers, carries, complaints, member, reaches, sites, talk
from tests.support.advice import ends, printed, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

TWO_HOMES = (Home(1, (2,)), Home(2, (3,), random_ports=True))
FIREWALLS = {
    "the nftables chain inet mine forward": (
        "nft 'add table inet mine; add chain inet mine forward { type filter hook forward priority 0; }; "
        "add rule inet mine forward meta l4proto udp drop'"
    ),
    "ip6tables": "ip6tables-nft -A FORWARD -i mw+ -j DROP",
    "ip6tables-legacy": "ip6tables-legacy -A FORWARD -i mw+ -j REJECT",
}


@pytest.fixture
def site(tmp_path):
    with sites(tmp_path, 3, TWO_HOMES) as made:
        yield made


@pytest.fixture
def pair(site):
    """A container in each home. They have reached each other through the server."""
    site.all_alive()
    found = site.containers("blue", *site.hosts[1:])
    talk(*found)
    return found


def diagnosis(host, *command):
    found = json.loads(host.meshctl("-o", "json", *command).stdout)
    assert not found["ok"], found
    return found


def recovers(site, *containers):
    talk(*containers)
    for host in site.hosts:
        ends(host)


@pytest.mark.remedy("plain-overlay")
def test_a_plain_overlay_says_why_it_cannot_cross_nat(site):
    server, one, _ = site.hosts
    server.json("network", "create", "plain", "--no-encrypted")
    web, db = site.attach(server, "plain", "web"), site.attach(one, "plain", "db")
    warned = one.meshctl("run", "plain", "--", "true").stderr
    assert re.search("network plain does not reach host1.*: this host is behind NAT", warned)
    why = "host2 is behind NAT, and only encrypted networks cross NAT and relays"
    command = printed(one, f"network plain does not reach host1 from host2: {why}; encrypt the network: (.*)")
    printed(server, f"network plain does not reach host2 from host1: {why}")
    assert not answers(web, db)
    for host, ends_ in ((server, ("web", "db")), (one, ("db", "web"))):
        found = diagnosis(host, "trace", *ends_)
        assert why in found["verdict"]
        assert command in found["remedy"]
    # The router forwards no port, so advertising its address would cut host2 off.
    assert not any("advertise" in str(complaint) for complaint in complaints(*site.hosts))
    run(one, command)
    assert not any("plain" in line for host in site.hosts for line in host.status()["health"])
    recovers(site, web, db)


def test_a_host_that_is_off_is_named_from_the_server_and_from_another_home(site, pair):
    server, one, other = site.hosts
    site.attach(server, "blue", "c1")
    with site.unplugged(other):
        for host in (server, one):
            ping = printed(host, "failed: host3: to find the cause, run: meshctl (ping host3)")
            found = diagnosis(host, *ping.split())
            assert found["verdict"].startswith("host3 is off or cut off")
            assert found["remedy"].startswith("see that host3 runs and is online")
            assert not any("passes" in step["detail"] for step in found["steps"])
    recovers(site, *pair)


def test_a_host_that_seems_to_fail_with_its_relay_is_not_called_off(site, pair):
    server, one, _ = site.hosts
    with site.unplugged(server):
        printed(one, "failed: host1, host3: to find the cause, run: meshctl ping host1")
        for asked in (("ping", "host3"), ("trace", "c2", "c3")):
            found = diagnosis(one, *asked)
            assert "host3 was reached through the relay host1, which is down" in found["verdict"]
            assert found["remedy"].startswith("start host1")
    recovers(site, *pair)


def test_a_dsl_line_is_no_problem(site, pair):
    server, one, _ = site.hosts
    wires.ip("-n", site.switch(one), "link", "set", "wan", "mtu", "1492")
    wires.ip("-n", site.lab.lan, "link", "set", "r1", "mtu", "1492")
    on_server = site.attach(server, "blue", "c1")
    for host in (server, one):
        host.json("reload")  # measures the paths
    wait_for("the measurement", RESUMES_S, lambda: (member(server, one)["path_mtu"] or 1500) < 1500)
    for other in (on_server, pair[1]):
        wait_for("large packets", RESUMES_S, lambda other=other: carries(pair[0], other))
    for host, other in itertools.permutations(site.hosts, 2):
        assert host.json("ping", other.name)["ok"]
    recovers(site, on_server, *pair)


def test_a_default_drop_on_the_server_and_at_home_needs_only_the_manuals_ports(site, pair):
    server, one, other = site.hosts
    on_server = site.attach(server, "blue", "c1")
    chain = (
        "type filter hook input priority 0; policy drop; ct state established,related accept; iif lo accept"
    )
    for host in (server, other):
        wires.nft(
            host.ns, f"table inet mine {{ chain input {{ {chain}; udp dport {{ 7947, 17947 }} accept; }}; }}"
        )
    wires.nft(server.ns, "add rule inet mine input tcp dport 7947 accept")
    assert "accept UDP 4789" in diagnosis(one, "ping", "host1")["remedy"]
    for host in (server, other):
        wires.nft(host.ns, "add rule inet mine input udp dport 4789 accept")
    wires.nft(other.ns, "add rule inet mine input tcp dport 7947 accept")
    recovers(site, on_server, *pair)


@pytest.mark.remedy("no-path")
def test_hosts_without_a_relay_name_the_host_that_refuses(site, pair):
    server, one, other = site.hosts
    server.configure(wireguard={"relay": False})
    server.json("reload")
    advice = r"relaying is turned off on host1; on host1, set \[wireguard\] relay = true, then: (.*)"
    command = printed(one, f"host2 has no path to host3: no direct one works, and {advice}")
    assert not answers(*pair)
    assert "relaying is turned off on host1" in diagnosis(one, "trace", "c2", "c3")["verdict"]
    assert "relaying is turned off on host1" in diagnosis(other, "ping", "host2")["verdict"]
    server.configure(wireguard={"relay": True})
    run(server, command)
    recovers(site, *pair)


@pytest.mark.remedy("relay-blocked", "no-path")
@pytest.mark.parametrize("firewall", FIREWALLS)
def test_a_firewall_that_drops_relayed_packets_is_named(site, pair, firewall):
    server, one, _ = site.hosts
    program = FIREWALLS[firewall].split()[0]
    if shutil.which(program, path="/usr/sbin") is None or server.run(program, "-V").returncode:
        pytest.skip(f"needs {program}")
    if firewall == "ip6tables":
        run(server, "ln -sf ip6tables-nft /usr/sbin/ip6tables")
    run(server, FIREWALLS[firewall])
    named = f"{firewall} drops the packets that host1 relays"
    command = printed(server, f"health: {named}; to allow them, run: (.*)")
    ping = printed(one, "neither does relaying through host1; to find the cause, run: meshctl (.*)")
    assert not answers(*pair)
    for asked in (ping.split(), ("trace", "c2", "c3")):
        found = diagnosis(one, *asked)
        assert (found["verdict"], found["remedy"]) == (named, f"on host1, to allow them, run: {command}")
    run(server, command)
    recovers(site, *pair)


def test_a_default_drop_on_the_relay_needs_no_command(site, pair):
    server, one, other = site.hosts
    wires.nft(
        server.ns, "table inet mine { chain forward { type filter hook forward priority 0; policy drop; }; }"
    )
    wait_for("meshd's rule", RESUMES_S, lambda: "accept" in run(server, "nft list table inet mine"))
    recovers(site, *pair)
    reaches(one, other, "relay", server)


@pytest.mark.remedy("tunnel-blocked")
def test_a_blocked_wireguard_port_is_named_although_gossip_passes(site, pair):
    server, one, other = site.hosts
    chain = (
        "chain forward { type filter hook forward priority 0; udp dport 17947 drop; udp sport 17947 drop; }"
    )
    wires.nft(site.switch(one), f"table ip blocked {{ {chain}; }}")
    advice = "open UDP port 17947 from this host to host1"
    printed(one, f"gossip reaches host1, but nothing answers there through WireGuard; {advice}")
    printed(other, "host3 has no path to host2")
    assert "open UDP port 17947" in diagnosis(server, "ping", "host2")["remedy"]
    for host, alarms in ((one, ["no-path", "tunnel-blocked"]), (other, ["no-path"])):
        assert [event["alarm"] for event in host.events() if event["kind"] == "alarm"] == alarms
    wires.nft(site.switch(one), "delete table ip blocked")
    recovers(site, *pair)
