"""The deciding function, and the indexes that let a policy change incrementally."""

import ipaddress
import itertools
import random

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.state.store import Store
from meshd.errors import BadRequest
from meshd.features.policy.model import records
from meshd.features.policy.model.decide import EGRESS, INGRESS, Policy, decide_flow_verdict
from meshd.features.policy.model.peers import FlowPeer, PeerRole, peer_from_address, peer_from_endpoint
from meshd.features.policy.model.rules import PolicyService
from meshd.features.policy.model.selectors import SelectorIndex, matches, parse_port, parse_selector
from meshd.model import Endpoint, Isolation, Network, Rule, Subnet
from tests.lab.labtools import long_except

NET, ME = b"n" * 16, b"h" * 16
BLUE = Network("blue", "overlay", (Subnet("10.0.0.0/24", "10.0.0.1"), Subnet("fd00::/64", "fd00::1")))


def ip(text):
    return ipaddress.ip_address(text).packed


WEB = FlowPeer(PeerRole.ENDPOINT, ip("10.0.0.2"), ("web1",), ("app=web", "tier=front"))
DB = FlowPeer(PeerRole.ENDPOINT, ip("10.0.0.3"), ("db1", "db"), ("app=db",))
CACHE = FlowPeer(PeerRole.ENDPOINT, ip("fd00::4"), ("cache",))
HOST, OUTSIDE, UNKNOWN, DAEMON = (
    peer_from_address(BLUE, ip(text)) for text in ("10.0.0.1", "192.0.2.9", "10.0.0.99", "169.254.53.53")
)
PEERS = {"web": WEB, "db": DB, "cache": CACHE, "host": HOST, "outside": OUTSIDE, "unknown": UNKNOWN}


def policy(*entries, **services):
    by_id = {records.record_id_of(entry): entry for entry in entries}
    isolations = {id_: entry for id_, entry in by_id.items() if isinstance(entry, Isolation)}
    return Policy.of(isolations, {id_: by_id[id_] for id_ in by_id.keys() - isolations.keys()}, services)


def test_nothing_is_dropped_until_an_endpoint_is_isolated():
    assert decide_flow_verdict(policy(Rule(NET, "web1", "db")), CACHE, DB, "tcp", 1).allowed


def test_an_isolation_closes_only_its_direction_and_its_endpoints():
    closed = policy(Isolation(NET, "app=db"), Isolation(NET, "cache", egress=True))
    assert decide_flow_verdict(closed, WEB, DB, "tcp", 80).dropped == (INGRESS,)
    assert decide_flow_verdict(closed, CACHE, DB, "tcp", 80).dropped == (EGRESS, INGRESS)
    assert decide_flow_verdict(closed, DB, WEB, "tcp", 80).allowed
    assert decide_flow_verdict(closed, WEB, CACHE, "tcp", 80).allowed


@pytest.mark.parametrize(
    "selector, admitted",
    [
        ("*", set(PEERS)),
        ("host", {"host"}),
        ("outside", {"outside"}),
        ("app=web", {"web"}),
        ("app=web,tier=front", {"web"}),
        ("app=web,tier=back", set()),
        ("db", {"db"}),
        ("name:cache", {"cache"}),
        ("10.0.0.0/24", {"web", "db", "host", "unknown"}),
        ("fd00::4/128", {"cache"}),
    ],
)
def test_a_rule_admits_the_peers_of_its_selector(selector, admitted):
    closed = policy(Isolation(NET, "*"), Rule(NET, selector, "app=db"))
    assert {
        name for name, peer in PEERS.items() if decide_flow_verdict(closed, peer, DB, "udp", 9).allowed
    } == admitted


@pytest.mark.parametrize("address", ["fe80::1", "ff02::1", "224.0.0.251", "255.255.255.255"])
def test_addresses_that_never_leave_the_network_are_not_outside(address):
    assert not matches(parse_selector("outside"), peer_from_address(BLUE, ip(address)))


