"""Published ports on hosts with a second uplink, without a default route, or with a strict firewall.

Clients call host1, and the service's only backend runs on host2.
"""

import json
import socket
from contextlib import ExitStack, closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.lab import wireguard
from tests.support.lab_services import PROTOCOLS, PUBLISHED, br_netfilter_modes, set_br_netfilter, site_in
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask, connect, socket_in
from tests.support.uplinks import CLIENT, SECOND, second_uplink, sh

pytestmark = pytest.mark.long

NOTICED_S = 75.0
FIRST, OTHER = ([wires.address(number, version) for version in (4, 6)] for number in (1, 2))
LAN = [wires.address(wires.GATEWAY_NUMBER, version) for version in (4, 6)]
KINDS = {"overlay": (), "host access": ("--host-access",)}
DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept"
IPTABLES = ("iptables-nft", "ip6tables-nft")


@pytest.fixture
def site(lab2, new_network, attach):
    with site_in(lab2, attach) as made:
        yield made


@pytest.fixture
def far(lab2):
    with second_uplink(lab2, lab2.hosts[0]) as ns:
        yield ns


@pytest.fixture
def undo(lab2):
    """An ExitStack. The hosts' own firewalls are removed after it."""
    with ExitStack() as stack:
        yield stack
    for host in lab2.hosts:
        sh(host.ns, "nft 'add table inet site; delete table inet site'")
        sh(
            host.ns,
            "; ".join(f"{program} -t {table} -F" for program in IPTABLES for table in ("raw", "mangle")),
        )
        wait_for("the alarms to end", NOTICED_S, lambda host=host: not blocked(host))


@pytest.fixture
def tunnels(lab2, case):
    with wireguard.on_hosts(*lab2.hosts if case == "encrypted" else ()):
        yield


def publish(lab, site, network, **settings):
    backend = site.backend(lab.hosts[1], network)
    site.create(network, host=lab.hosts[1], **{"published": PUBLISHED, **settings})
    return backend


def firewall(host, hook, rules, priority=10):
    chain = f"chain my_{hook} {{ type filter hook {hook} priority {priority}; {rules}; }}"
    sh(host.ns, f"nft 'table inet site {{ {chain}; }}'")


def answers(ns, ips, **options):
    return [ask(ns, ip, 8080, protocol, **options) for ip in ips for protocol in PROTOCOLS]


def expect(backend, ns, ips, seen):
    wanted = [(backend.name, own) for own in seen for _ in PROTOCOLS]
    wait_for(f"answers from {ips}", NOTICED_S, lambda: answers(ns, ips, seconds=1) == wanted)


def blocked(host):
    rows = json.loads(host.meshctl("-o", "json", "doctor").stdout)
    return [row for row in rows if row["check"] == "other firewalls" and row["state"] != "ok"]


def follow_advice(host, *alarms):
    wait_for(
        f"the alarms {alarms}",
        NOTICED_S,
        lambda: all(each in host.meshctl("status").stdout for each in alarms),
    )
    sh(host.ns, "\n".join(row["remedy"] for row in blocked(host)))
    wait_for("the alarm to end", NOTICED_S, lambda: not blocked(host))


@pytest.mark.parametrize("kind", KINDS)
def test_a_remote_backend_answers_on_a_second_uplink_although_its_host_has_no_default_route(
    lab2, site, new_network, far, undo, kind
):
    private = lab2.hosts[1]
    backend = publish(lab2, site, new_network("--ipv6", *KINDS[kind]))
    sh(
        private.ns,
        "ip route delete default; ip -6 route delete default; sysctl -qw net.ipv4.conf.all.rp_filter=1",
    )
    undo.callback(sh, private.ns, "; ".join(f"ip route add default via {gateway}" for gateway in LAN))
    for _ in br_netfilter_modes(lab2):
        expect(backend, far, SECOND, CLIENT)
        expect(backend, wires.lan_namespace(lab2.id), FIRST, LAN)


def test_a_port_on_the_second_uplinks_address_answers_only_there(lab2, site, new_network, far):
    published = [f"{ip}:8080:80/{protocol}" for ip in (SECOND[0], f"[{SECOND[1]}]") for protocol in PROTOCOLS]
    backend = publish(lab2, site, new_network("--ipv6"), published=published)
    expect(backend, far, SECOND, CLIENT)
    assert set(answers(wires.lan_namespace(lab2.id), FIRST)) == {"ConnectionRefusedError"}


def filter_reverse_paths(lab, place):
    """Add a strict rule that uses the mark: to an nft chain on a hook, or to a table of iptables."""
    for host in lab.hosts:
        if place in ("prerouting", "forward"):
            firewall(host, place, f"{DISCOVERY}; fib saddr . mark . iif oif missing drop")
            continue
        sh(host.ns, f"ip6tables-nft -t {place} -A PREROUTING -p icmpv6 --icmpv6-type 135 -j ACCEPT")
        for program in IPTABLES:
            sh(host.ns, f"{program} -t {place} -A PREROUTING -m rpfilter --validmark --invert -j DROP")


