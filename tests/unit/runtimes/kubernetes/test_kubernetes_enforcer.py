"""CNI ADD, labels, restarts and reports, on hosts in memory with a stand-in for the watcher."""

import ipaddress
import tempfile
from pathlib import Path
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from meshd.core.plan.elements import DynamicElementStats
from meshd.core.state.kubeservices import KubeProxyForwarding, ServicePortBackend
from meshd.core.state.rulings import Flow
from meshd.errors import KernelError
from meshd.features.policy.nftables.chains import DENIED_S
from meshd.model import Rank, text_ip
from meshd.runtimes.kubernetes import health, link, saved
from meshd.runtimes.kubernetes.enforcer import OFF_MARKER, PodEnforcer
from meshd.runtimes.kubernetes.protocol import IpBlock, LocalPod, PeerPod, Policy, Port, Rule, Untrack
from tests.support.attaching import made
from tests.support.policy_site import PolicySite
from tests.support.watcher import FakeWatcher
from tests.unit.runtimes.cni.cni_calls import Runtime

WEB, APP = "web.shop.pod", "app.shop.pod"
OFFICE = IpBlock("192.0.2.0/24", ("192.0.2.128/25",))
FRONT = Policy(ingress=(Rule(("front",), (OFFICE,), (Port("TCP", 80, 80),)),))


async def until(condition):
    with trio.fail_after(30):
        while not condition():  # noqa: ASYNC110 - the watcher runs in a thread
            await trio.sleep(0.002)


class Node(PolicySite):
    """host1 enforces NetworkPolicy, and host2 does not."""

    async def start(self, folder, nursery):
        host = self.cluster
        await made(host, options={"kubernetes": "yes"})
        paths = replace(host.settings.host, run_dir=str(folder), state_dir=str(folder))
        host.settings, host.bridge_netfilter = replace(host.settings, host=paths), True
        host.check_bridge_netfilter = lambda: None
        self.world.nursery, self.folder, self.watcher = nursery, folder, FakeWatcher(folder)
        self.enforcer = host.features.kubernetes.enforcer
        self.watcher.update(
            policies={"shop/front": FRONT}, pods={WEB: LocalPod("1", {"app": "web"}, ("shop/front",))}
        )
        self.watcher.start()
        await self.ok("PUT", "kubernetes/policy")

    async def add(self, name="web", uid="1", host=0, **config):
        runtime = Runtime(self.world.hosts[host], self.folder)
        runtime.cookie = 100 + len(self.cluster.endpoints)
        args = f"K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};K8S_POD_UID={uid}"
        return await runtime.code("ADD", config, container=name, args=args)

    async def add_remote(self, name="app", uid="5"):
        """Give host2 a pod, as if that had started before host1 was set up."""
        with mock.patch.object(PodEnforcer, "enforcing_peers", return_value=[]):
            await self.add(name, uid, host=1)

    def pod(self, key=WEB):
        return next((each for each in self.world.hosts[1].endpoints.values() if each.name == key), None)

    async def update(self, **entries):
        self.watcher.update(**entries)
        await until(lambda: self.enforcer.pods.rules.snapshot() == self.watcher.rules.snapshot())

    async def verdict(self, source, port="80"):
        return await self.ok("GET", f"policy/test?from={source}&to={WEB}&port={port}".removesuffix("&port="))


@pytest.fixture
async def node(nursery, monkeypatch):
    monkeypatch.setattr(link, "RETRY_S", 0.01)
    with tempfile.TemporaryDirectory() as folder:  # tmp_path is too long for a socket
        await (made_node := Node()).start(Path(folder), nursery)
        try:
            yield made_node
        finally:
            made_node.watcher.stop()


async def test_add_fails_with_try_again_later_while_the_rules_cannot_be_known(node, monkeypatch):
    async def refusal(**pod):
        code, text = await node.add(**pod)
        assert (code, node.pod()) == (11, None)
        return text

    assert "has sent none" in await refusal(uid="2")
    await until(lambda: Untrack(WEB) in node.watcher.heard)
    node.cluster.bridge_netfilter = False
    assert "br_netfilter" in await refusal()
    node.watcher.fail("the API server does not answer")
    assert "the API server does not answer" in await refusal()
    node.watcher.stop()
    monkeypatch.setattr(link, "CONNECT_S", 0)
    await until(lambda: node.enforcer.problem == link.NOT_RUNNING)
    assert link.NOT_RUNNING in await refusal()


async def test_an_enforcing_node_refuses_pods_on_an_ordinary_network(node):
    await made(node.cluster, "plain", subnet="10.2.0.0/24")
    assert "without --kubernetes" in (await node.add(network="plain"))[1]


