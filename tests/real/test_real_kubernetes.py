"""Real Kubernetes, set up as docs/kubernetes.md says: two nodes and a control plane without pods."""

import json
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass
from ipaddress import ip_address

import conda
import pytest
from realkubernetes import POD_CIDRS, START_S, Kubernetes, addresses, check
from realtools import NAME as IMAGE

from meshctl.lab import wires
from meshctl.lab.daemon import tail
from meshctl.lab.host import wait_for

pytestmark = [pytest.mark.long, pytest.mark.ci, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 4 * START_S)]

SERVER = r"""
busybox mkdir /tmp/cgi-bin
printf '#!/bin/sh\necho; echo $POD $REMOTE_ADDR\n' >/tmp/cgi-bin/who
busybox chmod +x /tmp/cgi-bin/who
echo ready >/tmp/index.html
exec httpd -f -p 8080 -h /tmp
"""
"""Answers /cgi-bin/who with the pod's own name and the client's address."""

NODE_PORT, LOCAL_NODE_PORT, HOST_PORT = 30080, 30081, 9090
LAN = [wires.address(wires.GATEWAY_NUMBER, family) for family in (4, 6)]
SYNC_S = 60  # until kube-proxy has written its rules


@dataclass
class Pod:
    namespace: str
    name: str
    ips: list[str]
    service_ips: list[str]

    def __str__(self):
        return f"{self.namespace}/{self.name}"


def pod_objects(namespace, name, node, **port):
    """Return a pod and a Service in front of it."""
    metadata = {"namespace": namespace, "name": name, "labels": {"pod": name}}
    container = {
        "name": "server",
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-ec", SERVER],
        "env": [{"name": "PATH", "value": "/bin"}, {"name": "POD", "value": f"{namespace}/{name}"}],
        "ports": [{"containerPort": 8080, **port}],
        "readinessProbe": {"httpGet": {"port": 8080}, "periodSeconds": 3, "timeoutSeconds": 10},
    }
    spec = {
        "nodeName": node.name,
        "containers": [container],
        "terminationGracePeriodSeconds": 1,
        "dnsPolicy": "None",
        "dnsConfig": {"nameservers": ["169.254.53.53"]},
    }
    return {"kind": "Pod", "metadata": metadata, "spec": spec}, service(namespace, name, name)


def service(namespace, name, pod, node_port=None, **spec):
    port = {"port": 80, "targetPort": 8080, "nodePort": node_port}
    kind = "NodePort" if node_port else "ClusterIP"
    spec |= {"type": kind, "selector": {"pod": pod}, "ports": [port], "ipFamilyPolicy": "RequireDualStack"}
    return {"kind": "Service", "metadata": {"namespace": namespace, "name": name}, "spec": spec}


def plugins_check(node):
    (found,) = [each for each in node.get("doctor") if each["check"] == "Kubernetes plugins"]
    return found


@pytest.fixture(scope="module")
def cluster(real_lab, image, tmp_path_factory):
    with ExitStack() as stack:
        made = Kubernetes(real_lab, tmp_path_factory.mktemp("kubernetes"), stack)
        subnets = (f"--subnet={cidr}" for cidr in POD_CIDRS)
        made.control.json("network", "create", "pods", "--kubernetes", *subnets)
        for node in made.nodes:
            node.wait_network("pods")
            check(node.argv("rm", "-rf", "/etc/cni", "/opt/cni"))  # the node's copy of this machine's
            node.json("cni", "install", "--network", "pods")
            check(node.argv("sh", "-c", plugins_check(node)["remedy"]))  # no pod starts without loopback
            assert plugins_check(node)["state"] == "ok"
        try:
            made.start(image)
        except AssertionError as error:
            logs = (f"--- {log.name}\n{tail(log)}" for log in sorted(made.folder.glob("*.log")))
            pytest.fail("\n".join([str(error), *logs]))
        yield made


@pytest.fixture(scope="module")
def pods(cluster):
    """Pods by "namespace/name". shop/client and shop/db-0 share a node, and the others run on the second."""
    near, far = cluster.nodes
    cluster.create(
        *({"kind": "Namespace", "metadata": {"name": name}} for name in ("shop", "bank")),
        *pod_objects("shop", "client", near),
        *pod_objects("shop", "db-0", near),
        *pod_objects("shop", "web", far, hostPort=HOST_PORT),
        *pod_objects("bank", "db-0", far),
        service("shop", "public", "web", NODE_PORT),
        service("shop", "local", "web", LOCAL_NODE_PORT, externalTrafficPolicy="Local"),
    )
    cluster.kubectl("wait", "pods", "-A", "--all", "--for=condition=Ready", f"--timeout={START_S}s")
    found = {
        (each["kind"], each["metadata"]["namespace"], each["metadata"]["name"]): each
        for each in json.loads(cluster.kubectl("get", "pods,services", "-A", "-o", "json"))["items"]
    }
    return {
        f"{namespace}/{name}": Pod(
            namespace,
            name,
            [each["ip"] for each in pod["status"]["podIPs"]],
            found["Service", namespace, name]["spec"]["clusterIPs"],
        )
        for (kind, namespace, name), pod in found.items()
        if kind == "Pod"
    }


