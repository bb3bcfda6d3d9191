"""Records -> kernel -> recovered records give the same kernel."""

import ipaddress

import pytest
from msgspec.structs import replace

from meshd import config
from meshd.core.plan import firewall_elements, names, recovered
from meshd.core.plan.desired import desired_kernel_state
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.plan.objects import (
    BridgePortFlags,
    ContainerInterface,
    FdbKey,
    FdbTarget,
    KernelObjects,
    Link,
    Route,
    made_by_attach,
)
from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.request import OPTIONS, NetworkRequest, plan_network
from meshd.model import HOST_NETNS, text_ip
from tests.plan_world import BLUE, HOSTS, MARK, RED, A, B, World, blue_on_two_hosts, id_of

V4, V6 = "10.1.0.0/24", "fd00:1::/64"
WEB = names.veth(id_of("web"))
PORTS = ("8080:80/tcp", "127.0.0.1:53:5353/udp", "9000-9009:90-99/tcp")


def packed(*ips):
    return tuple(ipaddress.ip_address(ip).packed for ip in ips)


def world_of(**asked):
    """A host that is alone, with one network and two containers; ``web`` publishes ports and may forward."""
    world = World(hosts={A: HOSTS[A]})
    network = world.networks[BLUE] = plan_network(
        NetworkRequest("blue", **{"subnets": (V4,), **asked}), BLUE, creator=A, created_ms=1, networks=NetworkResourceIndex(),
        hosts=world.hosts, pools=config.PoolSettings(), secret=b"s",
    )  # fmt: skip
    layout = AddressLayout.build(BLUE, network)
    for name, index in (("web", 2), ("db", layout.spaces[-1].start + 3), ("host", 4))[
        : 2 + network.host_access
    ]:
        id_ = world.endpoint(name, BLUE, A, *layout.ips(index))
        world.endpoints[id_] = replace(world.endpoints[id_], index=index)
    change(world.attachments, "web", allow=("forwarding", "dhcp-server"))
    change(world.endpoints, "web", published=() if network.internal else PORTS)
    if network.host_access:
        change(world.attachments, "host", netns_cookie=HOST_NETNS)
    return world


def change(records, name, **fields):
    records[id_of(name)] = replace(records[id_of(name)], **fields)


def far_ends(world):
    return {
        at.host_if: None
        if at.netns_cookie == HOST_NETNS
        else ContainerInterface(
            "eth0", True, tuple(map(text_ip, world.endpoints[id_].ips)), world.endpoints[id_].mac, 9
        )
        for id_, at in world.attachments.items()
    }


def recover(kernel, ends):
    again = World(hosts={A: HOSTS[A]})
    again.networks = recovered.rebuild_networks(kernel, MARK, A, 1)
    for each in recovered.running_endpoints(kernel, MARK, ends, {}):
        id_, layout = recovered.recover_endpoint_id(each), AddressLayout.build(BLUE, again.networks[BLUE])
        again.endpoints[id_] = recovered.endpoint(each, layout, A, 1)
        again.attachments[id_] = recovered.rebuild_attachment(each, id_, "boot")
    return again


def web_of(world):
    return next(each for id_, each in world.endpoints.items() if names.veth(id_) == WEB)


RECOVERABLE = [
    {},
    {"driver": "bridge", "mtu": 9000},
    {"driver": "bridge", "options": {"isolate-ports": "yes"}},
    {"subnets": (V4, V6), "gateways": ("10.1.0.254",), "vni": 7},
    {"subnets": (V6,)},
    {"subnets": (V4, "10.2.0.0/24"), "host_access": True},
    {"subnets": (V4, V6), "host_access": True, "broadcast": True},
    {"subnets": (V4, V6), "internal": True},
    {"subnets": (V4, V6), "options": {"routed": "ipv4,ipv6"}},
    {"subnets": (V6,), "options": {"default-route": "no"}},
    {"subnets": (V4, V6), "options": {"routed": "ipv6", "default-route": "no"}},
    {"subnets": (V4, V6), "options": {"vip": "10.1.0.100,10.1.0.240/29,fd00:1::99"}},
    {"options": {"encrypted": "yes"}},
    {"options": {"kubernetes": "yes"}},
]
LOST_OPTIONS = {"allow", "check-subnet"}  # a rebuilt network's record lacks these


