"""Domain rules on hosts in memory: which replies allow what, for how long, and across a restart."""

import ipaddress

import dns.message
import dns.rrset
import dns.update
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from meshd.core.plan.elements import unpack_key_fields
from meshd.features.policy.domains import lookupfiles, lookups, replies
from meshd.features.policy.domains.replies import DomainRuleEnforcer
from meshd.features.policy.nftables.classes import PeerClass, PeerClassNumbers
from meshd.model import text_ip
from tests.support.policy_site import PolicySite

ONE, TWO = "203.0.113.1", "203.0.113.2"


class Rig(PolicySite):
    """On host1, web may reach api.example.com and the names below cdn.test."""

    async def start(self, folder, monkeypatch):
        host = self.cluster
        host.settings = replace(host.settings, host=replace(host.settings.host, run_dir=str(folder)))
        self.connections = set()
        monkeypatch.setattr(
            replies,
            "read_open_connections",
            lambda _: {(self.web.ips[0], packed(ip)) for ip in self.connections},
        )
        await self.shop()
        ((self.web_id, self.web),) = (each for each in host.endpoints.items() if each[1].name == "web")
        await self.isolate(egress=True)
        await self.allow("web", "domain:API.example.com.", "443")
        await self.allow("web", "domain:*.cdn.test", "80")
        self.rules = host.features.policy.domain_rules
        return self

    def watch(self):
        return self.cluster.features.dns.resolver.directory.watch_of(text_ip(self.web.ips[0]))

    async def look_up(self, name, *records, ttl=100):
        query = dns.message.make_query(name, "A")
        reply = dns.message.make_response(query)
        for data in records:
            kind = "CNAME" if data.endswith(".") else "AAAA" if ":" in data else "A"
            reply.answer.append(dns.rrset.from_text(f"{name}.", ttl, "IN", kind, data))
        if self.watch().wants(query.to_wire()):
            await self.watch().admit(reply.to_wire())

    def in_kernel(self, name="resolved4"):
        tables = self.cluster.features.policy.enforcer.tables
        tables.take_changes()
        no_rule = PeerClass(int(name[-1]), frozenset())
        closed = tables.value(name, PeerClassNumbers().take(self.web.network, no_rule))
        opened = (each for each, value in tables.wanted().items() if each.set == name and value != closed)
        return sorted(text_ip(unpack_key_fields(each, tables.sets)[1]) for each in opened)

    async def passes(self, seconds):
        self.world.time += seconds
        self.rules.expire()
        await self.rules.prune()

    async def allows(self, source, ip, port):
        return (await self.ok("GET", f"policy/test?from={source}&to={ip}&port={port}"))["allowed"]


def packed(ip):
    return ipaddress.ip_address(ip).packed


@pytest.fixture
async def rig(tmp_path, monkeypatch):
    return await Rig().start(tmp_path, monkeypatch)


@pytest.mark.parametrize(("name", "port"), [
    ("api.example.com", 443), ("Api.Example.COM", 443), ("a.cdn.test", 80), ("a.b.cdn.test", 80), ("cdn.test", 0),
    ("x.api.example.com", 0), ("xapi.example.com", 0), ("api.example.com.evil.test", 0), ("evilcdn.test", 0),
    (r"a.cdn\.test", 0),
])  # fmt: skip
async def test_a_reply_allows_its_address_on_the_ports_of_the_rules_for_its_name(rig, name, port):
    await rig.look_up(name, ONE)
    assert rig.in_kernel() == [ONE] * bool(port)
    assert [each for each in (80, 443) if await rig.allows("web", ONE, each)] == [port] * bool(port)
    assert not await rig.allows("cache", ONE, port or 443)


async def test_the_reply_waits_for_the_kernel_also_if_an_earlier_one_has_added_the_address(rig, nursery):
    written, delivered = trio.Event(), []
    rig.cluster.reconciler.settled = written.wait

    async def look_up():
        await rig.look_up("api.example.com", ONE)
        delivered.append(True)

    for _ in range(2):
        nursery.start_soon(look_up)
        await trio.testing.wait_all_tasks_blocked()
    assert not delivered
    written.set()
    await trio.testing.wait_all_tasks_blocked()
    assert len(delivered) == 2


