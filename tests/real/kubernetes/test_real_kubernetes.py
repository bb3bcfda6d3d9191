"""Real Kubernetes, set up as docs/runtimes/kubernetes.md says: two nodes and a control plane without pods."""

import json
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass
from ipaddress import ip_address

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.real.rigs import conda, oddobjects
from tests.real.rigs.ninepods import NinePods, runnable
from tests.real.rigs.realkubernetes import START_S, addresses, running
from tests.real.rigs.realtools import NAME as IMAGE
from tests.support.netpolicies import NAMESPACES, Party, policy
from tests.support.safety import promise
from tests.support.ufw import check_ufw_decides

pytestmark = [pytest.mark.long, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 4 * START_S)]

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


@pytest.fixture(scope="module")
def cluster(real_lab, image, tmp_path_factory):
    with running(real_lab, image, tmp_path_factory.mktemp("kubernetes")) as made:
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


@pytest.mark.ci
@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
def test_pods_and_nodes_reach_every_pod(cluster, pods, ask, family):
    client, web = pods["shop/client"], pods["shop/web"]
    for server in (pods["shop/db-0"], web):
        assert ask(client, server.ips[family], 8080) == (str(server), client.ips[family])
    for host in cluster.lab.hosts:
        assert ask(host.ns, web.ips[family], 8080)[0] == str(web)
    assert ask(cluster.lab.lan, addresses(cluster.nodes[1])[family], HOST_PORT) == (str(web), LAN[family])


def test_ufw_closes_and_opens_a_host_port(cluster, pods, ask):
    lab, ips = cluster.lab, addresses(cluster.nodes[1])
    host = next(each for each in lab.hosts if each.address in ips)
    check_ufw_decides(lab, host, HOST_PORT, lambda: [ask(lab.lan, ip, HOST_PORT) for ip in ips])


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


@pytest.mark.parametrize("mode", ["iptables", "nftables"])
def test_meshds_own_policy_works_through_services(cluster, pods, ask, mode):
    client, db, web = pods["shop/client"], pods["shop/db-0"], pods["shop/web"]
    near = cluster.nodes[0]
    (network,) = {each["network"] for each in near.get("endpoints")}
    with cluster.proxy(mode, cluster_cidr=True), ExitStack() as stack:

        def add(command, *flags):
            near.json("policy", command, network, *flags)

        def allowed(source, to, port):
            return near.get("policy", "test", **{"from": source}, to=to, port=port, network=network)[
                "allowed"
            ]

        stack.callback(lambda: near.json("policy", "rm", *(each["id"] for each in near.json("policy", "ls"))))
        for family in (0, 1):
            assert eventually(ask, client, web.service_ips[family], 80)
        add("allow", "--from", "host", "--to", "*")
        add("allow", "--from", "client.shop.pod", "--to", "web.shop.pod", "--port", "8080")
        add("isolate", "--ingress", "--egress")
        for family in (0, 1):
            assert ask(client, web.service_ips[family], 80) == (str(web), client.ips[family])
        with promise("an isolated pod gets only what a rule allows"):
            assert ask(client, db.service_ips[0], 80) is None
            assert ask(cluster.lab.lan, addresses(near)[0], NODE_PORT) is None
        assert allowed("client.shop.pod", web.service_ips[0], 80)
        assert not allowed("client.shop.pod", db.service_ips[0], 80)
        assert not allowed(LAN[0], addresses(near)[0], NODE_PORT)
        add("allow", "--from", "outside", "--to", "web.shop.pod", "--port", "8080")
        assert allowed(LAN[0], addresses(near)[0], NODE_PORT)
        for family in (0, 1):
            assert ask(cluster.lab.lan, addresses(near)[family], NODE_PORT)[0] == str(web)


def test_a_bare_name_stays_in_its_namespace(pods, ask):
    client, bank = pods["shop/client"], pods["bank/db-0"]
    assert ask(client, "db-0", 8080)[0] == "shop/db-0"
    assert ask(client, "db-0.bank.pod", 8080)[0] == "bank/db-0"
    assert ask(bank, "web.shop.pod", 8080)[0] == "shop/web"
    assert ask(bank, "web.mesh.internal", 8080) is None


def policy_check(node):
    (found,) = [each for each in node.get("doctor") if each["check"] == "Kubernetes NetworkPolicy"]
    return found


def test_doctor_says_that_policies_are_not_enforced_before_the_setup(cluster, pods):
    for node in cluster.nodes:
        assert policy_check(node)["state"] != "ok"
        assert "meshctl kubernetes setup" in str(policy_check(node))


@pytest.fixture(scope="module")
def nine(cluster):
    """Turns enforcement on for the remaining tests."""
    with ExitStack() as stack:
        cluster.enforce_policies()
        yield NinePods(cluster, stack)


