"""TCP and UDP of every size around the MTU boundaries, on wide and narrow paths, directly and through services."""

import json
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import product
from pprint import pformat
from typing import NamedTuple

import pytest

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshd.core.plan.reserved_numbers import FIRST_TUNNEL_TABLE, LIMIT_METRIC
from tests.ethtool import ETHTOOL_SGSO, ETHTOOL_STSO
from tests.lab import wireguard
from tests.lab.labtools import Attached, switch
from tests.support.lab_services import PUBLISHED, Site, br_netfilter_modes, set_br_netfilter
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

NETWORKS = {"plain": (), "encrypted": ("--encrypted",), "hosted": ("--host-access",), "attached": ()}
WIDE, NARROW = 1500, 1400
ROOMY = 1440  # a narrow path that leaves every network the 1,280 bytes that IPv6 needs
OVERHEADS = (0, 50, 70, 130, 142, 150, 158)  # of VXLAN and WireGuard with its padding, on both underlays
BOUNDARIES = sorted(
    {576, 1280, *(path - overhead for path in (WIDE, ROOMY, NARROW) for overhead in OVERHEADS)}
)
LARGE = (3000, 20_000)  # several fragments or segments
NOTICED_S, LEARNED_S = 90.0, 15.0


class Flow(NamedTuple):
    """A way from a client to a server. A ``direct`` one passes no router that has a smaller MTU."""

    name: str
    ns: str
    ip: str
    port: int
    direct: bool

    @property
    def ipv6(self):
        return ":" in self.ip

    def sizes(self, protocol):
        """Return the payload sizes whose packets are one byte below, at, and one byte above each boundary."""
        headers = (40 if self.ipv6 else 20) + (8 if protocol == "udp" else 32)
        return [*(size - headers + step for size in BOUNDARIES for step in (-1, 0, 1)), *LARGE]


class Scene(NamedTuple):
    lab: Lab
    flows: dict[str, list[Flow]]  # by network
    spaces: list[str]  # all namespaces
    site: Site
    attach: Callable


@pytest.fixture(scope="module", params=[4, 6], ids=["underlay4", "underlay6"])
def scene(request, tmp_path_factory):
    """Each network has a caller on host1 and a backend on host2. host3 is only a client."""
    with ExitStack() as stack:
        lab = Lab.up(3, tmp_path_factory.mktemp("sizes") / "lab", underlay=request.param)
        stack.callback(lab.down)
        stack.enter_context(wireguard.on_hosts(*lab.hosts))
        spaces = [lab.lan, *(host.ns for host in lab.hosts)]

        def attach(host, network, *flags):
            spaces.append(ns := lab.container(f"c{len(spaces)}"))
            return Attached(host, ns, host.json("attach", network, "--netns", f"/run/netns/{ns}", *flags))

        stack.enter_context(closing(Server(lab.hosts[2].ns, "process")))
        site = Site(lab, attach, stack)
        flows = {name: populate(lab, site, attach, name, 8080 + n) for n, name in enumerate(NETWORKS)}
        for ns in spaces:  # a veth passes unsegmented packets of any size
            for command in (ETHTOOL_STSO, ETHTOOL_SGSO):
                switch(ns, wires.LAN_BRIDGE if ns == lab.lan else "eth0", command, 0)
        for flow in (flow for each in flows.values() for flow in each):
            wait_for(f"{flow} to work", NOTICED_S, lambda flow=flow: answered(flow, "udp", 1, SILENCE_S))
        for host in lab.hosts:
            wait_for("the paths to be measured", NOTICED_S, lambda host=host: measured(host) == [WIDE] * 2)
        yield Scene(lab, flows, spaces, site, attach)


