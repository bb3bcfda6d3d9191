"""The planned devices and rules of services carry packets. It needs no daemon, so it is quick in a guest."""

import ipaddress
import itertools
import re
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from meshd.core.plan import desired, names
from meshd.core.plan.changes.diff import diff
from meshd.core.plan.changes.stale_flows import FlowInvalidatingChanges
from meshd.core.plan.objects import KernelObjects, Link
from meshd.core.plan.reserved_numbers import NAME_TABLE
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.plan.view import View
from meshd.core.state.attachments import AttachmentIndex
from meshd.core.state.endpoints import EndpointIndex
from meshd.core.state.pathcheck import direct_path_limit
from meshd.features.hosts.pathlimits import PathMtuEnforcer
from meshd.features.monitor import frames
from meshd.features.services.balancing.balancer import Balancer
from meshd.features.services.balancing.resets import ResetConnections
from meshd.features.services.health.liveness import BackendLivenessProber, build_probe_frame
from meshd.features.services.model.table import ServiceTable
from meshd.features.services.ports.rules import HALF_CLOSED_S, Tables
from meshd.model import Address, Attachment, Endpoint, HostFacts, Network, Service, Subnet
from meshd.system.kernel.devices.links import VethPeerSpec
from meshd.system.kernel.firewall import nflog
from meshd.system.kernel.firewall.conntrack import Conntrack
from meshd.system.kernel.namespace import Namespace
from tests.lab.labtools import long_except
from tests.privileges import require_namespaces
from tests.support import nfts, sockets
from tests.support.lab_services import PROTOCOLS, br_netfilter_modes
from tests.support.routing import keeper_of, write_limits, write_routes, write_tunnel_mtus
from tests.support.sockets import ANSWER_S, SILENCE_S, Server, ask, connect, exchange, socket_in
from tests.support.uplinks import CLIENT, SECOND, second_uplink, sh

NET, HOSTS = b"n" * 16, {b"a" * 16: 1, b"b" * 16: 2}
SUBNETS = (Subnet("10.5.0.0/24", "10.5.0.1"), Subnet("fd05::/64", "fd05::1"))
SERVICE, BACKEND, CALLER = ([f"10.5.0.{last}", f"fd05::{last}"] for last in (2, 3, 4))
NARROW = 1400


def packed(*ips):
    return tuple(ipaddress.ip_address(ip).packed for ip in ips)


FACTS = {id_: HostFacts(f"h{n}", *packed(wires.address(n)), 4789, 1500) for id_, n in HOSTS.items()}


class Host:
    """A host's namespace, with a thread inside it that stands for the daemon."""

    def __init__(self, stack, ns):
        self.ns, self.balancer, self.served, self._tables = ns, None, None, {}
        self._thread = stack.enter_context(ThreadPoolExecutor(1))
        with Path("/run/netns", ns).open("rb") as there:
            assert self.call(sockets.libc.setns, there.fileno(), sockets.CLONE_NEWNET) == 0
        self.kernel = stack.enter_context(self.call(Namespace))
        self.routes = keeper_of(self.kernel)

    def call(self, function, *arguments):
        return self._thread.submit(function, *arguments).result()

    def write(self, ruleset):
        """Write a ruleset's changes, and return its tables."""
        if ruleset not in self._tables:
            self._tables[ruleset] = self.call(self.kernel.tables_of, ruleset)
        self.call(self._tables[ruleset].change, ruleset.take_changes())
        return self._tables[ruleset]


