"""The cost of NetworkPolicies on real Kubernetes, with 50 pods and 10 policies, and with 5,000 and 1,000.

Nine pods run on two nodes. The others exist only in the API server, so they have no addresses. A third watcher
tracks up to 110 of them, kubelet's limit, with this script in the daemon's place: its memory and CPU time are
measured. The time until a policy is in force is measured with packets between two running pods. With --blocks, one node
instead gets 60 pods that share a list of 2,000 ipBlocks, and its daemon's memory is measured. Prints; asserts nothing.

    python tests/bench/bench_networkpolicy.py [--rounds 15] [--blocks]

Each namespace has 100 pods and 20 policies, and the timed policy admits the pods of all namespaces. Its time
counts from the request to the API server. With --blocks, the policy has ten ports, each change replaces all
the blocks, and the daemon's memory includes the code that `doctor` loads. The manual has the medians of 7
rounds, and of 15 with --blocks.
"""

import argparse
import ipaddress
import random
import re
import shutil
import socket
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchlib import show

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.namespaces.process import signals_raised
from meshd.core.state.pods import pod_endpoint_name
from meshd.runtimes.kubernetes import protocol
from tests.lab.podtools import add_pod
from tests.real.rigs.ninepods import NinePods, runnable
from tests.real.rigs.realkubernetes import running
from tests.real.rigs.realtools import Image
from tests.support.netpolicies import Party, policy
from tests.support.sockets import Server, ask

SIZES = ((50, 10), (5000, 1000))
RANGES, LISTED_PODS = 2000, 60
APPS, TRACKED, CHANGES = 10, 110, 200
ENVIRONMENT = [{"name": f"SETTING_{number}", "value": "v" * 60} for number in range(30)]  # makes a pod 6 kB


def pod(number):
    """Each namespace has 100 pods of ten applications."""
    labels = {"app": f"app-{number % APPS}", "release": "stable", "instance": f"i{number}"}
    return Party(f"pod-{number}", [], "elsewhere", f"team-{number // 100}", labels, {"web": ("TCP", 80)})


def rules(number):
    """Each namespace has 20 policies. Their peers are in it, in a fifth of the namespaces, and in all."""

    def app(offset):
        return {"matchLabels": {"app": f"app-{(number + offset) % APPS}"}}

    division = {"namespaceSelector": {"matchLabels": {"division": f"d{number % 5}"}}}
    others = {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": [f"app-{number % APPS}"]}]}
    return policy(
        f"team-{number // 20}",
        f"policy-{number}",
        podSelector=app(0),
        ingress=[{"from": [{"podSelector": app(1)}, division], "ports": [{"port": "web"}]}],
        egress=[{"to": [{"podSelector": others}, {"namespaceSelector": {}, "podSelector": app(2)}]}],
    )


def fill(cluster, pods, policies):
    for number in pods:
        made = pod(number)
        if number % 100 == 0:
            labels = {"division": f"d{number // 100 % 5}"}
            cluster.call(
                "POST", "/api/v1/namespaces", {"metadata": {"name": made.namespace, "labels": labels}}
            )
        document = runnable(made)
        document["spec"]["containers"][0]["env"] = ENVIRONMENT
        cluster.call("POST", f"/api/v1/namespaces/{made.namespace}/pods", document)
    for number in policies:
        path = f"/apis/networking.k8s.io/v1/namespaces/team-{number // 20}/networkpolicies"
        cluster.call("POST", path, rules(number))


@contextmanager
def as_daemon(cluster, pods):
    """Start a new watcher that tracks pods of all namespaces. Yield its pid and the list of its updates."""
    tracked = [pod(number * 47 % pods) for number in range(min(TRACKED, pods))]
    updates = []

    def receive():
        with connection.makefile("rb") as lines:
            updates.extend(line for line in lines if b'"update"' in line[:20])

    host = cluster.control
    with cluster.socket_unit(host), socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(host.dir / "run" / protocol.SOCKET))
        keys = tuple(pod_endpoint_name(each.name, each.namespace) for each in tracked)
        connection.sendall(protocol.encode(protocol.Hello(protocol.VERSION, keys)))
        thread = threading.Thread(target=receive)
        thread.start()
        try:
            wait_for("the full update", 300, lambda: bool(updates))
            yield cluster.watchers[host.name].pid, updates
        finally:
            connection.shutdown(socket.SHUT_RDWR)
            thread.join()


def cpu_ms(pid):
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6


