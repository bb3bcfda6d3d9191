"""Routes that give the tunnel to one peer an MTU of its own, and the rules that clamp TCP on it."""

from contextlib import closing

import pytest

from meshd.core.plan import clamp
from meshd.core.plan.firewall import render
from meshd.core.plan.objects import Route
from meshd.core.plan.reserved_numbers import RECEIVED_TABLE
from meshd.core.plan.tunnel import LOCAL_TABLE
from meshd.core.state.pathcheck import PathMtuLimit
from meshd.system.kernel.namespace import Namespace
from tests.kernel.layout import ip
from tests.support.routing import write_limits, write_tunnel_mtus


@pytest.mark.guest
@pytest.mark.parametrize(
    ("own", "routers", "peer"),
    [
        ("192.0.2.1", ("192.0.2.8", "192.0.2.9"), "198.51.100.2"),
        ("fd01::1", ("fd01::8", "fd01::9"), "fd02::2"),
    ],
)
def test_only_tunnel_packets_get_the_mtu_and_they_follow_the_hosts_route(netns, own, routers, peer):
    netns.run("ip", "-batch", "-", input=f"""
        link set lo up
        link add name a up type veth peer name b
        link set dev b up
        link set dev a alias meshd:00000000:00
        address add {own}/24 dev a {"nodad" if ":" in own else ""}
    """)  # fmt: skip

    def route(port):
        flow = ("from", own, "ipproto", "udp", "sport", "40000", "dport", str(port))
        return netns.run("ip", "route", "get", peer, *flow).stdout

    with closing(netns.call(Namespace)) as kernel:
        routes = kernel.tunnel_routes
        for router in routers:
            netns.run("ip", "route", "replace", peer, "via", router, "dev", "a")
            write_tunnel_mtus(kernel, ip(own), {ip(peer): 1400})
            assert f"via {router} " in route(4789)
            assert "mtu lock 1400" in route(4789)
            assert "mtu" not in route(53)
        assert (routes.held(), routes.learned(ip(own), [ip(peer)])) == ({ip(peer): 1400}, {})
        write_tunnel_mtus(kernel, ip(own), {})
    assert "mtu" not in route(4789)
    assert "7950" not in netns.run("ip", "-6" if ":" in own else "-4", "rule").stdout


@pytest.mark.guest
@pytest.mark.parametrize(("stem", "bits"), [("10.1.0.", 24), ("fd01::", 80)])
def test_packets_for_one_address_get_an_mtu(netns, stem, bits):
    netns.run("ip", "-batch", "-", input=f"""
        link add name a up type veth peer name b
        link set dev b up
        link set dev a alias meshd:00000000:00
        route add {stem}0/{bits} dev a table local
    """)  # fmt: skip
    with closing(netns.call(Namespace)) as kernel:
        routes, route = kernel.tunnel_routes, Route("a", ip(f"{stem}2"), b"", table=LOCAL_TABLE)
        for mtu in (1328, 1200):
            netns.call(write_limits, kernel, {route: mtu})
            assert f"mtu lock {mtu}" in netns.run("ip", "route", "get", f"{stem}2").stdout
            assert netns.call(routes.limited) == ({route.ip: mtu} if ":" in stem else {})
        listed = netns.run("ip", "route", "show", "table", "all", "metric", "7946").stdout
        assert "proto kernel" in listed, "0.2.2587 recognises no other protocol after a rollback"
        assert "mtu" not in netns.run("ip", "route", "get", f"{stem}3").stdout
        netns.call(write_limits, kernel, {}, "01234567")
        assert "mtu" in netns.run("ip", "route", "get", f"{stem}2").stdout, "it is another cluster's"
        netns.call(write_limits, kernel, {})
    assert "mtu" not in netns.run("ip", "route", "get", f"{stem}2").stdout


@pytest.mark.guest
def test_received_packets_get_routes_that_the_hosts_own_packets_do_not_use(netns):
    netns.run("ip", "-batch", "-", input="""
        link set lo up
        link add name a up type veth peer name b
        link set dev b up
        link set dev a alias meshd:00000000:00
        address add 10.1.0.1/24 dev a
    """)  # fmt: skip
    netns.run("sysctl", "-w", "net.ipv4.ip_forward=1")

    def route(*flow):
        return netns.run("ip", "route", "get", "10.1.0.2", *flow).stdout

    with closing(netns.call(Namespace)) as kernel:
        for _ in range(2):
            netns.call(write_limits, kernel, {Route("a", ip("10.1.0.2"), b"", table=RECEIVED_TABLE): 1430})
        netns.call(write_limits, kernel, {}, "01234567")  # another cluster must leave the rule alone
        assert "mtu lock 1430" in route("from", "10.1.0.3", "iif", "a")
        assert "mtu" not in route()
        netns.call(write_limits, kernel, {})
    assert str(RECEIVED_TABLE) not in netns.run("ip", "rule").stdout


@pytest.mark.guest
def test_the_rules_for_narrow_paths_load_again_from_a_saved_ruleset(netns, make_netns):
    rules, rebooted = clamp.create_clamp_ruleset(4789), make_netns()
    for encrypted in (False, True):
        rules.put(
            encrypted,
            clamp.size_limit_elements(rules, b"\x02mac42", "mv1", PathMtuLimit(1350, encrypted, False)),
        )
    with closing(netns.call(Namespace)) as kernel:
        netns.call(netns.call(kernel.tables_of, rules).change, rules.take_changes())
    netns.run("nft", "-f", "-", input=render(gossip_port=7947, vxlan_port=4789))
    listed = netns.run("nft", "list", "ruleset").stdout
    assert "log group 4789" in listed
    rebooted.run("nft", "-f", "-", input=listed)
    with closing(rebooted.call(Namespace)) as kernel:
        assert rebooted.call(rebooted.call(kernel.tables_of, rules).held) == rules.wanted()
