"""Where containers' DNS queries go: to the daemon's server while somebody answers there, else where they always went."""

import socket

import pytest

from meshd.errors import KernelError
from meshd.kernel.namespace import Namespace
from meshd.plan.names import NAME_PORT, NAME_SERVERS

SITE = "192.0.2.53"


@pytest.fixture
def host(netns):
    netns.run("ip", "link", "set", "lo", "up")
    with netns.call(Namespace) as kernel:
        yield netns, kernel


def listen(netns):
    sock = netns.call(lambda: socket.socket(type=socket.SOCK_DGRAM))
    sock.bind((NAME_SERVERS[0], NAME_PORT))
    sock.settimeout(1)
    return sock


def test_queries_are_led_here_only_while_the_server_beats(host):
    netns, kernel = host
    netns.call(kernel.names.lead, [SITE])
    netns.run("nft", "flush", "set", "inet", "meshd_names", "alive")

    def send(text, port):
        with netns.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as asker:
            asker.sendto(text, (NAME_SERVERS[0], port))

    with listen(netns) as server:
        send(b"early", 53)
        with pytest.raises(TimeoutError):
            server.recv(10)
        send(b"beat", NAME_PORT)
        assert server.recv(10) == b"beat"
        send(b"query", 53)
        assert server.recv(10) == b"query"
    for family, server in zip(("-4", "-6"), NAME_SERVERS, strict=True):
        assert f"from {server} lookup 7953" in netns.run("ip", family, "rule").stdout
        netns.run("ip", family, "rule", "delete", "priority", "53")
        netns.call(kernel.names.lead, [SITE])
        assert f"from {server} lookup 7953" in netns.run("ip", family, "rule").stdout
    netns.call(kernel.names.clear)
    assert "7953" not in netns.run("ip", "rule").stdout
    assert "_names" not in netns.run("nft", "list", "tables").stdout
    assert NAME_SERVERS[0] not in netns.run("ip", "address").stdout


def test_a_beat_by_ipv4_has_queries_by_ipv6_led_here_too_also_in_a_ruleset_that_was_saved_and_restored(host):
    netns, kernel = host
    netns.call(kernel.names.lead, [SITE])
    netns.run("sh", "-ec", 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -')
    netns.run("nft", "flush", "set", "inet", "meshd_names", "alive")
    v4, server, asker = (
        netns.call(socket.socket, family, socket.SOCK_DGRAM)
        for family in (socket.AF_INET, socket.AF_INET6, socket.AF_INET6)
    )
    with v4, server, asker:
        server.bind((NAME_SERVERS[1], NAME_PORT))
        server.settimeout(10)
        v4.sendto(b"", (NAME_SERVERS[0], NAME_PORT))
        asker.sendto(b"query", (NAME_SERVERS[1], 53))
        assert server.recv(10) == b"query"


def test_the_table_is_made_anew_where_somebody_flushed_it_and_for_other_resolvers(host):
    netns, kernel = host
    netns.call(kernel.names.lead, [SITE])
    netns.run("nft", "flush", "ruleset")
    netns.call(kernel.names.lead, [SITE])
    assert SITE in netns.run("nft", "list", "ruleset").stdout
    netns.call(kernel.names.lead, ["2001:db8::53"])
    found = netns.run("nft", "list", "ruleset").stdout
    assert "2001:db8::53" in found
    assert SITE not in found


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
        netns.call(kernel.names.lead, [SITE])
        assert accepts() == 3
        netns.run("nft", "flush", "chain", "inet", "mine", "in")
    if chain == POLICY:
        assert OURS in [*map(str.strip, netns.run("iptables-nft", "-S", "INPUT").stdout.splitlines())]
    with pytest.raises(KernelError, match="drops what containers ask this host"):
        netns.call(lambda: kernel.names.lead([SITE], opens=False))
    assert accepts() == 0
    assert "_names" not in netns.run("nft", "list", "tables").stdout


def test_where_an_operator_has_to_allow_queries_they_go_to_the_sites_resolvers_until_he_does(host):
    netns, kernel = host
    netns.call(lambda: kernel.names.lead([SITE], opens=False))
    netns.run("nft", f"table ip filter {{ chain INPUT {{ {POLICY} }}; }}")
    with pytest.raises(KernelError, match="chain ip filter INPUT drops") as refused:
        netns.call(lambda: kernel.names.lead([SITE], opens=False))
    assert "_names" not in netns.run("nft", "list", "tables").stdout
    netns.run(*refused.value.hint.partition(",")[0].split())
    netns.call(lambda: kernel.names.lead([SITE], opens=False))
    assert SITE in netns.run("nft", "list", "ruleset").stdout


def test_where_nothing_changed_nothing_is_asked_again(host, monkeypatch):
    netns, kernel = host
    netns.call(kernel.names.lead, [SITE])
    monkeypatch.setattr("meshd.kernel.firewall.nfttool.run", None)
    netns.call(kernel.names.lead, [SITE])


def test_the_table_leads_both_families_and_protocols_from_our_bridges_and_all_of_it_goes_again(host):
    netns, kernel = host

    def state():
        shown = netns.run("sh", "-c", "ip -o address; ip rule; ip -6 rule; nft -s -y list ruleset").stdout
        return " ".join(shown.split())

    before = state()
    netns.call(kernel.names.lead, [SITE, "2001:db8::53"])
    both, found = "meta l4proto { tcp, udp }", state()
    query = f"{both} th dport 53 ct direction @alive jump led"
    for part in (
        "lo inet 169.254.53.53/32",
        "lo inet6 fd53::53/128",
        "53: from 169.254.53.53 lookup 7953",
        "53: from fd53::53 lookup 7953",
        "timeout 6s",
        f'hook prerouting priority -105; policy accept; iifname "mo*" {query}',
        "hook output priority -105; policy accept;",
        "ip daddr 169.254.53.53 udp dport 7953 update @alive",
        "ip6 daddr fd53::53 udp dport 7953 update @alive",
        f"ip daddr 169.254.53.53 {query}",
        f"ip6 daddr fd53::53 {query}",
        f"ip daddr {{ 169.254.53.53, 192.0.2.53 }} {both} dnat ip to 169.254.53.53:7953",
        f"ip6 daddr {{ 2001:db8::53, fd53::53 }} {both} dnat ip6 to [fd53::53]:7953",
    ):
        assert part in found
    netns.call(kernel.names.clear)
    assert state() == before


def test_a_commit_of_somebody_else_leaves_the_table_and_a_changed_setting_counts_at_once(host):
    netns, kernel = host
    netns.call(kernel.names.lead, [SITE])
    netns.run("nft", f"table ip filter {{ chain INPUT {{ {POLICY} }}; }}; add chain inet meshd_names kept")
    netns.call(kernel.names.lead, [SITE])
    netns.run("nft", "list chain inet meshd_names kept")
    with pytest.raises(KernelError, match="drops what containers ask"):
        netns.call(lambda: kernel.names.lead([SITE], opens=False))


def test_the_servers_addresses_go_though_nft_fails_and_come_back(host, monkeypatch):
    netns, kernel = host
    netns.call(kernel.names.lead, [SITE])
    with monkeypatch.context() as patch:
        patch.setattr("shutil.which", lambda *_, **__: None)
        netns.call(kernel.names.clear)
    assert NAME_SERVERS[0] not in netns.run("ip", "address").stdout
    netns.call(kernel.names.lead, [SITE])
    assert NAME_SERVERS[0] in netns.run("ip", "address").stdout
