"""The checks of `meshctl doctor` for Kubernetes nodes. Skipped if there are no pods and no pod network."""

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import pods
from meshd.core.state.kubeservices import IPVS_DEVICE
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.model import NetworkId, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import OK, WARN, Finding
from meshd.system.agent.tables import Tables

PLUGIN_DIRS = ("/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni")
"""Where runtimes look for CNI plugins, the usual folder first. k3s uses its own only with flannel."""


def run_node_checks(cluster: Cluster) -> Iterator[Finding]:
    """Yield the checks that apply to this host."""
    pod_networks = [
        id_ for id_, each in cluster.networks.items() if is_kubernetes(each) and not each.removing
    ]
    unfit = _ordinary_networks_with_pods(cluster)
    for name in unfit:
        detail = (
            f"pods run on network {name}, which was created without --kubernetes: Services and NodePorts can "
            "fail; move them to a pod network (docs/runtimes/kubernetes.md)"
        )
        yield Finding("Kubernetes network", WARN, detail)
    for id_ in pod_networks:
        yield _check_node_host_access(cluster, id_)
    if pod_networks or unfit:
        yield _check_br_netfilter(cluster)
        yield _check_loopback_plugin(PLUGIN_DIRS)
        yield from _check_kube_proxy_mode()


def _check_kube_proxy_mode() -> Iterator[Finding]:
    with suppress(OSError):  # there is no such device
        socket.if_nametoindex(IPVS_DEVICE)
        detail = (
            f"kube-proxy's ipvs mode (device {IPVS_DEVICE}) is not supported with NetworkPolicy or meshd's "
            "policy, which misjudge calls through Services; set its mode to nftables or iptables, and then "
            "reboot this node or run kube-proxy --cleanup"
        )
        yield Finding("Kubernetes kube-proxy", WARN, detail)


def _ordinary_networks_with_pods(tables: Tables) -> list[str]:
    """List the networks that were created without --kubernetes but are a local pod's primary network."""
    local = (tables.endpoints[id_] for id_ in tables.endpoints.of(tables.me))
    used = {endpoint.network for endpoint in local if pods.is_primary_interface(endpoint)}
    networks = (tables.networks[id_] for id_ in used & tables.networks.keys())
    return sorted(network.name for network in networks if not is_kubernetes(network))


def _check_node_host_access(tables: Tables, network: NetworkId) -> Finding:
    """Check that every live host has a --host-access endpoint on the pod network, to reach the pods."""
    name = tables.networks[network].name
    endpoints = tables.endpoints
    missing = sorted(
        tables.host_name(host)
        for host in tables.alive()
        if not any(kind_of(endpoints[id_]) is EndpointKind.HOST for id_ in endpoints.at(network, host))
    )
    if not missing:
        return Finding("Kubernetes network", OK, f"every live host has an address on {name}")
    detail = (
        f"no address on {name}, and so no route to pods: {text_first(missing)}; "
        "upgrade meshd there if it predates --kubernetes, otherwise read its log"
    )
    return Finding("Kubernetes network", WARN, detail)


def _check_br_netfilter(cluster: Cluster) -> Finding:
    name = "Kubernetes br_netfilter"
    if cluster.bridge_netfilter:
        return Finding(name, OK, "loaded")
    detail = (
        "br_netfilter is not loaded: Service backends see the node's address instead of the calling pod's"
    )
    return Finding(name, WARN, detail, "modprobe br_netfilter")


def _check_loopback_plugin(plugin_dirs: Sequence[str]) -> Finding:
    """Check that the CNI loopback plugin is in the same directory as meshd's plugin."""
    name = "Kubernetes plugins"
    used = [folder for folder in plugin_dirs if os.path.exists(f"{folder}/meshd")] or plugin_dirs[:1]
    for folder in used:
        if os.path.exists(f"{folder}/loopback"):
            return Finding(name, OK, f"loopback is in {folder}")
    detail = (
        f"{used[0]} has no loopback plugin, without which containerd starts no pod; if this host is a node, "
        "install it from the CNI reference plugins"
    )
    packaged = [folder for folder in plugin_dirs if os.path.exists(f"{folder}/loopback")]
    return Finding(name, WARN, detail, f"install -D -t {used[0]} {packaged[0]}/loopback" if packaged else "")
