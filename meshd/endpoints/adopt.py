"""Takes over endpoints whose attachments were lost with this host's state, and which peers know to be here.

Where the device is still there a container runs with it. Where it is not, the endpoint is released. A container that
no peer knows of cannot be taken over, which is told.
"""

from collections.abc import Sequence

import structlog

from meshd.endpoints.detach import detach
from meshd.model import UNKNOWN_NETNS, Attachment, EndpointId, Item, Kind, Version, text_first, text_id
from meshd.plan import names
from meshd.runtime.cluster import Cluster

log = structlog.get_logger()

RUNTIME = "unknown"
"""The owner of such an endpoint: which runtime asked for it was lost too."""

CUT_OFF = "cut-off"
DEVICES_NAMED_MAX = 4


def lost(cluster: Cluster) -> list[EndpointId]:
    """List endpoints that are on this host and have no attachment."""
    return [e for e in cluster.endpoints.of(cluster.me) if e not in cluster.attachments]


async def adopt(cluster: Cluster) -> None:
    """Take over the lost endpoints whose devices are there, and release the others. Call once in sync with peers, who know
    which have ended. Raises Unavailable (disk), KernelError."""
    links = {names.veth(endpoint): endpoint for endpoint in lost(cluster)}
    if not links:
        return
    there = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, list(links))
    found = [links[name] for name in sorted(there)]
    await cluster.commit([_attachment(cluster, endpoint) for endpoint in found])
    for endpoint in found:
        log.warning("endpoint taken over: only its device told where it is", endpoint=text_id(endpoint))
    for endpoint in lost(cluster):
        log.info("endpoint released: nothing of it is here", endpoint=text_id(endpoint))
        await detach(cluster, endpoint, force=True)


def cut_off(cluster: Cluster, devices: Sequence[str]) -> None:
    """Tell that containers' devices were deleted which no record explains. Where no state was lost, they are mostly left by
    an attach that was cut short, or by a host that the operator has set up anew."""
    named = text_first(devices, DEVICES_NAMED_MAX)
    log.warning("deleted devices of containers that no record explains", devices=named)
    if cluster.lost_state:
        cluster.alarm(
            CUT_OFF,
            f"containers have lost their network, since no host has their records any more (devices {named}): start them anew, "
            "then systemctl restart meshd",
        )


def _attachment(cluster: Cluster, endpoint: EndpointId) -> Item:
    body = cluster.endpoints[endpoint]
    owner = f"{RUNTIME}/{text_id(body.network)}/{text_id(endpoint)}"
    host_if, peer_if = names.veth(endpoint), names.peer(endpoint)
    attachment = Attachment(cluster.boot_id, UNKNOWN_NETNS, "", body.ifname, host_if, peer_if, owner=owner)
    return Item(Kind.ATTACHMENT, endpoint, Version(0, 0, cluster.me), attachment)
