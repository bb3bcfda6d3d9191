"""Where containers' DNS queries go: to the daemon's server while somebody answers there, else where they always went."""

import socket
from contextlib import closing, nullcontext

import pytest

from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from meshd.errors import KernelError
from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.system.kernel.firewall.redirected import Flows, RedirectedDnsFlow, send_unreachable
from meshd.system.kernel.namespace import Namespace

SITE = "192.0.2.53"


@pytest.fixture
def host(netns):
    netns.run("ip", "link", "set", "lo", "up")
    with netns.call(Namespace) as kernel:
        yield netns, kernel


def udp(netns, address, port=0):
    sock = netns.call(socket.socket, socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
    sock.bind((address, port))
    sock.settimeout(10)
    return sock


@pytest.mark.parametrize(
    ("server", "site", "gateway", "source", "bits"),
    [
        (NAME_SERVERS[0], SITE, "10.1.0.1", "10.1.0.2", 24),
        (NAME_SERVERS[1], "2001:db8::53", "fd01::1", "fd01::2", 64),
    ],
)
def test_a_kept_socket_is_redirected_only_while_heartbeats_come_also_in_a_restored_ruleset(
    host, make_netns, server, site, gateway, source, bits
):
    (netns, kernel), container = host, make_netns()
    netns.run(
        "ip", "link", "add", "mo1", "up", "type", "veth", "peer", "name", "eth0", "netns", container.name
    )
    container.run("ip", "link", "set", "eth0", "up")
    nodad = ["nodad"] * (":" in site)
    netns.run("ip", "address", "add", site, "dev", "lo", *nodad)
    netns.run("ip", "address", "add", f"{gateway}/{bits}", "dev", "mo1", *nodad)
    container.run("ip", "address", "add", f"{source}/{bits}", "dev", "eth0", *nodad)
    container.run("ip", "route", "add", "default", "via", gateway)
    redirect = DnsRedirectRuleset()
    redirect.start([site])
    netns.call(kernel.names.open)
    netns.call(kernel.tables_of(redirect).change, redirect.take_changes())
    netns.run("sh", "-ec", 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -')
    with (
        udp(netns, server, NAME_PORT) as meshd,
        udp(netns, site, 53) as resolver,
        udp(container, source) as client,
        closing(netns.call(Flows)) as flows,
    ):
        client.connect((site, 53))
        for beat, receiver in ((b"", meshd), (b"a query of the host", resolver), (b"", meshd)):
            netns.run("nft", "flush", "set", "inet", "meshd_names", "m_alive")
            with udp(netns, "0.0.0.0") as own, nullcontext() if beat else pytest.raises(PermissionError):
                own.sendto(beat, (NAME_SERVERS[0], 53))
            client.send(b"query")
            while (received := receiver.recvfrom(99))[0] != b"query":
                pass
            receiver.sendto(b"reply", received[1])
            assert client.recv(99) == b"reply"
        flow = flows.find(socket.IPPROTO_UDP, meshd.getsockname(), received[1])
        assert flow == RedirectedDnsFlow(source, client.getsockname()[1], site)
        assert flows.find(socket.IPPROTO_TCP, meshd.getsockname(), received[1]) is None
    with udp(container, source) as client:
        client.connect((site, 53))
        assert netns.call(send_unreachable, RedirectedDnsFlow(source, client.getsockname()[1], site))
        with pytest.raises(ConnectionRefusedError):
            client.recv(99)


POLICY = "type filter hook input priority filter; policy drop;"
LAST_RULE = "type filter hook input priority filter; policy accept; tcp dport 22 accept; counter drop;"
OURS = '-A INPUT -d 169.254.53.53/32 -i mo+ -m comment --comment "meshd: queries" -j ACCEPT'


@pytest.mark.parametrize("chain", [POLICY, LAST_RULE])
def test_a_firewall_that_drops_what_comes_in_is_told_to_take_queries(host, chain):
    netns, kernel = host
    netns.run(
        "nft",
        f"table ip filter {{ chain INPUT {{ {chain} }}; }}; table inet mine {{ chain in {{ {POLICY} }}; }}",
    )

    def accepts():
        return netns.run("nft", "list", "ruleset").stdout.count('comment "meshd: queries"')

    for _ in range(2):
        netns.call(kernel.names.open)
        assert accepts() == 3
        netns.run("nft", "flush", "chain", "inet", "mine", "in")
    if chain == POLICY:
        assert OURS in [*map(str.strip, netns.run("iptables-nft", "-S", "INPUT").stdout.splitlines())]
    with pytest.raises(KernelError, match="drops containers' DNS queries to this host"):
        netns.call(lambda: kernel.names.open(opens=False))
    assert accepts() == 0


def test_where_an_operator_has_to_allow_queries_they_go_to_the_sites_resolvers_until_he_does(host):
    netns, kernel = host
    netns.call(lambda: kernel.names.open(opens=False))
    netns.run("nft", f"table ip filter {{ chain INPUT {{ {POLICY} }}; }}")
    with pytest.raises(KernelError, match="chain ip filter INPUT drops") as refused:
        netns.call(lambda: kernel.names.open(opens=False))
    assert NAME_SERVERS[0] not in netns.run("ip", "address").stdout
    netns.run(*refused.value.remedy.partition(",")[0].split())
    netns.call(lambda: kernel.names.open(opens=False))
    assert NAME_SERVERS[0] in netns.run("ip", "address").stdout


def test_where_nothing_changed_nothing_is_asked_again(host, monkeypatch):
    netns, kernel = host
    netns.call(kernel.names.open)
    monkeypatch.setattr("meshd.system.kernel.firewall.nfttool.run", None)
    netns.call(kernel.names.open)


def test_clear_leaves_nothing(host):
    netns, kernel = host

    def state():
        return netns.run("sh", "-c", "ip -o address; ip rule; ip -6 rule; nft list ruleset").stdout

    before = state()
    netns.call(kernel.names.open)
    assert state() != before
    netns.call(kernel.names.clear)
    assert state() == before


def test_a_changed_setting_counts_at_once(host):
    netns, kernel = host
    netns.call(kernel.names.open)
    netns.run("nft", f"table ip filter {{ chain INPUT {{ {POLICY} }}; }}")
    netns.call(kernel.names.open)
    with pytest.raises(KernelError, match="drops containers' DNS queries"):
        netns.call(lambda: kernel.names.open(opens=False))


def test_the_servers_addresses_come_back_after_they_were_cleared(host):
    netns, kernel = host
    for step in (kernel.names.open, kernel.names.clear, kernel.names.open):
        netns.call(step)
    assert NAME_SERVERS[0] in netns.run("ip", "address").stdout


RESOLVED_PAIR = """ip link add moresolved up type veth peer name mpresolved; ip link set mpresolved up
ip address add 169.254.53.53/32 dev moresolved"""
DAMAGE = {
    "ip address flush dev lo scope global": ["169.254.53.53/32 dev lo", "fd53::53/128 dev lo"],
    "ip link set lo down; ip link set lo up": ["fd53::53/128 dev lo"],
    "ip address flush dev moresolved": ["169.254.53.53/32 dev moresolved"],
    "ip link set moresolved down; ip link set mpresolved down": ["dev moresolved", "dev mpresolved"],
}


@pytest.mark.parametrize("command", DAMAGE)
def test_lost_addresses_and_link_states_are_listed_until_they_are_repaired(host, command):
    netns, kernel = host
    netns.run("sh", "-ec", RESOLVED_PAIR)
    assert kernel.names.missing() == netns.call(kernel.names.open) == []
    netns.run("sh", "-ec", command)
    assert [each.what for each in kernel.names.missing()] == DAMAGE[command]
    assert [what for _, what in netns.call(kernel.names.open)] == DAMAGE[command]
    assert kernel.names.missing() == netns.call(kernel.names.open) == []


def test_the_veth_pair_for_resolved_is_missing_only_if_it_has_existed(host):
    netns, kernel = host
    for command, remedies in (
        (":", []),
        (RESOLVED_PAIR, []),
        ("ip link del moresolved", ["meshctl dns host"]),
    ):
        netns.run("sh", "-ec", command)
        netns.call(kernel.names.open)
        assert [each.remedy for each in kernel.names.missing()] == remedies


def test_the_ipv6_address_is_not_missed_while_ipv6_is_off(host):
    netns, kernel = host
    for off in (1, 0):
        netns.run("sysctl", "-w", f"net.ipv6.conf.all.disable_ipv6={off}")
        netns.call(kernel.names.open)
        assert kernel.names.missing() == []
    assert NAME_SERVERS[1] in netns.run("ip", "address").stdout
