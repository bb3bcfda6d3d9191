"""Objects that do not fit this version's idea of the API."""

import json

import msgspec
import pytest

from meshd.runtimes.kubernetes.protocol import NamedPort
from meshd.runtimes.kubewatch import objects, selectors
from meshd.runtimes.kubewatch.decoding import decode, decode_envelope
from meshd.runtimes.kubewatch.inventory import PodPolicyFields
from meshd.runtimes.kubewatch.policies import translate
from tests.support.netpolicies import policy

LIKE = {"key": "tier", "operator": "Like"}
WEB = {"matchLabels": {"app": "web"}}


def translated(**spec):
    return translate(decode(json.dumps(policy("x", "p", **spec)).encode(), objects.NetworkPolicy))


@pytest.mark.parametrize(
    ("rule", "named"),
    [
        ({"from": [{"podSelector": {"matchExpressions": [LIKE]}}]}, "Like"),
        ({"from": [{"podSelector": {}, "serviceAccount": "a"}]}, "serviceAccount"),
        ({"from": [{"ipBlock": {"cidr": "10.0.0.0/33"}}]}, "10.0.0.0/33"),
        ({"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["ten"]}}]}, "ten"),
        ({"ports": [{"protocol": "ICMP"}]}, "ICMP"),
        ({"ports": [{"port": 0}]}, "ports[0].port"),
        ({"ports": [{"port": 65536}]}, "ports[0].port"),
        ({"ports": [{"endPort": 80}]}, "endPort"),
        ({"fromNames": ["example.org"]}, "fromNames"),
    ],
)
def test_a_policy_with_an_unknown_rule_allows_nothing_and_selects_the_same_pods(rule, named):
    found = translated(podSelector=WEB, ingress=[{}, rule])
    assert (found.rules.ingress, found.rules.egress, found.groups) == ((), None, {})
    assert found.subjects == translated(podSelector=WEB).subjects
    assert named in found.rules.problem


def test_an_unknown_condition_selects_every_pod_that_the_others_leave():
    found = translated(podSelector=WEB | {"matchExpressions": [LIKE]}, policyTypes=["Egress"], egress=[{}])
    assert (found.rules.ingress, found.rules.egress) == (None, ())
    assert found.subjects == translated(podSelector=WEB).subjects


def test_an_unknown_field_beside_the_rules_is_only_reported():
    found = translated(ingress=[{}], tier="default").rules
    assert found.ingress == translated(ingress=[{}]).rules.ingress
    assert "tier" in found.problem


def test_null_is_the_same_as_absent():
    nulls = translated(podSelector=None, policyTypes=None, ingress=[{"from": None, "later": None}])
    assert nulls == translated(ingress=[{}])


def test_a_pod_keeps_the_ports_that_a_rule_can_name():
    ports = [{"containerPort": 80}, {"containerPort": 70000}, {"containerPort": 81, "protocol": "QUIC"}]
    pod = {"metadata": {}, "spec": {"containers": [{"ports": [each | {"name": "a"} for each in ports]}]}}
    assert PodPolicyFields.of(decode(json.dumps(pod).encode(), objects.Pod)).ports == (
        NamedPort("a", "TCP", 80),
    )


@pytest.mark.parametrize("depth", [*range(900, 1000, 20), 10_000])
def test_deeply_nested_fields_are_skipped(depth):
    nested = b'{"f:\\"}":' * depth + b"{}" + b"}" * depth
    (raw,) = decode_envelope(
        b'[{"metadata": {"managedFields": %s, "name": "a"}}]' % nested, list[msgspec.Raw]
    )
    assert decode(raw, objects.Pod).metadata.name == "a"


def test_long_lists_of_values_do_not_multiply_in_the_index():
    many = (selectors.LabelRequirement("a", "In", tuple(sorted(map(str, range(300))))),)
    index, labels = selectors.SelectorIndex(), dict.fromkeys(map(str, range(300)), "")
    index.add("group", selectors.PodSelector(many, many))
    assert len(index._buckets) == 1
    assert index.matching(labels | {"a": "7"}, labels | {"a": "299"}) == {"group"}
    assert index.matching({"a": "7"}, {"a": "300"}) == set()


def test_leading_zeros_are_no_error_in_ipv6_either():
    (rule,) = translated(ingress=[{"from": [{"ipBlock": {"cidr": "000FD00:0:0a0::/048"}}]}]).rules.ingress
    assert rule.blocks[0].cidr == "fd00:0:a0::/48"


@pytest.mark.parametrize(("wide", "refused"), [("10.0.0.0/8", True), ("11.0.0.0/8", False)])
def test_a_policy_whose_ports_and_ranges_multiply_too_much_allows_nothing(wide, refused):
    def rule(cidr, *ports):
        return {"from": [{"ipBlock": {"cidr": cidr}}], "ports": [{"port": each} for each in ports]}

    narrow = (rule(f"10.{number}.0.0/16", number) for number in range(1, 250))
    found = translated(ingress=[rule(wide, *range(1, 2000, 2)), *narrow]).rules
    assert (not found.ingress, "nftables elements" in found.problem) == (refused, refused)


@pytest.mark.parametrize(
    ("ports", "refused"),
    [
        ([{"protocol": each, "port": 1, "endPort": 65535} for each in ("TCP", "UDP", "SCTP")], False),
        ([{"port": each} for each in range(1, 6000, 2)], True),
    ],
)
def test_all_ports_as_ranges_fit_the_size_limit_and_thousands_of_single_ones_do_not(ports, refused):
    peers = [{"namespaceSelector": {}}]
    found = translated(ingress=[{"from": peers, "ports": ports}], egress=[{"to": peers, "ports": ports}])
    assert bool(found.rules.problem) == refused
