"""CNI's CHECK and STATUS: report whether an endpoint, or a whole network, works on this host."""

import ipaddress

from meshd.core.state.networks.lan import shares_parents_mac
from meshd.errors import MeshdError
from meshd.features.dns.server import Resolver
from meshd.features.endpoints.kernel_errors import failed_ops_of_endpoint
from meshd.features.endpoints.views import EndpointDescriber
from meshd.features.networks import networks
from meshd.model import Attachment, EndpointId, text_id, text_ip, text_mac
from meshd.runtimes.cni import records
from meshd.runtimes.cni.config import CniErrorCode, CniRefusal, Config
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.owners import cni_endpoints, find_or_claim_endpoint, owner_of
from meshd.runtimes.cni.records import CniCall
from meshd.runtimes.cni.result import parse_result, previous_result
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.devices import inside


async def handle_check(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    """Compare the container's interface with its endpoint. Raises CniRefusal if they differ."""
    cluster = ctx.cluster
    owner = owner_of(call, config)
    await cluster.reconciler.settled()
    id_ = await find_or_claim_endpoint(cluster, call, config)
    if id_ is None or id_ not in cluster.endpoints:
        interface = owner.container, owner.ifname
        other_config = next(
            (key.network for key in cni_endpoints(cluster) if (key.container, key.ifname) == interface), None
        )
        message = f"container {owner.container} has no endpoint {owner.ifname}"
        hint = (
            f"it is attached through {other_config}"
            if other_config
            else "meshctl endpoint ls lists all endpoints"
        )
        raise CniRefusal(CniErrorCode.UNKNOWN_CONTAINER, message, hint)
    if not previous_result(config):
        raise CniRefusal(CniErrorCode.INVALID, "prevResult: missing; CHECK needs the result of ADD")
    attachment = cluster.attachments[id_]
    mismatches = _endpoint_mismatches(cluster, ctx.resolver, call, config, id_)
    if attachment.host_if != attachment.peer_if:
        exists = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [attachment.host_if])
        if not exists:
            mismatches.append(f"the host-side interface {attachment.host_if} is gone")
    network = networks.find_by_name_or_id(cluster, text_id(cluster.endpoints[id_].network))
    mismatches += [error.what for _, error in failed_ops_of_endpoint(cluster.reconciler, network, attachment)]
    if mismatches:
        raise CniRefusal(CniErrorCode.DIFFERENT, "; ".join(mismatches), "reattach the container")
    return records.success_response()


def _endpoint_mismatches(
    cluster: Cluster, resolver: Resolver, call: CniCall, config: Config, id_: EndpointId
) -> list[str]:
    """List the differences between an endpoint's record, its namespace and the result of ADD."""
    endpoint = cluster.endpoints[id_]
    view = EndpointDescriber(cluster, resolver).show(id_, endpoint)
    container = inside.parse_container_state(call.link, call.addresses, call.routes)
    ifname = call.environment["CNI_IFNAME"]
    mac, ips, defaults = parse_result(previous_result(config), call.environment.get("CNI_NETNS", ""), ifname)
    network = cluster.networks.get(endpoint.network)
    # A MAC shared with the parent interface is not checked, because it may change at any time.
    own_mac = network is None or not shares_parents_mac(network)
    mismatches: list[str] = []
    if cluster.attachments[id_].netns_cookie != call.cookie:
        mismatches.append("it is attached in another namespace")
    if not container.ifindex:
        mismatches.append(f"there is no interface {ifname}")
    elif own_mac and container.mac != endpoint.mac:
        mismatch = f"{ifname} has MAC {text_mac(container.mac)}, not {view.mac}"
        mismatches.append(f"{mismatch}, and the firewall drops what it sends")
    elif not container.up:
        mismatches.append(f"{ifname} is down")
    if own_mac and mac and mac != view.mac:
        mismatches.append(f"prevResult says MAC {mac}, not {view.mac}")
    for text in view.ips:
        address = ipaddress.ip_interface(text)
        if text not in ips:
            mismatches.append(f"prevResult does not list {text}")
        if container.ifindex and (address.ip.packed, address.network.prefixlen) not in container.addresses:
            mismatches.append(f"{ifname} does not have {text}")
    gateways = {(text_ip(default.via) if default.via else "") for default in container.defaults}
    return mismatches + [
        f"the default route via {via} is missing" for _, via in defaults if via not in gateways
    ]


ANY_ENDPOINT = Attachment("", 0, "", "", host_if="", peer_if="")
"""A dummy attachment without devices, with which STATUS finds kernel errors that affect a whole network."""


async def handle_status(ctx: CniContext, _call: CniCall, config: Config) -> bytes:
    """Report whether the network works on this host.

    On any error, kubelet marks the whole node as not ready, and its pods are evicted after five minutes. So
    conditions that only block new containers (a draining host, a full network) are left for ADD to report.
    """
    cluster = ctx.cluster
    if not cluster.ready:
        raise CniRefusal(CniErrorCode.UNAVAILABLE, "meshd is starting", "try again in a second")
    try:
        network = networks.find_by_name_or_id(cluster, config.network)
    except MeshdError as error:
        raise CniRefusal(CniErrorCode.UNAVAILABLE, error.what, error.hint) from None
    if cluster.reconciler.failures():
        await cluster.reconciler.settled()
    for _, failure in failed_ops_of_endpoint(cluster.reconciler, network, ANY_ENDPOINT):
        message = f"the kernel refused a change: {failure.what}"
        raise CniRefusal(CniErrorCode.LIMITED, message, "meshctl diff lists what is missing")
    return records.success_response()
