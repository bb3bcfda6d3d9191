"""The nftables set elements that follow from the watcher's entries and the endpoint records."""

import ipaddress
import itertools
import random

import pytest

from meshd.kubernetes.chains import SETS, WAYS
from meshd.kubernetes.pods import Pods
from meshd.kubernetes.protocol import (
    ANYWHERE,
    Block,
    LocalPod,
    NamedPort,
    PeerPod,
    Policy,
    Port,
    Rule,
    Update,
)
from meshd.kubernetes.rules import Ports
from meshd.kubernetes.tables import PodTables
from meshd.model import Endpoint
from meshd.plan.elements import PROTOCOLS, for_ip, key_fields
from tests.lab.labtools import long_except

NETWORK, HOST = b"n" * 16, b"h" * 16
LOCAL, PODS = 3, 8
PROBES = [*itertools.product(("TCP", "UDP", "SCTP"), (53, 80, 255, 256, 700, 1100, 1101)), ("ICMP", 0)]
NUMBERS = {name.upper(): number for name, number in PROTOCOLS.items()} | {"ICMP": 1}


def addresses(number):
    return tuple((ipaddress.ip_address(base) + number).packed for base in ("10.244.0.0", "fd00::"))


def key(number):
    return f"p{number}.shop.pod"


class Node:
    """Pod N has the address N. The first LOCAL pods run on this node."""

    def __init__(self, count=PODS):
        self.tables = PodTables()
        self.pods = Pods(self.tables)
        for number in range(count):
            self.attach(number)

    def attach(self, number, uid="uid", address=None):
        ips = addresses(number if address is None else address)
        endpoint = Endpoint(NETWORK, HOST, key(number), number, ips, bytes(6), "eth0", pod_uid=uid)
        self.pods.put_endpoint(number.to_bytes(16), endpoint, f"mh{number}" * (number < LOCAL))

    def detach(self, number):
        self.pods.put_endpoint(number.to_bytes(16), None)

    def lookup(self):
        """Return a function that makes the lookups of the chains ``in`` and ``out``."""
        tables, wanted, ranges = self.tables, self.tables.wanted(), {}
        for each in wanted:
            if SETS[each.set].interval:
                last = each._replace(key=each.key[len(each.key) // 2 :])
                ranges.setdefault(each.set, []).append((key_fields(each, SETS), key_fields(last, SETS)))

        def passes(direction, own, other, protocol, port):
            def name(kind):
                return for_ip(f"{kind}_{WAYS[direction]}", own)

            def within(kind, *fields):
                rows = ranges.get(name(kind), ())
                found = sum(
                    all(a <= x <= b for a, x, b in zip(lo, fields, hi, strict=True)) for lo, hi in rows
                )
                assert found < 2, "the kernel refuses ranges that overlap"
                return found

            peers = wanted.get(tables.key(for_ip("who", other), other), bytes(4))
            pieces = [("ports", port), ("ports", 0), ("blocks", port & 0xFF00)]
            return bool(
                tables.key(name("isolated"), own) not in wanted
                or tables.key(name("all"), own, peers) in wanted
                or any(
                    tables.key(name(kind), own, peers, NUMBERS[protocol], n) in wanted for kind, n in pieces
                )
                or within("ranges_all", own, other)
                or within(f"ranges_{protocol.lower()}", own, other, port.to_bytes(2))
            )

        return passes

    def admits(self, address):
        return self.lookup()("ingress", addresses(0)[0], addresses(address)[0], "TCP", 80)


def specified(rules, direction, own, other, ip, protocol, port):
    """Judge a flow as the NetworkPolicy API describes it."""
    pod, peer = rules.pods[key(own)], rules.peers.get(key(other), PeerPod(""))
    server, address = pod if direction == "ingress" else peer, ipaddress.ip_address(ip)
    lists = [each for name in pod.policies if (each := getattr(rules.policies[name], direction)) is not None]

    def in_block(block):
        inside = [address in ipaddress.ip_network(each) for each in (block.cidr, *block.exceptions)]
        return inside[0] and not any(inside[1:])

    def has_port(each):
        if each.name:
            return each.protocol == protocol and NamedPort(each.name, protocol, port) in server.ports
        return each.protocol == protocol and (not each.first or each.first <= port <= each.last)

    return not lists or any(
        ({*rule.groups} & {*peer.groups} or any(map(in_block, rule.blocks)))
        and (not rule.ports or any(map(has_port, rule.ports)))
        for rule in itertools.chain(*lists)
    )


def random_update(rng, share):
    def some(choices, most=2):
        return tuple(rng.sample(choices, rng.randint(0, most)))

    blocks = [
        *ANYWHERE,
        Block("10.244.0.0/29", ("10.244.0.2/31", "10.244.0.3/32", "10.244.0.7/32")),
        Block("10.244.0.4/30"),
        Block("fd00::/64", ("fd00::/126",)),
    ]
    ports = [
        Port("TCP", 80, 80), Port("SCTP", 80, 80), Port("UDP"), Port("TCP", 200, 1100), Port("TCP", 60, 255),
        Port("TCP", name="web"), Port("UDP", name="web"),
    ]  # fmt: skip
    named = [NamedPort("web", "TCP", 80), NamedPort("web", "UDP", 53), NamedPort("web", "TCP", 1101)]

    def rules():
        count = rng.randint(-1, 3)
        return (
            None if count < 0 else tuple(Rule(some("abc"), some(blocks), some(ports)) for _ in range(count))
        )

    return Update(
        policies={name: Policy(rules(), rules()) for name in "xyz" if rng.random() < share},
        pods={
            key(n): LocalPod("uid", {}, some("xyz"), some(named))
            for n in range(LOCAL)
            if rng.random() < share
        },
        peers={
            key(n): PeerPod("uid", some("abc"), some(named)) if rng.random() < 0.8 else None
            for n in range(PODS)
            if rng.random() < share
        },
    )


@pytest.mark.slow
@pytest.mark.parametrize("number", long_except(range(3), 0))
def test_the_sets_and_the_explanations_follow_the_specification_through_random_changes(number):
    rng, node = random.Random(number), Node()
    for share in (1, *[0.3] * 12):
        node.pods.apply(random_update(rng, share))
        passes, rules = node.lookup(), node.pods.rules
        for own, other, direction, family in itertools.product(range(LOCAL), range(PODS + 1), WAYS, (0, 1)):
            ip = addresses(other)[family]
            permitted = rules.permitted(rules.pods[key(own)], direction, node.pods.remote(ip))
            for protocol, port in rng.sample(PROBES, 5):
                expected = specified(rules, direction, own, other, ip, protocol, port)
                assert passes(direction, addresses(own)[family], ip, protocol, port) == expected
                asked = Ports(NUMBERS[protocol], port, port)
                covered = any(each.covers(asked) for each in itertools.chain(*permitted.values()))
                assert (covered or not permitted) == expected
    node.pods.clear()
    assert not node.tables.wanted()


def serving(count=PODS):
    """Return a node whose pod 0 admits the group of all other pods."""
    node = Node(count)
    pods = {key(n): LocalPod("uid", policies=("x",) * (n == 0)) for n in range(LOCAL)}
    peers = {key(n): PeerPod("uid", ("a",)) for n in range(1, count)}
    node.pods.apply(Update(True, {"x": Policy((Rule(("a",)),))}, pods, peers))
    return node


def test_an_address_has_a_pods_rights_only_while_that_pod_alone_holds_it():
    node = serving()
    assert node.admits(5)
    node.attach(20, address=5)
    assert not node.admits(5)
    node.detach(5)
    assert not node.admits(5)
    node.attach(6, uid="successor")
    assert not node.admits(6)
    node.attach(7, uid="")
    assert node.admits(7)


@pytest.mark.parametrize("entry", [None, LocalPod("another"), LocalPod("uid", policies=("unknown",))])
def test_a_pod_whose_rules_are_unknown_is_closed_in_both_directions(entry):
    node = serving()
    node.pods.apply(Update(pods={key(1): entry}))
    assert not any(node.lookup()(each, addresses(1)[0], addresses(5)[0], "TCP", 80) for each in WAYS)


def test_a_new_pod_does_not_get_the_rules_of_a_detached_pod_whose_port_still_exists():
    node = serving()
    node.pods.apply(Update(policies={"y": Policy(())}, pods={key(1): LocalPod("uid", policies=("y",))}))
    node.detach(0)
    node.attach(1, address=0)
    assert not node.admits(5)
    assert node.tables.key("closed_in", "mh0") in node.tables.wanted()


def test_one_pods_change_is_one_element_for_each_address_however_many_pods_there_are():
    node = serving(500)
    node.tables.take_changes()
    node.pods.apply(Update(peers={key(77): None}))
    assert sorted(each.set for each in node.tables.take_changes()) == ["who4", "who6"]


def test_the_kernel_is_left_alone_until_the_first_update():
    assert not Node().tables.active
