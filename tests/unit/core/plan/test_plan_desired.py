"""From a view of the cluster to exactly what the kernel should hold."""

from itertools import permutations

import msgspec
import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.plan.desired import (
    View,
    desired_kernel_state,
    desired_state_by_network,
    member_elements,
    network_mtu,
    networks_with_egress,
)
from meshd.core.plan.elements import build_element
from meshd.core.plan.firewall_elements import link_local_from_mac
from meshd.core.plan.objects import (
    Addr,
    BridgePortFlags,
    FdbKey,
    FdbTarget,
    KernelObjects,
    Link,
    NeighKey,
    Route,
    VxlanDeviceSettings,
    lan_endpoint_link,
)
from meshd.model import HOST_NETNS, Bridge, Network, Subnet
from tests.plan_world import (
    BLUE,
    BRIDGE,
    HOSTS,
    LAN,
    MARK,
    OVERLAY,
    RED,
    A,
    B,
    C,
    World,
    blue_on_two_hosts,
    facts,
    id_of,
    ip4,
)

V6 = bytes.fromhex("fd000000000000000000000000000042")
OWN_V6, OWN_MAC = V6[:-1] + b"\3", b"\2own00"
DUAL = replace(OVERLAY, subnets=(*OVERLAY.subnets, Subnet("fd00::/64", "")))


def test_two_host_overlay_has_exactly_the_expected_kernel_state():
    kernel = desired_state_by_network(blue_on_two_hosts().view())[BLUE].kernel
    assert kernel.elements  # which ones: test_plan_firewall.py
    kernel.elements = {}

    alias = "meshd:c1c2c3c4:" + "11" * 16
    bridge, vxlan, veth = "mo11111111", "mv11111111", "mh" + id_of("web").hex()[:8]
    web, db = names.endpoint_mac(id_of("web")), names.endpoint_mac(id_of("db"))
    assert kernel == KernelObjects(
        links={
            bridge: Link(bridge, "bridge", alias, 1450, mac=names.gateway_mac(BLUE)),
            vxlan: Link(
                vxlan,
                "vxlan",
                alias,
                1450,
                mac=names.vtep_mac(BLUE, A),
                master=bridge,
                port=BridgePortFlags(
                    learning=False,
                    flood=False,
                    mcast_flood=False,
                    bcast_flood=False,
                    neigh_suppress=True,
                    locked=True,
                ),
                vxlan=VxlanDeviceSettings(5001, bytes([192, 0, 2, 1]), 4789),
            ),
            veth: Link(
                veth,
                "veth",
                f"{alias}:{id_of('web').hex()[:8]}",
                1450,
                master=bridge,
                port=BridgePortFlags(
                    learning=False, flood=False, mcast_flood=True, bcast_flood=True, neigh_suppress=False
                ),
            ),
        },
        addrs={Addr(bridge, bytes([10, 1, 0, 1]), 20): None},
        fdb={
            FdbKey(veth, web, "master"): FdbTarget(local=True),
            FdbKey(vxlan, db, "self"): FdbTarget(dst=bytes([192, 0, 2, 2])),
            FdbKey(vxlan, db, "master"): FdbTarget(),
        },
        neigh={NeighKey(bridge, bytes([10, 1, 0, 66])): db},
    )


def test_dual_stack_endpoint_has_a_neighbour_entry_per_family():
    world = blue_on_two_hosts()
    world.networks[BLUE] = msgspec.structs.replace(
        OVERLAY, subnets=(*OVERLAY.subnets, Subnet("fd00::/64", "fd00::1"))
    )
    world.endpoint("db", BLUE, B, "10.1.0.66", V6)
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    mac = names.endpoint_mac(id_of("db"))
    assert kernel.neigh == {
        NeighKey("mo11111111", ip4("10.1.0.66")): mac,
        NeighKey("mo11111111", V6): mac,
    }
    assert kernel.addrs.keys() == {
        Addr("mo11111111", ip4("10.1.0.1"), 20),
        Addr("mo11111111", bytes.fromhex("fd00" + "00" * 13 + "01"), 64),
        Addr(
            "mo11111111", link_local_from_mac(names.gateway_mac(BLUE)), 64
        ),  # else the kernel solicits nobody
    }
    assert sum(key.where == "self" for key in kernel.fdb) == 1