def test_a_rule_with_ports_admits_no_other_port_or_protocol():
    closed = policy(
        Isolation(NET, "*"),
        Rule(NET, "*", "db", ("5432/tcp", "60-70/udp")),
        Rule(NET, "*", "cache", ("icmp",)),
    )
    flows = [("tcp", 5432), ("udp", 5432), ("udp", 59), ("udp", 60), ("udp", 70), ("udp", 71), ("icmp", 0)]
    assert [f for f in flows if decide_flow_verdict(closed, WEB, DB, *f).allowed] == [
        ("tcp", 5432),
        ("udp", 60),
        ("udp", 70),
    ]
    assert [f for f in flows if decide_flow_verdict(closed, WEB, CACHE, *f).allowed] == [("icmp", 0)]


def test_audit_drops_nothing_unless_another_isolation_does():
    audit = Isolation(NET, "*", audit=True)
    verdict = decide_flow_verdict(policy(audit), WEB, DB, "tcp", 1)
    assert verdict.allowed
    assert verdict.audited == (INGRESS,)
    assert not decide_flow_verdict(policy(audit, Isolation(NET, "db")), WEB, DB, "tcp", 1).allowed


def test_dns_queries_and_health_checks_need_no_rule():
    closed = policy(Isolation(NET, "*"), Isolation(NET, "*", egress=True))
    resolver = OUTSIDE._replace(resolver=True)
    assert decide_flow_verdict(closed, WEB, DAEMON, "udp", 53).exempt
    assert decide_flow_verdict(closed, WEB, resolver, "tcp", 53).exempt
    assert decide_flow_verdict(closed, DAEMON, WEB, "tcp", 80).exempt
    assert not any(
        decide_flow_verdict(closed, WEB, *flow).allowed
        for flow in [(resolver, "tcp", 80), (OUTSIDE, "udp", 53), (DB, "udp", 53)]
    )


def test_an_endpoint_is_isolated_while_its_labels_are_pending():
    assert not decide_flow_verdict(
        policy(Isolation(NET, "app=db")), WEB, CACHE._replace(pending=True), "tcp", 1
    ).allowed


def test_a_hosts_own_endpoint_is_the_host_and_is_never_isolated():
    own = peer_from_endpoint(Endpoint(NET, ME, "db", 1, (), bytes(6), names.host(NET)))
    assert decide_flow_verdict(policy(Isolation(NET, "*")), WEB, own, "tcp", 1).allowed
    assert not matches(parse_selector("db"), own)


def test_a_rule_that_names_a_service_means_its_backends_and_their_port():
    shop = PolicyService(parse_selector("app=web"), {("tcp", 80): 8000})
    closed = policy(
        Isolation(NET, "*"),
        Isolation(NET, "*", egress=True),
        Rule(NET, "cache", "shop", ("80/tcp",)),
        Rule(NET, "shop", "db"),
        shop=shop,
    )
    assert decide_flow_verdict(closed, CACHE, shop.peer(), "tcp", 8000).allowed
    assert decide_flow_verdict(closed, CACHE, WEB, "tcp", 8000).allowed
    assert not decide_flow_verdict(closed, CACHE, WEB, "tcp", 80).allowed
    assert decide_flow_verdict(closed, WEB, DB, "tcp", 1).allowed


def test_records_that_only_a_later_version_can_read_fail_closed():
    closed = policy(
        Isolation(NET, "app in (x)"), Rule(NET, "app in (web)", "*"), Rule(NET, "*", "*", rest=("weekdays",))
    )
    assert not decide_flow_verdict(closed, WEB, DB, "tcp", 1).allowed


@pytest.mark.parametrize(
    "given, canonical",
    [
        ("DB", "db"),
        ("tier=x, app=Web", "app=Web,tier=x"),
        ("10.0.0.7", "10.0.0.7/32"),
        ("FD00:0::/64", "fd00::/64"),
        ("name:host", "name:host"),
    ],
)
def test_selectors_have_one_spelling(given, canonical):
    assert str(parse_selector(given)) == canonical