@pytest.mark.ci
def test_generated_policies_are_enforced_with_iptables(cluster, nine, record_property):
    record_property("figure", f"Kubernetes {cluster.call('GET', '/version')['gitVersion']}")
    with cluster.proxy("iptables", cluster_cidr=True):
        nine.set_policies()
        nine.settle("without policies", SYNC_S)
        nine.try_generated(range(3))


@pytest.fixture(scope="module")
def more_services(cluster, pods):
    """Return the ClusterIPs of Services with all three pods of "shop", with none, and with a wrong port."""
    made = {name: service("shop", name, "web") for name in ("all", "none", "wrong")}
    made["all"]["spec"]["selector"] = {"in": "shop"}
    made["none"]["spec"]["selector"] = {"pod": "none"}
    made["wrong"]["spec"]["ports"][0]["targetPort"] = 81
    cluster.kubectl("label", "pods", "-n", "shop", "--all", "in=shop")
    path = "/api/v1/namespaces/shop/services"
    return {name: cluster.call("POST", path, each)["spec"]["clusterIPs"] for name, each in made.items()}


@pytest.mark.parametrize("family", [0, 1], ids=["IPv4", "IPv6"])
@pytest.mark.parametrize("mode", ["iptables", "nftables"])
def test_diagnosis_sees_through_services(cluster, pods, ask, nine, more_services, mode, family):
    client, (near, far) = pods["shop/client"], cluster.nodes
    web = pods["shop/web"].service_ips[family]
    ips = {name: each[family] for name, each in more_services.items()}

    def both_say(words, address, port=80, *, works):
        def tested():
            return cluster.control.meshctl("policy", "test", *arguments)

        arguments = "client.shop.pod", address, "--port", str(port)
        wait_for(f"policy test says {words!r}", SYNC_S, lambda: words in tested().stdout)
        for done in (tested(), near.meshctl("trace", *arguments)):
            assert (done.returncode == 0, words in done.stdout) == (works, True), done.stdout
            assert "that rule" not in done.stdout

    def guard(**spec):
        return policy("shop", "guard", podSelector={"matchLabels": {"pod": "web"}}, **spec)

    def change(name, field, value):
        patch = [{"op": "replace", "path": f"/spec/{field}", "value": value}]
        cluster.call("PATCH", f"/api/v1/namespaces/shop/services/{name}", patch)

    with cluster.proxy(mode, cluster_cidr=True), ExitStack() as stack:
        stack.callback(nine.set_policies)
        nine.set_policies()
        for node in cluster.nodes:
            assert eventually(ask, node.ns, web, 80)
        both_say("Service shop/all, which has 3 backends", ips["all"], works=True)
        both_say("Service shop/none has no ready backend", ips["none"], works=False)
        both_say("does not serve 8080/tcp, only 80/tcp", web, 8080, works=False)
        assert "targetPort" in near.meshctl("trace", "client.shop.pod", ips["wrong"]).stdout
        for name, field, wrong, right in (
            ("none", "selector/pod", "none", "web"),
            ("wrong", "ports/0/targetPort", 81, 8080),
        ):
            stack.callback(change, name, field, wrong)
            change(name, field, right)
            assert eventually(ask, client, ips[name], 80)

        rule = "type filter hook forward priority 5; tcp dport 8080 drop;"
        far.run("nft", f"table inet site {{ chain closed {{ {rule} }}; }}")
        said = near.meshctl("trace", "client.shop.pod", web).stdout
        far.run("nft", "delete table inet site")
        assert "chain closed of table inet site" in said, said

        nine.set_policies(guard())
        both_say("ingress by NetworkPolicy shop/guard", web, works=False)
        both_say("1 of them are denied: web.shop.pod", ips["all"], works=False)
        nine.set_policies(policy("shop", "quiet", policyTypes=["Egress"]))
        both_say("egress by NetworkPolicy shop/quiet", web, works=False)
        nine.set_policies(
            policy("shop", "quiet", policyTypes=["Egress"], egress=[{"ports": [{"port": 8080}]}])
        )
        both_say("shop/quiet allows it", web, works=True)

        # The backend's node sees the calling node's LAN address, but any other node masquerades the call.
        block = {"cidr": f"{addresses(near)[family]}/{128 if family else 32}"}
        nine.set_policies(guard(ingress=[{"from": [{"ipBlock": block}]}]))
        for node in (far, near):
            both_say("shop/guard", addresses(node)[family], NODE_PORT, works=node is far)
            assert bool(ask(client, addresses(node)[family], NODE_PORT)) is (node is far)