def test_ipv6_underlay_uses_ipv6_vteps():
    vteps = {A: bytes.fromhex("20010db8" + "00" * 11 + "01"), B: bytes.fromhex("20010db8" + "00" * 11 + "02")}
    world = blue_on_two_hosts(hosts={host: facts(vtep) for host, vtep in vteps.items()})
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    assert kernel.links["mv11111111"].vxlan.local == vteps[A]
    assert vteps[B] in {target.dst for target in kernel.fdb.values()}


def test_empty_bridge_network_has_only_a_bridge_and_gateway_address():
    world = World(hosts={})
    world.networks[LAN] = BRIDGE
    kernel = desired_state_by_network(world.view())[LAN].kernel
    assert list(kernel.links) == ["mo33333333"]
    assert kernel.links["mo33333333"].mac == names.gateway_mac(LAN)
    assert kernel.addrs.keys() == {Addr("mo33333333", ip4("172.20.0.1"), 24)}
    assert not kernel.fdb


def test_bridge_network_endpoint_gets_a_port_and_a_local_fdb_entry():
    world = World()
    world.networks[LAN] = BRIDGE
    id_ = world.endpoint("job", LAN, A, "172.20.0.2")
    kernel = desired_state_by_network(world.view())[LAN].kernel
    veth = names.veth(id_)
    assert kernel.links[veth].master == "mo33333333"
    assert kernel.fdb == {FdbKey(veth, names.endpoint_mac(id_), "master"): FdbTarget(local=True)}
    assert not kernel.neigh


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_lan_network_needs_only_the_devices_of_local_endpoints(driver):
    world = World()
    world.networks[RED] = Network("red", driver, (Subnet("10.9.0.0/24", "10.9.0.1"),))
    world.endpoint("job", RED, A, "10.9.0.2")
    world.endpoint("away", RED, B, "10.9.0.3")
    (link,) = desired_kernel_state(world.view()).links.values()
    ((id_, attachment),) = world.view().attachments.items()
    assert link == lan_endpoint_link(
        attachment.host_if, driver, names.container_device_alias(world.view().cluster, RED, id_)
    )
    assert names.network_id_from_alias(link.alias, world.view().cluster) == RED
    assert names.endpoint_id_from_alias(link.alias, world.view().cluster) == id_
    assert desired_kernel_state(world.view()) == KernelObjects(links={link.name: link}), (
        "no bridge, no address, no row, no fence"
    )


@pytest.mark.parametrize("driver", ["none", "host"])
def test_none_and_host_drivers_need_no_kernel_objects(driver):
    world = World()
    world.networks[RED] = Network("red", driver, (Subnet("10.9.0.0/24", "10.9.0.1"),))
    world.endpoint("job", RED, A, "10.9.0.2")
    assert desired_kernel_state(world.view()) == KernelObjects()


def test_isolate_ports_blocks_both_bridged_and_routed_endpoint_traffic():
    world = World()
    world.networks[LAN] = msgspec.structs.replace(BRIDGE, options={"isolate-ports": "yes"})
    pair = [world.endpoint(name, LAN, A, f"172.20.0.{n}") for n, name in enumerate(("one", "two"), 2)]
    found = desired_kernel_state(world.view())
    assert [found.links[names.veth(id_)].port for id_ in pair] == [BridgePortFlags(isolated=True)] * 2
    bridge = names.bridge(LAN).encode()
    assert build_element("apart", bridge, bridge) in found.elements
    assert build_element("same", bridge, bridge) not in found.elements
    world.networks[LAN] = BRIDGE
    found = desired_kernel_state(world.view())
    assert [found.links[names.veth(id_)].port for id_ in pair] == [BridgePortFlags()] * 2
    assert not [of for of in found.elements if of.set == "apart"]


def test_an_overlay_without_a_local_endpoint_is_not_programmed():
    world = blue_on_two_hosts()
    world.release("web")
    assert desired_kernel_state(world.view()) == KernelObjects()


def test_remote_entries_depend_on_records_not_on_host_liveness():
    # The view has no place where a verdict could enter; a failed host's records are what they were.
    assert not {name for name in View.__struct_fields__ if "alive" in name or "member" in name}
    world = blue_on_two_hosts()
    assert NeighKey("mo11111111", ip4("10.1.0.66")) in desired_kernel_state(world.view()).neigh
    world.release("db")  # released: that is a record
    assert desired_kernel_state(world.view()).neigh == {}


