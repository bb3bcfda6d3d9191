"""Matches in other programs' rules that meshd cannot evaluate."""

import pytest

from meshd.core.plan.host import refusals, verdicts

PACKET = {"meta nfproto": "ipv4", "meta l4proto": "tcp", "tcp dport": 8000, "meta iifname": "eth0"}
PORT = {"payload": {"protocol": "tcp", "field": "dport"}}
PORT_PREFIX = {"prefix": {"addr": 0x1F00, "len": 8}}  # tcp dport & 0xff00 == 0x1f00


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (PORT, PORT_PREFIX),
        (PORT, {"set": [22, PORT_PREFIX]}),
        (PORT, {"range": ["ssh", "http"]}),
        ({"meta": {"key": "l4proto"}}, {"range": ["icmp", "udp"]}),
        ({"meta": {"key": "iifname"}}, {"range": ["eth0", "eth9"]}),
    ],
)
@pytest.mark.parametrize(("policy", "action"), [("accept", {"drop": None}), ("drop", {"accept": None})])
def test_a_prefix_or_range_of_something_other_than_addresses_is_undecided(left, right, policy, action):
    base = {"name": "forward", "policy": policy}
    for parts in (
        *([{"match": {"op": op, "left": left, "right": right}}, action] for op in ("==", "!=")),
        [{"vmap": {"key": left, "data": {"set": [[right, action]]}}}],
    ):
        rules_of = {"forward": [{"expr": parts}]}.__getitem__
        assert verdicts.judge(rules_of, base, PACKET).rule is None
        assert refusals.certain_refusal(rules_of, base, PACKET) is None


def test_one_matching_element_decides_a_set():
    members = [PORT_PREFIX, {"elem": {"val": {"range": [7000, 9000]}, "comment": "web"}}]
    assert verdicts.certainly_matches({"op": "==", "left": PORT, "right": {"set": members}}, PACKET)