@pytest.fixture
def ask(cluster):
    """Return a function that calls a server from a pod or from a network namespace.

    It returns the pod that answered and the client address that this pod saw, or None if there is no answer.
    """

    def ask(client, server, port):
        url = f"http://{f'[{server}]' if ':' in server else server}:{port}/cgi-bin/who"
        wget = ("/bin/busybox", "timeout", "5", "/bin/busybox", "wget", "-Y", "off", "-qO-", url)
        if isinstance(client, Pod):
            argv = cluster.kubectl_argv("exec", "-n", client.namespace, client.name, "--", *wget)
        else:
            argv = ["ip", "netns", "exec", client, *wget]
        words = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=60).stdout.split()
        return (words[0], normalized(words[1])) if words else None

    return ask


def normalized(address):
    """Undo httpd's spelling of a client address, such as [::ffff:10.0.0.1]."""
    return str(ip_address(address.strip("[]").removeprefix("::ffff:")))


def eventually(ask, *args):
    deadline = time.monotonic() + SYNC_S
    while (answer := ask(*args)) is None and time.monotonic() < deadline:
        time.sleep(0.5)
    return answer


@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
def test_pods_and_nodes_reach_every_pod(cluster, pods, ask, family):
    client, web = pods["shop/client"], pods["shop/web"]
    for server in (pods["shop/db-0"], web):
        assert ask(client, server.ips[family], 8080) == (str(server), client.ips[family])
    for host in cluster.lab.hosts:
        assert ask(host.ns, web.ips[family], 8080)[0] == str(web)
    assert ask(cluster.lab.lan, addresses(cluster.nodes[1])[family], HOST_PORT) == (str(web), LAN[family])


def test_the_api_server_reaches_a_pod_from_a_host_without_pods(cluster, pods):
    assert cluster.kubectl("get", "--raw=/api/v1/namespaces/shop/pods/web:8080/proxy/") == "ready\n"


@pytest.mark.parametrize("cluster_cidr", [True, False], ids=["cidr", "no-cidr"])
@pytest.mark.parametrize("mode", ["iptables", "nftables"])
def test_services_work(cluster, pods, ask, mode, cluster_cidr):
    client, web = pods["shop/client"], pods["shop/web"]
    near, far = cluster.nodes
    with cluster.proxy(mode, cluster_cidr=cluster_cidr):
        for family in (0, 1):
            for node in cluster.nodes:
                assert eventually(ask, node.ns, web.service_ips[family], 80)[0] == str(web)
            assert ask(client, web.ips[family], 8080), "direct traffic must not disturb the Service"
            for server in (pods["shop/db-0"], web):
                assert ask(client, server.service_ips[family], 80) == (str(server), client.ips[family])
            assert ask(client, client.service_ips[family], 80)[0] == str(client)
            assert ask(cluster.lab.lan, addresses(near)[family], NODE_PORT)[0] == str(web)
            assert ask(cluster.lab.lan, addresses(far)[family], LOCAL_NODE_PORT) == (str(web), LAN[family])


def test_a_bare_name_stays_in_its_namespace(pods, ask):
    client, bank = pods["shop/client"], pods["bank/db-0"]
    assert ask(client, "db-0", 8080)[0] == "shop/db-0"
    assert ask(client, "db-0.bank.pod", 8080)[0] == "bank/db-0"
    assert ask(bank, "web.shop.pod", 8080)[0] == "shop/web"
    assert ask(bank, "web.mesh.internal", 8080) is None


def test_doctor_is_content_with_the_nodes(cluster, pods):
    for node in cluster.nodes:
        states = {each["state"] for each in node.get("doctor") if each["check"].startswith("Kubernetes")}
        assert states == {"ok"}


def test_deleted_pods_leave_nothing_and_the_network_can_be_removed(cluster, pods):
    cluster.kubectl("delete", "pods", "-A", "--all", f"--timeout={START_S}s")
    hosts = cluster.lab.hosts

    def endpoints():
        return sorted(each["name"] for each in cluster.control.get("endpoints"))

    wait_for("only the hosts' own endpoints remain", SYNC_S, lambda: endpoints() == [h.name for h in hosts])
    assert cluster.control.meshctl("network", "rm", "pods").returncode == 0
    wait_for("the hosts release their endpoints", SYNC_S, lambda: not endpoints())
    for host in hosts:
        host.wait_in_sync()
