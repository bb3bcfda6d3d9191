"""The warnings about connections that opened while their endpoints were not tracked, on hosts in memory."""

import re

import pytest

from tests.support.attaching import made
from tests.support.policy_site import PolicySite


@pytest.fixture
async def site():
    """web on host1 and db on host2 have been untracked, but cache has not."""
    site = await PolicySite().shop()
    for host in site.world.hosts:
        untracked = (id_ for id_ in host.attachments if host.endpoints[id_].name != "cache")
        host.features.policy.policy_ctx.scope.incomplete.update(untracked)
    return site


def named(answer):
    return [re.match("firewall.tracking .*? on (.*?):", each)[1] for each in answer["warnings"]]


@pytest.mark.parametrize(
    ("earlier", "wanted", "hosts"),
    [
        (None, {}, ["host1, host2"]),
        (None, {"select": "app=db"}, ["host2"]),
        (None, {"select": "cache"}, []),
        (None, {"audit": True}, []),
        ({"audit": True}, {}, ["host1, host2"]),
        ({"select": "db"}, {}, ["host1"]),
        ({}, {}, []),
        ({}, {"reject": True}, []),
        ({}, {"select": "db", "egress": True}, ["host2"]),
    ],
)
async def test_isolate_names_the_hosts_where_it_newly_enforces_a_direction(site, earlier, wanted, hosts):
    if earlier is not None:
        await site.isolate(**earlier)
    assert named(await site.isolate(**wanted)) == hosts


async def test_apply_and_its_dry_run_warn_until_the_isolation_exists(site):
    await site.isolate(select="db", audit=True)
    text = (await site.export()).replace("audit = true", "audit = false")
    assert named(await site.apply(text, dry_run=True)) == ["host2"]
    assert named(await site.apply(text)) == ["host2"]
    assert named(await site.apply(text)) == []


async def test_denied_warns_only_while_such_an_endpoint_of_the_network_is_audited(site):
    await made(site.cluster, name="red", subnet="10.2.0.0/24")
    await site.isolate(network="red", audit=True)
    await site.isolate(select="cache", audit=True)
    assert named(await site.ok("GET", "policy/denied")) == []
    await site.isolate(audit=True)
    assert named(await site.ok("GET", "policy/denied")) == ["host1, host2"]
    assert named(await site.ok("GET", "policy/denied?network=red")) == []
    await site.isolate()
    assert named(await site.ok("GET", "policy/denied")) == []