def test_every_network_option_is_recovered_or_known_to_be_lost():
    tested = {key for asked in RECOVERABLE for key in asked.get("options", ())}
    assert tested | LOST_OPTIONS == OPTIONS.keys()


@pytest.mark.parametrize("asked", RECOVERABLE, ids=str)
def test_records_recovered_from_the_kernel_match_the_originals_except_for_names(asked):
    world = world_of(**asked)
    kernel = desired_kernel_state(world.view())
    again = recover(kernel, far_ends(world))
    assert desired_kernel_state(again.view()) == kernel
    assert again.networks == {BLUE: replace(world.networks[BLUE], name="adopted-11111111", clear_text="")}
    web, was = web_of(again), world.endpoints[id_of("web")]
    assert {*web.published} == {*was.published} - ({PORTS[1]} if len(web.ips[0]) == 16 else set())
    assert web == replace(was, name=f"adopted-{WEB[2:]}", published=web.published, labels_pending=True)


def test_container_that_renamed_its_interface_is_not_adopted_as_the_host():
    world = world_of()
    ends = far_ends(world)
    ends[WEB] = replace(ends[WEB], name=names.host(BLUE))
    assert kind_of(web_of(recover(desired_kernel_state(world.view()), ends))) is EndpointKind.CONTAINER


def test_network_allow_option_is_recovered_per_endpoint():
    world = world_of(options={"allow": "router-advertisements"})
    kernel = desired_kernel_state(world.view())
    again = recover(kernel, far_ends(world))
    assert desired_kernel_state(again.view()) == kernel
    assert all("router-advertisements" in at.allow for at in again.attachments.values())


def test_unpaired_addresses_and_single_family_ports_are_recovered():
    world = world_of(subnets=(V4, V6))
    ips, ports = packed("10.1.0.2", "fd00:1::dead:beef"), ("0.0.0.0:80:80/tcp", "[::]:81:80/tcp")
    change(world.endpoints, "web", ips=ips, published=ports)
    web = web_of(recover(desired_kernel_state(world.view()), far_ends(world)))
    assert (web.ips, web.published, web.index, len(web.apart)) == (ips, ports, 2, 2)


def test_recovered_internal_gateway_avoids_container_addresses():
    world = world_of(internal=True, gateways=("10.1.0.254",))
    change(world.endpoints, "web", ips=packed("10.1.0.1"))
    kernel = desired_kernel_state(world.view())
    assert desired_kernel_state(recover(kernel, far_ends(world)).view()) == kernel


def test_recovery_trusts_firewall_addresses_over_container_configured_addresses():
    world = world_of(subnets=(V4, V6))
    ends = far_ends(world)
    ends[WEB] = replace(ends[WEB], ips=("10.1.0.77",))
    assert web_of(recover(desired_kernel_state(world.view()), ends)).ips == world.endpoints[id_of("web")].ips


def test_recovery_without_a_firewall_uses_the_containers_address_in_the_subnet():
    world = world_of()
    kernel, ends = desired_kernel_state(world.view()), far_ends(world)
    kernel.elements = {}
    ends[WEB] = replace(ends[WEB], ips=("192.168.9.9", "10.1.0.2", "10.1.0.77", "fe80::1"))
    assert web_of(recover(kernel, ends)).ips == packed("10.1.0.2")


@pytest.mark.parametrize(
    ("far", "row", "runs"),
    [
        (None, True, False),
        (ContainerInterface("eth0", False, (), b"", 9), True, False),
        (ContainerInterface("eth0", True, ("10.1.0.2",), b"", 9), False, False),
        (ContainerInterface("eth0", False, ("10.1.0.2",), b"", 9), True, True),
        (ContainerInterface("eth0", True, (), b"", 9), True, True),
    ],
    ids=["never moved", "never configured", "no row", "set down", "bridged inside"],
)
def test_leftovers_of_an_interrupted_attach_are_not_recovered(far, row, runs):
    kernel = desired_kernel_state(world_of().view())
    assert made_by_attach(kernel.links[WEB])
    if not row:
        kernel.fdb = {}
    assert bool(recovered.running_endpoints(kernel, MARK, {WEB: far}, {})) == runs


def test_recovery_ignores_learned_fdb_entries_and_non_endpoint_devices():
    world = world_of()
    kernel, ends = desired_kernel_state(world.view()), far_ends(world)
    found = recovered.running_endpoints(kernel, MARK, ends, {})
    kernel.fdb[FdbKey(WEB, b"\2" * 6, "master")] = FdbTarget()
    kernel.links["first"] = Link("first", "veth", names.ownership_alias(MARK, BLUE), 1500)
    assert len(found) == len(ends)
    assert recovered.running_endpoints(kernel, MARK, {**ends, "first": ends[WEB]}, {}) == found


