"""Extends a trace whose target is a TCP port at a cluster host's own address, such as a published port.

The source's host can follow the probes only as far as its own NIC. If it finds no fault, the target host
traces the arriving probes, and then the containers behind the port are examined.
"""

import socket
from collections.abc import Iterator
from ipaddress import ip_address
from typing import NamedTuple

from meshd import shell
from meshd.diagnose import backends, causes, evidence, journey, relay, trace
from meshd.diagnose.causes import Place, Traffic
from meshd.diagnose.facts import End, Facts, Seen, Silence, Step, Survey, Verdict
from meshd.diagnose.path import AWAY
from meshd.diagnose.trace import TraceRequest
from meshd.model import EndpointId, HostId, Service, text_first, text_id, text_ip
from meshd.plan import portranges
from meshd.plan.desired import BRIDGED_DRIVERS
from meshd.plan.publish import Publication, readable
from meshd.plan.served import Served
from meshd.policy import scenes
from meshd.policy.context import PolicyContext
from meshd.runtime.cluster import Cluster
from meshd.services import hostports
from meshd.services.table import ServiceTable, service_id

LISTED_MAX = 10  # limit on the published ports that a verdict lists
EXAMINED_MAX = 3  # limit on the backends of a service that are examined
UNEXPLAINED = ("port", "reply")  # diagnosis steps whose failure shows only a symptom, not its cause


class Publisher(NamedTuple):
    """The endpoint or service that publishes a port."""

    name: str
    endpoints: list[EndpointId]  # the containers that get new connections
    port: int  # the container port to which the published port is forwarded
    service: Service | None = None
    service_port: int = 0  # the service's own port, which lies between the published port and ``port``


async def diagnose(cluster: Cluster, request: TraceRequest) -> Verdict:
    """Diagnose the path to an endpoint or an address. Raises NotFound, Conflict."""
    ends = await trace.ends(cluster, request.source, request.target)
    verdict = await trace.trace(cluster, request)
    source = trace.sender(request, ends.source)
    address, port, reply = ends.target.ip, request.port, request.reply
    failed = next((step for step in verdict.steps if step.state == "wrong"), None)
    answered = reply is not None and reply.answer == "answered"
    if (
        ends.target.id
        or not port
        or request.udp
        or answered
        or (failed is not None and failed.step not in UNEXPLAINED)
    ):
        return verdict
    member = member_at(cluster, address, source)
    if (
        member is None
        and len(hosts := await hostports.hosts_with(cluster, cluster.part(Served), address)) == 1
    ):
        # At a host's further address, the probes' source after masquerading is unknown, so none is watched.
        member = hosts[0], source.ip if hosts[0].hex() == source.host else ""
    if member is None:
        return verdict
    host, client = member
    place = Place(cluster.host_name(host))
    publisher, others = publisher_at(cluster, host, address, port)
    if publisher is None:
        listed = text_first(others, LISTED_MAX, str) if others else "none"
        detail = (
            f"no endpoint or service publishes TCP port {port} at {address} (published on {place}: {listed})"
        )
    else:
        detail = f"{place} forwards port {port} to port {publisher.port} of {publisher.name}"
    published = Step("published", "ok" if publisher else "unknown", detail, place.host)

    faults: list[Step] = []
    facts: Facts | Silence = Facts()
    if publisher is not None and publisher.service is not None and not publisher.endpoints:
        faults.append(no_backend(cluster, publisher.service, port))
    elif reply is not None and client:  # without root on the source's host, there are no probes to watch
        containers = publisher.endpoints[: evidence.TRANSLATED_MAX] if publisher is not None else []
        ips = [trace.end_of(cluster, id_, len(ip_address(client).packed)).ip for id_ in containers]
        to = tuple((ip, publisher.port) for ip in ips if publisher and ip and (":" in ip) == (":" in client))
        asked = evidence.Question((End(source.name, client), ends.target), "", port=port, translated=to)
        watch = cluster.entropy(trace.WATCH_ID_BYTES).hex()
        facts = (await trace.ask_all(relay.Hosts(cluster, [host.hex()]), asked, watch))[host.hex()]
    if isinstance(facts, Facts):
        what = f"connections from {source.name} to port {port}"
        seen = _arrivals(facts)
        if publisher is not None and seen.dropped.endswith("_policy") and client != source.ip:
            faults += denied(cluster, publisher, client)
        faults += host_faults(place, facts, what, port, published=publisher is not None)
        # A container that ignores its own host explains nothing if the probes never arrived at that host.
        if (
            publisher is not None
            and not faults
            and (reply is None or not client or (seen.stages and "taken" not in seen.stages))
        ):
            faults += await container_faults(cluster, publisher, address, detail, request, source)

    steps = [step for step in verdict.steps if step.state != "wrong" and step.step != journey.LOST]
    steps.insert(2, published)  # after the steps "from" and "to"
    if not faults and failed is None:
        return Verdict(True, verdict.verdict, verdict.remedy, steps)
    if not faults and not client and publisher is not None:
        return Verdict(
            False, verdict.verdict, verdict.remedy, [*verdict.steps[:2], published, *verdict.steps[2:]]
        )
    if not faults:
        result = "is refused" if reply is not None and reply.answer == "refused" else "gets no answer"
        symptom = f"{source.name}'s connection to {address} port {port} {result}"
        if publisher is None and isinstance(facts, Facts):
            faults += _forwarded_by_others(place, _arrivals(facts), symptom, port)
        faults.append(unexplained(cluster, publisher, published, facts, symptom, client))
    steps = [step for step in steps if step.step != "reply"]
    return Verdict(False, faults[0].detail, faults[0].remedy, [*steps, faults[0]])