def test_internal_network_bridge_has_only_the_dns_address_and_reply_route():
    world = blue_on_two_hosts()
    world.networks[BLUE] = msgspec.structs.replace(OVERLAY, internal=True)
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    server = ip4("169.254.53.53")
    assert [*kernel.addrs] == [Addr("mo11111111", server, 32)]
    assert [*kernel.routes] == [Route("mo11111111", ip4("10.1.0.0"), server, 20, table=7953)]
    assert len(kernel.fdb) == 3
    assert len(kernel.neigh) == 1


def test_endpoint_moved_to_this_host_has_no_remote_entries():
    world = blue_on_two_hosts()
    world.endpoint("db", BLUE, A, "10.1.0.66")
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    assert kernel.neigh == {}
    assert {key.where for key in kernel.fdb} == {"master"}
    assert all(target.local for target in kernel.fdb.values())


def without_host(world):
    del world.hosts[B]


def on_the_other_family(world):
    world.hosts[B] = facts(bytes(15) + b"\x02")


def with_the_same_address(world):
    world.endpoint("twin", BLUE, C, "10.1.0.66")


def with_a_local_address(world):
    world.endpoint("db", BLUE, B, "10.1.0.2")


def with_a_local_mac(world):
    world.endpoint("db", BLUE, B, "10.1.0.66", mac=names.endpoint_mac(id_of("web")))


@pytest.mark.parametrize(
    ("spoil", "left_out", "word"),
    [
        (without_host, "db", "host unknown yet"),
        (on_the_other_family, "db", "different IP family"),
        (with_the_same_address, max("db", "twin", key=id_of), "same address or MAC"),
        (with_a_local_address, "db", "same address or MAC"),
        (with_a_local_mac, "db", "same address or MAC"),
    ],
)
def test_unreachable_or_conflicting_endpoint_is_reported_and_not_programmed(spoil, left_out, word):
    world = blue_on_two_hosts()
    spoil(world)
    part = desired_state_by_network(world.view())[BLUE]
    (finding,) = part.omitted.values()
    assert id_of(left_out).hex() in finding.what
    assert word in finding.why
    row = FdbKey("mv11111111", world.endpoints[id_of(left_out)].mac, "self")
    assert row not in part.kernel.fdb
    survivors = {"db", "twin"} & {name for name in ("db", "twin") if id_of(name) in world.endpoints} - {
        left_out
    }
    assert len(part.kernel.neigh) == len(survivors)


def test_endpoint_of_a_peer_with_this_hosts_vtep_is_silently_skipped():
    world = blue_on_two_hosts()
    world.hosts[B] = facts(HOSTS[A].vtep)
    part = desired_state_by_network(world.view())[BLUE]
    assert part.omitted == {}
    assert part.kernel.neigh == {}


def test_network_with_missing_records_is_marked_unknown():
    world = blue_on_two_hosts()
    del world.networks[BLUE]
    assert desired_state_by_network(world.view())[BLUE].unknown
    world.networks[BLUE] = OVERLAY
    del world.hosts[A]
    assert desired_state_by_network(world.view())[BLUE].unknown
    world.release("web")
    assert not desired_state_by_network(world.view())[BLUE].unknown


@pytest.mark.parametrize(
    ("network", "vtep", "mtu"),
    [
        (msgspec.structs.replace(OVERLAY, mtu=1300), ip4("192.0.2.1"), 1300),
        (msgspec.structs.replace(OVERLAY, mtu=0), ip4("192.0.2.1"), 1450),
        (msgspec.structs.replace(OVERLAY, mtu=0), bytes(15) + b"\x01", 1430),
    ],
)
def test_device_mtu_is_the_network_mtu_or_derives_from_the_underlay(network, vtep, mtu):
    world = blue_on_two_hosts()
    world.networks[BLUE] = network
    world.hosts[A] = facts(vtep)
    assert {link.mtu for link in desired_state_by_network(world.view())[BLUE].kernel.links.values()} == {mtu}


def test_endpoint_from_before_a_reboot_has_no_veth_but_keeps_its_network():
    world = blue_on_two_hosts()
    world.attachments.clear()
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    assert {link.kind for link in kernel.links.values()} == {"bridge", "vxlan"}
    assert len(kernel.neigh) == 1


