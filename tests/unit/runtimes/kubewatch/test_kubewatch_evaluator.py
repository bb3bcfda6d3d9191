"""Selector evaluation: against an independent prediction, and the cases that the generator does not make."""

import itertools
from ipaddress import ip_address, ip_network

import msgspec
import pytest

from meshd.core.state.pods import pod_endpoint_name
from meshd.runtimes.kubernetes.protocol import IpBlock, NamedPort, Rule, Update
from meshd.runtimes.kubewatch import objects, selectors
from meshd.runtimes.kubewatch.evaluator import PolicyEvaluator
from tests.support.netpolicies import PORTS, Generator, Model, Party, pod_object, policy

EVERY_POD = [{"from": [{"namespaceSelector": {}}]}]


class Node:
    """An evaluator, and what its updates add up to."""

    def __init__(self, *tracked):
        self.evaluator = PolicyEvaluator()
        self.told = Update(True)
        for key in tracked:
            self.evaluator.track(key)

    def put(self, document):
        kind, metadata = getattr(objects, document["kind"]), document["metadata"]
        self._put(document)(
            (metadata.get("namespace", ""), metadata["name"]), msgspec.convert(document, kind)
        )

    def delete(self, document):
        self._put(document)((document["metadata"].get("namespace", ""), document["metadata"]["name"]), None)

    def _put(self, document):
        return getattr(self.evaluator, f"put_{document['kind'].lower().removeprefix('network')}")

    def update(self, *documents):
        for each in documents:
            self.put(each)
        update = self.evaluator.update()
        for name in ("policies", "pods", "peers") if update else ():
            table = getattr(self.told, name)
            for key, value in getattr(update, name).items():
                if value is None:
                    del table[key]
                else:
                    table[key] = value
        return update

    def load(self, model):
        namespaces = [namespace(name, labels) for name, labels in model.namespaces.items()]
        return self.update(*namespaces, *map(pod_object, model.pods), *model.policies)

    def allows(self, local, direction, other, family, protocol, port):
        """Judge one end of a connection, as meshd/runtimes/kubernetes/protocol.py defines the messages."""
        own, peer = self.told.pods[key_of(local)], self.told.peers.get(key_of(other))
        server = own if direction == "ingress" else peer
        address = ip_address(other.ips[family])

        def within(block):
            return address in ip_network(block.cidr) and not any(map(within, map(IpBlock, block.exceptions)))

        def is_port(entry):
            if entry.name:
                return server is not None and NamedPort(entry.name, protocol, port) in server.ports
            return not entry.last or entry.first <= port <= entry.last

        lists = [getattr(self.told.policies[name], direction) for name in own.policies]
        return all(rules is None for rules in lists) or any(
            (any(map(within, rule.blocks)) or (peer and set(rule.groups) & set(peer.groups)))
            and (not rule.ports or any(each.protocol == protocol and is_port(each) for each in rule.ports))
            for rules in lists
            for rule in rules or ()
        )


def key_of(party):
    return pod_endpoint_name(party.name, party.namespace)


def namespace(name, labels=None):
    return {"kind": "Namespace", "metadata": {"name": name, "labels": labels or {}}}


def pod(name, namespace="x", labels=None, spec=None, phase="Running", **metadata):
    metadata = {
        "name": name,
        "namespace": namespace,
        "uid": f"uid-{name}",
        "labels": labels or {},
        **metadata,
    }
    return {"kind": "Pod", "metadata": metadata, "spec": spec or {}, "status": {"phase": phase}}


@pytest.fixture
def node():
    made = Node("own.x.pod")
    made.update(namespace("x"), pod("own"))
    return made


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 12), *(pytest.param(seed, 50, marks=pytest.mark.long) for seed in range(4))]
)
def test_generated_policies_allow_what_the_prediction_does(seed, rounds):
    model = Model.of_nine_pods(["one", "two"])
    for number, each in enumerate(model.pods, 1):
        each.ips = [f"10.244.0.{number}", f"fd00:244::{number}"]
    outside = Party("outside", ["192.0.2.254", "2001:db8::fe"])
    tracked = {name: [key_of(each) for each in model.pods if each.node == name] for name in ("one", "two")}
    nodes = {name: Node(*keys) for name, keys in tracked.items()}
    generator = Generator(seed, [*model.pods, outside])
    verdicts = set()
    for number in range(rounds):
        for node, old in itertools.product(nodes.values(), model.policies if number % 2 else ()):
            node.delete(old)
        kept = [] if number % 2 else model.policies
        by_name = {str(each["metadata"]): each for each in (*kept, *generator.policies())}
        model.policies = list(by_name.values())
        if number % 3:  # policies and labels change in separate updates, or in one
            for node in nodes.values():
                node.load(model)
        generator.relabel(model)
        for name, node in nodes.items():
            node.load(model)
            assert node.told == Node(*tracked[name]).load(model), "the updates must add up to a full one"
        pairs = itertools.permutations([*model.pods, outside], 2)
        for (client, server), (protocol, port) in itertools.product(pairs, PORTS):
            flow = (number % 2, protocol, port)
            ends = ((client, "egress", server), (server, "ingress", client))
            allowed = all(nodes[end[0].node].allows(*end, *flow) for end in ends if end[0].node)
            assert allowed == model.allows(client, server, *flow), (number, client, server, flow)
            verdicts.add(allowed)
    assert verdicts == {True, False}