def addresses(cluster: Cluster, host: HostId) -> list[str]:
    """Return a host's tunnel address and gossip address, or two empty strings if the host is away."""
    facts, member = cluster.hosts.get(host), cluster.members.get(host)
    if facts is None or member is None or host in cluster.forgotten or str(member.state) in AWAY:
        return ["", ""]
    return [text_ip(facts.vtep), member.address.host]


def member_at(cluster: Cluster, address: str, source: End) -> tuple[HostId, str] | None:
    """Return the cluster host that has ``address``, and the source address that the probes have there.

    The source address is the one after masquerading. Returns None if the probes cannot be traced on any host.
    """
    own, endpoint = bytes.fromhex(source.host), cluster.endpoints.get(bytes.fromhex(source.id))
    network = cluster.networks.get(endpoint.network) if endpoint is not None else None
    found = [host for host in cluster.members if address in addresses(cluster, host)]
    if network is None or len(found) != 1:
        return None
    if found == [own] and network.driver not in BRIDGED_DRIVERS:
        return None
    kind = addresses(cluster, found[0]).index(address)
    masqueraded = network.driver in BRIDGED_DRIVERS and found != [own]
    client = addresses(cluster, own)[kind] if masqueraded else source.ip
    return (found[0], client) if client and (":" in client) == (":" in address) else None


def endpoints_at(cluster: Cluster, source: End, address: str, port: int) -> list[EndpointId]:
    """Return the endpoints to which a host forwards ``source``'s connections to its address and TCP port."""
    member = member_at(cluster, address, source) if address and port else None
    publisher = publisher_at(cluster, member[0], address, port)[0] if member is not None else None
    return publisher.endpoints if publisher is not None else []