def missing_alarm(host):
    health.update_alarms(host, host.features.kubernetes.enforcer)
    return host.alarms.is_active(health.MISSING)


@pytest.mark.parametrize("network", ["blue", "plain"])
@pytest.mark.parametrize("way_back", ["teardown", "leave"])
async def test_a_node_without_enforcement_starts_no_pod_while_another_enforces(node, network, way_back):
    one, two = node.world.hosts
    await made(one, "plain", subnet="10.2.0.0/24")
    assert not missing_alarm(two)  # it may be no Kubernetes node at all
    node.watcher.stop()
    node.world.down.add(one.me)
    code, text = await node.add(host=1, network=network)
    assert (code, node.pod()) == (11, None)
    assert "meshctl kubernetes setup" in text
    assert two.alarms.is_active(health.MISSING)

    node.world.down.clear()
    if way_back == "teardown":
        await node.ok("DELETE", "kubernetes/policy")
    else:
        two.sees(one, Rank.LEFT)
    assert not missing_alarm(two)
    await node.add(host=1, network=network)
    assert node.pod()


async def test_pods_that_already_run_without_enforcement_raise_an_alarm(node):
    await node.add_remote()
    assert missing_alarm(node.world.hosts[1])


async def test_enforcement_stops_neither_other_runtimes_nor_another_clusters_pods(node):
    two = node.world.hosts[1]
    podman = "K8S_POD_NAMESPACE=job;K8S_POD_NAME=job;K8S_POD_INFRA_CONTAINER_ID=job"
    await Runtime(two, node.folder).code("ADD", {}, container="job", args=podman)
    await node.add()
    await made(node.cluster, "other", subnet="10.2.0.0/24", options={"kubernetes": "yes"})
    await node.add("app", "5", host=1, network="other")
    assert {"job", APP} <= {each.name for each in two.endpoints.values()}
    assert not missing_alarm(two)


async def test_a_starting_daemon_keeps_announcing_its_enforcement(node):
    one = node.world.restart(node.cluster)
    one.ready = False
    await one.features.hosts.own_record.republish_if_stale()
    assert node.world.hosts[1].hosts[one.me].enforces_pod_policy


async def test_a_pods_labels_follow_it_but_do_not_replace_those_of_the_runtime(node):
    namespace = "io.kubernetes.pod.namespace"
    await node.add()
    assert node.pod().labels == ("app=web", f"{namespace}=shop")
    await node.update(pods={WEB: LocalPod("1", {"tier": "front", namespace: "kube-system"})})
    await until(lambda: node.pod().labels == (f"{namespace}=shop", "tier=front"))


async def test_a_restarted_daemon_has_the_rules_without_a_watcher(node, monkeypatch):
    await node.add()
    await node.add_remote()
    monkeypatch.setattr(saved, "SLACK_BYTES", 0)
    for groups in [("back",), ("front",)] * 8:
        await node.update(peers={APP: PeerPod("5", groups)})
    node.watcher.stop()
    with (node.folder / saved.FILE).open("ab") as file:
        file.write(b'{"type":"upd')
    (restarted := PodEnforcer(node.cluster)).at_start()
    assert {each.set for each in restarted.tables.wanted()} == {
        each.set for each in node.enforcer.tables.wanted()
    }
    assert restarted.pods.rules.snapshot() == node.watcher.rules.snapshot()
    node.world.time += 600
    health.update_alarms(node.cluster, restarted)
    assert "stay in force" in node.cluster.alarms[health.STALE.code]
    assert health.state(restarted).age_s == 600


async def test_damaged_rules_leave_the_kernel_alone_and_only_the_switch_ends_enforcement(node):
    await node.add()
    node.watcher.stop()
    (node.folder / saved.FILE).write_text("garbage\n")
    (restarted := PodEnforcer(node.cluster)).at_start()
    assert restarted.enforcing
    assert not restarted.tables.active
    assert restarted.tables.pending
    await node.ok("DELETE", "kubernetes/policy")
    assert not node.enforcer.tables.wanted()
    (restarted := PodEnforcer(node.cluster)).at_start()
    assert not restarted.enforcing


@pytest.mark.parametrize("line", [b"\xff\n", b'{"type":"update","pods":3}\n'])
async def test_an_invalid_message_costs_only_the_connection(node, line):
    await node.add()
    heard, wanted = len(node.watcher.heard), node.enforcer.tables.wanted()
    node.watcher.send(line)
    await until(lambda: len(node.watcher.heard) > heard)
    assert node.watcher.heard[-1].pods == (WEB,)
    assert node.enforcer.tables.wanted() == wanted


