"""Three namespaces of three pods on a real cluster that enforces NetworkPolicies, with a Service for each pod."""

import itertools
import time

from meshctl.lab import wires
from tests.real.rigs.podprobes import Probe, Prober
from tests.real.rigs.realkubernetes import START_S, addresses
from tests.real.rigs.realtools import NAME as IMAGE
from tests.support.netpolicies import NAMESPACES, PORTS, Generator, Model, Party, pod_object
from tests.support.safety import promise

SETTLE_S = 30
HEAD_START_S = 0.3  # for a change to take effect, which usually saves a second round
SERVICE_PORT_OFFSET = 8000  # a policy's ports are the pod's, never the Service's
DIALLED = [each for each in PORTS if each[0] != "SCTP"]  # through Services; not every kernel translates SCTP


def runnable(pod, *command):
    """Return the API object of a pod that kubelet can start."""
    made = pod_object(pod, image=IMAGE, imagePullPolicy="Never", command=command or ["/bin/sleep", "86400"])
    made["spec"] |= {"terminationGracePeriodSeconds": 0, "restartPolicy": "Never"}
    return made


def _service(pod):
    ports = [
        {"name": f"p{at}", "protocol": protocol, "port": port + SERVICE_PORT_OFFSET, "targetPort": port}
        for at, (protocol, port) in enumerate(DIALLED)
    ]
    spec = {
        "type": "NodePort",
        "externalTrafficPolicy": "Local",
        "ipFamilyPolicy": "RequireDualStack",
        "selector": {"pod": pod.name},
        "ports": ports,
    }
    return {"kind": "Service", "metadata": {"namespace": pod.namespace, "name": pod.name}, "spec": spec}


