"""What people are shown of hosts, networks and bridges."""

import itertools
import json
from types import SimpleNamespace

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.alarms import AlarmKind
from meshd.core.plan.host.bridges import Nic
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.wire.keys import derive_digest_key
from meshd.features.bridges import views as bridge_views
from meshd.features.bridges.bridges import BridgeState
from meshd.features.bridges.ports import AddedPort
from meshd.features.endpoints import interface, views
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts import views as host_views
from meshd.features.networks import views as network_views
from meshd.features.networks.networks import create_network
from meshd.model import Bridge, Endpoint, Network, Rank, Subnet
from tests.support.cluster import BOOT, RING
from tests.support.world import World, attach
from tests.unit.features.diagnose.asking import ranked


def status_of(host):
    return host.api.status()


def test_a_host_that_drains_is_shown_as_such_and_one_that_said_nothing_of_itself_is_not():
    one, two, three = World(3).hosts
    one.hosts[two.me] = msgspec.structs.replace(one.hosts[two.me], draining=True)
    del one.hosts[three.me]
    assert [(member.name, member.draining) for member in host_views.list_members(one)] == [
        ("host1", False),
        ("host2", True),
        ("host3", False),
    ]


async def test_a_networks_heirs_are_those_who_are_still_there():
    world = World(3)
    one, two, three = world.hosts
    await create_network(one, NetworkRequest("blue"))
    assert sorted(network_views.network_detail_by_name(one, "blue").heirs) == ["host2", "host3"]
    one.sees(two, Rank.LEFT)
    assert network_views.network_detail_by_name(one, "blue").heirs == [three.name]


def test_a_kernel_with_too_much_in_it_is_not_in_sync_either():
    (host,) = World().hosts
    for kind in ("missing", "stale"):
        assert status_of(host).kernel.in_sync
        host.reconciler.found[kind] = ["a row"]
        assert not status_of(host).kernel.in_sync
        host.reconciler.found[kind] = []


def test_a_bridge_whose_device_is_gone_is_shown_with_the_mac_that_it_will_have_again():
    record, mac = Bridge("br0", bytes((2, 0, 0, 0, 0, 7)), 1500), bytes((2, 0, 0, 0, 0, 8))
    gone, there = (
        bridge_views.describe_bridge(BridgeState(b"b" * 16, record, nic, ()))
        for nic in (Nic("br0", missing=True), Nic("br0", mac=mac, up=True))
    )
    assert (gone.state, gone.mac, gone.created) == ("missing", "02:00:00:00:00:07", 1.5)
    assert (there.state, there.mac) == ("up", "02:00:00:00:00:08")


def shown(value):
    return json.loads(msgspec.json.encode(value))


def test_members_are_shown_by_name_with_what_was_measured():
    one, two, three, four = World(4).hosts
    ranked(one, two, Rank.LEFT)
    one.members[two.me].last_seen = one.clock.now() - 60
    member = one.members[three.me]
    member.last_seen, member.unanswered_since = one.clock.now() + 1, 5.0
    one.members[four.me].restart_incarnation, one.members[four.me].restart_until = 1, one.clock.now() + 1
    one.node.paths[three.me], one.forgotten[four.me] = SimpleNamespace(mtu=1400), None
    assert [
        (m.name, m.last_seen_s, m.path_mtu, m.degraded, m.restarting, m.forgotten, m.gone)
        for m in host_views.list_members(one)
    ] == [
        ("host1", 0, None, False, False, False, False),
        ("host2", 60, None, False, False, False, False),
        ("host3", 0, 1400, True, False, False, False),
        ("host4", None, None, False, True, True, True),
    ]


