"""Checks an attached host: which of its programs the network reaches, and whether they can resolve names."""

import shutil
from contextlib import suppress
from ipaddress import ip_address

import trio

from meshd import shell
from meshd.core.plan import names
from meshd.core.plan.elements import PROTOCOL_NAMES
from meshd.core.state.families import ip_version_of
from meshd.features.dns import resolvconf
from meshd.features.dns.zone import DOMAIN, network_contains_ip
from meshd.features.endpoints import hostaccess
from meshd.model import Endpoint, text_first, text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import OK, WARN, Finding

LOOKUP_S = 3.0
PORTS_NAMED = 12
RESOLVED_STUB = "127.0.0.53"
RESOLVED_FOLDER = "/etc/systemd/resolved.conf.d"


async def doctor_findings(cluster: Cluster) -> list[Finding]:
    """Describe this host's lasting endpoints, and check its name resolution. Raises KernelError."""
    ids = [id_ for id_ in cluster.attachments.host_access() if hostaccess.is_lasting(cluster, id_)]
    endpoints = [cluster.endpoints[id_] for id_ in sorted(ids)]
    found = []
    for each in endpoints:
        ports = text_first(await listening_ports(cluster, each), PORTS_NAMED) or "no port"
        addresses = ", ".join(map(text_ip, each.ips))
        detail = f"{each.name} ({addresses}) on {cluster.network_name(each.network)} listens on {ports}"
        if each.admits_clients:
            detail += ", also for WireGuard clients"
        found.append(Finding("attached host", OK, detail))
    if endpoints:
        found.append(await check_names(cluster, endpoints[0]))
    return found


async def listening_ports(cluster: Cluster, endpoint: Endpoint) -> list[str]:
    """List the ports on which this host's programs listen at the endpoint's addresses. Raises KernelError."""
    settings = cluster.settings
    closed = (settings.gossip.port, settings.vxlan.port)  # meshd's firewall drops containers' packets to them
    versions = {*map(ip_version_of, endpoint.ips)}
    ports = {
        (each.port, PROTOCOL_NAMES[each.protocol])
        for each in await cluster.reconciler.in_kernel_thread(cluster.kernel.listeners)
        if each.address in (None, *endpoint.ips) and versions & {*each.families} and each.port not in closed
    }
    return [f"{port}/{protocol}" for port, protocol in sorted(ports)]


async def check_names(cluster: Cluster, endpoint: Endpoint) -> Finding:
    """Look up an endpoint's full name through the C library, as the host's programs do."""
    network = cluster.networks.get(endpoint.network)
    domain = f"{cluster.network_name(endpoint.network)}.{DOMAIN}"
    with trio.move_on_after(LOOKUP_S), suppress(OSError):
        for *_, address in await trio.socket.getaddrinfo(f"{endpoint.name}.{domain}.".encode(), None):
            if network is not None and network_contains_ip(network, ip_address(address[0]).packed):
                return Finding("host's names", OK, f"this host's programs resolve NAME.{domain}")
    advice, remedy = missing_resolver_step(*resolvconf.read_servers_and_domains())
    return Finding(
        "host's names", WARN, f"this host's programs cannot resolve NAME.{domain}: {advice}", remedy
    )


def missing_resolver_step(servers: list[str], domains: list[str]) -> tuple[str, str]:
    """Say why a host with these resolvers lacks the cluster's names, and give a command that adds them."""
    connect = shell.meshctl("dns", "host")
    if RESOLVED_STUB in servers:
        return "systemd-resolved does not ask meshd", connect
    if not servers or ip_address(servers[0]).is_loopback:
        address = names.NAME_SERVERS[0]
        advice = (
            f"make its local resolver forward {DOMAIN} to {address}, port {names.NAME_PORT}; for dnsmasq, "
            f"add server=/{DOMAIN}/{address}#{names.NAME_PORT} to /etc/dnsmasq.conf and restart it; "
            "NetworkManager's dnsmasq reads the files in /etc/NetworkManager/dnsmasq.d instead"
        )
        return advice, ""
    # systemd-resolved replaces /etc/resolv.conf without adopting its contents, so save those first.
    settings = ("[Resolve]", f"DNS={' '.join(servers)}", f"Domains={' '.join(domains)}")
    steps = [f"mkdir -p {RESOLVED_FOLDER}"]
    steps.append(shell.quote_command("printf", r"%s\n", *settings) + f" >>{RESOLVED_FOLDER}/upstream.conf")
    if installer := next(filter(shutil.which, ("apt-get", "dnf")), None):
        steps.append(f"{installer} install systemd-resolved")
    steps += [
        "systemctl enable systemd-resolved",
        "systemctl restart systemd-resolved",
        "ln -sfb /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf",
        connect,
    ]
    return "that needs systemd-resolved, which can keep using the present resolvers", " && ".join(steps)
