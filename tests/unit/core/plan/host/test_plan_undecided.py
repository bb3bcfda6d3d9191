"""Matches in other programs' rules that meshd cannot evaluate."""

import pytest

from meshd.core.plan.host import verdicts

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
def test_unsupported_prefix_or_range_is_undecidable(left, right, policy, action):
    base = {"name": "forward", "policy": policy}
    for parts in (
        *([{"match": {"op": op, "left": left, "right": right}}, action] for op in ("==", "!=")),
        [{"vmap": {"key": left, "data": {"set": [[right, action]]}}}],
    ):
        rules_of = {"forward": [{"expr": parts}]}.__getitem__
        assert verdicts.predict_verdict(rules_of, base, PACKET, skip_undecidable=True).rule is None
        assert verdicts.predict_verdict(rules_of, base, PACKET, skip_undecidable=False).accepted


def test_set_matches_if_one_element_matches_and_another_is_undecidable():
    members = [PORT_PREFIX, {"elem": {"val": {"range": [7000, 9000]}, "comment": "web"}}]
    assert verdicts.certainly_matches({"op": "==", "left": PORT, "right": {"set": members}}, PACKET)


@pytest.mark.parametrize(
    ("parts", "accepted_if_skipped", "accepted_otherwise"),
    [
        ([{"match": {"op": "==", "left": PORT, "right": "@open"}}, {"accept": None}], False, True),
        ([{"queue": {"num": 0}}], False, True),
        ([{"limit": {"rate": 5}}, {"accept": None}], False, True),
        ([{"limit": {"rate": 5}}, {"return": None}], True, True),
        ([{"vmap": {"key": PORT, "data": "@ports"}}], False, True),
        ([{"vmap": {"key": PORT, "data": {"set": [[8000, {"continue": None}]]}}}], False, False),
    ],
)
def test_undecidable_rule_before_a_drop_may_accept_unless_it_is_skipped(
    parts, accepted_if_skipped, accepted_otherwise
):
    rules_of = {"forward": [{"expr": parts}, {"expr": [{"drop": None}]}]}.__getitem__
    base = {"name": "forward", "policy": "accept"}
    assert (
        verdicts.predict_verdict(rules_of, base, PACKET, skip_undecidable=True).accepted
        == accepted_if_skipped
    )
    assert (
        verdicts.predict_verdict(rules_of, base, PACKET, skip_undecidable=False).accepted
        == accepted_otherwise
    )