@pytest.mark.parametrize(
    ("kind", "place"),
    [("overlay", "forward"), *((kind, place) for kind in KINDS for place in ("prerouting", "raw", "mangle"))],
)
def test_a_strict_reverse_path_filter_passes_published_ports(lab2, site, new_network, undo, kind, place):
    network, lan = new_network("--ipv6", *KINDS[kind]), wires.lan_namespace(lab2.id)
    backend = publish(lab2, site, network)
    filter_reverse_paths(lab2, place)
    for _ in br_netfilter_modes(lab2):
        expect(backend, lan, FIRST + OTHER, LAN * 2)


def test_host_access_marks_packets_only_while_a_filter_needs_it(lab2, site, new_network, attach, undo):
    def marks():
        shown = host.run("sh", "-c", "ip rule; ip -6 rule; nft list tables").stdout
        return shown.count("/0x80001000") + shown.count("/0x88001000"), "meshd_access" in shown

    host, network = lab2.hosts[1], new_network("--ipv6", "--host-access")
    set_br_netfilter(lab2, False)
    backend = site.backend(host, network)
    caller = attach(lab2.hosts[0], network)
    service = site.create(network)
    host.json("policy", "isolate", network, "--select", "app=web", "--ingress", "--egress")
    host.json("policy", "allow", network, "--from", caller.name, "--to", "app=web")
    wait_for("a host without marks", NOTICED_S, lambda: marks() == (0, False))
    filter_reverse_paths(lab2, "prerouting")
    wait_for("the marks", NOTICED_S, lambda: marks() == (4, True))
    firewall(host, "forward", "meta mark & 0x88000000 != 0 drop")
    host.stop()
    host.start()
    assert marks()[1]
    wait_for("the usual rules", NOTICED_S, lambda: marks() == (4, True))
    for ip, own in zip(service["ips"], caller.ips, strict=True):
        wait_for(
            "an answer",
            NOTICED_S,
            lambda ip=ip, own=own: ask(caller.ns, ip, 80, seconds=1) == (backend.name, own),
        )
    assert not blocked(host)
    sh(host.ns, "nft delete table inet site")
    wait_for("the marks to end", NOTICED_S, lambda: marks() == (0, False))


@pytest.mark.remedy("port-blocked")
@pytest.mark.parametrize("case", ["encrypted", "forward hook", "without the mark", "br_netfilter"])
def test_a_reverse_path_filter_that_breaks_host_access_is_reported(
    lab2, tunnels, site, new_network, undo, case
):
    def host_gets_in(seconds=ANSWER_S):
        return [ask(host.ns, ip, 8000, seconds=seconds)[0] == backend.name for ip in backend.ips]

    host, encrypted = lab2.hosts[1], ["--opt=encrypted"] * (case == "encrypted")
    set_br_netfilter(lab2, case == "br_netfilter")
    network = new_network("--ipv6", "--host-access", *encrypted)
    backend = publish(lab2, site, network)
    keys = "saddr . iif" if case == "without the mark" else "saddr . mark . iif"
    hook = "forward" if case == "forward hook" else "prerouting"
    firewall(host, hook, f"{DISCOVERY}; fib {keys} oif missing drop")
    if case == "br_netfilter":
        assert host_gets_in(seconds=1) == [False, False]
        follow_advice(host, f"this host's own packets into network {network}")
    else:
        assert set(answers(wires.lan_namespace(lab2.id), OTHER, seconds=SILENCE_S)) == {"TimeoutError"}
        follow_advice(host, f"my_{hook} blocks containers' packets from network {network}")
    expect(backend, wires.lan_namespace(lab2.id), FIRST + OTHER, LAN * 2)
    assert host_gets_in() == [True, True]


@pytest.mark.parametrize("case", ["encrypted", "forward hook", "without the mark", "br_netfilter"])
def test_a_reverse_path_filter_that_would_drop_packets_refuses_attaching_the_host(
    lab2, tunnels, site, new_network, undo, case
):
    host, lan = lab2.hosts[1], wires.lan_namespace(lab2.id)
    set_br_netfilter(lab2, case == "br_netfilter")
    network = new_network("--ipv6", *["--encrypted"] * (case == "encrypted"))
    backend = site.backend(host, network)
    undo.enter_context(closing(Server(lan, "lan")))
    keys = "saddr . iif" if case == "without the mark" else "saddr . mark . iif"
    firewall(
        host,
        "forward" if case == "forward hook" else "prerouting",
        f"{DISCOVERY}; fib {keys} oif missing drop",
    )
    refused = host.meshctl("attach", network, "--host")
    assert refused.returncode
    assert "if this host is attached, the reverse-path filter in chain inet site" in refused.stderr
    sh(host.ns, refused.stderr.partition("to allow that, run: ")[2])
    undo.callback(host.meshctl, "detach", network, "--host")
    host.json("attach", network, "--host")
    assert [ask(backend.ns, ip, 8000)[0] for ip in LAN] == ["lan"] * 2
    assert [ask(host.ns, ip, 8000)[0] for ip in backend.ips] == [backend.name] * 2


