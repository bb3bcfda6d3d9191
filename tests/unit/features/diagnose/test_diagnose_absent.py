"""A trace names a stopped container, and never takes another project's container for it."""

import pytest

from meshd.errors import Conflict, NotFound
from meshd.features.diagnose.requests import TraceRequest
from meshd.features.networks import networks
from meshd.features.services.model.table import service_id
from meshd.model import Item, Kind, Service, Version
from tests.support.stopping import Container, docker_hosts
from tests.unit.features.diagnose.asking import ends, trace

LAST_RAN = r"wiki-db-1 last ran on host2, until \d\d:\d\d \S+ \(exit code 137\)"


@pytest.fixture
async def hosts(tmp_path):
    return await docker_hosts(tmp_path, 4)


@pytest.fixture(params=["blog", "wiki"], ids=["own networks", "shared network"])
async def wiki(hosts, request):
    """The wiki's app on host1 and its db on host2. The blog has both on host3."""
    for name in ("blog/app", "blog/db"):
        await Container(hosts[2], name, request.param).start()
    return await Container(hosts[0], "wiki/app").start(), await Container(hosts[1], "wiki/db").start()


@pytest.mark.parametrize("target", ["db", "wiki-db-1", "wiki/db"])
async def test_every_host_says_where_the_target_last_ran(hosts, wiki, target):
    assert (await ends(hosts[3], "wiki/app", target)).target.name == "wiki-db-1"
    await wiki[1].stop()
    hosts[3].features.dns.resolver.directory.projects._seen.clear()  # as on a host that joined later
    for host in hosts:
        with pytest.raises(NotFound, match=LAST_RAN) as error:
            await ends(host, "wiki/app", target)
        assert "`docker start wiki-db-1`" in error.value.hint


@pytest.mark.parametrize("end", [0, 1])
async def test_a_stop_does_not_change_which_project_is_meant(hosts, wiki, end):
    await wiki[end].stop()
    with pytest.raises(NotFound, match=f"{wiki[end].name} last ran"):
        await ends(hosts[0], "app", "db")
    assert (await ends(hosts[2], "app", "db")).target.name == "blog-db-1"
    with pytest.raises(Conflict) as error:
        await ends(hosts[3], "app", "db")
    assert error.value.hint == "give one of: blog/app, wiki/app"


async def test_any_replica_stands_for_a_source_given_as_project_and_service(hosts):
    for host, name in zip(hosts[1:], ("wiki/app", "wiki/app", "wiki/db"), strict=True):
        await Container(host, name).start()
    assert (await ends(hosts[0], "wiki/app", "wiki/db")).source.name == "wiki-app-1"


async def test_a_service_that_never_ran_is_not_taken_from_another_projects_network(hosts):
    for name in ("wiki/app", "blog/db"):
        await Container(hosts[0], name).start()
    with pytest.raises(NotFound, match="in the Compose project wiki"):
        await ends(hosts[0], "app", "db")
    assert (
        "networks do not reach each other" in (await trace(hosts[0], TraceRequest("app", "blog/db"))).verdict
    )


async def test_a_removed_container_is_named_with_the_date_and_without_commands_to_start_it(hosts, wiki):
    await wiki[1].stop()
    wiki[1].remove()
    hosts[0].world.time += 2 * 86400
    with pytest.raises(NotFound, match="last ran on host2, until 2023-11-1") as error:
        await ends(hosts[0], "app", "db")
    assert "docker start" not in error.value.hint
    assert "docker logs" not in error.value.hint


async def test_a_former_address_leads_to_its_container(hosts, wiki):
    app, db = wiki
    await db.stop()
    assert "wiki-db-1 last ran on host2" in (await trace(hosts[3], TraceRequest(app.name, db.ip))).verdict
    with pytest.raises(NotFound, match=LAST_RAN):
        await ends(hosts[3], db.ip, app.name)


@pytest.mark.parametrize("name, selector", [("db", ()), ("sql", ("com.docker.compose.service=db",))])
async def test_a_service_without_backends_names_the_last_one(hosts, name, selector):
    host, network = hosts[0], networks.find_by_name_or_id(hosts[0], "wiki").id
    await Container(host, "wiki/app").start()
    for each in ("wiki/db", "wiki/cron", "blog/db"):
        await (await Container(hosts[1], each).start()).stop()
    service = Service(
        network, name, 999, (bytes((10, 1, 3, 231)),), host.me, ports=("80:80/tcp",), selector=selector
    )
    await host.writer.commit([Item(Kind.SERVICE, service_id(network, name), Version(1, 0, host.me), service)])
    for target in (name, f"wiki/{name}"):
        found = await trace(host, TraceRequest("app", target))
        assert found.verdict.startswith(f"service {name} has no backend: wiki-db-1 last ran on host2")