def test_desired_state_combines_all_networks_and_the_firewall():
    world = blue_on_two_hosts()
    world.networks[LAN] = BRIDGE
    view = world.view()
    whole, blue, lan = (
        desired_kernel_state(view),
        desired_state_by_network(view)[BLUE].kernel,
        desired_state_by_network(view)[LAN].kernel,
    )
    assert whole.links == blue.links | lan.links
    assert whole.addrs == blue.addrs | lan.addrs
    assert whole.fdb == blue.fdb | lan.fdb
    assert whole.elements == blue.elements | lan.elements | member_elements(view)
    assert whole.firewall.startswith("table inet meshd {")
    assert all(link.alias.startswith(f"meshd:{MARK}:") for link in whole.links.values())


def test_broadcast_network_has_one_flood_entry_per_host_with_endpoints():
    world = blue_on_two_hosts()
    world.endpoint("db2", BLUE, B, "10.1.0.67")
    world.networks[BLUE] = msgspec.structs.replace(OVERLAY, broadcast=True)
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    device = names.vxlan(BLUE)
    copies = {key: target for key, target in kernel.fdb.items() if key.mac == bytes(6)}
    assert copies == {FdbKey(device, bytes(6), "self", ip4("192.0.2.2")): FdbTarget(dst=ip4("192.0.2.2"))}
    port = kernel.links[device].port
    assert (port.bcast_flood, port.mcast_flood, port.flood, port.neigh_suppress) == (True, True, False, True)


def test_address_conflict_winner_is_independent_of_arrival_order():
    world = blue_on_two_hosts()
    world.endpoint("here", BLUE, B, "10.1.0.2")  # a local endpoint's: that keeps it
    for name, host, ips in (
        ("x", B, ["10.1.0.9", "10.1.0.8"]),
        ("y", C, ["10.1.0.8"]),
        ("z", C, ["10.1.0.9"]),
    ):
        world.endpoint(name, BLUE, host, *ips)
    expected = desired_state_by_network(world.view())[BLUE]
    assert {id_of(name) for name in ("x", "y", "z")} - expected.disputed
    for order in permutations(sorted(world.endpoints)):
        world.endpoints = {id_: world.endpoints[id_] for id_ in order}
        part = desired_state_by_network(world.view())[BLUE]
        assert (part.kernel, part.omitted, part.disputed) == (
            expected.kernel,
            expected.omitted,
            expected.disputed,
        )


def test_virtual_ips_are_allowed_on_every_port_and_disable_arp_suppression():
    world = blue_on_two_hosts()
    plain = desired_state_by_network(world.view())[BLUE].kernel
    options = {"vip": "10.1.0.240,fd00::f0"}
    world.networks[BLUE] = msgspec.structs.replace(world.networks[BLUE], options=options, broadcast=True)
    kernel = desired_state_by_network(world.view())[BLUE].kernel
    port = ("mh" + id_of("web").hex()[:8]).encode()
    more = {
        build_element("ips4", port, names.endpoint_mac(id_of("web")) + b"\x08\x00", ip4("10.1.0.240")),
        build_element("targets4", port, ip4("10.1.0.240")),
        build_element("vips4", ip4("10.1.0.240")),
        build_element("vips6", bytes.fromhex("fd0000000000000000000000000000f0")),
    }  # web has no v6 address, so it has no business with a v6 one
    assert set(kernel.elements) - set(plain.elements) == more
    tunnel = kernel.links["mv11111111"].port
    assert (tunnel.neigh_suppress, tunnel.bcast_flood, tunnel.flood, tunnel.locked) == (
        False,
        True,
        False,
        True,
    )


def test_networks_with_egress_are_listed_per_address_family():
    dark = msgspec.structs.replace(OVERLAY, name="dark", internal=True)
    lan = Network("lan", "macvlan", OVERLAY.subnets)
    assert [*networks_with_egress([OVERLAY, dark, lan], 4)] == [OVERLAY.name]
    assert [*networks_with_egress([OVERLAY, dark, lan], 6)] == []


def test_dual_stack_network_has_egress_in_both_families():
    assert [*networks_with_egress([DUAL], 4)] == [*networks_with_egress([DUAL], 6)] == ["blue"]


def test_lan_bridge_is_a_single_device_with_no_fixed_mtu():
    view = replace(World().view(), bridges={LAN: Bridge("br0", b"\2abcde")})
    link = Link("br0", "bridge", f"meshd:c1c2c3c4:{'33' * 16}:lan", 0, mac=b"\2abcde")
    assert desired_state_by_network(view)[LAN].kernel == KernelObjects(links={"br0": link})


