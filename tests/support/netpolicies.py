"""Generated NetworkPolicies for nine pods, and a prediction of the connections that they allow.

The prediction follows the API reference for one connection at a time, on the objects' JSON. It shares no code
with meshd.
"""

import ipaddress
from dataclasses import dataclass, field
from functools import cache
from random import Random

ip_address, ip_network = cache(ipaddress.ip_address), cache(ipaddress.ip_network)  # parsing is slow

NAMESPACES = ("x", "y", "z")
PORTS = (("TCP", 80), ("TCP", 81), ("UDP", 80), ("UDP", 81), ("SCTP", 80))
"""The ports on which every pod listens."""

NAMED_PORTS = (
    {"web": ("TCP", 80), "data": ("UDP", 81)},
    {"web": ("TCP", 81), "data": ("UDP", 80), "signal": ("SCTP", 80)},
    {"data": ("TCP", 80)},
    {},
)
"""Pods take turns at these, so that a name means different ports, another protocol, or nothing."""

POD_LABELS = {"app": ("a", "b", "c"), "example.org/tier": ("front", "back", "")}
NAMESPACE_LABELS = {"team": ("red", "blue"), "stage": ("test", "live")}
NAME_LABEL = "kubernetes.io/metadata.name"


@dataclass(eq=False)
class Party:
    """An end of a connection: a pod if it has a namespace, and otherwise a node or an outside host."""

    name: str
    ips: list[str]  # IPv4, then IPv6
    node: str = ""  # the node that it is, or that it runs on
    namespace: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    ports: dict[str, tuple[str, int]] = field(default_factory=dict)
    lan_ips: list[str] = field(default_factory=list)  # of a node, whose ``ips`` are on the pod network

    def __repr__(self):
        return f"{self.namespace}/{self.name}" if self.namespace else self.name


@dataclass
class Model:
    """What the API server holds."""

    pods: list[Party]
    namespaces: dict[str, dict[str, str]]  # each namespace's labels
    policies: list[dict] = field(default_factory=list)

    @classmethod
    def of_nine_pods(cls, nodes):
        """Return three namespaces of three pods without addresses, which alternate between the nodes."""
        names = [(namespace, name) for namespace in NAMESPACES for name in "abc"]
        pods = [
            Party(name, [], nodes[at % len(nodes)], namespace, {"app": name}, NAMED_PORTS[at % 4])
            for at, (namespace, name) in enumerate(names)
        ]
        return cls(pods, {name: {NAME_LABEL: name} for name in NAMESPACES})

    def allows(self, client, server, family, protocol, port):
        """Predict whether a connection is allowed. `family` is 0 for IPv4 and 1 for IPv6."""
        if client is server or (not client.namespace and client.node and client.node == server.node):
            return True
        return all(
            self._side_allows(pod, direction, other, server, family, protocol, port)
            for pod, direction, other in ((client, "Egress", server), (server, "Ingress", client))
        )

    def _side_allows(self, pod, direction, other, server, family, protocol, port):
        isolating = [
            policy["spec"]
            for policy in self.policies
            if policy["metadata"]["namespace"] == pod.namespace
            and _selects(policy["spec"]["podSelector"], pod.labels)
            and direction in _types(policy["spec"])
        ]
        for spec in isolating:
            for rule in spec.get(direction.lower(), []):
                peers, ports = rule.get("from" if direction == "Ingress" else "to"), rule.get("ports")
                if peers and not any(self._is_peer(each, pod.namespace, other, family) for each in peers):
                    continue
                if not ports or any(_is_port(each, server, protocol, port) for each in ports):
                    return True
        return not isolating

    def _is_peer(self, peer, own_namespace, other, family):
        if "ipBlock" in peer:
            block, own = peer["ipBlock"], other.lan_ips[family : family + 1]
            holes = [*map(ip_network, block.get("except", []))]
            return any(
                ip_address(ip) in ip_network(block["cidr"])
                and not any(ip_address(each) in hole for each in (ip, *own) for hole in holes)
                for ip in (other.ips[family], *own)
            )
        if not other.namespace or not _selects(peer.get("podSelector", {}), other.labels):
            return False
        if "namespaceSelector" in peer:
            return _selects(peer["namespaceSelector"], self.namespaces[other.namespace])
        return other.namespace == own_namespace


def _types(spec):
    return spec.get("policyTypes") or (["Ingress", "Egress"] if spec.get("egress") else ["Ingress"])


def _selects(selector, labels):
    if not selector.get("matchLabels", {}).items() <= labels.items():
        return False
    for each in selector.get("matchExpressions", []):
        present = each["key"] in labels
        listed = present and labels[each["key"]] in each.get("values", [])
        if not {"In": listed, "NotIn": not listed, "Exists": present, "DoesNotExist": not present}[
            each["operator"]
        ]:
            return False
    return True