def test_the_routes_back_to_clients_are_restored_and_end_with_the_published_port(lab2, site, new_network):
    def rules():
        return lab2.hosts[1].run("sh", "-c", "ip rule; ip -6 rule").stdout.count("fwmark")

    network = new_network("--ipv6")
    publish(lab2, site, network)
    wait_for("the rules", NOTICED_S, lambda: rules() == 4)
    sh(lab2.hosts[1].ns, "ip rule delete priority 53 fwmark 0x8001000/0xbf001000")
    wait_for("the deleted rule", NOTICED_S, lambda: rules() == 4)
    lab2.hosts[0].json("service", "update", f"{network}/web", "--no-publish")
    wait_for("the rules to be deleted", NOTICED_S, lambda: rules() == 0)
    assert "default dev mo" not in lab2.hosts[1].run("ip", "route", "show", "table", "all").stdout


@pytest.mark.remedy("port-blocked")
def test_the_kernels_strict_filter_on_a_second_uplink_is_reported(lab2, site, new_network, far, undo):
    backend = publish(lab2, site, new_network("--ipv6"))
    sh(lab2.hosts[0].ns, "sysctl -qw net.ipv4.conf.eth1.rp_filter=0")
    assert ask(far, SECOND[0], 8080, seconds=SILENCE_S) == "TimeoutError"
    follow_advice(lab2.hosts[0], "(rp_filter) blocks published port 8080/tcp of service web on eth1")
    expect(backend, far, SECOND, CLIENT)


@pytest.mark.remedy("port-blocked")
def test_the_operators_own_rules_are_reported(lab2, site, new_network, far, undo):
    entry, private = lab2.hosts
    backend = publish(lab2, site, new_network("--ipv6"))
    firewall(entry, "prerouting", f"{DISCOVERY}; fib saddr . iif oif missing drop", priority=0)
    firewall(entry, "forward", "udp dport 8000 drop")
    firewall(private, "output", 'oifname "mo*" meta l4proto tcp drop')
    sh(private.ns, "ip6tables-nft -t raw -A PREROUTING -p tcp -m rpfilter --invert -j DROP")
    assert set(answers(far, SECOND, seconds=SILENCE_S)) == {"TimeoutError"}
    follow_advice(entry, "my_forward blocks published port 8080/udp of service web", "my_prerouting blocks")
    follow_advice(
        private, "ip6 raw PREROUTING blocks the clients that other hosts forward", "my_output blocks"
    )
    expect(backend, far, SECOND, CLIENT)


@pytest.mark.remedy("port-blocked")
def test_a_rule_that_blocks_the_port_of_a_health_check_is_reported(lab2, site, new_network, undo):
    def state():
        return host.get("services", "web")["backends"][0]["state"]

    host = lab2.hosts[1]
    firewall(host, "output", "tcp dport 9000 drop")
    backend = publish(lab2, site, new_network("--ipv6"), check="tcp:9000")
    undo.enter_context(closing(Server(backend.ns, "admin", 9000)))
    follow_advice(host, "my_output blocks the health checks of service web")
    wait_for("the check to pass", NOTICED_S, lambda: state() == "ready")


def test_a_half_closed_connection_gets_its_late_answer(lab2, site, new_network, attach, undo):
    network, lan = new_network("--ipv6"), wires.lan_namespace(lab2.id)
    for host in lab2.hosts:
        setting = "net.netfilter.nf_conntrack_tcp_timeout_close_wait"
        sh(host.ns, f"sysctl -qw {setting}=1")
        undo.callback(sh, host.ns, f"sysctl -qw {setting}=60")
    backend = attach(lab2.hosts[1], network, "--label", "app=web", "--publish", "8081:8000")
    caller, service = attach(lab2.hosts[0], network), site.create(network, published=PUBLISHED)
    listener = undo.enter_context(socket_in(backend.ns, "::"))
    listener.bind(("::", 8000))
    listener.listen(16)
    listener.settimeout(ANSWER_S)
    calls = [(caller.ns, ip, 80) for ip in service["ips"]] + [(lan, ip, 8080) for ip in FIRST]
    calls += [(lan, wires.address(2, version), 8081) for version in (4, 6)]
    pairs = {}
    for call in calls:
        client = undo.enter_context(connect(*call))
        pairs[call] = client, undo.enter_context(listener.accept()[0])
        client.shutdown(socket.SHUT_WR)

    # The host's own connections keep the host's timeout, so this later one shows when that has passed.
    own = undo.enter_context(socket_in(lan, LAN[0]))
    own.bind((LAN[0], 8099))
    own.listen()
    undo.enter_context(connect(lab2.hosts[0].ns, LAN[0], 8099)).shutdown(socket.SHUT_WR)
    tracked = ("cat", "/proc/net/nf_conntrack")
    wait_for(
        "conntrack to forget it", NOTICED_S, lambda: "dport=8099 " not in lab2.hosts[0].run(*tracked).stdout
    )
    for call, (client, server) in pairs.items():
        server.sendall(b"done")
        assert client.recv(9) == b"done", call
