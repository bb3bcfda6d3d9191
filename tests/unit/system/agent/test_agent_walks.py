"""What is asked for now and then costs what this host has, not what all hosts have: visited endpoints are counted."""

import json
import os

import msgspec
import pytest
import trio

from meshd.core.state.attachments import AttachmentIndex
from meshd.core.state.endpoints import EndpointIndex
from meshd.core.state.lookup import NetworkIndex
from meshd.core.state.networks.claims import NetworkResourceIndex
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints import hostaccess, limits, publish, views
from meshd.features.endpoints.adopt import endpoints_without_attachment
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.endpoints.views import LISTED_AT_ONCE
from meshd.features.networks import networks
from meshd.features.networks import views as network_views
from meshd.features.networks.removal import finish_removals, on_endpoint_gone
from meshd.model import Attachment, Endpoint, Item, Kind, Released, Version
from tests.support.cluster import BOOT
from tests.support.operations import ensure_network
from tests.support.world import World, attach

pytestmark = pytest.mark.slow

AWAY = b"away" * 4


class Counting(dict):
    """Counts what is read of it; iterating counts every entry."""

    visited = 0

    def __iter__(self):
        self.visited += len(self)
        return super().__iter__()

    def items(self):
        self.visited += len(self)
        return super().items()

    def values(self):
        self.visited += len(self)
        return super().values()

    def __getitem__(self, key):
        self.visited += 1
        return super().__getitem__(key)

    def get(self, key, default=None):
        self.visited += 1
        return super().get(key, default)


class Counted(Counting, EndpointIndex):
    """Endpoints."""


class CountedPlugged(Counting, AttachmentIndex):
    """Attachments."""


class CountedCatalog(Counting, NetworkIndex):
    """Networks."""


class CountedClaims(Counting, NetworkResourceIndex):
    """What networks have taken."""


async def housekeeping(host, network):
    endpoints_without_attachment(host)
    await finish_removals(host)
    await hostaccess.reconcile_all_endpoints(host.features.endpoints.ctx)
    limits.neighbours_needed(host)


async def attaching(host, network):
    limits.check_bridge_port_limit(host, network.id, "blue", "overlay")
    with publish.reserve_ports(host, host.features.services.served, (), b"e" * 16):
        pass
    await on_endpoint_gone(host, network.id)


async def showing(host, network):
    network_views.all_networks(host)
    network_views.network_detail_by_name(host, "blue")
    host.api.status()


async def listing_a_namespace(host, network):
    await views.endpoints(
        host, host.features.dns.resolver, views.EndpointFilter(netns_cookie=7, boot_id=BOOT)
    )


async def listing_a_small_network(host, network):
    small = networks.find_by_name_or_id(host, "green")
    await views.endpoints(host, host.features.dns.resolver, views.EndpointFilter(network=small.id))


async def visits(ask, away):
    """Count what ``ask`` reads where another host has ``away`` endpoints."""
    (host,) = World().hosts
    host.endpoints = Counted()
    network = await networks.create_network(
        host, NetworkRequest("blue", "overlay", ("10.1.0.0/16",), host_access=True)
    )
    await networks.create_network(host, NetworkRequest("green", "overlay", ("10.2.0.0/16",)))
    for number, name in enumerate(("blue", "green")):
        await attach(host, AttachRequest(name, Netns(7 + number, BOOT)))
    for number in range(away):
        id_ = number.to_bytes(16, "big")
        host.endpoints[id_] = Endpoint(network.id, AWAY, f"e{number}", 4096 + number, (), bytes(6), "eth0")
    await hostaccess.reconcile_all_endpoints(host.features.endpoints.ctx)
    host.endpoints.visited = 0
    await ask(host, network)
    return host.endpoints.visited


@pytest.mark.parametrize(
    "ask", [housekeeping, attaching, showing, listing_a_namespace, listing_a_small_network]
)
async def test_it_reads_as_many_endpoints_among_ten_as_among_a_thousand(ask):
    few = await visits(ask, 10)
    assert few == await visits(ask, 1000)
    assert few < 100