def test_macvlan_with_an_address_is_recovered_with_its_id_and_parent():
    id_, far = id_of("web"), ContainerInterface("lan0", True, ("10.1.0.2",), b"\2" * 6, 7)
    device = names.container_device(id_)
    kernel = KernelObjects(
        links={device: Link(device, "macvlan", names.container_device_alias(MARK, BLUE, id_), 1500)}
    )
    assert recovered.running_endpoints(kernel, MARK, {device: replace(far, ips=())}, {7: "eth1"}) == []
    (found,) = recovered.running_endpoints(kernel, MARK, {device: far}, {7: "eth1"})
    assert (recovered.recover_endpoint_id(found), found.mac, found.ips) == (id_, far.mac, packed("10.1.0.2"))
    at = recovered.rebuild_attachment(found, id_, "boot")
    assert (at.ifname, at.host_if, at.peer_if, at.parent, at.parent_index) == (
        "lan0",
        device,
        device,
        "eth1",
        7,
    )


@pytest.mark.parametrize("lost", ["ports", "elements"])
def test_port_isolation_is_recovered_from_the_firewall_or_the_port_flags(lost):
    kernel = desired_kernel_state(world_of(driver="bridge", options={"isolate-ports": "yes"}).view())
    if lost == "ports":
        kernel.links = {name: replace(link, port=None) for name, link in kernel.links.items()}
    else:
        kernel.elements = {}
    assert recovered.rebuild_networks(kernel, MARK, A, 1)[BLUE].options == {"isolate-ports": "yes"}


def test_bridge_without_a_subnet_is_not_recovered_as_a_network():
    kernel = desired_kernel_state(world_of().view())
    kernel.addrs = {}
    assert recovered.rebuild_networks(kernel, MARK, A, 1) == {}


def test_former_peers_are_detected_from_fdb_entries_or_the_firewall_member_set():
    mine, all_ = [HOSTS[A].vtep], [facts.vtep for facts in HOSTS.values()]
    assert not recovered.had_peers(desired_kernel_state(world_of().view()), mine)
    world = blue_on_two_hosts()
    assert world.endpoints[id_of("db")].host == B
    assert recovered.had_peers(desired_kernel_state(world.view()), all_)
    world.release("db")
    assert recovered.had_peers(desired_kernel_state(world.view()), mine)
    assert not recovered.had_peers(desired_kernel_state(world.view()), all_)


@pytest.mark.parametrize("flushed", [False, True])
def test_recovery_is_independent_of_kernel_dump_order(flushed):
    world = world_of(subnets=(V4, V6))
    kernel, ends = desired_kernel_state(world.view()), far_ends(world)
    kernel.elements = {} if flushed else kernel.elements
    turned = replace(kernel, elements=dict(reversed(kernel.elements.items())))
    turned_ends = {name: replace(far, ips=far.ips[::-1]) for name, far in reversed(ends.items())}
    assert [*recover(turned, turned_ends).endpoints.items()] == [*recover(kernel, ends).endpoints.items()]


def test_recovered_endpoint_lists_its_ipv4_address_first():
    world = world_of(subnets=(V4, V6))
    kernel, ends = desired_kernel_state(world.view()), far_ends(world)
    kernel.elements, ends[WEB] = {}, replace(ends[WEB], ips=("fd00:1::9", "10.1.0.2"))
    web = web_of(recover(kernel, ends))
    assert (web.ips, web.index) == (packed("10.1.0.2", "fd00:1::9"), 2)


def test_ipv6_address_outside_the_allocatable_range_is_recovered():
    world = world_of(subnets=(V6,))
    change(world.endpoints, "web", ips=packed("fd00:1::dead:beef:1"))
    assert web_of(recover(desired_kernel_state(world.view()), far_ends(world))).ips == packed(
        "fd00:1::dead:beef:1"
    )


@pytest.mark.parametrize(
    "alias",
    [names.ownership_alias(MARK, BLUE), names.ownership_alias("0" * len(MARK), BLUE, id_of("web"))],
    ids=["network", "cluster"],
)
def test_device_with_a_network_or_foreign_alias_is_not_recovered_as_an_endpoint(alias):
    world = world_of()
    kernel = desired_kernel_state(world.view())
    kernel.links[WEB] = replace(kernel.links[WEB], alias=alias)
    assert recovered.running_endpoints(kernel, MARK, {WEB: far_ends(world)[WEB]}, {}) == []


