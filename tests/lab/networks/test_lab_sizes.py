"""TCP and UDP of every size around the MTU boundaries, on wide and narrow paths, directly and through services."""

import json
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import NamedTuple

import pytest

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshd.kernel.rows.tunnelroutes import FIRST_TABLE
from tests.ethtool import ETHTOOL_SGSO, ETHTOOL_STSO
from tests.lab import wireguard
from tests.lab.labtools import Attached, switch
from tests.support.lab_services import PUBLISHED, Site, br_netfilter_modes
from tests.support.sockets import SILENCE_S, Server, ask, connect, exchange

pytestmark = pytest.mark.long

NETWORKS = {"plain": (), "encrypted": ("--encrypted",), "hosted": ("--host-access",)}
WIDE, NARROW = 1500, 1400
OVERHEADS = (0, 50, 70, 130, 142, 150, 158)  # of VXLAN and WireGuard with its padding, on both underlays
BOUNDARIES = sorted({576, 1280, *(path - overhead for path in (WIDE, NARROW) for overhead in OVERHEADS)})
LARGE = (3000, 20_000)  # several fragments or segments
FITS = 1150  # a payload that fits the narrow path with any overhead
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
        yield Scene(lab, flows, spaces)


def populate(lab, site, attach, network, port):
    """Create a network with its endpoints and a published service, and return the flows to test."""
    one, two, three = lab.hosts
    one.json("network", "create", network, "--ipv6", *NETWORKS[network])
    for host in lab.hosts:
        host.wait_network(network)
    caller, own_port = attach(one, network), port + 100
    backend = site.backend(two, network, *(f"--publish={own_port}:8000/{each}" for each in ("tcp", "udp")))
    service = site.create(network, published=[each.replace("8080", str(port)) for each in PUBLISHED])
    flows = []
    for version, ip, service_ip in zip((4, 6), (backend.v4, backend.v6), service["ips"], strict=True):
        first, second, third = (wires.address(host.number, version) for host in lab.hosts)
        flows += [
            Flow("container to container", caller.ns, ip, 8000, True),
            Flow("container to service", caller.ns, service_ip, 80, True),
            Flow("container to another host's process", caller.ns, third, 8000, False),
            Flow("LAN to published service", lab.lan, first, port, False),
            Flow("entry host to published service", one.ns, first, port, False),
            Flow("backend's host to published service", two.ns, first, port, False),
            Flow("third host to published service", three.ns, first, port, False),
            Flow("third host to published endpoint", three.ns, second, own_port, False),
        ]
        if "--host-access" in NETWORKS[network]:
            flows += [Flow("host to container", one.ns, ip, 8000, True)]
            flows += [Flow("host to service", one.ns, service_ip, 80, True)]
    return flows


def measured(host):
    return [member["path_mtu"] for member in host.get("members") if not member["self"]]


def answered(flow, protocol, size, seconds=10.0):
    return isinstance(ask(flow.ns, flow.ip, flow.port, protocol, size=size, seconds=seconds), tuple)


def forget_path_mtus(scene):
    for ns in scene.spaces:
        for version in ("-4", "-6"):
            wires.ip("-n", ns, version, "route", "flush", "cache")


def lost_sizes(flows, protocol, *, learning=False, up_to=LARGE[-1]):
    """Return each flow's first size that gets no answer. A ``learning`` sender may lose some datagrams."""

    def passes(flow, size):
        if not learning:
            return answered(flow, protocol, size)
        with suppress(Failed):
            wait_for("an answer", LEARNED_S, lambda: answered(flow, protocol, size, SILENCE_S))
            return True
        return False

    def first_lost(flow):
        return next((size for size in flow.sizes(protocol) if size <= up_to and not passes(flow, size)), 0)

    return {(flow.name, flow.ip): size for flow in flows if (size := first_lost(flow))}


def tunnel_mtus(host):
    """Return the MTU of each route in the host's table for tunnels."""
    shown = json.loads(wires.ip("-n", host.ns, "-j", "route", "show", "table", "all"))
    return sorted(each["metrics"][0]["mtu"] for each in shown if each.get("table") == str(FIRST_TABLE + 4789))


def is_clamping(host):
    return "meshd_clamp" in host.run("nft", "list", "tables").stdout


@contextmanager
def narrow(scene, *, fragments):
    """Make the LAN silently drop large packets between host1 and host2, and wait until both have adapted."""
    lab = scene.lab
    drops = [
        f"meta length > {NARROW}",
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
            wait_for("the tunnel to shrink", NOTICED_S, lambda host=host: NARROW in tunnel_mtus(host))
            host.wait_in_sync()
        yield
    finally:
        wires.ip(*nft, "delete table bridge line")
        forget_path_mtus(scene)
        for host in lab.hosts[:2]:
            wait_for(
                "the tunnel to widen", NOTICED_S, lambda h=host: not tunnel_mtus(h) and not is_clamping(h)
            )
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


def assert_udp_passes(scene, network, *, fragments, br_netfilter):
    """Check all sizes where meshd can carry them (docs/dataplane.md), and elsewhere those that fit the path."""
    flows = in_tunnel(scene.flows[network])
    assert lost_sizes(flows, "udp", learning=True, up_to=FITS) == {}, network
    if scene.lab.underlay == 4 and not br_netfilter and (fragments or network != "encrypted"):
        carried = [flow for flow in flows if network == "encrypted" or "service" not in flow.name]
        assert lost_sizes(carried, "udp", learning=True) == {}, network


@pytest.mark.parametrize("fragments", [True, False], ids=["fragments", "no-fragments"])
def test_a_narrow_path_carries_all_tcp_and_most_udp(scene, fragments):
    with narrow(scene, fragments=fragments):
        for on in br_netfilter_modes(scene.lab):
            for network, flows in scene.flows.items():
                forget_path_mtus(scene)
                assert lost_sizes(in_tunnel(flows), "tcp") == {}, (on, network)
                assert_udp_passes(scene, network, fragments=fragments, br_netfilter=on)


def test_an_open_connection_and_a_restarted_daemon_adapt_to_a_narrow_path(scene):
    host, flow = scene.lab.hosts[0], scene.flows["plain"][0]
    with connect(flow.ns, flow.ip, flow.port, seconds=60) as connection, narrow(scene, fragments=False):
        assert exchange(connection, LARGE[1])
        host.stop()
        host.start()
        host.wait_in_sync()
        assert NARROW in tunnel_mtus(host)
        assert is_clamping(host)
        assert lost_sizes(direct(scene), "tcp") == {}
