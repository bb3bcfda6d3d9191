"""The nftables set elements that follow from the watcher's entries and the endpoint records."""

import ipaddress
import itertools
import random

import pytest

from meshd.core.plan import names
from meshd.core.plan.elements import PROTOCOLS, set_name_for_ip
from meshd.model import Endpoint
from meshd.runtimes.kubernetes.chains import WAYS
from meshd.runtimes.kubernetes.pods import PodPolicyState
from meshd.runtimes.kubernetes.ports import Ports
from meshd.runtimes.kubernetes.protocol import (
    ANYWHERE,
    IpBlock,
    LocalPod,
    NamedPort,
    PeerPod,
    Policy,
    Port,
    Rule,
    Update,
)
from meshd.runtimes.kubernetes.tables import PodPolicyNftTables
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
    """Pod N has the address N. The first ``local`` pods run on this node."""

    def __init__(self, count=PODS, local=LOCAL):
        self.tables, self.local = PodPolicyNftTables(), local
        self.pods = PodPolicyState(self.tables)
        for number in range(count):
            self.attach(number)

    def attach(self, number, uid="uid", address=None):
        ips = addresses(number if address is None else address)
        endpoint = Endpoint(NETWORK, HOST, key(number), number, ips, bytes(6), "eth0", pod_uid=uid)
        self.pods.put_endpoint(number.to_bytes(16), endpoint, f"mh{number}" * (number < self.local))

    def detach(self, number):
        self.pods.put_endpoint(number.to_bytes(16), None)

    def lookup(self):
        """Return a function that makes the lookups of the chains ``in`` and ``out``."""
        key, wanted = self.tables.key, self.tables.wanted()

        def range_class(ip):
            ranges = (each for each in wanted if each.set == set_name_for_ip("ranges", ip))
            found = [wanted[each] for each in ranges if each.key[: len(ip)] <= ip <= each.key[len(ip) :]]
            assert len(found) < 2, "the kernel refuses ranges that overlap"
            return found and found[0]

        def passes(direction, own, other, protocol, port):
            def audience(peers):
                pieces = [("ports", port), ("blocks", port >> 8), ("protocols",)]
                keys = [key(f"{kind}_{way}", peers, NUMBERS[protocol], *n) for kind, *n in pieces]
                return next(filter(None, map(wanted.get, [*keys, key(f"all_{way}", peers)])), peers)

            way = WAYS[direction]
            classes = (
                wanted.get(key(set_name_for_ip("who", other), other)),
                wanted.get(key("anywhere", 2 if len(other) == 4 else 10)),
                (way == "in" and wanted.get(key(set_name_for_ip("nodes", other), other)))
                or range_class(other),
            )
            return key(set_name_for_ip(f"isolated_{way}", own), own) not in wanted or any(
                key(set_name_for_ip("allowed", own), own, audience(each)) in wanted
                for each in classes
                if each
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
        IpBlock("10.244.0.0/29", ("10.244.0.2/31", "10.244.0.3/32", "10.244.0.7/32")),
        IpBlock("10.244.0.4/30"),
        IpBlock("fd00::/64", ("fd00::/126",)),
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
@pytest.mark.parametrize("number", long_except(range(10), 0))
def test_the_sets_and_the_explanations_follow_the_specification_through_random_changes(number):
    rng, node = random.Random(number), Node()
    for share in (1, *[0.3] * 12):
        node.pods.apply(random_update(rng, share))
        passes, rules = node.lookup(), node.pods.rules
        for own, other, direction, family in itertools.product(range(LOCAL), range(PODS + 1), WAYS, (0, 1)):
            ip = addresses(other)[family]
            permitted = rules.allowed_ports_by_policy(rules.pods[key(own)], direction, node.pods.remote(ip))
            for protocol, port in rng.sample(PROBES, 5):
                expected = specified(rules, direction, own, other, ip, protocol, port)
                assert passes(direction, addresses(own)[family], ip, protocol, port) == expected
                asked = Ports(NUMBERS[protocol], port, port)
                covered = any(each.covers(asked) for each in itertools.chain(*permitted.values()))
                assert (covered or not permitted) == expected
    restarted = Node()
    restarted.pods.apply(rules.snapshot())
    assert restarted.tables.wanted() == node.tables.wanted()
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


RANGES = tuple(IpBlock(f"11.{number}.0.0/24") for number in range(200))
TEN_PORTS = tuple(Port("TCP", port, port) for port in range(80, 100, 2))
SHAPES = {
    "one rule": lambda blocks: (Rule((), blocks, TEN_PORTS),),
    "a rule for each range": lambda blocks: tuple(Rule((), (each,), TEN_PORTS) for each in blocks),
    "exceptions": lambda blocks: (
        Rule((), (IpBlock("0.0.0.0/0", tuple(b.cidr for b in blocks)),), TEN_PORTS),
    ),
    "a port for each range": lambda blocks: tuple(
        Rule((), (each,), (Port("TCP", port, port),)) for port, each in enumerate(blocks, 1)
    ),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_ranges_pods_and_ports_do_not_multiply_and_one_change_leaves_the_other_ranges_alone(shape):
    node = Node(20, local=20)
    pods = {key(n): LocalPod("uid", policies=("x", f"own{n}")) for n in range(20)}
    own = {f"own{n}": Policy((Rule((), ANYWHERE, (Port("UDP", n + 1, n + 1),)),)) for n in range(20)}
    node.pods.apply(Update(True, {"x": Policy(SHAPES[shape](RANGES)), **own}, pods))
    assert len(node.tables.take_changes()) < 2 * len(RANGES) + 15 * len(pods)
    node.pods.apply(Update(policies={"x": Policy(SHAPES[shape](RANGES[:-1]))}))
    assert 0 < len(node.tables.take_changes()) <= 3
    node.detach(3)
    assert len(node.tables.take_changes()) < 15


@pytest.mark.parametrize(
    ("blocks", "admitted"),
    [
        ([IpBlock("192.0.2.7/32")], True),
        ([IpBlock("172.16.0.0/12")], True),
        ([IpBlock("10.244.0.99/32")], True),
        ([IpBlock("0.0.0.0/0", ("10.244.0.0/16",))], True),
        ([IpBlock("0.0.0.0/0", ("192.0.2.0/24",)), IpBlock("172.16.0.7/32")], True),
        ([IpBlock("0.0.0.0/0", ("192.0.2.0/24",))], False),
        ([IpBlock("192.0.2.0/24", ("192.0.2.7/32",))], False),
        ([IpBlock("10.244.0.0/16", ("10.244.0.99/32",))], False),
        ([IpBlock("192.0.2.8/32"), IpBlock("2001:db8::/32")], False),
    ],
)
@pytest.mark.parametrize("rules_first", [False, True])
def test_an_ipblock_admits_a_node_by_any_of_its_addresses_unless_it_excepts_a_nic(
    blocks, admitted, rules_first
):
    node, own = (
        Node(),
        [ipaddress.ip_address(each).packed for each in ("192.0.2.7", "172.16.0.7", "2001:db8::7")],
    )
    pod, endpoint = (
        LocalPod("uid", policies=("x",)),
        Endpoint(NETWORK, HOST, "node", 99, addresses(99), bytes(6), names.host(NETWORK)),
    )
    steps = [
        lambda: node.pods.apply(Update(True, {"x": Policy((Rule((), (*blocks,)),))}, {key(0): pod})),
        lambda: node.pods.put_endpoint(b"e" * 16, endpoint),
        lambda: node.pods.set_node_addresses(HOST, (*own,)),
    ]
    for step in steps if rules_first else reversed(steps):
        step()
    assert node.admits(99) == admitted
    assert (
        bool(node.pods.rules.allowed_ports_by_policy(pod, "ingress", node.pods.remote(addresses(99)[0]))["x"])
        == admitted
    )
    node.pods.apply(Update(pods={key(n): LocalPod("uid") for n in range(LOCAL)}))
    assert not node.tables.wanted()


def test_the_kernel_is_left_alone_until_the_first_update():
    assert not Node().tables.active
