"""An isolation that names a service, while the service is created, changed and removed."""

import pytest

from meshd.features.policy.model import requests
from tests.support.policy_site import PolicySite

SERVICE = {"network": "blue", "name": "sql", "ports": ["5432"], "selector": ["app=db"]}
FILE = 'version = 1\n[network.blue.service.sql]\nports = ["5432"]\nselect = "app=next"\n'


@pytest.fixture
async def site():
    site = await PolicySite().shop()
    await site.run("next", host=-1, app="next")
    return site


def enforced(site, name="enforced_in"):
    """Return how many of host2's bridge ports are in one of the policy's nftables sets."""
    tables = site.world.hosts[1].features.policy.enforcer.tables
    tables.take_changes()
    return sum(each.set == name for each in tables.wanted())


async def selectors(site):
    return [each["select"] for each in await site.ok("GET", "policy")]


async def isolate_only_the_name(site):
    """Leave the records of release 0.2.2587, for a service that was created after its isolation."""
    await site.ok("POST", "services", SERVICE)
    _, labels = (await site.isolate(select="sql"))["entries"]
    await site.ok("DELETE", f"policy/entries/{labels['id']}")


@pytest.mark.parametrize(
    "options, kernel_set",
    [
        ({}, "enforced_in"),
        ({"egress": True}, "enforced_out"),
        ({"audit": True}, "isolated_in"),
        ({"reject": True}, "rejecting_in"),
    ],
)
async def test_isolation_covers_the_backends_of_a_later_service_and_of_each_selector(
    site, options, kernel_set
):
    await site.isolate(select="sql", **options)
    await site.ok("POST", "services", SERVICE)
    assert enforced(site, kernel_set) == 1
    await site.ok("PATCH", "services/sql", {"selector": ["app=next"]})
    await site.ok("DELETE", "services/sql")
    assert enforced(site, kernel_set) == 2
    assert enforced(site) == (0 if {"audit", "egress"} & options.keys() else 2)
    assert await selectors(site) == ["app=db", "app=next", "sql"]


async def test_isolation_covers_a_service_from_the_other_side_of_a_partition(site):
    other = site.world.hosts[1]
    site.world.cut_off = {other.me}
    await site.ok("POST", "services", SERVICE)
    await other.features.policy.editor.isolate(
        "blue", "sql", ingress=True, egress=False, audit=False, offline={site.cluster.me}
    )
    assert enforced(site) == 0
    site.world.heal()
    assert enforced(site) == 1
    assert not (await site.judge("web", "sql", "5432")).allowed


@pytest.mark.parametrize("change", ["rm", "update", "apply"])
async def test_former_backends_stay_isolated_if_only_the_name_was_stored(site, change):
    await isolate_only_the_name(site)
    if change == "rm":
        await site.ok("DELETE", "services/sql")
    elif change == "update":
        await site.ok("PATCH", "services/sql", {"selector": ["app=next"]})
    else:
        await site.apply(FILE)
    assert not (await site.judge("web", "db", "5432")).allowed
    assert ("app=next" in await selectors(site)) == (change != "rm")


async def test_isolation_of_an_endpoint_name_ignores_the_service_and_survives_export(site):
    await site.ok("POST", "services", SERVICE)
    await site.isolate(select="name:sql")
    await site.apply(await site.export(), prune=True)
    assert await selectors(site) == ["name:sql"]
    assert enforced(site) == 0


@pytest.mark.parametrize(
    "request_", [("POST", "services", SERVICE), ("PATCH", "services/sql", {"selector": ["app=db"]})]
)
async def test_new_backends_of_an_isolated_service_need_confirmation(site, request_):
    method, path, body = request_
    await site.isolate(select="sql")
    if method == "PATCH":
        await site.ok("POST", "services", {**SERVICE, "selector": []})
    site.world.cut_off = {site.world.hosts[1].me}
    for _ in range(2):
        _, answer = await site.ask(method, f"/v1/{path}", body)
        assert "access may remain" in answer["error"]
    await site.ok(method, f"{path}?offline=host2", body)


async def test_update_is_refused_if_there_is_no_room_for_its_isolation(site, monkeypatch):
    await site.ok("POST", "services", SERVICE)
    await site.isolate(select="sql")
    monkeypatch.setattr(requests, "ISOLATIONS_MAX", 2)
    assert (
        "the limit is 2" in (await site.refused("PATCH", "services/sql", {"selector": ["app=next"]}))["what"]
    )