def populate(lab, site, attach, network, port):
    """Create a network with its endpoints and a published service, and return the flows to test."""
    one, two, three = lab.hosts
    one.json("network", "create", network, "--ipv6", *NETWORKS[network])
    for host in lab.hosts:
        host.wait_network(network)
    if network == "attached":
        one.json("attach", network, "--host")
    caller, own_port = attach(one, network), port + 100
    bystander = site.backend(two, network, label="app=none")  # the hosts only bridge its packets
    backend = site.backend(two, network, *(f"--publish={own_port}:8000/{each}" for each in ("tcp", "udp")))
    service = site.create(network, published=[each.replace("8080", str(port)) for each in PUBLISHED])
    flows = []
    for version, service_ip in zip((4, 6), service["ips"], strict=True):
        ip, other_ip = (each.v4 if version == 4 else each.v6 for each in (backend, bystander))
        first, second, third = (wires.address(host.number, version) for host in lab.hosts)
        flows += [
            Flow("container to container", caller.ns, other_ip, 8000, True),
            Flow("container to backend", caller.ns, ip, 8000, True),
            Flow("container to service", caller.ns, service_ip, 80, True),
            Flow("container to another host's process", caller.ns, third, 8000, False),
            Flow("LAN to published service", lab.lan, first, port, False),
            Flow("LAN to published service on the third host", lab.lan, third, port, False),
            Flow("entry host to published service", one.ns, first, port, False),
            Flow("backend's host to published service", two.ns, first, port, False),
            Flow("third host to published service", three.ns, first, port, False),
            Flow("third host to published endpoint", three.ns, second, own_port, False),
        ]
        if network in ("hosted", "attached"):
            flows += [Flow("host to container", one.ns, ip, 8000, True)]
            flows += [Flow("host to service", one.ns, service_ip, 80, True)]
    return flows


def measured(host):
    return [member["path_mtu"] for member in host.get("members") if not member["self"]]


def answered(flow, protocol, size, seconds=10.0, source=None):
    answer = ask(flow.ns, flow.ip, flow.port, protocol, size=size, seconds=seconds, source=source)
    return isinstance(answer, tuple)


def forget_path_mtus(scene, *only):
    for ns in only or scene.spaces:
        wires.set_sysctls(ns, {"ipv4/route/flush": "1"})
        wires.ip("-n", ns, "-6", "route", "flush", "cache")


def lost_sizes(flows, protocol, *, learning=False, sizes=()):
    """Return each flow's first size that gets no answer. A ``learning`` sender may lose some datagrams."""

    def passes(flow, size):
        if not learning:
            return answered(flow, protocol, size)
        with suppress(Failed):
            wait_for("an answer", LEARNED_S, lambda: answered(flow, protocol, size, SILENCE_S))
            return True
        return False

    def first_lost(flow):
        return next((size for size in sizes or flow.sizes(protocol) if not passes(flow, size)), 0)

    with ThreadPoolExecutor(len(flows) if learning else 1) as threads:  # each loss costs a timeout
        found = zip(flows, threads.map(first_lost, flows), strict=True)
        return {(flow.name, flow.ip): size for flow, size in found if size}


def tunnel_mtus(host):
    """Return the MTU of each route in the host's table for tunnels."""
    shown = json.loads(wires.ip("-n", host.ns, "-j", "route", "show", "table", "all"))
    return sorted(
        each["metrics"][0]["mtu"] for each in shown if each.get("table") == str(FIRST_TUNNEL_TABLE + 4789)
    )


def is_clamping(host):
    return "meshd_clamp" in host.run("nft", "list", "tables").stdout


def limits_wireguard(host):
    return any(" dev mw" in line for line in limiting_routes(host))


def limiting_routes(host):
    shown = wires.ip("-n", host.ns, "route", "show", "table", "all")
    return [line for line in shown.splitlines() if f" metric {LIMIT_METRIC} " in line]


def has_filters(host):
    devices = json.loads(wires.ip("-n", host.ns, "-j", "link", "show", "type", "vxlan"))
    return any(host.run("tc", "filter", "show", "dev", each["ifname"], "egress").stdout for each in devices)