def _is_port(entry, server, protocol, port):
    if entry.get("protocol", "TCP") != protocol:
        return False
    if "port" not in entry:
        return True
    if isinstance(entry["port"], str):
        return server.ports.get(entry["port"]) == (protocol, port)
    return entry["port"] <= port <= entry.get("endPort", entry["port"])


def policy(namespace, name, **spec):
    """Return a NetworkPolicy. It selects the whole namespace unless `spec` has a podSelector."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"podSelector": {}, **spec},
    }


def pod_object(pod, **container):
    """Return the API object of a pod."""
    ports = [
        {"name": name, "protocol": protocol, "containerPort": number}
        for name, (protocol, number) in pod.ports.items()
    ]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": pod.namespace, "name": pod.name, "labels": pod.labels},
        "spec": {"nodeName": pod.node, "containers": [{"name": "main", "ports": ports, **container}]},
    }


class Generator:
    """Makes random policies and labels from a seed. Its ipBlocks cut through the addresses of `parties`."""

    def __init__(self, seed, parties):
        self._random = Random(seed)
        self._addresses = [ip_address(ip) for party in parties for ip in party.ips + party.lan_ips]

    def policies(self):
        """Return one to six policies. Names recur, so the next set updates some and deletes others."""
        places = [(namespace, f"policy-{number}") for namespace in NAMESPACES for number in range(3)]
        chosen = self._random.sample(places, self._random.randint(1, 6))
        return [policy(namespace, name, **self._spec()) for namespace, name in chosen]

    def relabel(self, model):
        """Give two pods and one namespace new labels."""
        for pod in self._random.sample(model.pods, 2):
            pod.labels = self._labels(POD_LABELS)
        name = self._random.choice(NAMESPACES)
        model.namespaces[name] = {NAME_LABEL: name, **self._labels(NAMESPACE_LABELS)}

    def _chance(self, probability):
        return self._random.random() < probability

    def _some(self, make, *counts):
        return [make() for _ in range(self._random.choice(counts))]

    def _labels(self, choices):
        return {key: self._random.choice(values) for key, values in choices.items() if self._chance(0.75)}

    def _spec(self):
        spec = {"podSelector": self._selector(POD_LABELS)}
        if types := self._random.choice([[], [], ["Ingress"], ["Egress"], ["Ingress", "Egress"]]):
            spec["policyTypes"] = types
        for direction, peers in (("ingress", "from"), ("egress", "to")):
            if self._chance(0.8):
                spec[direction] = [self._rule(peers) for _ in range(self._random.choice((0, 1, 1, 2, 3)))]
        return spec

    def _rule(self, peers):
        rule = {}
        if self._chance(0.85):
            rule[peers] = self._some(self._peer, 0, 1, 1, 1, 2, 2, 3)
        if self._chance(0.7):
            rule["ports"] = self._some(self._port, 0, 1, 1, 2, 3)
        return rule

    def _peer(self):
        kind = self._random.choice(("pods", "namespaces", "both", "block"))
        if kind == "block":
            return {"ipBlock": self._block()}
        peer = {}
        if kind != "namespaces":
            peer["podSelector"] = self._selector(POD_LABELS)
        if kind != "pods":
            peer["namespaceSelector"] = self._selector({**NAMESPACE_LABELS, NAME_LABEL: NAMESPACES})
        return peer

    def _selector(self, choices):
        selector = {}
        for _ in range(self._random.choice((0, 1, 1, 1, 2))):
            key = self._random.choice(list(choices))
            operator = self._random.choice(("=", "=", "In", "NotIn", "Exists", "DoesNotExist"))
            if operator == "=":
                selector.setdefault("matchLabels", {})[key] = self._random.choice(choices[key])
                continue
            expression = {"key": key, "operator": operator}
            if operator in ("In", "NotIn"):
                expression["values"] = self._random.sample(choices[key], self._random.randint(1, 2))
            selector.setdefault("matchExpressions", []).append(expression)
        return selector

    def _block(self):
        def around(address, *host_bits):
            length = max(address.max_prefixlen - self._random.choice(host_bits), 0)
            return ip_network((address, length), strict=False)

        cidr = around(self._random.choice(self._addresses), 0, 2, 8, 16, 128, 128)
        inside = [each for each in self._addresses if each in cidr]
        holes = self._some(lambda: around(self._random.choice(inside), 0, 0, 1, 8), 0, 1, 2, 3)
        excepted = [str(each) for each in holes if each.prefixlen > cidr.prefixlen]
        return {"cidr": str(cidr), **({"except": excepted} if excepted else {})}

    def _port(self):
        entry = self._random.choice([
            {}, {"port": 80}, {"port": 81}, {"port": 8080},
            {"port": 1, "endPort": 80}, {"port": 80, "endPort": 81}, {"port": 81, "endPort": 65535},
            {"port": "web"}, {"port": "data"}, {"port": "data"}, {"port": "signal"},
        ])  # fmt: skip
        protocol = self._random.choice((None, "TCP", "UDP", "UDP", "SCTP"))
        return {**entry, "protocol": protocol} if protocol else entry