async def test_a_reply_opens_no_address_of_the_network(rig):
    (network,) = (each for each in rig.cluster.networks.values() if each.name == "blue")
    others = [text_ip(each.ips[0]) for each in rig.cluster.endpoints.values()]
    await rig.allow("web", "internal-domain:api.example.com")
    await rig.look_up("api.example.com", *others, network.subnets[0].gateway, "224.0.0.1", "172.31.0.1")
    assert rig.in_kernel() == ["172.31.0.1"]


def give_host2(rig, addresses, routes):
    cluster, other = rig.cluster, rig.world.hosts[1].me
    cluster.hosts[other] = replace(cluster.hosts[other], addresses=(*map(packed, addresses),), routes=routes)
    cluster.features.policy.enforcer.tables.hosts_changed()


@pytest.mark.parametrize(("ip", "internal"), [
    *((ip, True) for ip in (
        "192.168.1.1", "172.16.0.1", "100.64.0.1", "127.0.0.1", "0.0.0.0", "169.254.0.9", "fd00::1", "::1",
        "::ffff:192.168.1.1", "64:ff9b::192.168.1.1", "64:ff9b::198.51.100.9", "64:ff9b:1::1",
        "198.18.0.7", "198.51.100.9", "2001:db8:5::9",  # a member, and its neighbours
    )),
    *((ip, False) for ip in (ONE, "64:ff9b::203.0.113.1", "198.18.0.8", "198.51.100.200", "2001:db8:6::9")),
])  # fmt: skip
async def test_only_an_internal_domain_rule_opens_an_internal_address(rig, ip, internal):
    routes = ("128.0.0.0/1", "198.51.100.0/25", "203.0.113.0/24", "2001:db8:5::/64", "2001:db8::/32", "junk")
    give_host2(rig, ["198.18.0.7", "198.51.100.7", "2001:db8:5::7"], routes)
    name = "resolved6" if ":" in ip else "resolved4"
    await rig.look_up("a.cdn.test", ip)
    assert len(rig.in_kernel(name)) == (not internal)
    await rig.allow("web", "internal-domain:*.cdn.test", "80")
    assert len(rig.in_kernel(name)) == 1


async def test_an_open_address_closes_when_it_becomes_part_of_a_members_lan(rig):
    await rig.look_up("api.example.com", ONE)
    assert rig.in_kernel() == [ONE]
    give_host2(rig, [TWO], ("203.0.113.0/24",))
    assert rig.in_kernel() == []
    assert not await rig.allows("web", ONE, 443)


async def test_policy_test_tells_internal_from_public_domain_rules(rig):
    await rig.look_up("api.example.com", "172.31.0.1")
    targets = ("172.31.0.1", "internal-domain:api.example.com", "domain:api.example.com")
    assert [await rig.allows("web", each, 443) for each in targets] == [False, False, True]
    denied = await rig.ok("GET", "policy/test?from=web&to=172.31.0.1&port=443")
    assert "opens only public addresses" in denied["reason"]
    await rig.allow("web", "Internal-Domain:*.example.com", "8443")
    assert [await rig.allows("web", each, 8443) for each in targets] == [True, True, True]
    assert not await rig.allows("web", "172.31.0.1", 443)


async def test_a_request_that_carries_records_is_not_watched(rig):
    forged = dns.message.make_query("api.example.com", "A")
    forged.answer.append(dns.rrset.from_text("api.example.com.", 5, "IN", "A", ONE))
    assert not rig.watch().wants(forged.to_wire())
    assert not rig.watch().wants(dns.update.UpdateMessage("api.example.com").to_wire())


async def test_the_target_of_a_cname_may_be_looked_up_separately_until_the_cname_expires(rig):
    await rig.look_up("api.example.com", "edge.other.test.", ttl=10)
    await rig.look_up("edge.other.test", ONE, ttl=1000)
    await rig.passes(11 + lookups.GRACE_S)
    await rig.look_up("edge.other.test", TWO)
    assert rig.in_kernel() == [ONE]