@pytest.mark.parametrize(
    ("network", "hosts"), [(BRIDGE, HOSTS), (OVERLAY, {}), (OVERLAY, {A: replace(HOSTS[A], underlay_mtu=0)})]
)
def test_mtu_defaults_to_1500_without_a_tunnel_or_known_underlay(network, hosts):
    assert network_mtu(World(hosts=hosts).view(), replace(network, mtu=0)) == 1500


def with_the_host(network, *ips):
    """Return a world with web, db, an endpoint of an earlier boot, and the host itself with ``ips``."""
    world = blue_on_two_hosts()
    world.networks[BLUE] = network
    own, old = (
        world.endpoint("own", BLUE, A, *ips, mac=OWN_MAC),
        world.endpoint("old", BLUE, A, "10.1.0.4", V6),
    )
    world.attachments[own] = replace(world.attachments[own], netns_cookie=HOST_NETNS, parent="eth1")
    world.endpoints[old] = replace(world.endpoints[old], published=("80:80/tcp",))
    del world.attachments[old]
    return world


def test_host_access_on_an_overlay_uses_a_dedicated_veth_pair():
    kernel = desired_kernel_state(with_the_host(DUAL, "10.1.0.3", OWN_V6).view())
    own, bridge, port = "mox11111111", "mo11111111", names.veth(id_of("own"))
    assert kernel.links[own] == Link(
        own, "veth", names.ownership_alias(MARK, BLUE), 1450, OWN_MAC, peer=port, narrow=True
    )
    assert (kernel.links[bridge].narrow, kernel.links[bridge].localnet) == (True, False)
    assert kernel.links[port].peer == own
    assert kernel.addrs.keys() == {
        Addr(bridge, ip4("10.1.0.1"), 32), Addr(own, ip4("10.1.0.3"), 20), Addr(own, OWN_V6, 64), Addr(own, link_local_from_mac(OWN_MAC), 64),
    }  # fmt: skip
    name = port.encode()
    assert {of for of in kernel.elements if of.key.startswith(name)} == {
        build_element("own", name), build_element("targets4", name, ip4("10.1.0.3")), build_element("targets6", name, OWN_V6),
    }  # fmt: skip
    pairs = {
        build_element("same", one.encode(), other.encode())
        for one in (own, bridge)
        for other in (own, bridge)
    }
    assert (
        pairs | {build_element(which, own.encode()) for which in ("bridges", "ways")}
        <= kernel.elements.keys()
    )


def test_host_access_on_macvlan_adds_a_route_to_each_local_endpoint():
    world = with_the_host(replace(DUAL, driver="macvlan", options={"mode": "vepa"}), "10.1.0.3")
    part, shim, source = desired_state_by_network(world.view())[BLUE], "ms11111111", ip4("10.1.0.3")
    link = Link(
        shim,
        "macvlan",
        names.ownership_alias(MARK, BLUE),
        1450,
        OWN_MAC,
        narrow=True,
        parent="eth1",
        mode="vepa",
    )
    assert (part.kernel.links[shim], [*part.kernel.addrs]) == (link, [Addr(shim, source, 32)])
    assert part.kernel.routes.keys() == {Route(shim, ip4(ip), source) for ip in ("10.1.0.2", "10.1.0.4")}
    assert part.local.keys() == {*map(id_of, ("web", "own", "old"))}


def test_unknown_network_gets_firewall_elements_only_for_local_containers():
    world = with_the_host(DUAL, "10.1.0.3")
    world.networks.clear()
    world.endpoint("far", RED, B, "10.2.0.2")
    world.endpoint("job", BLUE, A, "10.1.0.5")
    parts = desired_state_by_network(world.view())
    assert {of for of in parts[BLUE].kernel.elements if of.set == "ports"} == {
        build_element("ports", names.veth(id_of(name)).encode()) for name in ("web", "job")
    }
    assert (parts[RED].unknown, parts[RED].omitted) == (False, {})