def test_flows_name_pods_and_count_a_call_to_a_service_once(cluster, pods, ask, nine):
    client, web = pods["bank/db-0"], pods["shop/web"]

    def calls_from(caller):
        return [
            (each["to"]["name"], each["via"], each["state"], each["open"] + each["closed"])
            for each in cluster.control.get("flows", project="bank")["flows"]
            if each["from"]["name"] == caller
        ]

    def listed_after_a_call(address, port):
        wait_for("earlier calls expire", SYNC_S, lambda: not calls_from("db-0.bank.pod"))
        ask(client, address, port)
        return calls_from("db-0.bank.pod")

    with cluster.proxy("iptables", cluster_cidr=True), ExitStack() as stack:
        stack.callback(nine.set_policies)
        nine.set_policies()
        assert eventually(ask, cluster.nodes[1].ns, web.service_ips[0], 80)
        probed = [callee for callee, *_ in calls_from(cluster.nodes[1].name)]
        assert probed == ["db-0.bank.pod"]
        assert listed_after_a_call(web.ips[0], 8080) == [("web.shop.pod", "", "ok", 1)]
        for server in (client, pods["shop/db-0"]):
            name, address = f"db-0.{server.namespace}.pod", server.service_ips[0]
            assert listed_after_a_call(address, 80) == [(name, f"{address}:80", "ok", 1)]
        nine.set_policies(policy("shop", "closed"))
        address = pods["shop/db-0"].service_ips[0]
        assert listed_after_a_call(address, 80) == [("db-0.shop.pod", f"{address}:80", "denied", 0)]


def test_odd_objects_neither_stop_the_watcher_nor_keep_pods_from_starting(cluster, nine):
    node = cluster.nodes[0]
    cluster.call("POST", "/api/v1/namespaces", {"metadata": oddobjects.metadata("odd")})
    nine.set_policies(*oddobjects.policies())
    pod = runnable(Party("odd", [], node.name, "odd"))
    pod["metadata"] = oddobjects.metadata(oddobjects.LONG_NAME)
    cluster.call("POST", "/api/v1/namespaces/odd/pods", pod)
    cluster.kubectl("wait", "pods", "-n", "odd", "--all", "--for=condition=Ready", f"--timeout={SYNC_S}s")
    state = node.get("kubernetes", "policy")
    assert (state["problem"], len(state["policies"])) == ("", len(oddobjects.policies()))
    wait_for("the alarms are updated", SYNC_S, lambda: "miss some labels" in str(node.status()["health"]))
    assert "cannot translate" not in str(node.status()["health"])
    node.wait_in_sync()
    cluster.kubectl("delete", "pods", "-n", "odd", "--all")
    nine.set_policies()
    wait_for("the alarm ends", SYNC_S, lambda: policy_check(node)["state"] == "ok")


class TestWithNftables:
    """Tests that share one run of kube-proxy."""

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _proxy(cls, cluster, nine):
        with cluster.proxy("nftables", cluster_cidr=False):
            nine.set_policies()
            nine.settle("without policies", SYNC_S)
            yield

    def test_generated_policies_are_enforced(self, nine):
        nine.try_generated(range(3, 6))

    def test_trace_names_the_policy_that_denies(self, cluster, nine):
        nine.set_policies(policy("x", "closed"))
        nine.settle("closed")
        server, client = nine.model.pods[0], nine.model.pods[3]
        ends = (f"{pod.name}.{pod.namespace}.pod" for pod in (client, server))
        assert "x/closed" in cluster.nodes[0].meshctl("trace", *ends, "--port", "80").stdout

    def test_rules_follow_the_labels_of_running_pods_and_of_namespaces(self, nine):
        trusted = {"matchLabels": {"trusted": "yes"}}
        peer = {"namespaceSelector": trusted, "podSelector": trusted}
        nine.set_policies(
            policy("x", "guard", podSelector={"matchLabels": {"guarded": "yes"}}, ingress=[{"from": [peer]}])
        )
        server, client = nine.model.pods[0], nine.model.pods[3]
        steps = (
            (server.labels, "guarded", "yes", False),
            (client.labels, "trusted", "yes", False),
            (nine.model.namespaces[client.namespace], "trusted", "yes", True),
            (client.labels, "trusted", "no", False),
            (server.labels, "guarded", "no", True),
        )
        for labels, key, value, allowed in steps:
            labels[key] = value
            nine.write_labels()
            assert nine.model.allows(client, server, 0, "TCP", 80) is allowed
            nine.settle(f"{key}={value}")

    def test_the_last_rules_outlast_the_api_server_the_watcher_and_the_daemon(self, cluster, nine):
        own_namespace = [{"from": [{"podSelector": {}}]}]
        nine.set_policies(*(policy(name, "own", ingress=own_namespace) for name in NAMESPACES))
        nine.settle("before the outage")
        node = cluster.nodes[0]

        def problem(node):
            return node.get("kubernetes", "policy")["problem"]

        with cluster.api_server_down():
            wait_for("the outage is reported", SYNC_S, lambda: problem(node))
            assert policy_check(node)["state"] != "ok"
            nine.check("during the outage")
            cluster.watchers[node.name].kill()
            nine.check("during the outage")
            node.kill()
            nine.check("during the outage")
            node.start()
            node.wait_in_sync()
            nine.check("during the outage")
            assert problem(node)
            assert node.get("kubernetes", "policy")["age_s"] > 0
        nine.set_policies(policy("x", "own", policyTypes=["Egress"]))
        nine.settle("after the outage", 2 * SYNC_S)
        wait_for("the rules are current", SYNC_S, lambda: not any(map(problem, cluster.nodes)))

    def test_teardown_opens_the_pods_and_setup_closes_them_with_a_new_token(self, cluster, nine):
        nine.set_policies(*(policy(name, "closed") for name in NAMESPACES))
        nine.settle("closed")
        for node in cluster.nodes:
            node.json("kubernetes", "teardown")
            assert node.run("test", "-e", "/etc/meshd-kubernetes").returncode == 1
        closed, nine.model.policies = nine.model.policies, []
        try:
            nine.settle("after the teardown")
        finally:
            nine.model.policies = closed
            cluster.kubectl("delete", "secret", "-n", "kube-system", "meshd")
            cluster.enforce_policies()
        nine.check("the command returns only once the rules are in force")


