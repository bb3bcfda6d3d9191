"""The checks of `meshctl doctor` that ask the kernel whether this host reaches its containers and peers.

They send no probes. They report a route that bypasses a network's bridge or overlaps its subnet, a bridge
port that does not forward, and a rate limit or a reverse path filter on the interface to the other hosts.
"""

import itertools
import re
from collections.abc import Iterator
from ipaddress import ip_address, ip_interface

import structlog

from meshd import shell
from meshd.core.plan import names
from meshd.core.swim.members import State
from meshd.features.diagnose.checks import causes
from meshd.features.diagnose.checks.checks import RP_FILTER_DROPS
from meshd.features.diagnose.evidence import survey
from meshd.features.diagnose.evidence.routing import RouteLookupKey
from meshd.features.diagnose.facts import Survey
from meshd.features.diagnose.faults import Fault, FaultLocation
from meshd.features.networks import overlaps
from meshd.model import Endpoint, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import WARN, Finding
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.trace")

ENDPOINTS_MAX = 32  # the most endpoints, and the most peers, to check; each costs several netlink requests
FINDINGS_MAX = 3
STRICT = 1  # the value of rp_filter that requires the route back to use the interface of arrival
OWN_DEVICE = re.compile(r"m[a-z][0-9a-f]{8}")


async def check_host_reachability(cluster: Cluster) -> list[Finding]:
    """Survey this host, and return the problems found."""
    ports = {
        at.host_if: cluster.endpoints[id_]
        for id_, at in itertools.islice(cluster.attachments.items(), ENDPOINTS_MAX)
        if at.host_if.startswith(names.VETH) and id_ in cluster.endpoints
    }
    others = (each for each in cluster.members.values() if each.id != cluster.me and each.state != State.LEFT)
    suspects = sorted(others, key=lambda each: each.state == State.ALIVE)[:ENDPOINTS_MAX]
    peers = {each.address.host: cluster.host_name(each.id) for each in suspects}
    if not (ports or peers) or cluster.me not in cluster.hosts:
        return []
    devices = {name: name for name in (*ports, *(names.bridge(each.network) for each in ports.values()))}
    devices["underlay"] = cluster.hosts[cluster.me].nic
    packets = {ip: RouteLookupKey(ip) for each in ports.values() for ip in map(text_ip, each.ips)}
    own = text_ip(cluster.hosts[cluster.me].vtep)
    packets |= {ip: RouteLookupKey(ip, own) for ip in peers}
    try:
        found = await cluster.reconciler.in_kernel_thread(
            survey.survey, devices, packets, survey.DropCounters({RP_FILTER_DROPS: 0}, {}, {})
        )
        overlapping = await overlaps.read_overlapping_routes(cluster, overlaps.locally_used_networks(cluster))
    except Exception:  # pyroute2 may fail on a newer kernel's messages; doctor's other checks still run
        log.exception("survey failed")
        return []
    host = FaultLocation(cluster.host_name(cluster.me))
    faults = itertools.chain(
        _rp_filter_faults(host, found, peers),
        *(_endpoint_faults(cluster, host, found, *each) for each in ports.items()),
    )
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
            Finding("tc", WARN, detail, shell.quote_command("tc", "-s", "qdisc", "show", "dev", uplink.name))
        )
    return result


def _rp_filter_faults(host: FaultLocation, found: Survey, peers: dict[str, str]) -> Iterator[Fault]:
    """Report a strict rp_filter that has dropped packets, if the route to a peer bypasses this host's NIC."""
    nic = found.device("underlay")
    mode = max(nic.rp_filter, found.settings.get("net.ipv4.conf.all.rp_filter", 0))
    if nic.name and mode == STRICT and RP_FILTER_DROPS in found.counters:
        for ip, name in peers.items():
            if (route := found.routes.get(ip)) and ":" not in ip and route.device not in ("", nic.name):
                yield causes.rp_filter_fault(host, nic.name, f"packets, probably from {name}")


def _endpoint_faults(
    tables: Tables, host: FaultLocation, found: Survey, port: str, endpoint: Endpoint
) -> Iterator[Fault]:
    bridge = found.devices.get(names.bridge(endpoint.network))
    network = tables.networks.get(endpoint.network)
    if bridge is None or network is None:
        return
    yield from causes.bridge_port_faults(
        host, found.devices.get(port), bridge, f"the port of {endpoint.name}"
    )
    for ip in map(text_ip, endpoint.ips):
        route = found.routes.get(ip)
        subnets = [
            each.network for each in map(ip_interface, bridge.addresses) if ip_address(ip) in each.network
        ]
        # If the bridge has no address, as on an internal network, the host needs no route to the container.
        if route is not None and subnets and not OWN_DEVICE.fullmatch(route.device):
            yield from causes.route_bypasses_bridge(host, route, bridge, str(subnets[0]), network.name)