async def test_a_static_name_with_a_search_domain_allows_only_its_own_addresses(rig):
    await rig.ok("POST", "dns", {"name": "api.example.com", "address": ONE})
    await rig.look_up("api.example.com.corp.example", ONE, TWO)
    assert rig.in_kernel() == [ONE]


async def test_after_its_ttl_an_address_stays_only_for_open_connections(rig):
    await rig.look_up("api.example.com", ONE, TWO)
    await rig.passes(99 + lookups.GRACE_S)
    await rig.look_up("api.example.com", ONE, ttl=0)  # a shorter TTL takes nothing away
    assert rig.in_kernel() == [ONE, TWO]
    rig.connections = {ONE}
    await rig.passes(1 + lookups.GRACE_S)
    assert (rig.in_kernel(), rig.in_kernel("lapsed4")) == ([], [ONE])
    assert not await rig.allows("web", ONE, 443)
    await rig.look_up("api.example.com", ONE)
    assert (rig.in_kernel(), rig.in_kernel("lapsed4")) == ([ONE], [])
    rig.connections = set()
    await rig.passes(1000)
    assert rig.in_kernel() == rig.in_kernel("lapsed4") == []


async def test_addresses_follow_the_rules_that_match_their_name(rig):
    await rig.look_up("api.example.com", ONE)
    (rule,) = (each["id"] for each in await rig.ok("GET", "policy") if each["to"] == "domain:api.example.com")
    await rig.ok("DELETE", f"policy/entries/{rule}")
    assert rig.in_kernel() == []
    await rig.allow("web", "domain:*.example.com")
    assert rig.in_kernel() == [ONE]


async def test_a_full_table_forgets_the_oldest_unused_answer(rig, monkeypatch):
    for module in (lookups, replies):
        monkeypatch.setattr(module, "ANSWERS_MAX", 3)
    rig.connections = {ONE}
    for last in range(1, 10):
        await rig.look_up(f"n{last}.cdn.test", f"203.0.113.{last}")
    assert rig.in_kernel() == [ONE, "203.0.113.8", "203.0.113.9"]


def test_a_full_table_prefers_an_unused_address_to_a_second_name_of_a_used_one(monkeypatch):
    monkeypatch.setattr(lookups, "ANSWERS_MAX", 4)
    table = lookups.EndpointDnsAnswers()
    table.in_use = {b"kept", b"busy"}
    for ip, name in ((b"kept", "a"), (b"busy", "b"), (b"busy", "c"), (b"idle", "d"), (b"busy", "e")):
        table.add(ip, name, 1.0)
    assert table[b"busy"].current == ("b", "c", "e")
    table.add(b"busy", "f", 1.0)
    assert (table[b"kept"].current, table[b"busy"].current) == (("a",), ("c", "e", "f"))


async def test_a_restart_keeps_each_answer_for_the_rest_of_its_time(rig, tmp_path):
    await rig.look_up("a.cdn.test", TWO, ttl=10)
    for ttl in (10, 1000):  # a renewal is saved too
        await rig.look_up("api.example.com", ONE, ttl=ttl)
    (tmp_path / lookupfiles.FOLDER / ("0" * 32)).write_bytes(b"\xc1damaged")
    rig.world.time += 500
    restarted = DomainRuleEnforcer(
        rig.cluster,
        rig.cluster.features.dns.resolver,
        rig.cluster.features.dns.static_names,
        rig.cluster.features.policy.policies,
    )
    kept = restarted.lookups[rig.web_id]
    assert (kept[packed(ONE)], kept[packed(TWO)]) == ((("api.example.com",), ()), ((), ("a.cdn.test",)))
    rig.world.time += 501 + lookups.GRACE_S
    restarted.expire()
    await restarted.prune()
    restarted.expire()
    assert not any((tmp_path / lookupfiles.FOLDER).iterdir())


async def test_a_detached_endpoint_leaves_nothing_behind(rig, tmp_path):
    await rig.look_up("api.example.com", ONE)
    await rig.ok("DELETE", f"endpoints/{rig.web_id.hex()}")
    rig.rules.expire()
    assert (rig.in_kernel(), rig.rules.lookups, rig.watch()) == ([], {}, None)
    assert not any((tmp_path / lookupfiles.FOLDER).iterdir())
