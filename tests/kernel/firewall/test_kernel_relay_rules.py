"""A relay forwards only within its prefix and only inside the tunnel. A bridge stands in for the tunnel."""

import socket

import pytest

from meshd.core.plan import firewall, names, tunnel
from meshd.core.plan.topology import NatTopology
from meshd.features.relays.rules import RelayRules
from meshd.model import text_ip
from tests.support.safety import promise

RELAY, ONE, TWO = b"\xaa" * 16, b"\xbb" * 16, b"\xcc" * 16
DEVICE, VXLAN, WIREGUARD, OTHER = names.tunnel(RELAY), 4789, 17947, 7000
AT_RELAY, FROM, TO = (text_ip(tunnel.address_via_relay(RELAY, host)) for host in (RELAY, ONE, TWO))
ORDINARY = text_ip(tunnel.address("0badcafe", TWO))
ROUTER, STRANGER = "2001:db8::1", "2001:db8::2"

CASES = {
    # sender, source address, receiver, destination, port, whether it passes the rules
    "relayed": ("one", FROM, "two", TO, OTHER, True),
    "to an ordinary tunnel address": ("one", FROM, "two", ORDINARY, OTHER, False),
    "out of the tunnel": ("one", FROM, "lan", STRANGER, OTHER, False),
    "into the tunnel": ("lan", STRANGER, "two", TO, OTHER, False),
    "to the relay itself": ("one", FROM, "relay", AT_RELAY, OTHER, True),
    "VXLAN from a relay's prefix": ("one", FROM, "relay", AT_RELAY, VXLAN, False),
}


@pytest.fixture
def spaces(make_netns):
    """A relay that forwards everything. Its tunnel is a bridge, which ``one`` and ``two`` use as a router."""
    found = {name: make_netns() for name in ("relay", "one", "two", "lan")}
    relay = found["relay"]
    relay.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=1", "net.ipv6.conf.default.accept_dad=0")
    script = [f"link add {DEVICE} up type bridge", f"addr add {AT_RELAY}/48 dev {DEVICE} nodad"]
    for name, gateway, own in (
        ("one", AT_RELAY, [FROM]),
        ("two", AT_RELAY, [TO, ORDINARY]),
        ("lan", ROUTER, [STRANGER]),
    ):
        relay.run("ip", "link", "add", name, "up", "type", "veth", "peer", "eth0", "netns", found[name].name)
        inside = ["link set eth0 up", *(f"addr add {ip}/128 dev eth0 nodad" for ip in own)]
        found[name].run(
            "ip",
            "-batch",
            "-",
            input="\n".join([*inside, f"route add default via {gateway} dev eth0 onlink"]),
        )
    script += [
        f"link set one master {DEVICE}",
        f"link set two master {DEVICE}",
        f"addr add {ROUTER}/64 dev lan nodad",
    ]
    relay.run("ip", "-batch", "-", input="\n".join(script))
    return found


def bound(address, timeout_s=0.1):
    sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    sock.bind(address)
    sock.settimeout(timeout_s)
    return sock


def arrives(spaces, sender, source, receiver, destination, port, tries):
    with (
        spaces[receiver].call(bound, (destination, port)) as there,
        spaces[sender].call(bound, (source, 0)) as here,
    ):
        for _ in range(tries):
            here.sendto(b"x", (destination, port))
            try:
                return there.recv(1) == b"x"
            except TimeoutError:
                continue
    return False


def load(space, topology):
    rules = RelayRules()
    rules.follow(RELAY, topology, VXLAN, WIREGUARD)
    script = firewall.script_with_elements(
        rules.text("meshd_relay"), rules.wanted(), "meshd_relay", rules.sets
    )
    space.run("nft", "-f", "-", input=script)


def test_only_relayed_packets_pass(spaces):
    for name, (*path, _) in CASES.items():
        assert arrives(spaces, *path, tries=100), f"without the rules: {name}"
    load(spaces["relay"], NatTopology(True, relays=frozenset({RELAY})))
    for name, (*path, passes) in CASES.items():
        if passes:
            assert arrives(spaces, *path, tries=100), name
        else:
            with promise("a relay forwards only within its prefix and its tunnel"):
                assert not arrives(spaces, *path, tries=2), name


def test_wireguard_sees_a_peer_at_the_chosen_relay_and_gossip_sees_the_real_one(spaces):
    host, peer, chosen, other = spaces["relay"], spaces["one"], b"\xdd" * 16, b"\xee" * 16
    own, peers = (
        {relay: text_ip(tunnel.address_via_relay(relay, id_)) for relay in (chosen, other)}
        for id_ in (RELAY, ONE)
    )
    for ip in own.values():
        host.run("ip", "addr", "add", f"{ip}/80", "dev", DEVICE, "nodad")
    peer.run("ip", "addr", "add", f"{peers[other]}/128", "dev", "eth0", "nodad")
    peer.run("ethtool", "-K", "eth0", "tx", "off")  # the receiver then verifies the checksum
    host.run("ethtool", "-K", "one", "rx", "off")
    load(host, NatTopology(True, via={ONE: chosen}, relays=frozenset(own)))

    def source(port, at, size):
        with host.call(bound, (at, port), 10) as there, peer.call(bound, (peers[other], 0)) as here:
            here.sendto(bytes(size), (own[other], port))
            return there.recvfrom(size)[1][0]

    assert source(WIREGUARD, own[chosen], 100) == peers[chosen]
    assert source(OTHER, own[other], 100) == peers[other]
    assert source(WIREGUARD, "::", 2000) in peers.values(), "fragments must still fit together"
