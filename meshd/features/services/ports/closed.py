"""Finds the published ports that the hosts' input rules close, for commands that tell the user.

A closed port may be what the operator wants, so it raises no alarm, and the rules are read only on request.
"""

import functools
import itertools
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network

import msgspec
import trio

from meshd.core.plan import publish
from meshd.core.plan.elements import PROTOCOL_NAMES, PROTOCOLS
from meshd.core.plan.host import openport
from meshd.core.plan.host.remedies import format_port_range
from meshd.core.state.compose import identity_from_labels
from meshd.core.state.families import ip_version_of
from meshd.features.services.model import lanspec
from meshd.features.services.model.table import ServiceTable
from meshd.features.services.ports.newcomer import ports_open_on
from meshd.model import HostId, text_id, text_ip
from meshd.system.agent import queries
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query
from meshd.system.http.route import ALL_HOSTS, QueryParameter, RequestContext
from meshd.system.kernel import failures
from meshd.system.kernel.firewall import inputwalk
from meshd.system.kernel.host import uplinks
from meshd.system.kernel.netlink import netlink

BUDGET_S = 3.0  # a host reports the ports that it has judged by then
SAMPLES = 16  # a longer range is judged in this many parts, by their first and last ports
FILTERS = (
    ALL_HOSTS,
    QueryParameter("service", "The id of a service. Lists only its ports, on every host."),
    QueryParameter("endpoint", "The id of an endpoint. Lists only its ports."),
    QueryParameter("project", "A Compose project. Lists only its ports, on every host."),
)
_ABOUT = "reading the firewall's input rules"


class Publication(msgspec.Struct, frozen=True):
    """Ports that a host publishes. The asking host describes them, because their record may arrive later."""

    owner: str
    protocol: str
    first: int
    count: int
    versions: tuple[int, ...]  # the IP versions
    within: str  # the subnet of the host addresses that it is limited to, or ""
    lan_addresses: tuple[str, ...] = ()


class ClosedPort(msgspec.Struct, frozen=True):
    """A published port, or range of ports, that a host's firewall closes to ordinary clients.

    `owner` is "endpoint NAME" or "service NETWORK/NAME". `addresses` is empty unless the port is published or
    closed on only some of the host's addresses. `open_to_some` is true if rules may admit certain clients.
    `command` opens the port on that host.
    """

    host: str
    owner: str
    ports: str
    addresses: list[str]
    open_to_some: bool
    command: str


QUERY = Query("closed-ports", list[Publication], list[ClosedPort], timeout_s=BUDGET_S + 2)


async def list_closed_ports(
    cluster: Cluster, service_table: ServiceTable, call: RequestContext
) -> list[ClosedPort]:
    """List the published ports that the firewall closes, by default on this host.

    If several hosts are asked, those that do not answer are left out."""
    filters = {key: value for key, value in call.request.query.items() if key != "all"}
    is_local = not (filters or call.switch("all"))
    wanted: dict[HostId, list[Publication]] = {}
    hosts = {cluster.me} if is_local else {*cluster.alive()}
    for host, each in _publications(cluster, service_table, hosts, filters):
        wanted.setdefault(host, []).append(each)
    if is_local:
        return await find_local(cluster, wanted[cluster.me]) if wanted else []
    answers, _ = await queries.run_queries_concurrently(
        wanted, lambda host: queries.ask(cluster, host, QUERY, wanted[host])
    )
    return sorted(itertools.chain(*answers.values()), key=lambda each: each.host)


def _publications(
    cluster: Cluster, services: ServiceTable, hosts: set[HostId], filters: Mapping[str, str]
) -> Iterator[tuple[HostId, Publication]]:
    def matches(**facts: str) -> bool:
        return filters.items() <= facts.items()

    for host in () if "service" in filters else hosts:
        for id_ in cluster.endpoints.of(host):
            endpoint = cluster.endpoints[id_]
            if endpoint.published and matches(
                endpoint=text_id(id_), project=identity_from_labels(endpoint.labels).project
            ):
                for each in publish.parse_skipping_unknown(endpoint.published):
                    versions = tuple({*each.families()} & {*map(ip_version_of, endpoint.ips)})
                    within = "" if each.address is None else text_ip(each.address)
                    ports = (PROTOCOL_NAMES[each.protocol], each.first, each.count)
                    yield host, Publication(f"endpoint {endpoint.name}", *ports, versions, within)
    for id_, service in services.items():
        if service.published and matches(service=text_id(id_), project=service.owner.partition("/")[0]):
            owner = f"service {cluster.networks[service.network].name}/{service.name}"
            versions = tuple({*map(ip_version_of, service.ips)})
            serving = hosts if service.grant else hosts & {cluster.me}  # a bridge network is this host's own
            for host in serving:
                for mapping in ports_open_on(cluster, host, service):
                    ports = (mapping.protocol, mapping.port, mapping.size)
                    within = str(mapping.where or "")
                    yield host, Publication(owner, *ports, versions, within, service.lan_addresses)


