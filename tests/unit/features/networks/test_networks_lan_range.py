"""A new LAN network needs a range, however it is requested. Existing networks keep working without one."""

import json

import pytest
import trio
from msgspec.structs import replace

from meshctl.commands import podman
from meshctl.errors import Failed
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest, Conflict, MeshdError
from meshd.features.networks import networks
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate
from meshd.model import Kind, Network
from tests.support.applying import apply, export
from tests.support.composehosts import MemoryClient
from tests.support.lan import lab
from tests.support.operations import ensure_network, update_network
from tests.support.world import World
from tests.unit.runtimes.docker.dockerd import Engine

LAN, PART, OTHER, LAN6 = "10.44.0.0/24", "10.44.0.128/26", "10.46.0.0/24", "fd44::/64"
YARD = NetworkRequest("yard", "macvlan", (LAN,))
FILE = f'version = 1\n[network.yard]\ndriver = "macvlan"\nsubnets = ["{LAN}"]\n'
MACVLAN = {"driver": "macvlan"}


def only_network(host) -> Network:
    (network,) = host.networks.values()
    return network


@pytest.fixture
def as_release_2314(monkeypatch):
    """Await an operation as release 0.2.2314 did it, without asking for a range."""

    async def run(operation):
        with monkeypatch.context() as patch:
            patch.setattr(networks, "check_ip_range", lambda *_: None)
            return await operation

    return run


@pytest.mark.parametrize(
    ("settings", "missing"),
    [
        ({}, LAN),
        ({"driver": "ipvlan"}, LAN),
        ({"mode": "passthru", "internal": True}, LAN),
        ({"exclude": ("10.44.0.9",)}, LAN),
        ({"subnets": (LAN6,)}, LAN6),
        ({"subnets": (LAN, LAN6), "ip_range": ("fd44::/120",)}, LAN),
        ({"subnets": (LAN, OTHER), "ip_range": (PART,)}, OTHER),
    ],
)
async def test_subnet_without_a_range_is_refused(settings, missing):
    host = lab()
    with pytest.raises(BadRequest, match=f"needs an --ip-range in {missing}") as caught:
        await ensure_network(host, replace(YARD, **settings))
    assert caught.value.hint.endswith(missing)
    assert not host.networks


@pytest.mark.parametrize(
    "settings",
    [
        {"ip_range": (LAN,)},
        {"subnets": (LAN, LAN6), "ip_range": (PART,)},
        {"subnets": (LAN6,), "ip_range": (LAN6,)},
        {"driver": "ipvlan", "mode": "l3s"},
    ],
)
async def test_range_is_stored_as_given_and_survives_an_export(settings):
    host, elsewhere = lab(), lab()
    await ensure_network(host, replace(YARD, **settings))
    await apply(elsewhere, (await export(host)).toml)
    assert only_network(host).ip_range == only_network(elsewhere).ip_range == settings.get("ip_range", ())


async def test_apply_refuses_a_new_network_without_a_range():
    host = lab()
    with pytest.raises(MeshdError, match="needs an --ip-range"):
        await apply(host, FILE)
    assert not host.networks


async def test_network_of_an_earlier_release_fits_no_range_and_the_whole_subnet(as_release_2314):
    host = lab()
    await as_release_2314(apply(host, FILE))
    for text in (FILE, FILE + f'ip_range = ["{LAN}"]', (await export(host)).toml):
        assert not (await apply(host, text)).changes
    for ip_range in ((), (LAN,)):
        assert not (await ensure_network(host, replace(YARD, ip_range=ip_range)))[1]
    with pytest.raises(Conflict, match=f"ip-range is none, not {PART}"):
        await ensure_network(host, replace(YARD, ip_range=(PART,)))


@pytest.mark.parametrize("count", [1, 9], ids=["one subnet", "more subnets than a record has ranges"])
async def test_export_recreates_a_network_of_an_earlier_release(as_release_2314, count):
    host, elsewhere = lab(), lab()
    subnets = tuple(f"10.44.{number}.0/24" for number in range(count))
    await as_release_2314(ensure_network(host, replace(YARD, subnets=subnets)))
    text = (await export(host)).toml
    await apply(elsewhere, text)
    assert (await export(elsewhere)).toml.count("ip_range") == 1
    assert only_network(elsewhere).subnets == only_network(host).subnets
    assert len(only_network(elsewhere).ip_range) <= 8