def program(host, me, network, endpoints, settings):
    """Write a host's desired state into its namespace."""
    table, served = ServiceTable({NET: network}, endpoints), ServiceIndex()
    host.served = served
    host.balancer = balancer = Balancer(me, table, served, {NET: network}, endpoints)
    balancer.set_hosts(FACTS)
    table.listeners.append(balancer.refresh)
    service = Service(NET, "web", 2, packed(*SERVICE), me, **settings)
    table.service_changed(NET, b"s" * 16, service)
    local = {id_: each for id_, each in endpoints.items() if each.host == me}
    attachments = {id_: Attachment("", 1, "", "eth0", names.veth(id_), names.peer(id_)) for id_ in local}
    view = View(
        me, "0" * 8, {NET: network}, endpoints, FACTS, attachments, 4789, 7947,
        services=served.services, served=served.networks,
    )  # fmt: skip
    peers = {names.veth(id_): VethPeerSpec(names.peer(id_), each.mac, 1450) for id_, each in local.items()}
    presumed = KernelObjects(links={name: Link(name, "veth", "", 0, up=False) for name in peers})
    steps = diff(desired.desired_kernel_state(view), presumed, deletions=False)
    assert list(host.call(host.kernel.apply, steps, peers)) == []
    for ruleset in balancer.rulesets:
        host.write(ruleset)
    write_routes(host.routes, *balancer.route_sets)
    for version, server in zip(("-4", "-6"), names.NAME_SERVERS, strict=True):  # the name server's own rule
        wires.ip("-n", host.ns, version, "rule", "add", "from", server, "lookup", str(NAME_TABLE))


@pytest.mark.guest
@pytest.mark.parametrize(
    "kind", long_except(["overlay", "internal", "bridge", "pooled"], "overlay", "internal")
)
def test_callers_reach_a_backend_with_their_own_address(kind):
    check_calls(kind)


@pytest.mark.parametrize("release", [pytest.param(each, marks=nfts.DOWNLOADS) for each in nfts.NEWER])
def test_a_published_service_answers_on_every_host_with_a_newer_nft(monkeypatch, release):
    nfts.use(monkeypatch, release)
    check_calls("overlay")
    check_calls("pooled")


@contextmanager
def two_hosts(kind):
    """Yield hosts with a service. Its backend is on the first, and a caller on the second."""
    require_namespaces()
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
        hosts = {id_: Host(stack, ns) for id_, ns in spaces.items()}
        for id_ in {each.host for each in endpoints.values()}:
            program(hosts[id_], id_, network, endpoints, settings)
        web, caller = (wires.make_container(lab, each.name) for each in endpoints.values())
        for (id_, each), ns, ips in zip(endpoints.items(), (web, caller), (BACKEND, CALLER), strict=True):
            device = names.peer(id_)
            wires.batch(spaces[each.host], [f"link set {device} netns {ns}"])
            addresses = [f"addr add {ips[0]}/24 dev {device}", f"addr add {ips[1]}/64 dev {device} nodad"]
            routes = [f"route add default via {subnet.gateway}" for subnet in SUBNETS]
            wires.batch(ns, [f"link set {device} up", *addresses, *routes])
        server = stack.enter_context(closing(Server(web, "web")))
        yield SimpleNamespace(
            hosts=[*hosts.values()], network=network, published=published, web=web, caller=caller,
            macs=[each.mac for each in endpoints.values()], lan=wires.lan_namespace(lab), id=lab,
            container=partial(wires.make_container, lab), endpoints=endpoints, stack=stack, server=server,
        )  # fmt: skip


def check_calls(kind):
    with two_hosts(kind) as lab:
        for ip in SERVICE:
            assert [ask(lab.caller, ip, 81, each) for each in PROTOCOLS] == ["ConnectionRefusedError"] * 2
        calls = [(lab.caller, ip, 80, own) for ip, own in zip(SERVICE, CALLER, strict=True)]
        calls += [(lab.web, ip, 80, ip) for ip in SERVICE]
        for number, version in ((1, 4), (1, 6), (2, 4), (2, 6)) if lab.published else ():
            client = wires.address(wires.GATEWAY_NUMBER, version)
            calls.append((lab.lan, wires.address(number, version), 8080, client))
        for on in br_netfilter_modes(lab):
            print(f"br_netfilter: {on}")
            for ns, ip, port, seen in calls:
                for protocol in PROTOCOLS:
                    assert ask(ns, ip, port, protocol) == ("web", seen), (ns, ip, protocol)