def peak_mb(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6


def measure_watcher(cluster, pods):
    with as_daemon(cluster, pods) as (pid, updates):
        started = cpu_ms(pid)
        for number in range(CHANGES):
            change = [{"op": "replace", "path": "/metadata/labels/app", "value": f"app-{2 - number % 2}"}]
            cluster.call("PATCH", "/api/v1/namespaces/team-0/pods/pod-1", change)
            wait_for("the update", 30, lambda number=number: len(updates) == number + 2)
        each = (cpu_ms(pid) - started) / CHANGES
        peak = peak_mb(pid)
    print(f"watcher: {peak:.0f} MB at most; {started / 1000:.1f} s of CPU until its first update,")
    print(f"  of {len(updates[0]) / 1000:.0f} kB; {each:.2f} ms of CPU for a changed pod", flush=True)


def measure_delay(nine, rounds, ingress):
    """Switch between the rules ``ingress(True)`` and ``ingress(False)``. Count from the request to the API server."""
    server, client = nine.model.pods[:2]

    def answered():
        return isinstance(ask(nine.places[client], server.ips[0], 8000, "udp", seconds=0.01), tuple)

    def accept(allowed):
        timed = policy("x", "timed", ingress=ingress(allowed))
        began = time.monotonic()
        nine.set_policies(timed)
        return began

    opened, closed = [], []
    with closing(Server(nine.places[server], "server")):
        accept(False)
        time.sleep(3)
        for _ in range(rounds):
            began = accept(True)
            wait_for("the pod is open", 30, answered, poll_max_s=0)
            opened.append(1000 * (time.monotonic() - began))
            time.sleep(0.5)
            began = last = accept(False)
            while time.monotonic() < min(last + 1.5, began + 30):
                last = time.monotonic() if answered() else last
                time.sleep(0.005)
            closed.append(1000 * (last - began))
    show("from a policy's change to the first answer", opened, "ms")
    show("from a policy's change to the last answer", closed, "ms")


def measure_blocks(cluster, nine, rounds):
    """Replace all ranges at each change. The extra pods are namespaces that the CNI plugin attaches."""
    (server, client), rng = nine.model.pods[:2], random.Random(1)
    node = next(each for each in cluster.nodes if each.name == server.node)
    for number in range(LISTED_PODS):
        extra = Party(f"extra-{number}", [], "elsewhere", "x", {}, {})
        made = cluster.call("POST", "/api/v1/namespaces/x/pods", runnable(extra))
        add_pod(cluster.lab, node, extra.name, number, "x", made["metadata"]["uid"])

    def ingress(allowed):
        cidrs = [f"{ipaddress.ip_address(n << 9)}/24" for n in rng.sample(range(11 << 15, 126 << 15), RANGES)]
        peers = [{"ipBlock": {"cidr": each}} for each in cidrs + [f"{client.ips[0]}/32"] * allowed]
        return [
            {"from": peers, "ports": [{"protocol": "UDP", "port": port} for port in range(8000, 8020, 2)]}
        ]

    print(f"--- {RANGES} ranges and 10 ports for {LISTED_PODS} pods")
    before = peak_mb(node.pid)
    measure_delay(nine, rounds, ingress)
    print(f"daemon: {peak_mb(node.pid):.0f} MB at most; {before:.0f} MB before the policy", flush=True)


def measure(cluster, nine, rounds):
    credentials = (
        f"/proc/{host.keeper}/root/etc/meshd-kubernetes" for host in (cluster.nodes[0], cluster.control)
    )
    shutil.copytree(*credentials)
    had_pods = had_policies = 0
    for pods, policies in SIZES:
        fill(cluster, range(had_pods, pods), range(had_policies, policies))
        had_pods, had_policies = pods, policies
        print(f"--- {pods} pods, {policies} policies")
        measure_watcher(cluster, pods)
        measure_delay(nine, rounds, lambda allowed: [{"from": [{"namespaceSelector": {}}]}] * allowed)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--blocks", action="store_true")
    options = parser.parse_args()
    with signals_raised(), ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="meshd-bench-")))
        lab = Lab.up(3, folder / "lab")
        stack.callback(lab.down)
        cluster = stack.enter_context(running(lab, Image.make(folder / "image"), folder))
        cluster.enforce_policies()
        (measure_blocks if options.blocks else measure)(cluster, NinePods(cluster, stack), options.rounds)


if __name__ == "__main__":
    main()