def test_status_counts_each_thing_in_its_own_field():
    one, *others = World(7).hosts
    for host, rank in zip(others, (Rank.FAILED, Rank.FAILED, Rank.LEFT), strict=False):
        ranked(one, host, rank)
    one.reconciler.found |= {"missing": ["a"], "stale": ["b", "c"]}
    one.reconciler.tunnels.by, one.ready = "kernel", False
    one.alarms.report(AlarmKind("disk")("full"))
    one.endpoints[b"e" * 16] = Endpoint(b"n" * 16, others[0].me, "db", 2, (), bytes(6), "eth0")
    for lag_s in (0.25, 0.0015):
        one.lag.note(one.clock.now(), lag_s)
    found = shown(status_of(one))
    assert found == found | {
        "cluster": {"id": one.cluster_id.hex(), "alive": 4, "suspect": 0, "failed": 2, "left": 1}, "ready": False, "health": ["full"], "join_refusal": None,
        "kernel": {"in_sync": False, "missing": 1, "stale": 2}, "loop": {"lag_ms": 1.5, "lag_worst_ms": 250},
        "encryption": "kernel", "endpoints": 1,
    }  # fmt: skip


@pytest.mark.parametrize("flag", ["internal", "host_access", "broadcast"])
async def test_a_network_is_shown_with_all_that_its_record_says(flag):
    one, two = World(2).hosts
    item = await create_network(two, NetworkRequest("blue", subnets=("10.1.0.0/20",), vni=5001, mtu=1300))
    for cookie in (7, 8):
        await attach(two, AttachRequest("blue", Netns(cookie, BOOT)))
    said = {
        "ip_range": ("10.1.0.0/24",),
        "exclude": ("10.1.0.9",),
        "options": {"routed": "ipv4"},
        "labels": {"a": "b"},
        flag: True,
    }
    found = shown(
        network_views.network_detail(one, replace(item, body=replace(item.body, removing=True, **said)))
    )
    assert found == {
        "name": "blue", "id": item.id.hex(), "driver": "overlay", "scope": "global", "vni": 5001, "subnets": ["10.1.0.0/20"],
        "gateways": ["10.1.0.1"], "mtu": 1300, "internal": False, "endpoints": 2, "state": "removing", "creator": "host2",
        "created": 1_700_001_000, "host_access": False, "broadcast": False, "heirs": ["host1"], "blocks": found["blocks"],
        "clear_text": "default", "excluded_hosts": [], "retired": [], "remaining": [], "restrictions": [],
    } | shown(said)  # fmt: skip


async def test_two_networks_of_one_name_are_told_apart_and_none_and_host_can_be_inspected():
    world = World(2)
    world.gossip = False
    for host in world.hosts:
        await create_network(host, NetworkRequest("blue"))
    world.heal()
    listed = network_views.all_networks(host)
    assert len({each.name for each in listed}) == 4
    assert [network_views.network_detail_by_name(host, each.name).internal for each in listed] == [
        True,
        False,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("owner", "runtime", "its_id"),
    [("docker/n1/e1", "docker", "e1"), ("cni/blue/c1/eth1", "cni", "c1"), ("odd/x", "", "")],
)
async def test_its_own_host_knows_most_of_an_endpoint_and_one_without_its_network_least(
    owner, runtime, its_id
):
    one, two = World(2).hosts
    blue = await create_network(one, NetworkRequest("blue", subnets=("10.1.0.0/20", "fd00::/64")))
    said = {
        "ifname": "eth1",
        "name": "web",
        "aliases": ("www",),
        "mac": "02:00:00:00:00:07",
        "published": ("1-2000:1-2000/udp",),
        "labels": {"app": "web"},
    }
    made = await attach(one, AttachRequest("blue", Netns(7, BOOT), allow=("forwarding",), **said), owner)
    one.reconciler.lost = {made.id: "its parent went"}
    usual = shown(said) | {
        "id": made.id.hex(), "network": "blue", "network_id": blue.id.hex(), "host": "host1", "host_id": one.me.hex(),
        "ips": ["10.1.0.2/20", "fd00::2/64"], "state": "up", "why": "", "runtime": "", "runtime_id": "", "allow": [],
        "labels_pending": False, "readiness": "ready", "readiness_reason": "", "readiness_cause": "",
    }  # fmt: skip
    for host, differs in (
        (two, {}),
        (
            one,
            {
                "state": "stale",
                "why": "its parent went",
                "runtime": runtime,
                "runtime_id": its_id,
                "allow": ["forwarding"],
            },
        ),
        (World().hosts[0], {"network": blue.id.hex(), "ips": ["10.1.0.2/32", "fd00::2/128"]}),
    ):
        assert (
            shown(views.EndpointDescriber(host, host.features.dns.resolver).show(made.id, made.endpoint))
            == usual | differs
        )
        assert json.loads(
            await views.endpoints(host, host.features.dns.resolver, views.EndpointFilter())
        ) == [usual | differs] * len(host.endpoints)


