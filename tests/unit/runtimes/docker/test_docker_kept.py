"""A restricted network outlives Docker's, and Docker's next network of that name finds it again."""

import pytest

from meshd.features.networks.update import write_encrypted_record
from tests.support.policy_site import PolicySite
from tests.unit.runtimes.docker.dockerd import DockerProject, Engine

FIRST, SECOND = "172.18.0.0/16", "172.19.0.0/16"
INTERNAL = {"com.docker.network.internal": True}


@pytest.fixture
async def site(autojump_clock):
    site = PolicySite()
    site.engines = [Engine(host) for host in site.world.hosts]
    site.shop = DockerProject("shop_default")
    site.network = await site.shop.up(site.engines[0], FIRST)
    return site


async def isolate(site, network):
    await site.isolate(network=network.hex(), select="db")


async def encrypt(site, network):
    await write_encrypted_record(site.cluster, network)


async def serve(site, network):
    await site.ok("POST", "services", {"network": network.hex(), "name": "api", "ports": ["80"]})


@pytest.mark.parametrize("restrict", [isolate, encrypt, serve])
@pytest.mark.parametrize("ipam", [None, {}])
@pytest.mark.parametrize("host", [0, 1])
async def test_restricted_network_is_found_again_with_any_subnet(site, restrict, ipam, host):
    await restrict(site, site.network)
    for subnet in (FIRST, SECOND, FIRST, SECOND):
        await site.shop.down()
        assert await site.shop.up(site.engines[host], subnet, ipam) == site.network
        assert [[each.cidr for each in one.subnets] for one in site.cluster.networks.values()] == [[subnet]]


async def test_projects_never_run_out_of_subnets_that_meshd_chooses(site):
    engine, projects = site.engines[0], [DockerProject(name) for name in ("blog", "wiki")]
    networks = [await each.up(engine, "", ipam={}) for each in projects]
    for network in networks:
        await isolate(site, network)
        await serve(site, network)
    for step in (1, -1, -1) * 5:
        for each in projects:
            await each.down()
        assert [await each.up(engine, "", ipam={}) for each in projects[::step]] == networks[::step]


async def test_network_without_restrictions_is_removed(site):
    await site.shop.down()
    assert not site.cluster.networks


@pytest.mark.parametrize("options", [{}, INTERNAL])
async def test_projects_that_swap_subnets_keep_their_own_networks(site, options):
    engine, blog = site.engines[0], DockerProject("blog_default", **options)
    await isolate(site, site.network)
    await serve(site, site.network)
    await site.shop.down()
    other = await blog.up(engine, FIRST)
    assert other in site.cluster.networks.keys() - {site.network}
    assert await site.shop.up(engine, SECOND) == site.network
    await encrypt(site, other)
    for subnets in [(FIRST, SECOND), (SECOND, FIRST)] * 5:
        await site.shop.down()
        await blog.down()
        assert await site.shop.up(engine, subnets[0]) == site.network
        assert await blog.up(engine, subnets[1]) == other


@pytest.mark.parametrize(
    ("cause", "words"),
    [("no name", "could not tell"), ("in use", "in use"), ("settings", "internal"), ("creator", "not alive")],
)
async def test_container_does_not_start_if_its_kept_network_cannot_move(site, cause, words):
    await isolate(site, site.network)
    if cause != "in use":
        await site.shop.down()
    if cause == "creator":
        site.world.down.add(site.cluster.me)
    again = DockerProject(
        "" if cause == "no name" else "shop_default", **(INTERNAL if cause == "settings" else {})
    )
    error = await again.up(site.engines[1], SECOND)
    assert words in error
    assert f"meshctl docker create {site.cluster.network_name(site.network)}" in error
    assert not site.engines[1].cluster.attachments