@pytest.mark.parametrize(
    "text",
    [
        "",
        "a b",
        "web,db",
        "=x",
        "a=1,a=2",
        "a=1,b",
        "10.0.0.300",
        "10.0.0",
        "10.0.0.7/24",
        "blue/shop/web",
        "fe80::1%eth0",
        "web*",
        "name:",
        "a=" + "x" * 300,
    ],
)
def test_invalid_selectors_are_refused(text):
    with pytest.raises(BadRequest):
        parse_selector(text)


@pytest.mark.parametrize("text", ["", "0", "65536", "9-8", "80/dccp", "80:8000", "http", "٨٠", "8/icmp"])
def test_invalid_ports_are_refused(text):
    with pytest.raises(BadRequest):
        parse_port(text)


SELECTORS = [
    "*",
    "host",
    "outside",
    "app=web",
    "app=db",
    "tier=front",
    "app=web,tier=front",
    "name:db",
    "name:cache",
    "10.0.0.0/24",
    "10.0.0.2/31",
    "fd00::/16",
]


@pytest.mark.parametrize("seed", long_except(range(10), 0, 1))
def test_the_index_finds_the_selectors_that_a_scan_finds(seed):
    rng, index = random.Random(seed), SelectorIndex()
    used = [parse_selector(text) for text in rng.choices(SELECTORS, k=20)]
    for selector in used:
        index.count(selector, 1)
    for selector in used[:10]:
        index.count(selector, -1)
    for peer in PEERS.values():
        assert index.matching(peer) == {selector for selector in used[10:] if matches(selector, peer)}


@pytest.mark.parametrize("seed", long_except(range(10), 0, 1))
def test_the_deltas_add_up_to_the_permits_of_a_policy_built_at_once(seed):
    rng, changing, seen = random.Random(seed), Policy(), set()
    ends = ["shop", "db", "app=web", "app=db"]
    for _ in range(100):
        if rng.random() < 0.7:
            rule = Rule(NET, rng.choice(ends), rng.choice(ends), rng.choice([(), ("80/tcp",), ("8000/tcp",)]))
            delta = changing.put_rule(records.record_id_of(rule), rng.choice([rule, None]))
        else:
            served = PolicyService(
                parse_selector(rng.choice(ends[2:])), {("tcp", 80): rng.choice([80, 8000])}
            )
            delta = changing.put_service(rng.choice(ends[:2]), rng.choice([served, None]))
        assert not seen & set(delta.added)
        assert seen >= set(delta.removed)
        seen = (seen | set(delta.added)) - set(delta.removed)
        whole = Policy.of({}, changing.rules, changing.services)
        assert seen == whole.permits.keys()
        assert set(changing.selectors) == set(whole.selectors)


def test_an_endpoint_stays_isolated_in_whatever_order_a_replacement_arrives():
    old, new = (
        records.build_policy_record(Isolation(NET, text), None, ME, local=False) for text in ("db", "app=db")
    )
    for order in itertools.permutations([new, records.build_tombstone(old, ME, [new])]):
        store, policies = Store(bytes(32)), records.PoliciesByNetwork()
        for item in (old, *order):
            policies.follow(*store.merge(item))
            assert not decide_flow_verdict(policies.of(NET), WEB, DB, "tcp", 1).allowed
        assert policies.of(NET).isolations.keys() == {new.id}


def test_a_record_that_changes_its_network_leaves_nothing_on_the_first():
    store, policies = Store(bytes(32)), records.PoliciesByNetwork()
    item = records.build_policy_record(Rule(NET, "*", "*"), None, ME, local=False)
    moved = replace(item, version=item.version._replace(counter=1), body=Rule(ME, "*", "*"))
    for each in (item, moved):
        policies.follow(*store.merge(each))
    assert not policies.of(NET).permits