async def test_policy_test_and_trace_name_the_policy_from_any_node(node):
    await node.add()
    await node.add_remote()
    denied = await node.verdict(APP)
    assert not denied["allowed"]
    assert f"{WEB} is isolated for ingress by NetworkPolicy shop/front" in denied["reason"]
    app, web = node.pod(APP), node.pod()
    flow = Flow(app, str(ipaddress.ip_address(app.ips[0])), web, str(ipaddress.ip_address(web.ips[0])), 80)
    judge = node.world.hosts[1].features.kubernetes.verdicts.judge
    assert (await judge(flow))[:2] == (False, denied["reason"])
    await node.update(peers={APP: PeerPod("5", ("front",))})
    assert (await judge(flow)).allowed
    assert "NetworkPolicy shop/front allows it" in (await node.verdict(APP))["reason"]
    cases = {
        (APP, "80-81"): False,
        (APP, ""): False,
        ("192.0.2.0/25", "80"): True,
        ("192.0.2.0/24", "80"): False,
    }
    assert {case: (await node.verdict(*case))["allowed"] for case in cases} == cases


async def test_policy_test_judges_a_node_by_its_name(node):
    await node.add()
    await node.add_remote()
    own = ipaddress.ip_address(node.cluster.hosts[node.world.hosts[1].me].vtep)
    for ip in (own, own + 1):
        await node.update(policies={"shop/front": Policy((Rule(blocks=(IpBlock(f"{ip}/32"),)),))})
        assert (await node.verdict("host2"))["allowed"] == (ip == own)
        assert (await node.verdict("host1"))["allowed"]


async def test_policy_denied_names_the_policy_until_it_allows_the_flow(node):
    await node.add()
    await node.add_remote()
    element = node.enforcer.tables.key("denied_in4", node.pod().ips[0], node.pod(APP).ips[0], 6, 80)
    kernel = {element: DynamicElementStats(3, DENIED_S)}

    async def learned(_tables, name):
        return {each: use for each, use in kernel.items() if each.set == name}

    async def unlearn(_tables, elements):
        for each in elements:
            del kernel[each]

    node.cluster.reconciler.learned, node.cluster.reconciler.unlearn = learned, unlearn
    (flow,) = (await node.ok("GET", "policy/denied"))["flows"]
    assert (flow["from"], flow["to"], flow["packets"], flow["remedy"]) == (APP, WEB, 3, "")
    assert flow["network_policies"] == ["shop/front"]
    await node.update(peers={APP: PeerPod("5", ("front",))})
    assert not (await node.ok("GET", "policy/denied"))["flows"]


async def test_enforcement_is_refused_while_it_would_miss_the_pods(node):
    assert "no pod network" in (await PolicySite().refused("PUT", "kubernetes/policy"))["what"]
    await node.ok("DELETE", "kubernetes/policy")
    await made(node.cluster, "plain", subnet="10.2.0.0/24")
    await node.add(network="plain")
    assert "ordinary network plain" in (await node.refused("PUT", "kubernetes/policy"))["what"]
    assert not node.enforcer.enforcing


async def test_a_node_that_lost_its_state_resumes_before_the_first_pod_unless_it_was_switched_off(node):
    await node.ok("DELETE", "kubernetes/policy")
    node.enforcer.resume_if_set_up()
    assert not node.enforcer.enforcing
    (node.folder / OFF_MARKER).unlink()
    await node.add()
    assert health.state(node.enforcer).isolated == 1


async def test_a_container_that_is_no_known_pod_raises_an_alarm(node):
    await node.add()
    await node.run("tool")
    health.update_alarms(node.cluster, node.enforcer)
    assert not node.cluster.alarms.is_active(health.FAULTY, "nameless")
    await Runtime(node.cluster, node.folder).call("ADD", container="sandbox")
    health.update_alarms(node.cluster, node.enforcer)
    assert "which pods they are: sandbox;" in node.cluster.alarms[f"{health.FAULTY.code} nameless"]


async def test_kube_proxys_ipvs_mode_raises_an_alarm_while_a_pod_is_isolated(node, monkeypatch):
    def is_reported():
        health.update_alarms(node.cluster, node.enforcer)
        return node.cluster.alarms.is_active(health.FAULTY, "ipvs")

    monkeypatch.setattr(health, "IPVS_DEVICE", "lo")
    assert not is_reported()
    await node.add()
    assert is_reported()
    monkeypatch.setattr(health, "IPVS_DEVICE", "no-such-device")
    assert not is_reported()