async def find_local(cluster: Cluster, wanted: Sequence[Publication]) -> list[ClosedPort]:
    """Return those of the ports that this host's firewall closes. Raises KernelError."""
    lan_ips = {ip for each in wanted for ip in lanspec.packed_addresses(each.lan_addresses)}
    lan_devices = {}  # this host may come to hold these addresses, so they count already
    if lan_ips:
        survey = cluster.kernel.lan_addresses.survey
        nics = (await cluster.reconciler.in_kernel_thread(survey, lan_ips, cluster.mark)).nics
        lan_devices = {ip: nic.name for ip, nic in nics.items()}
    host = cluster.host_name(cluster.me)
    own_ip = cluster.hosts[cluster.me].vtep

    def judge() -> list[ClosedPort]:
        deadline = time.monotonic() + BUDGET_S
        present = uplinks.read()
        devices = {each.ip: each.device for each in present} | lan_devices
        # Other interfaces, such as Docker's bridges, would make every port look open to some clients.
        main = uplinks.default_devices() | {
            each.device for each in present if each.is_second or each.ip == own_ip
        }
        found: list[ClosedPort] = []
        with failures.as_kernel_error(_ABOUT), netlink.connect(_ABOUT, netlink.NETLINK_NETFILTER) as link:
            chains = {version: inputwalk.read_chains(link, version) for version in (4, 6)}
            for each in itertools.takewhile(lambda _: time.monotonic() < deadline, wanted):
                own_lan_ips = lanspec.packed_addresses(each.lan_addresses)
                called = {
                    ip: device
                    for ip, device in devices.items()
                    if ip_version_of(ip) in each.versions and (ip in own_lan_ips or ip not in lan_ips)
                    if (
                        ip_address(ip) in ip_network(each.within)
                        if each.within
                        else device in main or ip in own_lan_ips
                    )
                }
                found += _closed_parts(host, each, called, chains)
        return found

    return await trio.to_thread.run_sync(judge, abandon_on_cancel=True)


def _closed_parts(
    host: str,
    wanted: Publication,
    called: Mapping[bytes, str],
    chains: Mapping[int, Sequence[inputwalk.InputChain]],
) -> Iterator[ClosedPort]:
    """Judge one publication at the addresses ``called``, which map to their interfaces."""
    protocol = wanted.protocol

    @functools.cache
    def refusals(port: int) -> list[tuple[bytes, openport.Refusal]]:
        return [
            (ip, refusal)
            for ip, device in called.items()
            for chain in chains[ip_version_of(ip)]
            if (refusal := inputwalk.find_refusal(chain, device, ip, PROTOCOLS[protocol], port))
        ]

    is_bound = bool(wanted.within and ip_network(wanted.within).prefixlen)
    everything = range(wanted.first, wanted.first + wanted.count)
    parts = _uniform_parts(everything, refusals, max(2, wanted.count // SAMPLES))
    for found, group in itertools.groupby(parts, lambda part: refusals(part[0])):
        if not found:
            continue
        same = [*group]
        ports = range(same[0].start, same[-1].stop)
        closed = dict.fromkeys(ip for ip, _ in found)
        commands = dict.fromkeys(
            command
            for ip, refusal in found
            for command in openport.commands(refusal, protocol, ports, text_ip(ip) if is_bound else "")
        )
        yield ClosedPort(
            host,
            wanted.owner,
            f"{format_port_range(ports, '-')}/{protocol}",
            addresses=[*map(text_ip, closed)] if is_bound or len(closed) < len(called) else [],
            open_to_some=bool(closed.keys() - {ip for ip, refusal in found if not refusal.admits_some}),
            command=" && ".join(commands),
        )


def _uniform_parts(ports: range, judge: Callable[[int], object], longest: int) -> Iterator[range]:
    """Halve a range until each part is short, and has the same verdict at both ends."""
    if len(ports) <= longest and judge(ports[0]) == judge(ports[-1]):
        yield ports
    else:
        yield from _uniform_parts(ports[: len(ports) // 2], judge, longest)
        yield from _uniform_parts(ports[len(ports) // 2 :], judge, longest)
