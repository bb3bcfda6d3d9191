"""A relay forwards only within its prefix and only inside the tunnel. A bridge stands in for the tunnel."""

import socket

import pytest

from meshd.core.plan import firewall, names, tunnel
from meshd.core.plan.topology import Topology
from meshd.features.relays.rules import RelayRules
from meshd.model import text_ip
from tests.support.safety import promise

RELAY, ONE, TWO = b"\xaa" * 16, b"\xbb" * 16, b"\xcc" * 16
DEVICE, VXLAN, OTHER = names.tunnel(RELAY), 4789, 7000
AT_RELAY, FROM, TO = (text_ip(tunnel.relayed(RELAY, host)) for host in (RELAY, ONE, TWO))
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


def arrives(spaces, sender, source, receiver, destination, port, tries):
    def bound(address):
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        sock.bind(address)
        sock.settimeout(0.1)
        return sock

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


def test_only_relayed_packets_pass(spaces):
    for name, (*path, _) in CASES.items():
        assert arrives(spaces, *path, tries=100), f"without the rules: {name}"
    rules = RelayRules()
    rules.follow(RELAY, Topology(True, relays=frozenset({RELAY})), VXLAN)
    script = firewall.script(rules.text("meshd_relay"), rules.wanted(), "meshd_relay", rules.sets)
    spaces["relay"].run("nft", "-f", "-", input=script)
    for name, (*path, passes) in CASES.items():
        if passes:
            assert arrives(spaces, *path, tries=100), name
        else:
            with promise("a relay forwards only within its prefix and its tunnel"):
                assert not arrives(spaces, *path, tries=2), name