async def test_a_service_selects_a_pod_by_its_labels_until_enforcement_ends(node):
    async def backends():
        return [each["endpoint"] for each in (await node.ok("GET", "services/front"))["backends"]]

    await node.add()
    await node.ok(
        "POST", "services", {"network": "blue", "name": "front", "ports": ["80"], "selector": ["app=web"]}
    )
    assert await backends() == [WEB]
    await node.ok("DELETE", "kubernetes/policy")
    assert node.pod().labels == ("io.kubernetes.pod.namespace=shop",)
    assert await backends() == []


async def test_status_and_policy_test_name_an_untranslated_policy_until_it_is_corrected(node):
    await node.add()
    await node.update(policies={"shop/front": Policy((), problem="allows nothing")})
    health.update_alarms(node.cluster, node.enforcer)
    assert "NetworkPolicy shop/front allows nothing" in node.cluster.alarms[f"{health.FAULTY.code} policies"]
    assert "shop/front allows nothing" in (await node.verdict("192.0.2.7"))["reason"]
    await node.update(policies={"shop/front": FRONT})
    health.update_alarms(node.cluster, node.enforcer)
    assert not node.cluster.alarms.is_active(health.FAULTY, "policies")
    assert (await node.verdict("192.0.2.7"))["allowed"]


CLUSTER_IP = "10.96.0.10"
TEST_SERVICE = f"policy/test?from={APP}&to={CLUSTER_IP}"


async def with_service(node, *backends, protocol=6):
    """Run "web" on host1, and "app" and "spare" on host2, which forwards the ClusterIP's port 53 to port 80."""
    await node.add()
    for name, uid in (("app", "5"), ("spare", "6")):
        await node.add_remote(name, uid)
    ips = [text_ip(node.pod(f"{name}.shop.pod").ips[0]) for name in backends]
    forwards = [ServicePortBackend("shop/front", protocol, 53, ip, 80) for ip in ips or [""]]
    node.world.hosts[1].kernel.kube_proxy = lambda *_: KubeProxyForwarding(forwards)


@pytest.mark.parametrize(
    ("backends", "port", "allowed", "words"),
    [
        (["spare"], 53, True, "through Service shop/front"),
        (["web"], 53, False, f"80/tcp: {WEB} is isolated for ingress by NetworkPolicy shop/front"),
        (["web", "spare"], 53, False, f"only the calls to 1 of them are denied: {WEB}"),
        (["spare"], 80, False, "does not serve 80/tcp, only 53/tcp"),
        ([], 53, False, "Service shop/front has no ready backend"),
    ],
)
async def test_a_cluster_ip_is_judged_by_its_backends(node, backends, port, allowed, words):
    await with_service(node, *backends)
    tested = await node.ok("GET", f"{TEST_SERVICE}&port={port}")
    asked = {"from": APP, "to": CLUSTER_IP, "port": port, "reply": {"answer": "answered"}}
    traced = await node.ok("POST", "trace", asked)
    assert (tested["allowed"], traced["ok"]) == (allowed, allowed)
    assert words in tested["reason"]
    assert words in str(traced["steps"])


async def test_a_failed_lookup_names_the_policy_that_closes_cluster_dns(node):
    await with_service(node, "web", protocol=17)
    found = await node.ok("POST", "trace", {"from": APP, "to": CLUSTER_IP, "lookup": {"name": "db.shop.svc"}})
    assert "cannot resolve db.shop.svc: the policy denies" in found["verdict"]
    assert "NetworkPolicy shop/front" in found["verdict"]


async def test_policy_test_gives_no_verdict_that_it_does_not_know(node):
    def unreadable(*_):
        raise KernelError("reading kube-proxy's rules")

    await with_service(node, "web")
    for name in ("front.shop.svc", "domain:front.shop.svc.cluster.local"):
        assert "ClusterIP" in str(await node.refused("GET", f"policy/test?from={APP}&to={name}"))
    assert "does not run" in str(
        await node.refused("GET", f"policy/test?from=new.shop.pod&to={WEB}&future=1")
    )
    node.enforcer.pods.rules = None
    assert "no rules yet" in str(await node.ask("GET", f"/v1/{TEST_SERVICE}"))
    node.world.hosts[1].kernel.kube_proxy = unreadable
    assert "cannot tell" in str(await node.ask("GET", f"/v1/{TEST_SERVICE}"))


async def test_policy_test_does_not_take_a_host_port_for_the_node_itself(node):
    await node.add(
        runtimeConfig={"portMappings": [{"hostPort": 9090, "containerPort": 80, "protocol": "tcp"}]}
    )
    await node.add_remote()
    test = f"policy/test?from={APP}&to={text_ip(node.cluster.hosts[node.cluster.me].vtep)}"
    assert f"hostPort of {WEB}" in (await node.refused("GET", f"{test}&port=9090"))["what"]
    assert (await node.ok("GET", f"{test}&port=9091"))["allowed"]