@pytest.fixture
def lab():
    with two_hosts("overlay") as made:
        yield made


def ways_from_second_host(lab):
    """Return (namespace, address, port) for its container and for clients of its published port."""
    published = [(lab.lan, wires.address(2, version), 8080) for version in (4, 6)]
    return [(lab.caller, ip, 80) for ip in SERVICE] + published


def add_port_tables(host):
    tables = Tables()
    tables.put("web", NET, published=True)
    for ruleset in tables.rulesets:
        host.write(ruleset)


@pytest.mark.long
@pytest.mark.guest
def test_a_half_closed_connection_keeps_its_conntrack_entry_for_hours(lab):
    host = lab.hosts[1]
    add_port_tables(host)
    with ExitStack() as stack:
        lab.server.close()
        listener = stack.enter_context(socket_in(lab.web, "::"))  # it never closes its side
        listener.bind(("::", 8000))
        listener.listen()
        opened = [stack.enter_context(connect(*way)) for way in ways_from_second_host(lab)]
        for connection in opened:
            connection.shutdown(socket.SHUT_WR)

        def timeouts():
            tracked = wires.ip("netns", "exec", host.ns, "cat", "/proc/net/nf_conntrack")
            return [int(each) for each in re.findall(r"(\d+) CLOSE_WAIT", tracked)]

        wait_for("the connections to be half-closed", ANSWER_S, lambda: len(timeouts()) == len(opened))
        assert min(timeouts()) > HALF_CLOSED_S / 2


@pytest.mark.long
@pytest.mark.guest
def test_a_remote_backend_answers_on_a_second_uplink_without_a_route_to_the_client(lab):
    private, entry = lab.hosts
    add_port_tables(entry)
    sh(private.ns, "ip route del default; ip -6 route del default; sysctl -qw net.ipv4.conf.all.rp_filter=1")
    with second_uplink(lab, entry) as far:
        for on in br_netfilter_modes(lab):
            for ip, client in zip(SECOND, CLIENT, strict=True):
                assert [ask(far, ip, 8080, each) for each in PROTOCOLS] == [("web", client)] * 2, (on, ip)
        private.routes.remove([private.balancer.return_paths.routes])
        assert ask(far, SECOND[0], 8080, seconds=SILENCE_S) == "TimeoutError"


@pytest.mark.guest
def test_a_backend_answers_liveness_probes_and_its_frames_are_counted(lab):
    host, (backend, caller) = lab.hosts[1], lab.macs
    rules = BackendLivenessProber(None, host.served, SimpleNamespace(listeners=[])).ruleset
    rules.put(None, {rules.key("doubted", backend): b""})
    tables = host.write(rules)

    def heard():
        return sum(each.packets for each in host.call(tables.counters, "heard").values())

    for ip in packed(*BACKEND):
        before, frame = heard(), build_probe_frame(caller, backend, ip)
        host.call(
            frames.send_vxlan_frame, wires.address(2), Address(wires.address(1), 4789), lab.network.vni, frame
        )
        wait_for("the backend's answer", ANSWER_S, lambda before=before: heard() > before)


@pytest.mark.guest
def test_flows_are_counted_and_an_attempt_that_has_succeeded_is_not_deleted(lab):
    host, ips, way = lab.hosts[1], frozenset(packed(*BACKEND)), ways_from_second_host(lab)[0]
    host.call(host.kernel.forget_connections, FlowInvalidatingChanges(released_ips=ips))
    with closing(Conntrack()) as table, connect(*way) as tcp, connect(*way, "udp") as udp:
        assert exchange(tcp) == exchange(udp)
        assert host.call(table.open_connections, ips) == 2
        (found,) = host.call(table.redirected_tcp, ips)
        host.call(table.forget_tcp, [found._replace(answered=False)])
        assert host.call(table.redirected_tcp, ips) == [found]
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        tcp.close()
        wait_for("the reset", ANSWER_S, lambda: not host.call(table.redirected_tcp, ips)[0].answered)
        host.call(table.forget_tcp, host.call(table.redirected_tcp, ips))
        assert host.call(table.redirected_tcp, ips) == []


