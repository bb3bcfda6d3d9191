"""The alarms and events about peers behind NAT and relays, for given results of the choice of paths."""

import pytest
from msgspec.structs import replace

from meshd.core.node import RouteChanged
from meshd.core.node.routes import PeerReachability
from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.plan.topology import NatTopology
from meshd.core.state.networks.request import NetworkRequest
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks.networks import create_network
from meshd.features.relays.reachability import NO_PATH_S, PeerPathAlarms
from meshd.model import Item, Kind, LanClaim, LanClaims, Rank, Service, Version
from tests.support.world import World, attach


class Home:
    """host1, which is behind NAT. It reaches the server host2, and has found no path to host3."""

    def __init__(self):
        self.world = World(3)
        self.host, self.server, self.far = self.world.hosts
        self.paths = {self.server.me: {"kind": "nat"}, self.far.me: {"kind": "none"}}
        self.served = ServiceIndex()
        self.watch = PeerPathAlarms(self.host, self.served)
        for each in (self.host, self.far):
            self.describe(each, hidden=True)

    def describe(self, other, **facts):
        member = self.host.members[other.me]
        member.facts = replace(member.facts, **facts)

    def alarms(self, after_s=0.0):
        routes = self.host.node.routes
        routes.reach = lambda peer: PeerReachability(
            address=self.host.members[peer].address, **self.paths[peer]
        )
        routes.topology = NatTopology(needs_tunnel=True, indirect=frozenset(self.paths))
        self.watch.check()
        self.world.time += after_s
        self.watch.check()
        return dict(self.host.alarms)


@pytest.fixture
def home():
    return Home()


def test_a_missing_path_is_reported_only_once_the_search_has_had_its_time(home):
    assert home.alarms(NO_PATH_S - 1) == {}
    assert home.alarms(1) == {
        "no-path": "host1 has no path to host3: no direct one works, and neither does relaying through host2; "
        "to find the cause, run: meshctl ping host3"
    }
    home.paths[home.far.me] = {"kind": "relay", "relay": home.server.me}
    assert home.alarms() == {}
    home.paths[home.far.me]["lost"] = True
    assert home.alarms(NO_PATH_S - 1) == {}, "each outage is timed afresh"


def test_a_failed_host_is_not_reported_as_one_without_a_path(home):
    home.host.sees(home.far, Rank.FAILED)
    assert home.alarms(NO_PATH_S) == {}


def test_a_host_that_refuses_to_relay_is_named(home):
    home.describe(home.server, no_relay=True)
    assert "turned off on host2; on host2, set [wireguard] relay = true" in home.alarms(NO_PATH_S)["no-path"]


async def test_a_plain_overlay_is_reported_while_it_has_endpoints_on_both_sides_of_nat(home):
    home.paths[home.far.me] = {"kind": "relay", "relay": home.server.me}
    await create_network(home.host, NetworkRequest("blue", options={"encrypted": "no"}))
    await attach(home.host, AttachRequest("blue", Netns(1)))
    assert home.alarms() == {}
    await attach(home.server, AttachRequest("blue", Netns(2)))
    home.describe(home.host, hidden=True)
    (text,) = home.alarms().values()
    assert text.startswith("network blue does not reach host2 from host1: host1 is behind NAT")
    assert text.endswith("meshctl network update blue --encrypted")
    home.host.sees(home.server, Rank.LEFT)
    assert home.alarms() == {}


def test_each_change_of_path_is_one_event(home, monkeypatch):
    events = []
    monkeypatch.setattr(
        home.host.events, "publish", lambda _, **fields: events.append((fields["path"], fields["via"]))
    )
    home.alarms()
    relayed = {"kind": "relay", "relay": home.server.me}
    for path in ({"kind": "direct"}, relayed, {**relayed, "lost": True}, {"kind": "direct"}):
        home.paths[home.far.me] = path
        home.watch.route_changed(RouteChanged(home.far.me))
    assert events == [("relay", "host2"), ("direct", None)]


def test_a_forgotten_host_is_not_reported_as_one_without_a_path(home):
    home.host.forgotten[home.far.me] = None
    assert home.alarms(NO_PATH_S) == {}


def publish(home, network, ports, **more):
    service = Service(network.id, "media", 9, (), home.server.me, published=(ports,), **more)
    home.served.put(b"media", service)
    return home.served.claims(b"media")


@pytest.mark.parametrize("part", ["none", "has the address", "can hold the LAN address"])
async def test_a_service_on_one_address_alarms_only_the_hosts_that_have_a_part_in_it(home, part):
    blue = await create_network(home.server, NetworkRequest("blue", options={"encrypted": "no"}))
    await attach(home.server, AttachRequest("blue", Netns(1)))
    home.describe(home.host, hidden=False)
    ports = publish(home, blue, "192.168.1.50:80:80/tcp", lan_addresses=("192.168.1.50",))
    if part != "has the address":
        home.served.absent.update(ports)
    claim = LanClaim(bytes((192, 168, 1, 50)), b"\2mymac" if part == "can hold the LAN address" else b"")
    me = home.host.me
    await home.host.writer.commit([Item(Kind.LAN_CLAIMS, me, Version(1, 0, me), LanClaims((claim,)))])
    assert bool(home.alarms()) == (part != "none")


@pytest.mark.parametrize("calls_the_other", [True, False], ids=["home", "cloud"])
async def test_a_service_published_from_another_sites_plain_overlay_alarms_only_a_server(
    home, calls_the_other
):
    blue = await create_network(home.server, NetworkRequest("blue", options={"encrypted": "no"}))
    await attach(home.server, AttachRequest("blue", Netns(1)))
    publish(home, blue, "80:80/tcp")
    for each in (home.host, home.server):
        home.describe(each, hidden=True)
    home.host.node.use_seeds([home.host.members[home.server.me].address] if calls_the_other else [])
    assert bool(home.alarms()) != calls_the_other
