"""The planned devices and rules of services carry packets. It needs no daemon, so it is quick in a guest."""

import ipaddress
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshctl.lab import wires
from meshd.kernel.devices.links import PeerSpec
from meshd.kernel.namespace import Namespace
from meshd.model import Attachment, Endpoint, HostFacts, Network, Service, Subnet
from meshd.plan import desired, names
from meshd.plan.changes.diff import diff
from meshd.plan.objects import Kernel, Link
from meshd.plan.served import Served
from meshd.plan.view import View
from meshd.services.balancer import Balancer
from meshd.services.table import ServiceTable
from meshd.state.endpoints import EndpointIndex
from tests.support import nfts, sockets
from tests.support.lab_services import PROTOCOLS, br_netfilter_modes
from tests.support.sockets import Server, ask

NET, HOSTS = b"n" * 16, {b"a" * 16: 1, b"b" * 16: 2}
SUBNETS = (Subnet("10.5.0.0/24", "10.5.0.1"), Subnet("fd05::/64", "fd05::1"))
SERVICE, BACKEND, CALLER = ([f"10.5.0.{last}", f"fd05::{last}"] for last in (2, 3, 4))


def packed(*ips):
    return tuple(ipaddress.ip_address(ip).packed for ip in ips)


def program(ns, me, network, endpoints, settings):
    """Write a host's desired state into its namespace. This moves the calling thread there."""
    with Path("/run/netns", ns).open("rb") as there:
        assert sockets.libc.setns(there.fileno(), sockets.CLONE_NEWNET) == 0
    hosts = {id_: HostFacts(f"h{n}", *packed(wires.address(n)), 4789, 1500) for id_, n in HOSTS.items()}
    table, served = ServiceTable({NET: network}, endpoints), Served()
    balancer = Balancer(me, table, served, {NET: network}, endpoints)
    balancer.set_hosts(hosts)
    table.listeners.append(balancer.refresh)
    service = Service(NET, "web", 2, packed(*SERVICE), me, **settings)
    table.service_changed(NET, b"s" * 16, service)
    local = {id_: each for id_, each in endpoints.items() if each.host == me}
    attachments = {id_: Attachment("", 1, "", "eth0", names.veth(id_), names.peer(id_)) for id_ in local}
    view = View(
        me, "0" * 8, {NET: network}, endpoints, hosts, attachments, 4789, 7947,
        services=served.services, served=served.networks,
    )  # fmt: skip
    peers = {names.veth(id_): PeerSpec(names.peer(id_), each.mac, 1450) for id_, each in local.items()}
    with Namespace() as kernel:
        wanted = desired.desired(view)
        presumed = Kernel(links={name: Link(name, "veth", "", 0, up=False) for name in peers})
        assert list(kernel.apply(diff(wanted, presumed, deletions=False), peers)) == []
        for ruleset in balancer.rulesets:
            kernel.tables_of(ruleset).change(ruleset.take_changes())
        kernel.route_within({names.bridge(NET)} if network.internal else set(), set())
    for version, server in zip(("-4", "-6"), names.NAME_SERVERS, strict=True):  # the name server's own rule
        subprocess.run(
            ["ip", version, "rule", "add", "from", server, "lookup", str(names.NAME_TABLE)], check=True
        )


@pytest.mark.guest
@pytest.mark.parametrize("kind", ["overlay", "internal", "bridge", "pooled"])
def test_callers_reach_a_backend_with_their_own_address(kind):
    check_calls(kind)


@pytest.mark.parametrize("release", [pytest.param(each, marks=nfts.DOWNLOADS) for each in nfts.NEWER])
def test_a_published_service_answers_on_every_host_with_a_newer_nft(monkeypatch, release):
    nfts.use(monkeypatch, release)
    check_calls("overlay")
    check_calls("pooled")


def check_calls(kind):
    lab, (first, second) = wires.new_id(), HOSTS
    driver = "bridge" if kind == "bridge" else "overlay"
    network = Network("blue", driver, SUBNETS, vni=7, mtu=1450, internal=kind == "internal")
    published = ("8080:80/tcp", "8080:80/udp") if kind == "overlay" else ()
    ports = ("80:8000/tcp", "80:8000/udp")
    if kind == "pooled":
        ports = tuple(f"70-80:7990-8000/{each}" for each in PROTOCOLS)
        subnets = ("192.0.2.0/24", "[2001:db8::/64]")
        published = tuple(f"{subnet}:8075-8080:75-80/{each}" for subnet in subnets for each in PROTOCOLS)
    settings = {"ports": ports, "published": published, "affinity": kind == "pooled"}
    endpoints, spaces = EndpointIndex(), {id_: wires.host_namespace(lab, n) for id_, n in HOSTS.items()}
    for name, host, ips in (
        ("web", first, BACKEND),
        ("caller", first if kind == "bridge" else second, CALLER),
    ):
        id_ = name.encode().ljust(16)
        endpoints[id_] = Endpoint(NET, host, name, 0, packed(*ips), names.endpoint_mac(id_), "eth0")
    with ExitStack() as stack:
        stack.callback(wires.remove, lab)
        wires.make_lan(lab, 2)
        for host in {each.host for each in endpoints.values()}:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(program, spaces[host], host, network, endpoints, settings).result()
        web, caller = (wires.make_container(lab, each.name) for each in endpoints.values())
        for (id_, each), ns, ips in zip(endpoints.items(), (web, caller), (BACKEND, CALLER), strict=True):
            device = names.peer(id_)
            wires.batch(spaces[each.host], [f"link set {device} netns {ns}"])
            addresses = [f"addr add {ips[0]}/24 dev {device}", f"addr add {ips[1]}/64 dev {device} nodad"]
            routes = [f"route add default via {subnet.gateway}" for subnet in SUBNETS]
            wires.batch(ns, [f"link set {device} up", *addresses, *routes])
        stack.enter_context(closing(Server(web, "web")))
        for ip in SERVICE:
            assert [ask(caller, ip, 81, protocol) for protocol in PROTOCOLS] == ["ConnectionRefusedError"] * 2
        calls = [(caller, ip, 80, own) for ip, own in zip(SERVICE, CALLER, strict=True)]
        calls += [(web, ip, 80, ip) for ip in SERVICE]
        for number, version in ((1, 4), (1, 6), (2, 4), (2, 6)) if published else ():
            client = wires.address(wires.GATEWAY_NUMBER, version)
            calls.append((wires.lan_namespace(lab), wires.address(number, version), 8080, client))
        for on in br_netfilter_modes(
            SimpleNamespace(hosts=[SimpleNamespace(ns=ns) for ns in spaces.values()])
        ):
            print(f"br_netfilter: {on}")
            for ns, ip, port, seen in calls:
                for protocol in PROTOCOLS:
                    assert ask(ns, ip, port, protocol) == ("web", seen), (ns, ip, protocol)
