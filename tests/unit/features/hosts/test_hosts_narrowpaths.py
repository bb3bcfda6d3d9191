"""How often the tunnels' MTUs are decided."""

from types import SimpleNamespace

import pytest
import trio

from meshd.core.node.pathmtu import MeasuredPath
from meshd.core.plan import names
from meshd.core.plan.service_devices import ServiceIndex, forwarding_source_mac
from meshd.core.plan.topology import NatTopology
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.state.pathcheck import PathMtuLimit
from meshd.features.hosts.narrowpaths import PEERS_PER_ROUND, PathMtuAdjuster
from meshd.features.hosts.pathlimits import PathMtuEnforcer
from meshd.features.monitor import frames
from meshd.features.networks.networks import create_network
from meshd.system.kernel import interfaces
from meshd.system.kernel.firewall.nflog import LoggedPacket
from tests.support.world import World


@pytest.mark.parametrize(("peers", "expected"), [(2, 26), (PEERS_PER_ROUND + 1, 3)])
async def test_a_large_cluster_batches_path_changes_but_not_icmp_errors(
    autojump_clock, nursery, peers, expected
):
    async def nothing_held(_):
        return {}

    async def look():
        rounds.append(trio.current_time())
        paths._reported.clear()
        paths._stale_sockets = False

    cluster = SimpleNamespace(
        me=0,
        alarms=SimpleNamespace(clear=lambda _: None),
        settings=SimpleNamespace(vxlan=SimpleNamespace(port=4789)),
        hosts={0: SimpleNamespace(underlay_mtu=1500, vtep=bytes(4))},
        node=SimpleNamespace(
            paths=dict.fromkeys(range(peers), SimpleNamespace(mtu=1400)),
            routes=SimpleNamespace(topology=NatTopology()),
        ),
        reconciler=SimpleNamespace(in_kernel_thread=nothing_held),
        kernel=SimpleNamespace(tunnel_routes=SimpleNamespace(held=None)),
    )
    paths, rounds = PathMtuAdjuster(cluster, ServiceIndex()), []
    paths.look = look
    nursery.start_soon(paths.run)
    for _ in range(25):
        await trio.sleep(0.09)
        paths.on_path_mtu_changed(SimpleNamespace(peer=1))
    await trio.sleep(0.01)
    assert len(rounds) == expected
    paths.received([b"\x45" + bytes(47)])
    await trio.sleep(0.01)
    assert len(rounds) == expected + 1
    paths._mtus, local = {1: 1400}, bytes([172, 17, 0, 1])  # an address of this host that is not its VTEP
    paths.received([b"\x45" + bytes(11) + local + bytes(28) + local])
    await trio.sleep(0.01)
    assert len(rounds) == expected + 2


async def test_narrow_path_always_gets_a_route_but_limits_only_the_networks_in_use():
    host, other = World(2).hosts
    written = []
    host.kernel.tunnel_routes = SimpleNamespace(
        learned=lambda *_: {}, copies=lambda _, mtus: written.append(mtus) or []
    )
    host.kernel.second_pass = lambda *_: None
    host.node.paths[other.me] = MeasuredPath(other.me, 1400, 1500)
    blue, paths = await create_network(host, NetworkRequest("blue")), PathMtuAdjuster(host, ServiceIndex())
    await paths.look()
    assert (written, paths.ruleset.wanted()) == ([{host.hosts[other.me].vtep: 1400}], {})
    host.networks_in_use = lambda: {blue.id}
    await paths.look()
    assert written[-1] == {host.hosts[other.me].vtep: 1400}
    assert paths.ruleset.key("limited", forwarding_source_mac(other.me)) in paths.ruleset.wanted()


@pytest.mark.parametrize(("encrypted", "clamped"), [("no", False), ("yes", True)])
async def test_narrow_path_through_nat_limits_only_encrypted_networks(encrypted, clamped):
    host, home = World(2).hosts
    host.kernel.tunnel_routes = SimpleNamespace(learned=lambda *_: {}, copies=lambda *_: [])
    host.kernel.second_pass = lambda *_: None
    blue = await create_network(host, NetworkRequest("blue", options={"encrypted": encrypted}))
    host.networks_in_use = lambda: {blue.id}
    host.node.routes.topology = NatTopology(True, indirect=frozenset({home.me}))
    host.node.paths[home.me] = MeasuredPath(home.me, 1400, 1500)
    paths = PathMtuAdjuster(host, ServiceIndex())
    await paths.look()
    assert (paths.ruleset.key("mss4", forwarding_source_mac(home.me)) in paths.ruleset.wanted()) == clamped


