"""Which routing rules count as keeping the host's packets from a network."""

from ipaddress import ip_address, ip_network

import pytest

from meshd.system.kernel.host.diversions import Diversion, find_diversions
from meshd.system.kernel.netlink import netlink

BRIDGE = "mo01234567"
HOST = f"""
ip link add {BRIDGE} up type bridge; ip link add vpn0 up type bridge
ip address add 10.1.0.1/24 dev {BRIDGE}; ip address add fd00:1::1/64 dev {BRIDGE} nodad
ip rule add pref 5270 lookup 52; ip -6 rule add pref 5270 lookup 52
"""
CONTAINERS = ("10.1.0.2", "fd00:1::2", "10.2.0.2")  # the host has no address on the last one's network
COVERING = "ip route add default dev vpn0 table 52"


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("ip route add 100.64.0.0/10 dev vpn0 table 52", {}),
        (COVERING, {"10.1.0.0/24": Diversion("vpn0", 5270)}),
        ("ip route add fd00:1::/112 dev vpn0 table 52", {"fd00:1::/64": Diversion("vpn0", 5270)}),
        ("ip route add unreachable 10.0.0.0/8 table 52", {"10.1.0.0/24": Diversion("", 5270)}),
        ("ip rule add pref 90 to 10.0.0.0/8 blackhole", {"10.1.0.0/24": Diversion("", 90)}),
        (f"{COVERING}; ip rule add pref 5260 lookup main suppress_prefixlength 0", {}),  # wg-quick
        (f"{COVERING}; ip route add throw 10.1.0.0/24 table 52", {}),
        (f"{COVERING}; ip route add 10.1.0.0/24 dev {BRIDGE} table 52", {}),
    ],
)
def test_only_a_rule_that_takes_a_containers_packets_is_found(netns, script, expected):
    def find():
        with netlink.connect("the test") as link:
            return find_diversions(link, [ip_address(each).packed for each in CONTAINERS])

    netns.run("sh", "-ec", HOST + script)
    assert netns.call(find) == {ip_network(subnet): found for subnet, found in expected.items()}
