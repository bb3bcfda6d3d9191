"""Finds sockets on this host that were bound to a port after an endpoint had published it.

Such a socket is *shadowed*: it receives nothing, because the firewall redirects the port's traffic to the
endpoint, even from local clients.
"""

import ipaddress
from collections.abc import Iterator

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan.publish import PublishedPortRange
from meshd.features.endpoints.publish import PROTOCOL_NAMES
from meshd.model import text_first, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.kernel.host.sockets import Listener

SHADOWED = AlarmKind("shadowed-sockets", check="other programs")
_LOOPBACK_V6 = ipaddress.ip_address("::1").packed


async def shadowed_sockets_alarm(cluster: Cluster) -> Alarm | None:
    """Return an alarm about host sockets whose traffic goes to a published port. Raises KernelError."""
    if not any((found := cluster.endpoints.get(id_)) and found.published for id_ in cluster.attachments):
        return None
    sockets = await cluster.reconciler.in_kernel_thread(cluster.kernel.listeners)
    told = sorted({text for socket in sockets for text in _describe_shadowing_ports(cluster, socket)})
    if not told:
        return None
    return SHADOWED(
        f"published ports take the traffic of other programs' sockets on this host: {text_first(told)}",
        "move that service to another port (find it with ss -lntup), "
        "or reattach the endpoint without that --publish",
    )


def _describe_shadowing_ports(tables: Tables, socket: Listener) -> Iterator[str]:
    """Yield a description of each published port that diverts a host socket's traffic to a container."""
    if socket.address == _LOOPBACK_V6:
        return  # ports are never published on ::1
    family = socket.families[0] if len(socket.families) == 1 else 0
    wanted = PublishedPortRange(family, socket.address, socket.port, 1, 1, socket.protocol)
    for id_, one in tables.published.clashing(wanted):
        endpoint = tables.endpoints.get(id_)
        attachment = tables.attachments.get(id_)
        network = tables.networks.get(endpoint.network) if endpoint is not None else None
        if endpoint is None or attachment is None or network is None:
            continue
        if attachment.owner and not attachment.owner.startswith("docker/"):
            continue  # podman deliberately binds idle sockets to hold its containers' ports
        served = {6 if ":" in subnet.cidr else 4 for subnet in network.subnets}
        lost = served.intersection(socket.families, one.families())
        if lost:
            where = text_ip(socket.address) if socket.address else "every address"
            over = f" over IPv{min(lost)}" if len(lost) < len(socket.families) else ""
            port = f"{socket.port}/{PROTOCOL_NAMES[socket.protocol]}"
            yield f"{port} on {where} (uid {socket.uid}){over}, published by endpoint {endpoint.name}"