@pytest.mark.ci
def test_a_pod_that_connects_at_once_is_already_isolated(cluster, pods, nine):
    """The policy is created just before the pods, whose first act is to call a forbidden and an allowed server."""
    forbidden, allowed = pods["bank/db-0"], pods["shop/web"]
    fetch = "/bin/busybox timeout {} /bin/wget -Y off -qO- http://{}:8080/ || echo denied".format
    script = f"exec 2>&1; {fetch(2, forbidden.ips[0])}; {fetch(30, allowed.ips[0])}"
    web = {"namespaceSelector": {}, "podSelector": {"matchLabels": {"pod": "web"}}}
    nine.set_policies(policy("x", "hasty", egress=[{"to": [web]}]))
    hasty = [Party(f"hasty-{node.name}", [], node.name, "x") for node in cluster.nodes]
    for pod in hasty:
        cluster.call("POST", "/api/v1/namespaces/x/pods", runnable(pod, "/bin/sh", "-c", script))
    for pod in hasty:
        ended = "--for=jsonpath={.status.phase}=Succeeded"
        cluster.kubectl("wait", "-n", "x", f"pod/{pod.name}", ended, f"--timeout={START_S}s")
        to_forbidden, to_allowed = cluster.kubectl("logs", "-n", "x", pod.name).split()[-2:]
        with promise("a new pod cannot reach a forbidden server"):
            assert to_forbidden != "ready"
        assert [to_forbidden, to_allowed] == ["denied", "ready"]


@pytest.mark.remedy("networkpolicy-missing")
def test_a_node_that_is_not_set_up_starts_no_pod_until_it_is(cluster, nine):
    node = cluster.nodes[1]
    pod = Party("waiting", [], node.name, "x")
    node.json("kubernetes", "teardown")
    try:
        assert "meshctl kubernetes setup" in " ".join(node.status()["health"])
        cluster.call("POST", "/api/v1/namespaces/x/pods", runnable(pod))
        events = ("get", "events", "-n", "x", f"--field-selector=involvedObject.name={pod.name}")
        wait_for(
            "kubelet reports the refusal", START_S, lambda: "kubernetes setup" in cluster.kubectl(*events)
        )
        with promise("no pod starts without its NetworkPolicy"):
            assert "waiting.x.pod" not in {each["name"] for each in node.get("endpoints")}
    finally:
        cluster.enforce_policies()
    cluster.kubectl("wait", "-n", "x", f"pod/{pod.name}", "--for=condition=Ready", f"--timeout={START_S}s")
    assert "kubernetes setup" not in " ".join(node.status()["health"])
    cluster.kubectl("delete", "-n", "x", f"pod/{pod.name}")


def test_the_watchers_token_can_only_read_and_the_daemon_cannot_read_it(cluster, nine):
    account = "--as=system:serviceaccount:kube-system:meshd"
    granted = cluster.kubectl("auth", "can-i", "--list", "--no-headers", account).splitlines()
    assert {
        line.split()[0]: line.rpartition("[")[2] for line in granted if not line.startswith((" ", "self"))
    } == (dict.fromkeys(("namespaces", "pods", "networkpolicies.networking.k8s.io"), "list watch]"))
    cat = (
        "setpriv",
        "--reuid=meshd",
        "--regid=meshd",
        "--clear-groups",
        "cat",
        "/etc/meshd-kubernetes/token",
    )
    assert "Permission denied" in cluster.nodes[0].run(*cat).stderr


def test_doctor_is_content_with_the_nodes(cluster, pods, nine):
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