async def test_an_attach_gives_the_ways_out_of_its_namespace_its_own_first():
    (host,) = World().hosts
    made = []
    for number, (cookie, more) in enumerate(
        [
            (7, {}),
            (7, {}),
            (8, {}),
            (7, {"internal": True}),
            (7, {"options": {"default-route": "no"}}),
            (7, {}),
        ]
    ):
        await create_network(
            host, NetworkRequest(f"n{number}", subnets=(f"10.{number}.0.0/24", f"fd0{number}::/64"), **more)
        )
        made.append(await attach(host, AttachRequest(f"n{number}", Netns(cookie, BOOT), f"eth{number}")))
    host.endpoints.pop(made[0].id)
    host.networks.pop(made[1].network.id)
    plumb = (
        views.EndpointDescriber(host, host.features.dns.resolver)
        .attached(made[-1]._replace(warnings=("mind",)))
        .plumb
    )
    assert [(way.ifname, way.version, way.gateway) for way in plumb.ways] == [
        ("eth5", 4, "10.5.0.1"), ("eth5", 6, "fd05::1"), ("eth4", 4, "10.4.0.1"), ("eth4", 6, "fd04::1"),
    ]  # fmt: skip
    assert (plumb.warnings, plumb.ipv6) == (["mind"], True)
    assert [route.via for route in plumb.routes] == ["10.5.0.1", "fd05::1"]
    routed = made[-1].network
    host.networks[routed.id] = replace(routed.body, driver="ipvlan", options={"mode": "l3"})
    assert [
        (way.version, way.gateway)
        for way in views.EndpointDescriber(host, host.features.dns.resolver).attached(made[-1]).plumb.ways[:2]
    ] == [(4, None), (6, None)]


@pytest.mark.parametrize(
    ("driver", "options", "routes", "server"),
    [
        ("overlay", {}, [("default", "10.1.0.1"), ("default", "fd00::1")], ""),
        (
            "overlay",
            {"default-route": "no"},
            [("169.254.53.53/32", None), ("fd53::53/128", None)],
            "169.254.53.53",
        ),
        ("macvlan", {}, [("default", "10.1.0.1"), ("default", "fd00::1")], ""),
        ("macvlan", {"default-route": "no"}, [], ""),
        ("ipvlan", {"mode": "l3"}, [("0.0.0.0/0", None), ("::/0", None)], ""),
    ],
)
def test_routes_and_name_server_of_an_endpoint_with_both_families(driver, options, routes, server):
    subnets = (
        Subnet("10.1.0.0/24", "10.1.0.1"),
        Subnet("10.2.0.0/24", "10.2.0.1"),
        Subnet("fd00::/64", "fd00::1"),
    )
    ips = (bytes((10, 1, 0, 2)), b"\xfd" + bytes(14) + b"\2")
    of = (
        Network("blue", driver, subnets, options=options),
        Endpoint(b"", b"", "web", 2, ips, bytes(6), "eth0"),
    )
    found = [
        (route.dst, route.via) for route in interface.on_link_routes(*of) + interface.default_routes(*of)
    ]
    assert (found, interface.name_server(*of)) == ([("10.2.0.0/24", None), *routes], server)


async def test_a_namespace_is_one_of_this_boot_unless_another_is_named():
    (host,) = World().hosts
    blue = await create_network(host, NetworkRequest("blue"))
    old, new, ended = [
        (await attach(host, AttachRequest("blue", Netns(7, BOOT), f"eth{n}"))).id for n in range(3)
    ]
    host.attachments[old] = replace(host.attachments[old], boot_id="earlier")
    host.endpoints.pop(ended)
    for more, found in (
        ({"network": blue.id}, [new]),
        ({"boot_id": "earlier"}, [old]),
        ({"network": bytes(16)}, []),
    ):
        assert [*views.EndpointFilter(netns_cookie=7, **more).select(host)] == found