async def visits_of_one(driver, others, host_access=False, **more):
    """Count what an attach and a detach read where there are so many other endpoints and networks, all on this host, half
    of them on the same network."""
    (host,) = World().hosts
    host.endpoints, host.attachments, host.networks = Counted(), CountedPlugged(), CountedCatalog()
    network = await networks.create_network(
        host, NetworkRequest("blue", driver, ("10.1.0.0/16",), host_access=host_access)
    )
    for number in range(others):
        id_ = (number + 1).to_bytes(4, "big") * 4
        another = msgspec.structs.replace(networks.settings_from_record(network), name=f"net{number}")
        host.take(msgspec.structs.replace(network, id=id_, body=another))
        on = network.id if number % 2 else id_
        host.endpoints[id_] = Endpoint(on, host.me, f"e{number}", 4096 + number, (), bytes(6), "eth0")
        host.attachments[id_] = Attachment(BOOT, 1000 + number, "", "eth0", f"mh{number}", f"mp{number}")
        ended = Released(b"?" * 16, number)
        host.take(
            Item(
                Kind.LOCAL_ENDPOINT,
                bytes(8) + number.to_bytes(8, "big"),
                Version(1, 0, id_),
                ended,
                dead=True,
            )
        )
    counted, costs = (host.endpoints, host.attachments, host.networks), []
    with pytest.MonkeyPatch.context() as without:
        without.setattr(host.store, "all", None)
        without.setattr(host.store, "live", None)
        for step in ("attach", "detach"):
            for mapping in counted:
                mapping.visited = 0
            if step == "attach":
                made = await attach(host, AttachRequest("blue", Netns(7, BOOT), **more))
                views.EndpointDescriber(host, host.features.dns.resolver).attached(made)
            else:
                await detach(host.features.endpoints.ctx, made.id)
            costs.append([mapping.visited for mapping in counted])
    return costs


@pytest.mark.parametrize(
    ("driver", "more"),
    [
        ("bridge", {}),
        ("overlay", {}),
        ("overlay", {"host_access": True}),
        ("bridge", {"published": ("8080:80",)}),
    ],
)
async def test_an_attach_and_a_detach_read_as_many_records_among_ten_as_among_three_hundred(
    driver, more, monkeypatch
):
    monkeypatch.setattr("meshd.features.endpoints.detach.TOMBSTONES_MIN", 10_000)
    few = await visits_of_one(driver, 10, **more)
    assert few == await visits_of_one(driver, 300, **more)
    assert all(sum(visited) < 100 for visited in few)


async def visits_of_a_new_network(others, request):
    """Count what making and showing a network reads of the others."""
    (host,) = World().hosts
    host.networks, host.claims = CountedCatalog(), CountedClaims()
    for number in range(others):
        await ensure_network(host, NetworkRequest(f"net{number}"))
    host.networks.visited = host.claims.visited = 0
    with pytest.MonkeyPatch.context() as without:
        without.setattr(host.store, "live", None)
        made, _ = await ensure_network(host, request)
        network_views.network_detail(host, made)
        network_views.network_detail_by_name(host, made.id.hex())
    return host.networks.visited, host.claims.visited


@pytest.mark.long
@pytest.mark.parametrize(
    "request_",
    [NetworkRequest("blue"), NetworkRequest("blue", subnets=("100.64.0.0/24",), vni=7, ipv6=True)],
)
async def test_a_new_network_is_held_against_as_many_others_among_ten_as_among_a_hundred(request_):
    few = await visits_of_a_new_network(10, request_)
    assert few == await visits_of_a_new_network(100, request_)
    assert sum(few) < 50


async def test_who_had_an_address_is_found_without_a_look_at_every_record(monkeypatch):
    (host,) = World().hosts
    await networks.create_network(host, NetworkRequest("blue", "overlay", ("10.1.0.0/16",)))
    first = await attach(host, AttachRequest("blue", Netns(7, BOOT), ips=("10.1.0.9",)))
    await detach(host.features.endpoints.ctx, first.id)
    monkeypatch.setattr(host.store, "all", None)
    again = await attach(host, AttachRequest("blue", Netns(8, BOOT), ips=("10.1.0.9",)))
    assert (again.id, again.endpoint.mac) == (first.id, first.endpoint.mac)


async def test_a_long_list_is_in_order_and_gives_the_loop_its_turn(nursery):
    (host,) = World().hosts
    turns = 0

    async def other():
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    for number in range(1000):
        network, id_ = bytes([number % 3]) * 16, os.urandom(16)
        host.endpoints[id_] = Endpoint(network, AWAY, f"e{number % 9}", number, (), bytes(6), "eth0")
    nursery.start_soon(other)
    await trio.lowlevel.checkpoint()  # from now on it counts
    listed = json.loads(await views.endpoints(host, host.features.dns.resolver, views.EndpointFilter()))
    assert turns >= 1000 // LISTED_AT_ONCE
    assert len(listed) == 1000
    assert listed == sorted(listed, key=lambda each: (each["network"], each["name"], each["id"]))
    nursery.cancel_scope.cancel()
