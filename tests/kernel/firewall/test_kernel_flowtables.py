"""Which `flow add` rules count as offloading containers' connections."""

import pytest

from meshd.system.kernel.firewall import flowtables, foreign
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.support.flowtables import skip_without_flowtables

pytestmark = pytest.mark.guest

UPLINK = "ip link add eth0 up type bridge; ip address add 192.0.2.1/24 dev eth0"
TABLE = """table inet router {{
    flowtable quick {{ hook ingress priority 0; devices = {{ lo }}; }}
    chain hurry {{ meta l4proto udp flow add @quick; }}
    chain through {{ type filter hook forward priority 0; {rules}; }}
}}"""


@pytest.mark.parametrize(
    ("rules", "is_found"),
    [
        ("ct state established,related flow add @quick counter accept", True),
        ('iif "eth0" ct status dnat ct packets > 20 flow add @quick', True),
        ("ct state vmap { established : jump hurry, invalid : drop }", True),
        ('iifname "eth0" oifname "eth1" flow add @quick', False),
        ("ct state established accept; flow add @quick", False),
    ],
)
def test_a_rule_is_found_until_its_remedy_has_run(netns, rules, is_found):
    def find():
        return netns.call(flowtables.find_offload_rules, foreign.ForeignTablesSnapshot(OwnEvents(), 1))

    skip_without_flowtables()
    netns.run("sh", "-ec", UPLINK)
    netns.run("nft", "-f", "-", input=TABLE.format(rules=rules))
    found = find()
    assert [each.flowtable for each in found] == ["inet router quick"] * is_found
    for each in found:
        netns.run("sh", "-ec", each.remedy)
    assert find() == []