@pytest.mark.parametrize("goes_at", [1, 5])
async def test_a_long_list_is_in_order_and_without_what_goes_in_the_loops_turns(monkeypatch, goes_at):
    monkeypatch.setattr(views, "LISTED_AT_ONCE", 2)
    monkeypatch.setattr(views, "SORTED_AT_ONCE", 2)
    (host,) = World().hosts
    rows = [(2, "a", 1), (1, "b", 3), (1, "b", 2), (1, "a", 200), (1, "a-", 4), (3, "a", 5), (3, "goes", 6)]
    for network, name, id_ in rows:
        host.endpoints[bytes([id_]) * 16] = Endpoint(
            bytes([network]) * 16, host.me, name, id_, (), bytes(6), "eth0"
        )

    turns = itertools.count(1)

    async def others_have_a_turn():
        if next(turns) == goes_at:
            host.endpoints.pop(b"\6" * 16)

    with monkeypatch.context() as patch:
        patch.setattr(trio.lowlevel, "checkpoint", others_have_a_turn)
        listed = json.loads(await views.endpoints(host, host.features.dns.resolver, views.EndpointFilter()))
    assert [each["id"][:2] for each in listed] == ["c8", "04", "02", "03", "01", "05"]


def test_a_new_port_is_answered_with_its_bridge_and_warnings():
    found = BridgeState(b"b" * 16, Bridge("br0", bytes(6)), Nic("br0", mtu=9000), ("tap0",))
    assert shown(bridge_views.describe_added_port(AddedPort(found, ("mind",)))) == {
        "name": "br0", "id": "62" * 16, "state": "down", "mac": "00:00:00:00:00:00", "mtu": 9000, "ports": [],
        "others": ["tap0"], "created": 0, "warnings": ["mind"],
    }  # fmt: skip


def test_a_token_has_the_clusters_secret_only_where_its_key_does_not_give_it():
    (host,) = World().hosts
    host.secret, host.operator = derive_digest_key(RING.primary), b"o" * 32
    host.settings = replace(host.settings, pools=replace(host.settings.pools, v6=("fd00::/48",)))
    for token, secret in (
        (host_views.shared_join_token(host), ""),
        (host_views.invitation_token(host, RING.primary), host.secret.hex()),
    ):
        assert (token.secret, token.operator, token.v6) == (secret, "6f" * 32, ["fd00::/48"])


async def test_a_block_in_quarantine_has_no_owner(monkeypatch):
    (host,) = World().hosts
    blue, block = (
        await create_network(host, NetworkRequest("blue")),
        {"block": "10.1.0.0/24", "owner": None, "free": 7},
    )
    monkeypatch.setattr(views.networks, "list_address_blocks", lambda *_: [SimpleNamespace(**block)])
    assert shown(network_views.network_detail(host, blue).blocks) == [block]


async def test_networks_are_listed_by_name_with_all_their_subnets():
    (host,) = World().hosts
    for number in (2, 3, 1):
        await create_network(
            host, NetworkRequest(f"n{number}", subnets=(f"10.{number}.0.0/24", f"fd0{number}::/64"))
        )
    assert [(each.name, each.subnets, each.gateways) for each in network_views.all_networks(host)[2:]] == [
        (f"n{n}", [f"10.{n}.0.0/24", f"fd0{n}::/64"], [f"10.{n}.0.1", f"fd0{n}::1"]) for n in (1, 2, 3)
    ]


def test_a_host_that_is_only_suspected_has_not_failed():
    one, two = World(2).hosts
    one.members[two.me].suspicion = SimpleNamespace()
    db = views.EndpointDescriber(one, one.features.dns.resolver).show(
        b"e" * 16, Endpoint(b"n" * 16, two.me, "db", 2, (), bytes(6), "eth0")
    )
    counts = status_of(one).cluster
    assert (db.state, counts.alive, counts.suspect, counts.failed) == ("up", 1, 1, 0)
