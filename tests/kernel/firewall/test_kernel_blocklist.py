"""After the redirect has ended, the kernel refuses queries for the cluster's names, and passes all others."""

import select
import socket
from contextlib import ExitStack

import dns.message
import pytest

from meshd.features.dns.redirect import DnsRedirectRuleset
from meshd.system.kernel.firewall.nameserver import ForeignBridgePort
from meshd.system.kernel.namespace import Namespace

SITES, UNKNOWN_RESOLVER = ("192.0.2.53", "2001:db8::53"), "192.0.2.54"
LETTERS = "abcdefghijklmnopqrstuvwxyz-0123456789"
BLOCKED = [
    *(LETTERS[:length] for length in range(1, 31)),
    "db",
    "Db.corp.example",
    "db.mesh.internal",
    "db1.mesh.internal",
]


class Rig:
    """A host with the site's resolvers, and a container behind the bridge ``bridge``."""

    def __init__(self, stack, netns, container, bridge):
        self.netns, self.container = netns, container
        script = f"""
            ip link set lo up
            ip link add {bridge} up type bridge
            ip link add port up master {bridge} type veth peer name eth0 netns {container.name}
            ip address add 10.1.0.1/24 dev {bridge}
            ip address add fd01::1/64 dev {bridge} nodad
            for each in {" ".join(SITES)} {UNKNOWN_RESOLVER}; do ip address add $each dev lo; done
            sysctl -qw net.ipv4.icmp_ratemask=0 net.ipv6.icmp.ratelimit=0"""
        netns.run("sh", "-ec", script)
        script = """
            ip link set eth0 up
            ip address add 10.1.0.2/24 dev eth0
            ip address add fd01::2/64 dev eth0 nodad
            ip route add default via 10.1.0.1
            ip route add default via fd01::1"""
        container.run("sh", "-ec", script)
        self.kernel = stack.enter_context(netns.call(Namespace))
        self.resolvers = {}
        for address in (*SITES, UNKNOWN_RESOLVER):
            self.resolvers[address] = stack.enter_context(udp_socket(netns, address))
            self.resolvers[address].bind((address, 53))
        self.redirect = DnsRedirectRuleset()
        self.tables = {each: self.kernel.tables_of(each) for each in (self.redirect, self.redirect.labels)}
        self.redirect.block("owner", [*BLOCKED, "not..valid"])
        self.redirect.start(SITES)

    def write_and_end_redirect(self):
        for ruleset, tables in self.tables.items():
            self.netns.call(tables.change, ruleset.take_changes())
        self.netns.run("nft", "flush", "set", "inet", "meshd_names", "m_alive")

    def is_refused(self, name, kind="A", server=SITES[0], **options):
        """Return True if a query gets an ICMP error, and False if it reaches the resolver."""
        resolver = self.resolvers[server]
        with udp_socket(self.container, server) as client:
            client.connect((server, 53))
            client.send(dns.message.make_query(name, kind, **options).to_wire())
            ready, _, _ = select.select([client, resolver], [], [], 30)
            if ready == [resolver]:
                return not resolver.recv(512)
            with pytest.raises(ConnectionRefusedError):
                client.recv(512, socket.MSG_DONTWAIT)
        return True


def udp_socket(netns, peer):
    return netns.call(socket.socket, socket.AF_INET6 if ":" in peer else socket.AF_INET, socket.SOCK_DGRAM)


@pytest.fixture
def make_rig(netns, make_netns):
    with ExitStack() as stack:
        yield lambda bridge: Rig(stack, netns, make_netns(), bridge)


def test_exactly_the_listed_names_are_refused_also_in_a_restored_ruleset(make_rig):
    rig = make_rig("mo1")
    rig.write_and_end_redirect()
    rig.netns.run("sh", "-ec", 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -')
    assert rig.netns.call(rig.tables[rig.redirect].findings, None) == ([], [])
    extended = ["db.mesh.internal.corp.example", "db1.mesh.internal.corp.example"]
    for name in (*BLOCKED, *extended):
        assert rig.is_refused(name), name
        assert rig.is_refused(name.upper(), "AAAA", SITES[1], use_edns=0), name
    similar = [f"{name}.example.org" for name in BLOCKED[:25]] + [f"{name[:-1]}_" for name in BLOCKED[:26]]
    for name in ("wiki", "wiki.corp.example", "db.example.org", "db.corp.example.org", ".", *similar):
        assert not rig.is_refused(name), name
    assert not rig.is_refused("db", server=UNKNOWN_RESOLVER)


def test_a_name_passes_once_no_owner_lists_it(make_rig):
    rig = make_rig("mo1")
    rig.redirect.block("replica", ["db"])
    rig.redirect.block("owner", [])
    rig.write_and_end_redirect()
    assert (rig.is_refused("db"), rig.is_refused("abc")) == (True, False)
    rig.redirect.block("replica", [])
    rig.write_and_end_redirect()
    assert not rig.is_refused("db")


@pytest.mark.parametrize("server", SITES)
def test_on_another_programs_bridge_only_our_containers_are_refused(make_rig, server):
    rig = make_rig("br-1")
    rig.write_and_end_redirect()
    assert not rig.is_refused("db", server=server)
    rig.redirect.set_bridge_ports({ForeignBridgePort("port", 7): [bytes(4), bytes(16)]})
    rig.write_and_end_redirect()
    assert (rig.is_refused("db", server=server), rig.is_refused("wiki", server=server)) == (True, False)
