"""What the kernel's list of removed rules and live isolations says about a host's records."""

import pytest

from tests.support.policy_site import PolicySite


@pytest.fixture
async def site():
    return await PolicySite().shop()


def listed(host):
    ledger = host.features.policy.ledger
    ledger.take_changes()
    return ledger.wanted()


def compared(host, held):
    revived, incomplete = host.features.policy.ledger.compare(held)
    return [each.body.source for each in revived], len(incomplete)


async def remove(site, added):
    await site.ok("DELETE", f"policy/entries/{added['entries'][0]['id']}?offline=host2")


async def test_old_records_have_a_removed_rule_and_lack_an_isolation(autojump_clock, site):
    current, old = site.world.hosts[0], site.world.hosts[-1]
    await site.allow("web", "db")
    rule = await site.allow("cache", "db")
    site.world.gossip = False
    site.world.down.add(old.me)
    await remove(site, rule)
    assert compared(old, listed(current)) == (["cache"], 0)
    await site.isolate(select="db", offline="host2")
    assert compared(old, listed(current)) == (["cache"], 1)
    assert compared(current, listed(current)) == ([], 0)


async def test_records_that_are_newer_than_the_list_are_believed(site):
    isolation = await site.isolate(select="db")
    await remove(site, await site.allow("cache", "db"))
    held = listed(site.cluster)
    assert len(held) == 2
    await site.allow("cache", "db")
    await remove(site, isolation)
    assert compared(site.cluster, held) == ([], 0)
    assert not listed(site.cluster)


async def test_a_removed_network_is_not_listed():
    site = PolicySite()
    await site.ok("POST", "networks", {"name": "blue"})
    await site.isolate()
    assert listed(site.cluster)
    await site.ok("DELETE", "networks/blue")
    assert not listed(site.cluster)
