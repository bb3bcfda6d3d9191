"""The alarm and the refusals while a member is too old to be a safe peer."""

from ipaddress import ip_network

import pytest
from msgspec.structs import replace

from meshd.core.state.addresses.layout import AddressLayout
from meshd.core.state.capabilities import SUPPORTED
from meshd.errors import OldVersion
from meshd.features.addresses import obtain, space
from meshd.features.endpoints.detach import detach
from meshd.model import Rank
from meshd.system.agent import unsafe_peers
from tests.support.attaching import ask, made
from tests.support.policy_site import PolicySite, file
from tests.support.world import attach

# The capabilities that these releases advertise.
RELEASE_1559 = (
    "checks", "domains", "grants", "health", "locks", "pod-policy", "policy", "port-options", "rule-history",
    "services", "probes",
)  # fmt: skip
RELEASE_1807 = (*RELEASE_1559, "lan-address", "nat", "node-calls")
PROBLEM = "host2 runs a version of meshd before 0.2.1807"


@pytest.fixture
async def site():
    site = await PolicySite().shop()
    await site.ok("POST", "services", {"network": "blue", "name": "db", "ports": ["8123", "80"]})
    await site.allow("cache", "db")
    await site.isolate(select="db")
    return site


def host2_runs(site, features, rank=Rank.ALIVE):
    host2 = site.world.hosts[1].me
    site.cluster.knows(host2, rank, replace(site.cluster.members[host2].facts, features=features))


@pytest.mark.parametrize("features", [(), RELEASE_1559])
async def test_alarm_names_an_old_member_until_it_is_a_safe_peer(site, features):
    host2_runs(site, features)
    assert unsafe_peers.unsafe_members_alarm(site.cluster).text.startswith(PROBLEM)
    host2_runs(site, RELEASE_1807)
    assert unsafe_peers.unsafe_members_alarm(site.cluster) is None


def test_this_version_advertises_every_capability_that_earlier_releases_check():
    assert {*RELEASE_1807, "compose", "crashes", "direct"} <= {*SUPPORTED}


async def test_failed_old_member_counts_until_it_is_forgotten(site):
    host2_runs(site, RELEASE_1559, Rank.FAILED)
    alarm = unsafe_peers.unsafe_members_alarm(site.cluster)
    assert "host2 (unreachable)" in alarm.summary
    assert "meshctl forget" in alarm.advice
    await site.ok("POST", "forget", {"host": "host2", "fenced": True})
    assert unsafe_peers.unsafe_members_alarm(site.cluster) is None


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "policy/rules", {"network": "blue", "from": "web", "to": "db"}),
        ("POST", "policy/isolations", {"network": "blue"}),
        ("POST", "policy/isolations", {"network": "blue", "select": "db", "reject": True}),
        ("POST", "services", {"network": "blue", "name": "web", "ports": ["80"]}),
        ("PATCH", "services/db", {"spread": True}),
        ("PATCH", "services/db", {"published": ["8080:80"]}),
    ],
)
async def test_policy_and_service_changes_are_refused_until_the_upgrade(site, method, path, body):
    host2_runs(site, RELEASE_1559)
    error = await site.refused(method, path, body)
    assert (error["code"], PROBLEM in error["what"]) == ("old-version", True)
    host2_runs(site, RELEASE_1807)
    await site.ok(method, path, body)


@pytest.mark.parametrize(
    ("before", "after"), [('"cache"', '"web"'), ('select = "db"', 'select = "web"'), ("8123", "8124")]
)
async def test_apply_accepts_an_unchanged_file_and_refuses_a_changed_one_whole(site, before, after):
    text = await site.export()
    host2_runs(site, RELEASE_1559)
    assert (await site.apply(text))["changes"] == []
    error = await site.refused("POST", "apply", file(text.replace(before, after) + "\n[network.red]\n"))
    assert (error["code"], PROBLEM in error["what"]) == ("old-version", True)


async def test_rules_isolations_and_services_can_still_be_removed(site):
    host2_runs(site, RELEASE_1559)
    editor = site.cluster.features.policy.editor
    for id_, _ in [*editor.entries()]:
        await site.ok("DELETE", f"policy/entries/{id_.hex()}")
    await site.ok("DELETE", "services/db")
    assert [*editor.entries()] == await site.ok("GET", "services") == []


async def test_published_port_can_still_be_closed_by_an_update_or_by_pruning(site):
    await site.ok("PATCH", "services/db", {"published": ["8080:80", "8081:80"]})
    host2_runs(site, RELEASE_1559)
    await site.ok("PATCH", "services/db", {"published": ["8081:80"]})
    assert "8080" not in str((await site.ok("GET", "services/db"))["published"])
    await site.apply("version = 1\n[network.blue]\n", prune=True)
    assert await site.ok("GET", "services") == await site.ok("GET", "policy") == []


async def test_ip_range_in_another_hosts_block_is_refused_as_old_version(site):
    network = await made(site.world.hosts[1], "small", subnet="10.9.0.0/28")
    host2_runs(site, RELEASE_1559)
    ctx = site.cluster.features.addresses.ctx
    recipient = obtain.AddressRecipient(ctx, network, AddressLayout.of(network), b"e" * 16)
    with pytest.raises(OldVersion, match=PROBLEM):
        await obtain.reserve_in_range(recipient, ip_network("10.9.0.0/30"))


async def test_host_local_network_can_still_get_a_service(site):
    host2_runs(site, RELEASE_1559)
    await made(site.cluster, "local", driver="bridge", subnet="10.8.0.0/24")
    assert await site.ok("POST", "services", {"network": "local", "name": "web", "ports": ["80"]})


async def test_host_uses_only_its_own_addresses_until_the_upgrade(site):
    host = site.cluster
    network = await made(host, "small", subnet="10.9.0.0/29")
    host2_runs(site, RELEASE_1559)
    first = await attach(host, ask("small", 199))
    with pytest.raises(OldVersion, match=PROBLEM):  # noqa: PT012
        for cookie in range(200, 208):
            await attach(host, ask("small", cookie))
    with pytest.raises(OldVersion, match=PROBLEM):
        await attach(host, ask("small", 210, ips=("10.9.0.6",)))
    await space.request_block(host, host.asks, network.id)
    assert host.asked == []

    await detach(host.features.endpoints.ctx, first.id)
    assert (await attach(host, ask("small", 211))).endpoint.ips == first.endpoint.ips

    host2_runs(site, RELEASE_1807)
    await attach(host, ask("small", 212))
    assert host.asked