class NinePods:
    """Keeps the API server equal to `model`, and compares real connections with the model's prediction."""

    def __init__(self, cluster, stack):
        self.cluster = cluster
        self.model = Model.of_nine_pods([node.name for node in cluster.nodes])
        self.outside = Party("outside", [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)])
        self.repeated = 0  # how many probes were sent a second time
        self._written = {}
        pods = self.model.pods
        for pod in pods:
            pod.labels["pod"] = pod.name  # for its Service
        namespaces = ({"kind": "Namespace", "metadata": {"name": name}} for name in NAMESPACES)
        cluster.create(*namespaces, *map(runnable, pods), *map(_service, pods))
        stack.callback(self.set_policies)
        for name in NAMESPACES:
            cluster.kubectl(
                "wait", "pods", "-n", name, "--all", "--for=condition=Ready", f"--timeout={START_S}s"
            )
        places = {self.outside: f"/run/netns/{cluster.lab.lan}"}
        for pod in pods:
            found = cluster.call("GET", f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}")
            pod.ips = [each["ip"] for each in found["status"]["podIPs"]]
            places[pod] = cluster.network_namespace(found)
        endpoints = {each["name"]: each for each in cluster.control.get("endpoints")}
        for node in cluster.nodes:  # a node reaches pods from its own address on the pod network
            ips = [each.partition("/")[0] for each in endpoints[node.name]["ips"]]
            places[Party(node.name, ips, node.name, lan_ips=[*addresses(node)])] = f"/run/netns/{node.ns}"
        self.places = places  # each party's network namespace
        self.parties = list(places)
        self.probes = sorted(self._probes(), key=lambda probe: self.parties.index(probe.client))
        self.prober = Prober(places, [*pods, self.outside], stack)

    def _probes(self):
        pods, nodes = self.model.pods, {node.name: node for node in self.cluster.nodes}
        pairs = [*itertools.product(self.parties, pods), *itertools.product(pods, [self.outside])]
        for (client, server), family, (protocol, port) in itertools.product(pairs, (0, 1), PORTS):
            if client is not self.outside:
                yield Probe(client, server, family, protocol, port, (server.ips[family], port))
        for server in pods:
            path = f"/api/v1/namespaces/{server.namespace}/services/{server.name}"
            service = self.cluster.call("GET", path)["spec"]
            for family, entry in itertools.product((0, 1), service["ports"]):
                flow = (server, family, entry["protocol"], entry["targetPort"])
                for client in pods:
                    yield Probe(client, *flow, (service["clusterIPs"][family], entry["port"]))
                yield Probe(self.outside, *flow, (addresses(nodes[server.node])[family], entry["nodePort"]))

    def set_policies(self, *policies):
        """Create, update and delete NetworkPolicies, so that just these exist."""
        old, new = ({_path(each): each for each in some} for some in (self.model.policies, policies))
        for path, each in new.items():
            if path in old:
                self.cluster.call("PUT", path, each)
            else:
                self.cluster.call("POST", path.rpartition("/")[0], each)
        for path in old.keys() - new.keys():
            self.cluster.call("DELETE", path)
        self.model.policies = list(policies)

    def write_labels(self):
        """Give the API's pods and namespaces the labels of the model."""
        wanted = {f"/api/v1/namespaces/{name}": labels for name, labels in self.model.namespaces.items()}
        for pod in self.model.pods:
            wanted[f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}"] = {**pod.labels, "pod": pod.name}
        for path, labels in wanted.items():
            if self._written.get(path) != labels:
                self.cluster.call(
                    "PATCH", path, [{"op": "replace", "path": "/metadata/labels", "value": labels}]
                )
                self._written[path] = dict(labels)

    def mismatches(self):
        """Try every connection, and describe those whose outcome was not predicted, by probe.

        A probe ends before TCP would retransmit, so an allowed one that got no answer is sent once more. A
        forbidden one that got through is never excused.
        """
        predicted = {probe: self.model.allows(*probe[:5]) for probe in self.probes}
        outcomes = self.prober.run(self.probes)
        if unanswered := [probe for probe in self.probes if predicted[probe] and outcomes[probe] is not True]:
            self.repeated += len(unanswered)
            outcomes |= self.prober.run(unanswered)
        return {
            probe: f"{probe.client} -> {probe.server} {probe.protocol} {probe.port} at {probe.target}: {outcome}"
            for probe, outcome in outcomes.items()
            if outcome is not predicted[probe]
        }

    def check(self, what):
        """Try every connection, and fail unless all outcomes are as predicted."""
        found = self.mismatches()
        labels = {pod: pod.labels for pod in self.model.pods}
        details = [*[*found.values()][:40], labels, self.model.namespaces, *self.model.policies]
        text = "\n".join(map(str, [f"{what}: {len(found)} wrong", *details]))
        with promise("no connection that a NetworkPolicy forbids gets through"):
            assert all(self.model.allows(*probe[:5]) for probe in found), text
        assert not found, text

    def settle(self, what, seconds=SETTLE_S):
        """Wait for a round without any mismatch, and return how many rounds that took."""
        time.sleep(HEAD_START_S)
        deadline, rounds = time.monotonic() + seconds, 1
        while time.monotonic() < deadline:
            if not self.mismatches():
                return rounds
            rounds += 1
        self.check(what)
        return rounds

    def try_generated(self, seeds):
        """Check the policies and labels of each seed. Return a summary."""
        rounds = allowed = self.repeated = 0
        for seed in seeds:
            generator = Generator(seed, self.parties)
            generator.relabel(self.model)
            self.set_policies(*generator.policies())
            self.write_labels()
            rounds += self.settle(f"seed {seed}")
            allowed += sum(self.model.allows(*probe[:5]) for probe in self.probes)
        total = len(seeds) * len(self.probes)
        assert 0 < allowed < total
        counts = f"{allowed} connections allowed, {total - allowed} denied, {self.repeated} probes repeated"
        return f"{len(seeds)} policy sets in {rounds} rounds: {counts}"


def _path(policy):
    return "/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies/{name}".format(
        **policy["metadata"]
    )