def publisher_at(
    cluster: Cluster, host: HostId, address: str, port: int
) -> tuple[Publisher | None, list[str]]:
    """Find the endpoint or service that publishes a TCP port, and list all published ports of ``host``."""
    ip = ip_address(address)
    wanted = Publication(ip.version, ip.packed, port, port, 1, socket.IPPROTO_TCP)
    found, listed = None, []
    for network in sorted(cluster.endpoints.networks_of(host)):
        for id_ in cluster.endpoints.at(network, host):
            for each in readable(cluster.endpoints[id_].published):
                name = trace.end_of(cluster, id_).name
                listed.append(f"{each} by {name}")
                if each.clash(wanted) is not None:
                    found = Publisher(name, [id_], each.inner + port - each.first)
    table = cluster.part(ServiceTable)
    for id_, service in table.items():
        name, has_family = f"service {service.name}", any(len(each) == len(ip.packed) for each in service.ips)
        for each_range in portranges.readable(service.published):
            listed.append(f"{each_range} by {name}")
            for ports in portranges.to_backends(each_range, portranges.readable(service.ports)):
                if found is None and has_family and ports.clash(wanted) is not None:
                    active = [each.id for each in table.backends(id_) if each.active]
                    found = Publisher(
                        name, active, ports.target_of(port), service, each_range.target_of(port)
                    )
    return found, sorted(listed)


def no_backend(cluster: Cluster, service: Service, port: int) -> Step:
    """Report that a service which publishes ``port`` has no backend to forward connections to."""
    what = f"service {service.name} publishes port {port}, but has no backend that is ready"
    if cluster.part(ServiceTable).backends(service_id(service.network, service.name)):
        name = f"{cluster.networks.shown(service.network)}/{service.name}"
        return Step("backends", "wrong", what, remedy=shell.meshctl("service", "inspect", name))
    return backends.missing(cluster, service, what)


def denied(cluster: Cluster, publisher: Publisher, client: str) -> Iterator[Step]:
    """Report that the network policy keeps the address ``client`` from an endpoint's published port."""
    if publisher.service is None and (endpoint := cluster.endpoints.get(publisher.endpoints[0])) is not None:
        ip = trace.end_of(cluster, publisher.endpoints[0], len(ip_address(client).packed)).ip
        judged = scenes.judge(
            cluster.part(PolicyContext), client, ip, str(publisher.port), text_id(endpoint.network)
        )
        if not judged.allowed:
            yield Step("policy", "wrong", f"the policy denies {judged.reason}", remedy=judged.remedy)


def _arrivals(facts: Facts) -> Seen:
    return facts.seen.get("out_bare", Seen())


def host_faults(place: Place, facts: Facts, what: str, port: int, *, published: bool) -> Iterator[Step]:
    """Report the firewall rule or setting that stops the probes on the target host."""
    seen, survey = _arrivals(facts), facts.survey or Survey()
    label = f"TCP port {port}"
    traffic = Traffic(label, f"tcp dport {port}", f"-p tcp --dport {port}")
    if published:  # if meshd does not publish the port, another program's DNAT rule for it is no fault
        yield from causes.changed(place, seen, what, traffic)
    if "routed" in seen.stages:  # DNAT has changed the port by this hook, so match the original port
        original = f"meta l4proto tcp ct original proto-dst {port}"
        traffic = Traffic(label, original, f"-p tcp -m conntrack --ctorigdstport {port}")
    yield from causes.dropped(place, seen, what, traffic)
    yield from causes.dropped(place, facts.seen.get("back_bare", Seen()), f"the answers to {what}", traffic)
    if seen.stages and not seen.stages & {"leaves", "taken"}:
        if published and survey.enable_forwarding:
            detail = f"{place} does not forward {what}: IP forwarding is off"
            yield place.fault_line("forwarding", detail, survey.enable_forwarding)
        yield from causes.reverse_path(place, survey, seen, what)
        yield from causes.legacy(place, survey, what, traffic, "OUTPUT")
        yield from causes.conntrack(place, survey)