async def test_more_ranges_than_a_record_holds_are_refused():
    subnets, ranges = (tuple(f"10.44.{number}.0/{length}" for number in range(9)) for length in (24, 25))
    with pytest.raises(BadRequest, match="9 ip-ranges were given"):
        await ensure_network(lab(), replace(YARD, subnets=subnets, ip_range=ranges))


async def test_network_with_part_of_a_lan_takes_no_further_subnet():
    host = lab()
    await ensure_network(host, replace(YARD, ip_range=(PART,)))
    with pytest.raises(BadRequest, match=f"subnet {OTHER} needs an --ip-range"):
        await update_network(host, "yard", NetworkUpdate((OTHER,)))
    assert [each.cidr for each in only_network(host).subnets] == [LAN]


async def test_docker_needs_its_ip_range_each_time():
    engine = Engine(World().hosts[0])
    await engine.well("IpamDriver.RequestPool", {"Pool": LAN, "SubPool": PART})  # an abandoned attempt
    assert "needs an --ip-range" in (await engine.create(ipam={}, pool=LAN, options=MACVLAN))["Err"]
    assert await engine.create(ipam={}, pool=LAN, v6=LAN6, ip_range=PART, options=MACVLAN) == {}
    assert only_network(engine.cluster).ip_range == (PART,)


async def test_docker_range_of_an_overlay_stays_with_its_engine():
    engine = Engine(World().hosts[0])
    assert await engine.create(pool=LAN, ipam={}, ip_range=PART) == {}
    assert only_network(engine.cluster).ip_range == ()


async def test_engine_that_joined_without_a_range_recreates_the_network_with_it(autojump_clock):
    engine = Engine(World().hosts[0])
    await ensure_network(engine.cluster, replace(YARD, ip_range=(PART,)))
    assert await engine.create(ipam={}, pool=LAN, options=MACVLAN) == {}
    await remove_network(engine.cluster, "yard")
    await engine.run()
    assert [ips for _, ips in engine.endpoints()] == [["10.44.0.128"]]


async def test_docker_network_of_an_earlier_release_is_recreated(as_release_2314, autojump_clock):
    engine = Engine(World().hosts[0])
    assert await as_release_2314(engine.create(ipam={}, pool=LAN, options=MACVLAN)) == {}
    (binding,) = engine.cluster.store.live(Kind.DOCKER_NETWORK)
    assert "ip_range" not in json.loads(binding.body.request)
    await remove_network(engine.cluster, only_network(engine.cluster).name)
    await engine.run()
    assert len(engine.endpoints()) == 1


async def by_podman(host, *lease_range: str) -> None:
    subnet = {"subnet": LAN, "lease_range": dict(zip(("start_ip", "end_ip"), lease_range, strict=False))}
    wanted = {"name": "yard", "options": MACVLAN, "subnets": [subnet]}
    await trio.to_thread.run_sync(podman.create_network, MemoryClient(host), wanted)


@pytest.mark.parametrize(
    ("first", "last", "ip_range", "exclude"),
    [
        ("10.44.0.129", "10.44.0.191", PART, ("10.44.0.128",)),
        ("10.44.0.128", "10.44.0.191", PART, ()),
        ("10.44.0.1", "10.44.0.255", LAN, ()),
    ],
)
async def test_podmans_range_counts(first, last, ip_range, exclude):
    host = lab()
    with pytest.raises(Failed, match="needs an --ip-range"):
        await by_podman(host)
    for _ in range(2):
        await by_podman(host, first, last)
    assert (only_network(host).ip_range, only_network(host).exclude) == ((ip_range,), exclude)
    with pytest.raises(Failed, match="ip-range is"):
        await by_podman(host, "10.44.0.65", "10.44.0.127")