@pytest.mark.guest
def test_connections_to_a_backend_that_is_gone_are_reset(lab):
    host = lab.hosts[1]
    with ExitStack() as stack:
        opened = [stack.enter_context(connect(*way)) for way in ways_from_second_host(lab)]
        found = host.call(host.kernel.redirected_tcp, {*packed(*BACKEND)})
        refused = ResetConnections(host.balancer.rules)
        refused.add(refused.keys_of(found), 0.0)
        host.write(host.balancer.rules)
        host.call(host.kernel.forget_tcp, found)
        for connection in opened:
            with pytest.raises(ConnectionResetError):
                exchange(connection)
    assert [ask(*way)[0] for way in ways_from_second_host(lab)] == ["web"] * 4


@pytest.mark.long
@pytest.mark.guest
def test_senders_adapt_to_a_narrow_path_that_drops_fragments(lab):
    own_ways = [(lab.hosts[1].ns, wires.address(2, version), 8080) for version in (4, 6)]
    ways = ways_from_second_host(lab) + own_ways + [(lab.caller, ip, 8000) for ip in BACKEND]
    opened = {way: lab.stack.enter_context(connect(*way)) for way in ways}
    limit, daemons = direct_path_limit(lab.network, bytes(4), NARROW, fragments=False), []
    for host, (me, peer) in zip(lab.hosts, itertools.permutations(HOSTS), strict=True):
        own, other = packed(wires.address(HOSTS[me]), wires.address(HOSTS[peer]))
        host.call(write_tunnel_mtus, host.kernel, own, {other: NARROW})
        host.call(host.kernel.second_pass, {NET}, ())
        records = {"endpoints": lab.endpoints, "networks": {NET: lab.network}, "hosts": {me: FACTS[me]}}
        records["attachments"] = AttachmentIndex()
        settings = SimpleNamespace(vxlan=SimpleNamespace(port=4789))
        limits = PathMtuEnforcer(SimpleNamespace(me=me, settings=settings, **records), host.served)
        limits.replace({(peer, NET): limit})
        host.write(limits.ruleset)
        host.call(write_limits, host.kernel, limits.routes())
        daemons.append((host, limits, lab.stack.enter_context(closing(host.call(nflog.PacketLog, 4789)))))

    client = lab.stack.enter_context(ThreadPoolExecutor(1))

    def answered(way, size):
        """Send the errors while the client waits, because it ignores those about a closed socket."""
        answer = client.submit(ask, *way, "udp", size=size, seconds=0.05)
        while not answer.done():
            for host, limits, log in daemons:
                host.call(limits.refuse, [each for each in nflog.parse(log.take()) if each.prefix])
        return answer.result()[0] == "web"

    drops = (f"meta length > {NARROW}", "ip frag-off & 0x3fff != 0")
    rules = "; ".join(f"iifname {{ p1, p2 }} oifname {{ p1, p2 }} {each} drop" for each in drops)
    sh(lab.lan, f"nft 'table bridge line {{ chain f {{ type filter hook forward priority 0; {rules}; }}; }}'")
    for way, connection in opened.items():
        assert exchange(connection, 20_000)[0] == "web", way
    for on in br_netfilter_modes(lab):
        for way, size in itertools.product(ways, (3000, 1400)):
            for ns in (way[0], lab.web):
                sh(ns, "ip route flush cache; ip -6 route flush cache")
            wait_for(f"{size} bytes on {way}, br_netfilter {on}", ANSWER_S, partial(answered, way, size))