def test_host_access_endpoint_is_recovered_by_its_mac():
    world = world_of(host_access=True)
    kernel, db = desired_kernel_state(world.view()), names.veth(id_of("db"))
    kernel.fdb = {key: target for key, target in kernel.fdb.items() if key.dev != db}
    (found,) = recovered.running_endpoints(kernel, MARK, dict.fromkeys(far_ends(world)), {})
    assert (found.own, found.ips) == (True, world.endpoints[id_of("host")].ips)


def test_port_published_on_a_specific_host_address_is_recovered():
    world = world_of(subnets=(V4, V6))
    change(world.endpoints, "web", published=("[2001:db8::1]:80:80/tcp", "192.0.2.1:80:80/tcp"))
    web = web_of(recover(desired_kernel_state(world.view()), far_ends(world)))
    assert {*web.published} == {*world.endpoints[id_of("web")].published}


@pytest.mark.parametrize("changes", [{"name": "other"}, {"kind": "veth"}, {"alias": ""}], ids=str)
def test_network_is_recovered_only_from_a_bridge_with_matching_name_and_alias(changes):
    kernel = desired_kernel_state(world_of().view())
    kernel.links[names.bridge(BLUE)] = replace(kernel.links[names.bridge(BLUE)], **changes)
    assert recovered.rebuild_networks(kernel, MARK, A, 1) == {}


def test_unrelated_bridge_does_not_affect_network_recovery():
    kernel = desired_kernel_state(world_of().view())
    alone = recovered.rebuild_networks(kernel, MARK, A, 1)
    bare = Link(names.bridge(RED), "bridge", names.ownership_alias(MARK, RED), 1500)
    port = Link("port", "veth", "", 1500, master=bare.name, port=BridgePortFlags(isolated=True))
    kernel.links = {bare.name: bare, port.name: port, **kernel.links}
    assert recovered.rebuild_networks(kernel, MARK, A, 1) == alone != {}


def test_network_is_recovered_despite_lost_port_or_vxlan_settings():
    kernel, vxlan = desired_kernel_state(world_of().view()), names.vxlan(BLUE)
    kernel.links = {name: replace(link, port=None) for name, link in kernel.links.items()}
    assert recovered.rebuild_networks(kernel, MARK, A, 1)[BLUE].driver == "overlay"
    kernel.links[vxlan] = replace(kernel.links[vxlan], vxlan=None)
    assert recovered.rebuild_networks(kernel, MARK, A, 1)[BLUE].driver == "bridge"


def test_default_route_on_the_bridge_is_not_recovered_as_a_subnet():
    kernel = desired_kernel_state(world_of().view())
    kernel.routes[Route(names.bridge(BLUE), bytes(4), packed("10.1.0.1")[0], 0)] = None
    assert [each.cidr for each in recovered.rebuild_networks(kernel, MARK, A, 1)[BLUE].subnets] == [V4]


def test_each_recovered_internal_subnet_gets_an_unused_gateway_address():
    world = world_of(subnets=(V4, V6), internal=True, gateways=("10.1.0.254", "fd00:1::fe"))
    change(world.endpoints, "web", ips=packed("10.1.0.1", "fd00:1::1"))
    subnets = recovered.rebuild_networks(desired_kernel_state(world.view()), MARK, A, 1)[BLUE].subnets
    assert [each.gateway for each in subnets] == ["10.1.0.2", "fd00:1::2"]


@pytest.mark.parametrize(("short", "fits"), [(3, True), (2, False)])
def test_network_is_not_recovered_if_its_virtual_ips_exceed_the_option_length(short, fits):
    """26 addresses: 255 characters with their commas, or 256."""
    ips = [f"10.1.0.{n}" for n in (*range(1, 2 * short + 2, 2), *range(11, 99, 2))][:26]
    kernel = desired_kernel_state(world_of(gateways=("10.1.0.254",), options={"routed": "ipv4"}).view())
    kernel.elements |= firewall_elements.vip_elements(packed(*ips))
    assert (len(",".join(ips)), BLUE in recovered.rebuild_networks(kernel, MARK, A, 1)) == (256 - fits, fits)
