"""The verdicts that a host gives its containers' calls to other hosts' published ports."""

import sys

import pytest
from msgspec.structs import replace

from meshd.core.plan import names
from meshd.core.state.capabilities import SUPPORTED
from meshd.core.state.rulings import Flow
from meshd.features.endpoints.detach import detach
from meshd.features.policy.nftables.remoteports import ALLOWED, AUDITED, BLOCK_PORTS, DROPPED, REJECTED
from meshd.features.services.model.records import updated_record
from meshd.features.services.model.spec import settings_of
from meshd.features.services.model.table import service_id
from meshd.model import Item, Kind, Version, Withheld, text_ip
from tests.support.attaching import ask, made
from tests.support.policy_site import PolicySite
from tests.support.world import attach

LAN_ADDRESS = bytes([192, 0, 2, 50])
SERVICE = {
    "network": "blue",
    "name": "sql",
    "ports": ["5432"],
    "selector": ["app=db"],
    "published": ["6432:5432"],
}


class Site(PolicySite):
    """web and cache run on host1. db runs on host2, and publishes its port 5432 as 15432 and as the service sql."""

    async def start(self):
        await made(self.cluster)
        self.rules = self.cluster.features.policy.remote_ports
        self.address = self.cluster.hosts[self.world.hosts[1].me].vtep
        self.web, self.cache = await self.run("web"), await self.run("cache")
        self.db = await self.replica("db", 15432)
        await self.ok("POST", "services", SERVICE)
        await self.allow("web", "sql", "5432")
        await self.allow("outside", "sql", "5432")
        return self

    async def replica(self, name, port):
        request = ask("blue", port, name=name, labels={"app": "db"}, published=(f"{port}:5432",))
        return await attach(self.world.hosts[1], request)

    def elements(self):
        self.rules.take_changes()
        return self.rules.wanted()

    def verdict(self, caller, port, address=None):
        """Follow a call through the sets. Return None if the port is not judged."""
        elements = self.elements()
        called = names.bridge(caller.endpoint.network), address or self.address, 6
        block = elements.get(self.rules.key("blocks4", *called, port // BLOCK_PORTS))
        if (target := elements.get(self.rules.key("ports4", *called, port), block)) is None:
            return None
        key = self.rules.key("verdicts4", caller.endpoint.ips[0], int.from_bytes(target, sys.byteorder))
        return int.from_bytes(elements[key], sys.byteorder)

    async def test(self, caller, port):
        return await self.ok("GET", f"policy/test?from={caller}&to={text_ip(self.address)}&port={port}")


@pytest.fixture
async def site():
    return await Site().start()


@pytest.mark.parametrize("port", [6432, 15432])
@pytest.mark.parametrize(
    "options, verdict", [({}, DROPPED), ({"audit": True}, AUDITED), ({"reject": True}, REJECTED)]
)
async def test_sets_and_commands_give_the_verdict_of_the_backends_isolation(site, port, options, verdict):
    await site.isolate(select="sql", **options)
    assert [site.verdict(each, port) for each in (site.web, site.cache)] == [ALLOWED, verdict]
    assert (await site.test("web", port))["allowed"]
    tested = await site.test("cache", port)
    assert (tested["allowed"], tested["audit"]) == (verdict == AUDITED, verdict == AUDITED)
    traced = await site.cluster.features.policy.judge(
        Flow(site.cache.endpoint, "", None, text_ip(site.address), port)
    )
    assert traced.allowed == tested["allowed"]
    assert "db is isolated for ingress" in traced.reason
    await site.ok("POST", "policy/rules", {"network": "blue", "from": "cache", "to": "sql"})
    assert site.verdict(site.cache, port) == ALLOWED


async def test_elements_exist_only_while_an_isolated_backend_is_published(site):
    assert not site.rules.revision
    await site.isolate(select="cache")
    await site.isolate(select="db", egress=True)
    assert not site.elements()
    (isolation,) = (await site.isolate(select="db"))["entries"]
    await site.ok("DELETE", f"policy/entries/{isolation['id']}")
    assert not site.elements()
    await site.isolate(select="db")
    assert site.elements()
    await detach(site.world.hosts[1].features.endpoints.ctx, site.db.id)
    assert not site.elements()


async def test_service_port_is_denied_while_any_backend_denies_the_caller(site):
    await site.isolate(select="sql")
    await site.allow("cache", "name:db")
    assert site.verdict(site.cache, 6432) == ALLOWED
    second = await site.replica("db2", 15433)
    assert [site.verdict(site.cache, port) for port in (6432, 15432, 15433)] == [DROPPED, ALLOWED, DROPPED]
    await detach(site.world.hosts[1].features.endpoints.ctx, second.id)
    assert site.verdict(site.cache, 6432) == ALLOWED


async def test_ports_follow_the_service_and_the_hosts_addresses(site):
    await site.isolate(select="sql")
    assert site.verdict(site.cache, 6432) == DROPPED
    await site.ok("PATCH", "services/sql", {"published": ["6432:5432@host1"]})
    assert site.verdict(site.cache, 6432) is None
    other = site.world.hosts[1]
    item = other.store.get(Kind.HOST, other.me)
    version = item.version._replace(counter=item.version.counter + 1)
    await other.writer.commit(
        [replace(item, version=version, body=replace(item.body, nic_addresses=(LAN_ADDRESS,)))]
    )
    assert site.verdict(site.cache, 15432, LAN_ADDRESS) == DROPPED


async def test_port_is_not_judged_at_a_host_that_withholds_it(site):
    await site.isolate(select="sql")
    assert site.verdict(site.cache, 6432) == DROPPED
    other = site.world.hosts[1]
    await other.writer.commit([Item(Kind.WITHHELD, other.me, Version(0, 99, other.me), Withheld(None))])
    assert [site.verdict(site.cache, port) for port in (6432, 15432)] == [None, DROPPED]


async def test_withheld_port_is_judged_and_not_called_closed_while_its_host_is_rolled_back(site):
    await site.isolate(select="sql")
    other = site.world.hosts[1]
    await other.writer.commit([Item(Kind.WITHHELD, other.me, Version(0, 99, other.me), Withheld(None))])
    earlier = tuple(each for each in SUPPORTED if each != "withheld")
    for features, verdict in ((SUPPORTED, None), (earlier, DROPPED), (SUPPORTED, None)):
        site.world.announce_capabilities(other, features)
        assert site.verdict(site.cache, 6432) == verdict
        assert bool((await site.ok("GET", "services/sql"))["warnings"]) == (verdict is None)


async def test_ports_of_a_range_share_their_verdicts_unless_a_rule_tells_them_apart(site):
    request = ask("blue", 77, name="media", published=("21000-21999:1000-1999",))
    await attach(site.world.hosts[1], request)
    await site.isolate(select="media")
    assert site.verdict(site.web, 21500) == DROPPED
    await site.allow("web", "media", "1400-1500")
    verdicts = [site.verdict(site.web, port) for port in range(20999, 22001)]
    assert verdicts == [None, *[DROPPED] * 400, *[ALLOWED] * 101, *[DROPPED] * 499, None]
    assert sum(each.set == "blocks4" for each in site.elements()) == 1  # ports 21504 to 21759
    assert sum(each.set == "verdicts4" for each in site.elements()) == 2 * 3  # callers and runs of ports


async def test_lan_address_of_a_service_is_judged(site):
    await site.isolate(select="sql")
    item = site.cluster.store.get(Kind.SERVICE, service_id(site.db.endpoint.network, "sql"))
    settings = settings_of(item.body)._replace(lan_addresses=(text_ip(LAN_ADDRESS),))
    await site.cluster.writer.commit(
        [updated_record(item, settings, site.cluster.me, now_ms=site.cluster.clock.wall_ms())]
    )
    assert site.verdict(site.cache, 6432, LAN_ADDRESS) == DROPPED


async def test_policy_test_knows_that_the_previous_release_admits_the_call(site):
    await site.isolate(select="sql")
    facts = site.cluster.members[site.cluster.me].facts
    features = tuple(each for each in facts.features if each != "remote-ports")
    site.cluster.members[site.cluster.me].facts = replace(facts, features=features)
    assert (await site.test("cache", 6432))["allowed"]


async def test_work_for_a_new_endpoint_does_not_grow_with_the_published_ports(site, monkeypatch):
    await site.isolate(select="sql")
    keys = []
    make_key = site.rules.key
    monkeypatch.setattr(site.rules, "key", lambda *fields: keys.append(fields) or make_key(*fields))

    async def keys_for_new_endpoints(port):
        site.elements()
        keys.clear()
        caller = await site.run("caller")
        await site.replica(f"db{port}", port)
        site.elements()
        await detach(site.cluster.features.endpoints.ctx, caller.id)
        return len(keys)

    counts = [await keys_for_new_endpoints(port) for port in range(20000, 20010)]
    assert len(set(counts)) == 1
