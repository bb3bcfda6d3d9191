"""Routes that give the tunnel to one peer an MTU of its own, and the rules that clamp TCP on it."""

from contextlib import closing

import pytest

from meshd.kernel.namespace import Namespace
from meshd.plan import clamp
from meshd.plan.firewall import render
from tests.kernel.layout import ip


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
        address add {own}/24 dev a {"nodad" if ":" in own else ""}
    """)  # fmt: skip

    def route(port):
        flow = ("from", own, "ipproto", "udp", "sport", "40000", "dport", str(port))
        return netns.run("ip", "route", "get", peer, *flow).stdout

    with closing(netns.call(Namespace)) as kernel:
        routes = kernel.tunnel_routes
        for router in routers:
            netns.run("ip", "route", "replace", peer, "via", router, "dev", "a")
            routes.ensure(ip(own), {ip(peer): 1400})
            assert f"via {router} " in route(4789)
            assert "mtu lock 1400" in route(4789)
            assert "mtu" not in route(53)
        assert (routes.held(), routes.learned(ip(own), [ip(peer)])) == ({ip(peer): 1400}, {})
        routes.ensure(ip(own), {})
    assert "mtu" not in route(4789)
    assert "7950" not in netns.run("ip", "-6" if ":" in own else "-4", "rule").stdout


@pytest.mark.guest
def test_the_kernel_accepts_the_rules_for_narrow_paths(netns):
    netns.run(
        "nft", "-f", "-", input=render(gossip_port=7947, vxlan_port=4789) + clamp.ruleset().text("clamp")
    )
    listed = netns.run("nft", "list", "ruleset").stdout
    assert "log group 4789" in listed
    assert "map @m_mss4" in listed
