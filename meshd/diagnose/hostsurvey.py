"""The checks of `meshctl doctor` that ask the kernel whether this host can reach its own containers.

They send no probes. They report a route that bypasses a network's bridge or overlaps its subnet, a bridge
port that does not forward, and a rate limit on the interface to the other hosts.
"""

import itertools
import re
from collections.abc import Iterator
from ipaddress import ip_address, ip_interface

import structlog

from meshd import shell
from meshd.diagnose import causes, survey
from meshd.diagnose.causes import Place
from meshd.diagnose.facts import Step, Survey
from meshd.diagnose.routing import Packet
from meshd.model import Endpoint, text_ip
from meshd.networks import overlaps
from meshd.plan import names
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import WARN, Finding

log = structlog.get_logger("meshd.trace")

ENDPOINTS_MAX = 32  # the most endpoints to check; each costs several netlink requests
FINDINGS_MAX = 3
OWN_DEVICE = re.compile(r"m[a-z][0-9a-f]{8}")


async def findings(cluster: Cluster) -> list[Finding]:
    """Survey this host, and return the problems found."""
    ports = {
        at.host_if: cluster.endpoints[id_]
        for id_, at in itertools.islice(cluster.attachments.items(), ENDPOINTS_MAX)
        if at.host_if.startswith(names.VETH) and id_ in cluster.endpoints
    }
    if not ports or cluster.me not in cluster.hosts:
        return []
    devices = {name: name for name in (*ports, *(names.bridge(each.network) for each in ports.values()))}
    devices["underlay"] = cluster.hosts[cluster.me].card
    packets = {ip: Packet(ip) for each in ports.values() for ip in map(text_ip, each.ips)}
    try:
        found = await cluster.reconciler.in_kernel_thread(
            survey.survey, devices, packets, survey.Counters({}, {}, {})
        )
        overlapping = await overlaps.read(cluster, overlaps.in_use(cluster))
    except Exception:  # pyroute2 may fail on a newer kernel's messages; doctor's other checks still run
        log.exception("survey failed")
        return []
    host = Place(cluster.host_name(cluster.me))
    faults = (step for port, each in ports.items() for step in _faults(cluster, host, found, port, each))
    result = [
        Finding("routes", WARN, each.detail, each.command) for each in itertools.islice(faults, FINDINGS_MAX)
    ]
    # doctor lists the active alarms itself, but an alarm names only one route and may be seconds behind.
    unreported = [alarm for _, alarm in overlapping if alarm not in cluster.alarms.active()]
    result += [Finding("routes", WARN, alarm.text, alarm.remedy) for alarm in unreported[:FINDINGS_MAX]]
    uplink = found.devices.get("underlay")
    if uplink is not None and uplink.root_qdisc not in causes.PLAIN_QDISCS:
        detail = f"the tc qdisc {uplink.root_qdisc} on {uplink.name} may limit or delay container traffic"
        result.append(
            Finding("tc", WARN, detail, shell.command("tc", "-s", "qdisc", "show", "dev", uplink.name))
        )
    return result


def _faults(cluster: Cluster, host: Place, found: Survey, port: str, endpoint: Endpoint) -> Iterator[Step]:
    bridge, network = (
        found.devices.get(names.bridge(endpoint.network)),
        cluster.networks.get(endpoint.network),
    )
    if bridge is None or network is None:
        return
    yield from causes.bridge_port(host, found.devices.get(port), bridge, f"the port of {endpoint.name}")
    for ip in map(text_ip, endpoint.ips):
        route = found.routes.get(ip)
        subnets = [
            each.network for each in map(ip_interface, bridge.addresses) if ip_address(ip) in each.network
        ]
        # If the bridge has no address, as on an internal network, the host needs no route to the container.
        if route is not None and subnets and not OWN_DEVICE.fullmatch(route.device):
            yield from causes.past_bridge(host, route, bridge, str(subnets[0]), network.name)
