"""What `meshctl doctor` and `trace` say about Kubernetes nodes. Hosts are in memory."""

import pytest
import trio

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.diagnose.checks import causes, firewalls
from meshd.features.diagnose.checks.legs import TrafficToAccept
from meshd.features.diagnose.doctor import kubernetes
from meshd.features.diagnose.facts import Device, Route, Rule, Seen
from meshd.features.diagnose.faults import FaultLocation
from meshd.features.endpoints import hostaccess
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from tests.support.cluster import BOOT
from tests.support.world import World, attach


@pytest.fixture
def plugins(monkeypatch, tmp_path):
    """Return a function that installs plugins, given as FOLDER/NAME."""
    monkeypatch.setattr(kubernetes, "PLUGIN_DIRS", [str(tmp_path / name) for name in ("opt", "usr")])

    def install(*paths):
        for path in paths:
            (tmp_path / path).parent.mkdir(exist_ok=True)
            (tmp_path / path).touch()

    return install


async def nodes(count=1):
    hosts = World(count).hosts
    await create_network(hosts[0], NetworkRequest("pods", options={"kubernetes": "yes"}))
    for host in hosts:
        host.bridge_netfilter = True
        await hostaccess.reconcile_all_endpoints(host.features.endpoints.ctx)
    return hosts


def failed(host):
    return {check.check: check for check in kubernetes.run_node_checks(host) if check.state != "ok"}


@pytest.mark.parametrize(
    ("name", "ifname", "reported"),
    [("db-0.shop.pod", "eth0", True), ("db-0.shop.pod", "net1", False), ("db-0", "eth0", False)],
)
async def test_only_a_pods_primary_network_needs_the_option(plugins, name, ifname, reported):
    (host,) = World().hosts
    host.bridge_netfilter = True
    await create_network(host, NetworkRequest("blue"))
    await attach(host, AttachRequest("blue", Netns(1, BOOT), ifname=ifname, name=name))
    if reported:
        assert (
            "network blue, which was created without --kubernetes"
            in failed(host)["Kubernetes network"].detail
        )
    else:
        assert list(kubernetes.run_node_checks(host)) == []


@pytest.mark.parametrize(
    ("installed", "passes"),
    [
        ([], False),
        (["opt/meshd"], False),
        (["opt/meshd", "opt/loopback"], True),
        (["usr/meshd", "usr/loopback"], True),
        (["usr/meshd", "opt/loopback"], False),
    ],
)
async def test_the_loopback_plugin_must_be_beside_meshd(plugins, installed, passes):
    (host,) = await nodes()
    plugins(*installed)
    assert list(failed(host)) == ([] if passes else ["Kubernetes plugins"])


async def test_the_remedy_copies_a_packaged_loopback_plugin(plugins, tmp_path):
    (host,) = await nodes()
    plugins("opt/meshd", "usr/loopback")
    remedy = failed(host)["Kubernetes plugins"].remedy
    assert remedy == f"install -D -t {tmp_path}/opt {tmp_path}/usr/loopback"
    await trio.run_process(["sh", "-c", remedy])
    assert not failed(host)


async def test_missing_br_netfilter_is_reported(plugins):
    (host,) = await nodes()
    host.bridge_netfilter = False
    assert failed(host)["Kubernetes br_netfilter"].remedy == "modprobe br_netfilter"


async def test_a_host_without_an_address_is_named(plugins):
    one, two = await nodes(2)
    del one.endpoints[next(one.endpoints.of(two.me))]
    assert "no route to pods: host2;" in failed(one)["Kubernetes network"].detail


@pytest.mark.parametrize(
    ("table", "chain", "advised"),
    [("kube-proxy", "reject-chain", False), ("filter", "KUBE-SERVICES", False), ("filter", "FORWARD", True)],
)
def test_no_remedy_changes_kube_proxys_rules(table, chain, advised):
    seen = Seen(dropped="'reject'", dropped_by=Rule("ip", table, chain, 7))
    (fault,) = firewalls.dropping_rule_faults(
        FaultLocation("host1"), seen, "the packets", TrafficToAccept.udp(53)
    )
    assert (bool(fault.command), "that rule" in fault.remedy) == (advised, advised)


@pytest.mark.parametrize(("device", "faults"), [("mox00000001", 0), ("mox00000002", 1)])
def test_the_route_through_a_nodes_own_endpoint_is_no_overlap(device, faults):
    subnet = "10.244.0.0/16"
    route = Route("10.244.0.5", "unicast", device, prefix=subnet, subnet=subnet, subnet_device=device)
    assert (
        len(
            [
                *causes.route_bypasses_bridge(
                    FaultLocation("host1"), route, Device("mo00000001"), subnet, "pods"
                )
            ]
        )
        == faults
    )