@contextmanager
def narrow(scene, mtu, *, fragments):
    """Make the LAN silently drop large packets between host1 and host2, and wait until both have adapted."""
    lab = scene.lab
    drops = [
        f"meta length > {mtu}",
        *([] if fragments else ["ip frag-off & 0x3fff != 0", "exthdr frag exists"]),
    ]
    rules = "; ".join(f'iifname {{ "p1", "p2" }} oifname {{ "p1", "p2" }} {drop} drop' for drop in drops)
    nft = ("netns", "exec", lab.lan, "nft")
    wires.ip(
        *nft, f"table bridge line {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}"
    )
    try:
        for host in lab.hosts[:2]:
            host.json("reload")
        for host in lab.hosts[:2]:
            wait_for("the tunnel to shrink", NOTICED_S, lambda host=host: mtu in tunnel_mtus(host))
            if not fragments:
                wait_for("the loss of fragments to be noticed", NOTICED_S, partial(limits_wireguard, host))
            host.wait_in_sync()
        yield
    finally:
        wires.ip(*nft, "delete table bridge line")
        forget_path_mtus(scene)
        for host in lab.hosts[:2]:
            signs = (tunnel_mtus, is_clamping, limiting_routes, has_filters)
            wait_for("the tunnel to widen", NOTICED_S, lambda h=host, s=signs: not any(sign(h) for sign in s))
        forget_path_mtus(scene)


def direct(scene):
    return [flow for flows in scene.flows.values() for flow in flows if flow.direct]


def in_tunnel(flows):
    """Omit the flow that crosses the narrow line outside the tunnel, which meshd cannot help."""
    return [flow for flow in flows if not flow.name.startswith("backend's host")]


@pytest.mark.parametrize("network", NETWORKS)
def test_every_size_passes_a_wide_path_and_leaves_the_tunnels_whole(scene, network):
    lab, flows = scene.lab, scene.flows[network]
    one, two, _ = lab.hosts
    for on in br_netfilter_modes(lab):
        forget_path_mtus(scene)
        assert lost_sizes(flows, "tcp") == {}, on
        assert lost_sizes(flows, "udp", learning=True) == {}, on
        # The hosts have learned smaller path MTUs to each other, each at most once, but the tunnels have not.
        wait_for("the tunnel to be restored", NOTICED_S, lambda: WIDE in tunnel_mtus(two))
        learned = wires.ip("-n", two.ns, "route", "get", wires.address(one.number, lab.underlay))
        assert f" mtu {one.get('networks', network)['mtu']}" in learned
        assert lost_sizes(direct(scene), "udp") == {}, on
        assert not any(map(is_clamping, lab.hosts))


@pytest.mark.parametrize(("mtu", "fragments"), [(NARROW, True), (ROOMY, False)], ids=["fragments", "whole"])
def test_every_size_passes_a_narrow_path(scene, mtu, fragments):
    lost = {}
    with narrow(scene, mtu, fragments=fragments):
        for on in br_netfilter_modes(scene.lab):
            for network, flows in scene.flows.items():
                # In the last two rounds, a sender's very first datagram is already in fragments.
                for protocol, sizes in (("tcp", ()), ("udp", ()), ("udp", LARGE[:1]), ("udp", LARGE[1:])):
                    forget_path_mtus(scene)
                    found = lost_sizes(in_tunnel(flows), protocol, learning=protocol == "udp", sizes=sizes)
                    lost |= {(on, network, protocol, *flow): size for flow, size in found.items()}
    assert not lost, pformat(lost, width=120)


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
def test_one_client_port_reaches_a_backend_over_a_narrow_and_a_wide_path(scene, protocol):
    """The backend's host changes the port of the second connection, so ICMP errors quote another port."""
    ports, lost = iter(range(20_000, 21_000)), []
    with narrow(scene, ROOMY, fragments=False):
        for on in br_netfilter_modes(scene.lab):
            for (network, flows), ipv6, order in product(scene.flows.items(), (False, True), (1, -1)):
                forget_path_mtus(scene)
                first, second = [e for e in flows if e.ns == scene.lab.lan and e.ipv6 == ipv6][::order]
                source = "", next(ports)
                assert answered(first, protocol, 1, source=source)
                # A UDP flow may lose a datagram at each router that has a smaller MTU.
                attempts = [10.0] if protocol == "tcp" else [SILENCE_S] * 30
                if not any(answered(second, protocol, LARGE[0], each, source=source) for each in attempts):
                    lost.append((on, network, second.name, second.ip))
    assert not lost, pformat(lost, width=120)


def test_a_container_adapts_after_its_host_has_learned_the_path_mtu_to_the_backend(scene):
    set_br_netfilter(scene.lab, True)
    flows = scene.flows["plain"] + scene.flows["encrypted"]
    with narrow(scene, ROOMY, fragments=False):
        forget_path_mtus(scene)
        for name in ("entry host to published service", "container to service"):
            chosen = [flow for flow in flows if flow.name == name]
            assert lost_sizes(chosen, "udp", learning=True, sizes=LARGE[:1]) == {}