def test_network_without_a_default_route_keeps_gateway_and_dns_addresses():
    world = blue_on_two_hosts()
    world.networks[BLUE] = replace(DUAL, options={"default-route": "no"})
    kernel, v4, v6 = (
        desired_kernel_state(world.view()),
        ip4("169.254.53.53"),
        bytes.fromhex("fd53" + "00" * 13 + "53"),
    )
    assert {addr.ip: addr.prefix for addr in kernel.addrs} == {
        ip4("10.1.0.1"): 20,
        v4: 32,
        v6: 128,
        link_local_from_mac(names.gateway_mac(BLUE)): 64,
    }
    assert [(route.source, route.prefix, route.table) for route in kernel.routes] == [
        (v4, 20, 7953),
        (v6, 64, 7953),
    ]


def test_macvlan_network_does_not_displace_bridges_or_the_firewall():
    world = World()
    world.networks[RED] = replace(OVERLAY, driver="macvlan")
    job = world.endpoint("job", RED, A, "10.1.0.2")
    whole = desired_kernel_state(
        replace(world.view(), bridges={LAN: Bridge("br0", OWN_MAC), BLUE: Bridge("br1", OWN_MAC)})
    )
    assert whole.links.keys() == {names.veth(job), "br0", "br1"}
    world.networks[LAN] = BRIDGE
    assert desired_kernel_state(world.view()).firewall


@pytest.mark.parametrize(
    ("driver", "route"),
    [
        ("macvlan", Route("ms11111111", V6, OWN_V6)),
        ("overlay", Route("mox11111111", b"\xfd\1" + bytes(14), OWN_V6, 64)),
    ],
)
def test_host_access_device_gets_ipv6_addresses_and_routes(driver, route):
    network = replace(DUAL, driver=driver, subnets=(*DUAL.subnets, Subnet("fd01::/64", "")))
    kernel = desired_kernel_state(with_the_host(network, "10.1.0.3", OWN_V6).view())
    assert [each for each in kernel.routes if len(each.ip) == 16] == [route]
    assert Addr(route.dev, OWN_V6, route.prefix or 128) in kernel.addrs


def test_firewall_combines_network_and_endpoint_allow_options():
    world, web = blue_on_two_hosts(), id_of("web")
    before = desired_kernel_state(world.view()).elements.keys()
    world.networks[BLUE] = replace(OVERLAY, options={"allow": "router-advertisements"})
    world.attachments[web] = replace(world.attachments[web], allow=("dhcp-server", "forwarding"))
    assert {of.set for of in desired_kernel_state(world.view()).elements.keys() - before} == {
        "advertising",
        "dhcp",
        "forwarding",
    }


def test_vxlan_devices_and_firewall_use_the_configured_ports():
    kernel = desired_kernel_state(replace(blue_on_two_hosts().view(), vxlan_port=8472, gossip_port=7000))
    assert kernel.links["mv11111111"].vxlan.port == 8472
    assert "udp dport 8472 goto m_vxlan" in kernel.firewall
    assert "tcp dport { 7000, 7947 }" in kernel.firewall


def test_long_failed_host_stays_in_the_firewall_member_set():
    world = blue_on_two_hosts()
    world.aged = {B}
    assert build_element("members4", ip4("192.0.2.2")) in desired_kernel_state(world.view()).elements


def test_bridge_network_and_network_without_a_default_route_have_egress():
    assert [*networks_with_egress([BRIDGE, replace(OVERLAY, options={"default-route": "no"})], 4)] == [
        "lan",
        "blue",
    ]


@pytest.mark.parametrize("options", [{"default-route": "yes"}, {"isolate-ports": "no"}])
def test_option_set_to_its_default_leaves_the_desired_state_unchanged(options):
    plain, said = blue_on_two_hosts(), blue_on_two_hosts()
    plain.networks[BLUE], said.networks[BLUE] = BRIDGE, replace(BRIDGE, options=options)
    assert desired_kernel_state(said.view()) == desired_kernel_state(plain.view())


@pytest.mark.parametrize(
    "network", [BRIDGE, replace(OVERLAY, broadcast=True), replace(OVERLAY, options={"vip": "10.1.0.9"})]
)
def test_vxlan_ports_are_locked_and_only_overlays_have_neighbour_entries(network):
    world = blue_on_two_hosts()
    world.networks[BLUE] = network
    kernel = desired_kernel_state(world.view())
    assert all(link.port.locked and not link.port.learning for link in kernel.links.values() if link.vxlan)
    assert bool(kernel.neigh) == (network is not BRIDGE)