async def container_faults(
    cluster: Cluster, publisher: Publisher, address: str, mapping: str, request: TraceRequest, source: End
) -> list[Step]:
    """Ask the host of each container behind a published port to probe it. Return the first fault found."""
    family, original = len(ip_address(address).packed), trace.command_for(request, source)
    for id_ in publisher.endpoints[:EXAMINED_MAX]:
        if id_ not in cluster.endpoints:
            continue
        end = trace.end_of(cluster, id_, family)
        verdict = await trace.from_own_host(
            cluster, id_, family, publisher.port, original, request.inside.get(end.id)
        )
        for step in verdict.steps:
            if step.state == "wrong" and step.step == "port":
                remedy = f"if the container uses another port, publish that one; otherwise {step.remedy}"
                if (service := publisher.service) is not None:
                    ports = trace.open_ports(request, end)
                    remedy = backends.with_mapping(
                        cluster, step, service, publisher.service_port, publisher.port, ports
                    ).remedy
                return [Step("port", "wrong", f"{mapping}, but {step.detail}", step.host, remedy)]
            if step.state == "wrong" and step.step != "daemon":  # a stopped daemon does not block traffic
                return [step]
    return []


def _forwarded_by_others(place: Place, seen: Seen, symptom: str, port: int) -> Iterator[Step]:
    """Report where another program, such as Docker, forwards the probes for a port that it publishes."""
    before, after = seen.headers.get("arrives"), seen.headers.get("leaves")
    if before is None or after is None or before[1] == after[1]:
        return
    docker = seen.changed_by is not None and seen.changed_by.chain == "DOCKER"
    _, address, inner = after
    detail = (
        f"{symptom}: {'Docker' if docker else 'another program'} on {place} forwards it to {address} "
        f"port {inner} ({seen.changed or 'DNAT'}), where probably nothing listens or a firewall blocks it"
    )
    hint = f"make the server at {address} accept connections on port {inner}, or correct the port mapping"
    if docker:
        hint += f" (`docker ps --filter publish={port}` shows the container)"
    yield place.fault("port", detail, hint=hint)


def unexplained(
    cluster: Cluster,
    publisher: Publisher | None,
    published: Step,
    facts: Facts | Silence,
    symptom: str,
    client: str,
) -> Step:
    """Describe a failed connection for which the target host's evidence shows no cause."""
    host = published.host
    remedy = f"on {host}: meshctl status; meshctl diff; nft list ruleset"
    ends = [
        trace.end_of(cluster, id_)
        for id_ in (publisher.endpoints if publisher else ())
        if id_ in cluster.endpoints
    ]
    seen = _arrivals(facts) if isinstance(facts, Facts) else Seen()
    if isinstance(facts, Silence):
        last, remedy = f"{host} could not be asked ({facts.why})", facts.remedy
    elif not client:
        last = f"the probes were not watched on {host}"
    elif not seen.stages:
        last = f"{host} saw no probe arrive from {client}"
        remedy = f"check the firewalls and NAT between the hosts, and the tc filters on {host}"
    elif seen.changed and published.state != "ok":
        last = f"the probes match another program's rule on {host}: {seen.changed}"
    elif "taken" in seen.stages:
        last = f"{host} delivers the probes to its own sockets, not to a container"
    elif ends and "port_out" in seen.stages and not facts.seen.get("back_bare", Seen()).stages:
        last = (
            f"the probes reach the container, and no answer to {client} comes out: it may lack a default "
            "route, answer through another interface, or have a firewall that drops that address"
        )
        look = shell.meshctl("trace", ends[0].id[:12], client)
        remedy = f"check the routes and firewall in {ends[0].name}, as root on {ends[0].host_name}: {look}"
    elif "leaves" in seen.stages:
        last = f"{host} forwards the probes out of {seen.devices.get('leaves') or 'an interface'}"
    else:
        last = f"the probes arrive at {host} and disappear there"
    if published.state == "ok":
        return Step("reply", "wrong", f"{symptom}; the cause is unknown: {last}", host, remedy)
    remedy = f"use a published port, or publish this one; if another program serves it, on {host}: ss -ltnp"
    return Step("port", "wrong", f"{symptom}: {published.detail}; {last}", host, remedy)