def test_status_reports_the_ipv6_packets_that_cannot_cross_and_its_remedy_works(scene):
    """IPv6 senders never go below 1,280 bytes, and here the encrypted network has less room than that."""
    lab, flows = scene.lab, in_tunnel(scene.flows["encrypted"])
    one, two, _ = lab.hosts
    flows4, flows6 = ([flow for flow in flows if flow.ipv6 == ipv6] for ipv6 in (False, True))
    with narrow(scene, NARROW, fragments=False):
        said = r"network encrypted .* IPv6 packets of more than (\d+) bytes are lost.* `mtu = (\d+)` and delete all IPv6"
        room, advised = re.search(said, one.meshctl("status").stdout).groups()
        assert lost_sizes(flows, "tcp") == {}
        lost = lost_sizes(flows4, "udp", learning=True)
        if "mtu lock 1280" in wires.ip("-n", flows4[0].ns, "route", "get", flows4[0].ip):
            assert min(lost.values()) > int(room) - 28  # this kernel has the same minimum for IPv4
        else:
            assert lost == {}
        assert lost_sizes(flows6, "udp", sizes=[int(room) - 48]) == {}
        assert not answered(flows6[0], "udp", int(room) - 47, SILENCE_S)

        one.json("network", "create", "fitting", "--encrypted", "--mtu", advised)
        two.wait_network("fitting")
        caller, backend = scene.attach(one, "fitting"), scene.site.backend(two, "fitting")
        flow = Flow("container to container", caller.ns, backend.v4, 8000, True)
        wait_for("the new network to work", NOTICED_S, lambda: answered(flow, "udp", 1, SILENCE_S))
        assert lost_sizes([flow], "udp") == {}


@pytest.mark.parametrize("br_netfilter", [False, True], ids=["plain-bridge", "br_netfilter"])
def test_open_connections_adapt_when_the_path_narrows(scene, br_netfilter):
    set_br_netfilter(scene.lab, br_netfilter)
    forget_path_mtus(scene)
    flows = [flow for each in scene.flows.values() for flow in in_tunnel(each)]
    with ExitStack() as stack:
        opened = {
            flow: stack.enter_context(connect(flow.ns, flow.ip, flow.port, seconds=30)) for flow in flows
        }
        stack.enter_context(narrow(scene, ROOMY, fragments=False))
        for flow, connection in opened.items():
            forget_path_mtus(scene, flow.ns)
            try:
                exchange(connection, LARGE[1])
            except OSError as error:
                pytest.fail(f"{flow}: {error!r}")


def test_a_restarted_daemon_keeps_the_limits_of_a_narrow_path(scene):
    host = scene.lab.hosts[0]
    with narrow(scene, ROOMY, fragments=False):
        before = tunnel_mtus(host), limits_wireguard(host)
        host.stop()
        host.start()
        host.wait_in_sync()
        assert (tunnel_mtus(host), limits_wireguard(host)) == before
        assert is_clamping(host)
        assert lost_sizes(direct(scene), "tcp") == {}
        assert lost_sizes(direct(scene), "udp", learning=True, sizes=LARGE) == {}


def test_the_rules_and_routes_of_a_narrow_path_are_repaired(scene):
    def entries():
        rules = host.run("sh", "-c", "ip rule; ip -6 rule").stdout.splitlines()
        return sorted(rules), tunnel_mtus(host), sorted(limiting_routes(host))

    host = scene.lab.hosts[0]
    with narrow(scene, ROOMY, fragments=False):
        before = entries()
        for flush in (
            "rule flush priority 53",
            f"route flush table all metric {LIMIT_METRIC}",
            f"route flush table {FIRST_TUNNEL_TABLE + 4789}",
        ):
            host.run("sh", "-c", f"ip -4 {flush}; ip -6 {flush}")
            wait_for(f"the repair after {flush}", NOTICED_S, lambda: entries() == before)
        assert lost_sizes(direct(scene), "tcp") == {}
        assert lost_sizes(direct(scene), "udp", learning=True, sizes=LARGE) == {}