async def test_host_without_containers_keeps_a_route_until_the_path_is_measured_as_wide():
    host, other = World(2).hosts
    host.kernel.tunnel_routes = SimpleNamespace(copies=lambda *_: [])
    host.kernel.second_pass = lambda *_: None
    paths = PathMtuAdjuster(host, ServiceIndex())
    for measured, expected in ((1492, {other.me: 1492}), (None, {other.me: 1492}), (1500, {})):
        host.node.paths.clear()
        if measured:
            host.node.paths[other.me] = MeasuredPath(other.me, measured, 1500)
        await paths.look()
        assert paths._mtus == expected


async def test_a_published_service_clamps_the_clients_of_hosts_on_wide_paths_too():
    host, narrow, wide = World(3).hosts
    blue, served = await create_network(host, NetworkRequest("blue")), ServiceIndex()
    limits = PathMtuEnforcer(host, served)
    rules = limits.ruleset
    for published in (False, True, False):
        served.networks[blue.id] = published
        limits.replace({(narrow.me, blue.id): PathMtuLimit(1350, encrypted=False, fragments=True)})
        mss = rules.wanted().get(rules.key("mss4", forwarding_source_mac(wide.me)))
        assert mss == (rules.value("mss4", 1310) if published else None)
        assert rules.key("limited", forwarding_source_mac(wide.me)) not in rules.wanted()


@pytest.mark.parametrize(
    ("port", "mac", "errors"), [(1, b"caller", 1), (2, b"caller", 0), (1, b"forged", 0)], ids=str
)
async def test_only_the_networks_own_containers_get_errors_for_fragments_to_a_service(
    monkeypatch, port, mac, errors
):
    host, narrow = World(2).hosts
    blue, served, sent = await create_network(host, NetworkRequest("blue")), ServiceIndex(), []
    service_ip = bytes([10, 1, 0, 9])
    served.services[b"web"] = SimpleNamespace(network=blue.id, published=("80",), ips=(service_ip,))

    class OnePerHost(dict):
        def at(self, _network, owner):
            return [owner]

    host.endpoints = OnePerHost(
        (owner, SimpleNamespace(host=owner, network=blue.id, mac=own))
        for owner, own in ((host.me, b"caller"), (narrow.me, b"server"))
    )
    monkeypatch.setattr(interfaces, "names_by_ifindex", lambda: {1: names.veth(host.me), 2: "mh00000000"})
    monkeypatch.setattr(frames, "send_vxlan_frame", lambda *arguments: sent.append(arguments[-1]))
    limits = PathMtuEnforcer(host, served)
    limits.replace({(narrow.me, blue.id): PathMtuLimit(1306, encrypted=True, fragments=False)})
    packet = b"\x45" + bytes(15) + service_ip + bytes(8)
    limits.refuse([LoggedPacket("oversized", port, 0, packet, bytes(6) + mac + b"\x08\0")])
    assert [(frame[:6], int.from_bytes(frame[40:42])) for frame in sent] == [(mac, 1306)] * errors


async def test_tcp_is_clamped_behind_a_relay_and_a_host_behind_nat_is_limited_at_its_public_address():
    host, server, far = World(3).hosts
    written, public = [], bytes((203, 0, 113, 7))
    host.kernel.tunnel_routes = SimpleNamespace(
        learned=lambda *_: {}, copies=lambda _, mtus: written.append(mtus) or []
    )
    host.kernel.second_pass = lambda *_: None
    blue = await create_network(host, NetworkRequest("blue", options={"encrypted": "yes"}))
    host.networks_in_use, paths = lambda: {blue.id}, PathMtuAdjuster(host, ServiceIndex())
    host.node.routes.topology = NatTopology(True, seen_at={server.me: public}, via={far.me: server.me})
    await paths.look()
    assert {key: limit.room for key, limit in paths._limits.limits.items()} == {(far.me, blue.id): 1290}
    host.node.paths[server.me] = MeasuredPath(server.me, 1492, 1500)
    await paths.look()
    assert written[-1] == {public: 1492}
    assert paths._limits.limits[far.me, blue.id].room == 1274