@pytest.mark.parametrize(
    ("spec", "ingress", "egress"),
    [
        ({}, (), None),
        ({"egress": []}, (), None),
        ({"egress": [{"to": [{}]}]}, (), (Rule(),)),
        ({"policyTypes": ["Egress"], "ingress": [{}]}, None, ()),
    ],
)
def test_policy_types_default_to_ingress_and_to_egress_if_it_has_rules(node, spec, ingress, egress):
    found = node.update(policy("x", "p", **spec)).policies["x/p"]
    assert (found.ingress, found.egress) == (ingress, egress)


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("10.1.2.3/16", "10.1.0.0/16"),
        ("010.001.000.100/032", "10.1.0.100/32"),
        ("::ffff:10.1.0.0/112", "10.1.0.0/16"),
        ("FD00:00a0:a001::1/48", "fd00:a0:a001::/48"),
        ("0.0.0.0/0", "0.0.0.0/0"),
    ],
)
def test_ranges_are_sent_in_their_canonical_form(node, written, sent):
    node.update(policy("x", "p", ingress=[{"from": [{"ipBlock": {"cidr": written, "except": [written]}}]}]))
    assert node.told.policies["x/p"].ingress[0].blocks == (IpBlock(sent, (sent,)),)


def test_finished_and_host_network_pods_are_no_peers(node):
    node.update(pod("job"), pod("done", phase="Succeeded"), pod("agent", spec={"hostNetwork": True}))
    assert set(node.update(policy("x", "p", ingress=EVERY_POD)).peers) == {"own.x.pod", "job.x.pod"}
    assert node.update(pod("job", phase="Failed")) == Update(peers={"job.x.pod": None})


def test_a_pod_is_in_no_group_until_its_namespace_is_known(node):
    untrusted = {"matchExpressions": [{"key": "untrusted", "operator": "DoesNotExist"}]}
    node.update(policy("x", "p", ingress=[{"from": [{"namespaceSelector": untrusted}]}]))
    assert node.update(pod("early", "y")) is None
    assert not node.evaluator.knows("early.y.pod", "uid-early")
    assert set(node.update(namespace("y")).peers) == {"early.y.pod"}


def test_a_static_pod_has_the_uid_that_kubelet_uses(node):
    node.update(pod("own", annotations={"kubernetes.io/config.mirror": "hash"}))
    assert node.told.pods["own.x.pod"].uid == "hash"


def test_named_ports_include_those_of_sidecars_but_not_of_other_init_containers(node):
    def container(name, number, **more):
        return {"ports": [{"name": name, "containerPort": number}, {"containerPort": 1}], **more}

    init = [container("once", 2), container("proxy", 3, restartPolicy="Always")]
    node.update(pod("own", spec={"containers": [container("web", 4)], "initContainers": init}))
    assert node.told.pods["own.x.pod"].ports == (NamedPort("web", "TCP", 4), NamedPort("proxy", "TCP", 3))


@pytest.mark.parametrize("how", ["untracked", "deleted"])
def test_nothing_remains_of_a_pod_that_is_gone(node, how):
    node.update(pod("other"), policy("x", "p", ingress=EVERY_POD))
    node.evaluator.untrack_pod("own.x.pod") if how == "untracked" else node.delete(pod("own"))
    node.update()
    assert node.told == Update(True)


def test_changes_that_do_not_affect_the_node_send_nothing(node):
    node.update(policy("x", "p", ingress=EVERY_POD), pod("other"))
    assert node.update(pod("other", labels={"new": "label"}, phase="Pending"), policy("y", "p")) is None


def test_a_changed_pod_is_compared_with_as_few_selectors_in_a_large_cluster_as_in_a_small_one(monkeypatch):
    def comparisons(count):
        node = Node(*(f"db.n{number}.pod" for number in range(count)))
        for name in (f"n{number}" for number in range(count)):
            web = {"podSelector": {"matchLabels": {"app": "web"}}}
            team = {"namespaceSelector": {"matchLabels": {"team": name}}}
            rules = policy(name, "p", ingress=[{"from": [web, team]}])
            node.update(namespace(name, {"team": name}), pod("db", name), pod("web", name), rules)
        seen = []
        with monkeypatch.context() as patch:
            all_hold = selectors.labels_match
            patch.setattr(selectors, "labels_match", lambda *args: seen.append(args) or all_hold(*args))
            assert list(node.update(pod("web", "n0", {"app": "web"})).peers) == ["web.n0.pod"]
        return len(seen)

    assert comparisons(100) == comparisons(2) > 0
