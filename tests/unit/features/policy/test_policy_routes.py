"""Isolating, allowing, testing and listing, on hosts in memory."""

import sys

import pytest
from msgspec.structs import replace

from meshd.core.plan.elements import DynamicElementStats, SetElementKey
from meshd.errors import Conflict, NotFound
from meshd.features.policy.enforce import enforceable
from meshd.features.policy.model import requests
from meshd.features.policy.nftables.chains import IN, OUTCOMES
from tests.support.attaching import made
from tests.support.policy_site import PolicySite


@pytest.fixture
async def site():
    return await PolicySite().shop()


def admit(cluster, new):
    """Present a new endpoint to the policy's ruleset, as the real reconciler does before it creates the port."""
    with cluster.features.policy.enforcer.tables.on_attach(new.id, new.endpoint, new.attachment):
        pass


def update_alarms(cluster):
    enforceable.update_evasion_alarms(cluster, cluster.features.policy.policies)
    return {code: text for code, text in cluster.alarms.items() if code.startswith("policy")}


async def test_a_rule_opens_one_port_of_an_isolated_endpoint_on_every_host(site):
    assert (await site.judge("cache", "db", "5432")).allowed
    await site.isolate(select="app=db")
    (rule,) = (await site.allow("app=web", "app=db", "5432"))["entries"]
    assert (await site.judge("web", "db", "5432")).rules == [rule["id"]]
    assert not (await site.judge("web", "db", "5433")).allowed
    assert not (await site.judge("web", "db")).allowed
    denied = await site.judge("cache", "db", "5432")
    assert (denied.allowed, denied.remedy) == (
        False,
        "meshctl policy allow blue --from cache --to app=db --port 5432",
    )
    await site.ok("DELETE", f"policy/entries/{rule['id'][:8]}")
    assert not (await site.judge("web", "db", "5432")).allowed
    await site.allow("app=web", "app=db", "5432")
    assert (await site.judge("web", "db", "5432")).allowed
    kinds = [
        event["kind"] for event in site.world.hosts[1].events.recent() if event["kind"].startswith("policy")
    ]
    assert kinds == ["policy-added", "policy-added", "policy-removed", "policy-added"]


async def test_a_compose_service_is_selected_as_flows_prints_it_and_stored_as_labels(site):
    for project, service in (("shop", "api"), ("shop", "db"), ("wiki", "api")):
        labels = {"com.docker.compose.project": project, "com.docker.compose.service": service}
        await site.run(f"{project}-{service}-1", **labels)
    await site.isolate(select="shop/db")
    await site.allow("shop/api", "shop/db", "5432")
    assert (await site.judge("shop/api", "shop/db", "5432")).allowed
    assert not (await site.judge("wiki/api", "shop/db", "5432")).allowed
    stored = "com.docker.compose.project=shop,com.docker.compose.service=db"
    exported = await site.export()
    assert exported.count(stored) == 2
    await site.apply(exported.replace(stored, "shop/db"))
    assert await site.export() == exported
    with pytest.raises(NotFound, match="a Compose project, not a network"):
        await site.judge("blue/web", "shop/db")


async def test_a_repeated_request_writes_nothing_however_it_is_spelled(site):
    await site.isolate()
    await site.allow("tier=x,app=web", "DB", "80", "53/udp")
    written = len(site.cluster.disk.batches)
    await site.isolate(select="*", ingress=True)
    await site.allow("app=web,tier=x", "db", "53/UDP", "80/tcp", "80")
    assert len(site.cluster.disk.batches) == written
    assert [entry["kind"] for entry in await site.ok("GET", "policy")] == ["isolation", "rule"]


async def test_isolating_again_switches_audit_mode_and_keeps_the_other_direction(site):
    await site.isolate(ingress=True, egress=True, audit=True)
    assert (await site.judge("web", "db", "1")).audit
    await site.isolate()
    assert not (await site.judge("web", "db", "1")).allowed
    assert [(each["direction"], each["audit"]) for each in await site.ok("GET", "policy")] == [
        ("ingress", False),
        ("egress", True),
    ]


@pytest.mark.parametrize(
    "enforced, audited",
    [
        ({}, {}),
        ({"reject": True}, {}),
        ({"egress": True}, {"ingress": True, "egress": True}),
        ({"select": "tier=x,app=db"}, {"select": "app=db,tier=x"}),
        ({"select": "app=db"}, {"select": "sql"}),
    ],
)
async def test_an_audit_does_not_lift_an_enforced_isolation_but_a_pause_does(site, enforced, audited):
    await site.ok(
        "POST", "services", {"network": "blue", "name": "sql", "ports": ["80"], "selector": ["app=db"]}
    )
    await site.isolate(**enforced)
    refusal = await site.refused("POST", "policy/isolations", {"network": "blue", "audit": True, **audited})
    assert "--pause" in refusal["hint"]
    for _ in range(2):
        await site.isolate(pause=True, **audited)
        assert {each["audit"] for each in await site.ok("GET", "policy")} == {True}


async def test_an_audit_of_other_endpoints_leaves_an_isolation_enforced_and_a_pause_is_refused(site):
    await site.isolate()
    refusal = await site.refused(
        "POST", "policy/isolations", {"network": "blue", "select": "db", "pause": True}
    )
    assert "no ingress isolation of db to pause" in refusal["what"]
    await site.isolate(select="db", audit=True)
    assert not (await site.judge("web", "db", "1")).allowed


async def test_an_audit_does_not_replace_a_policy_that_only_the_kernel_still_has(site):
    site.cluster.features.policy.enforcer.tables.lost[site.cluster.networks.named("blue")] = {"port"}
    refusal = await site.refused("POST", "policy/isolations", {"network": "blue", "audit": True})
    assert "records are lost" in refusal["what"]
    await site.isolate(pause=True)


async def test_changes_on_both_sides_of_a_partition_are_kept_and_the_silent_host_is_named(site):
    other = site.world.hosts[1]
    site.world.cut_off = {other.me}
    (warning,) = (await site.isolate(select="db", offline="host2"))["warnings"]
    assert "no confirmation from host2" in warning
    await other.features.policy.editor.isolate(
        "blue", "web", ingress=True, egress=False, audit=False, offline={site.cluster.me}
    )
    site.world.heal()
    assert [each["select"] for each in await site.ok("GET", "policy")] == ["db", "web"]


async def test_an_isolation_outlives_an_earlier_removal_that_its_host_had_missed(site):
    other = site.world.hosts[1]
    site.world.cut_off = {other.me}
    (isolation,) = (await site.isolate(offline="host2"))["entries"]
    await site.ok("DELETE", f"policy/entries/{isolation['id']}")
    site.world.time += 1
    await other.features.policy.editor.isolate(
        "blue", "*", ingress=True, egress=False, audit=False, offline={site.cluster.me}
    )
    site.world.heal()
    assert await site.ok("GET", "policy") == [isolation]


async def test_the_policy_of_a_bridge_network_stays_on_its_host():
    site = await PolicySite().shop(driver="bridge")
    site.roll_back(1)
    digest = site.cluster.store.digest
    await site.isolate()
    assert not (await site.ok("GET", "policy/test?from=web&to=db&port=1"))["allowed"]
    assert site.cluster.store.digest == digest
    assert not update_alarms(site.cluster)


async def test_a_new_network_does_not_inherit_the_policy_of_a_removed_one():
    site = PolicySite()
    await made(site.cluster)
    await site.isolate()
    await site.ok("DELETE", "networks/blue")
    await made(site.cluster)
    assert await site.ok("GET", "policy") == []


async def test_a_services_backends_stay_isolated_when_the_service_is_removed(site):
    await site.ok(
        "POST",
        "services",
        {"network": "blue", "name": "sql", "ports": ["5432:15432"], "selector": ["app=db"]},
    )
    await site.isolate(select="sql")
    await site.isolate(select="web", egress=True)
    await site.allow("web", "sql", "5432")
    assert (await site.judge("web", "sql", "5432")).allowed
    assert (await site.judge("web", "db", "15432")).allowed
    assert (await site.judge("cache", "sql", "5432")).remedy.endswith("--to app=db --port 15432")
    await site.ok("DELETE", "services/sql")
    assert not (await site.judge("cache", "db", "15432")).allowed


@pytest.mark.parametrize(
    "network, reason",
    [
        ({"driver": "macvlan", "ip_range": ("10.1.0.0/24",)}, "macvlan"),
        ({"driver": "ipvlan", "ip_range": ("10.1.0.0/24",)}, "ipvlan"),
        ({"options": {"allow": "forwarding"}}, "forwarding"),
    ],
)
async def test_a_network_that_cannot_enforce_a_policy_refuses_it(network, reason):
    site = PolicySite()
    await made(site.cluster, **network)
    assert reason in (await site.refused("POST", "policy/isolations", {"network": "blue"}))["what"]
    assert (
        reason
        in (await site.refused("POST", "policy/rules", {"network": "blue", "from": "a", "to": "b"}))["what"]
    )


async def test_a_forwarding_endpoint_and_an_isolation_exclude_each_other(site):
    other = site.world.hosts[1]
    await site.run("vpn", host=1, allow=("forwarding",))
    assert "vpn on host2" in (await site.refused("POST", "policy/isolations", {"network": "blue"}))["what"]
    site.world.cut_off = {other.me}
    await site.isolate(offline="host2")
    site.world.heal()
    assert "vpn" in update_alarms(other)["policy-forwarding"]
    with pytest.raises(Conflict, match="forwarding"):
        admit(site.cluster, await site.run("router", allow=("forwarding",)))


@pytest.mark.parametrize(
    "path, body",
    [
        ("isolations", {"select": "outside"}),
        ("isolations", {"select": "10.1.0.0/24"}),
        ("isolations", {"network": "red"}),
        ("isolations", {"network": "host"}),
        ("rules", {"from": "host", "to": "outside"}),
        ("rules", {"from": "a b", "to": "db"}),
        ("rules", {"from": "web", "to": "db", "ports": ["0"]}),
        ("rules", {"from": "web", "to": "db", "ports": ["6/ip"]}),
        ("rules", {"from": "web", "to": "db", "ports": ["256/ip"]}),
        ("rules", {"from": "web", "to": "db", "ports": [str(port) for port in range(1, 66)]}),
    ],
)
async def test_bad_input_changes_nothing(site, path, body):
    await site.refused("POST", f"policy/{path}", {"network": "blue", **body})


async def test_the_numbers_of_rules_and_isolations_are_limited(site, monkeypatch):
    monkeypatch.setattr(requests, "RULES_MAX", 1)
    monkeypatch.setattr(requests, "ISOLATIONS_MAX", 1)
    await site.allow("a", "b")
    await site.isolate(audit=True)
    await site.isolate()
    assert (
        "limit is 1"
        in (await site.refused("POST", "policy/rules", {"network": "blue", "from": "a", "to": "c"}))["what"]
    )
    assert (
        "limit is 1"
        in (await site.refused("POST", "policy/isolations", {"network": "blue", "egress": True}))["what"]
    )


async def test_outside_is_allowed_only_if_every_outside_address_is(site):
    await site.isolate()
    await site.allow("192.0.2.0/24", "db")
    assert (await site.judge("192.0.2.9", "db", "1")).allowed
    assert "other flows between them are allowed" in (await site.judge("outside", "db", "1")).reason
    assert (await site.judge("outside", "db")).remedy.endswith("--from outside --to app=db")
    await site.allow("0.0.0.0/0", "db")
    assert (await site.judge("outside", "db", "1")).allowed


async def test_a_test_needs_known_ends_on_one_network(site):
    await made(site.cluster, "red", subnet="10.2.0.0/24")
    await site.run("far", network="red")
    assert "share no network" in (await site.judge("far", "db", "1")).reason
    with pytest.raises(NotFound, match="no endpoint or service bd"):
        await site.judge("web", "bd", "1")
    await site.run("web", network="red")
    with pytest.raises(Conflict, match="cannot tell which network"):
        await site.judge("outside", "web", "1")
    assert (await site.ok("GET", "policy/test?from=outside&to=web&network=red"))["network"] == "red"


async def test_a_trace_names_the_isolation_and_notices_a_host_that_does_not_enforce_it(site):
    await site.isolate(select="db")
    traced = await site.ok("POST", "trace", {"from": "cache", "to": "db", "port": 5432})
    assert [(step["step"], step["state"]) for step in traced["steps"]][2:] == [("policy", "wrong")]
    assert traced["remedy"] == "meshctl policy allow blue --from cache --to app=db --port 5432"
    answered = await site.ok("POST", "trace", {"from": "cache", "to": "db", "reply": {"answer": "answered"}})
    assert answered["verdict"].startswith("db answers although the policy denies cache to db, icmp")


async def test_packets_are_counted_from_the_daemons_start_not_from_the_first_housekeeping(site, monkeypatch):
    await site.isolate(select="app=web")
    enforcer, counts = site.cluster.features.policy.enforcer, [100, 103]
    enforcer.tables.take_changes()

    async def learned(_, name):
        return {
            SetElementKey(name, OUTCOMES[IN, False].to_bytes(4, sys.byteorder)): DynamicElementStats(
                counts.pop(0), 0
            )
        }

    monkeypatch.setattr(site.cluster.reconciler, "learned", learned, raising=False)
    await enforcer.start()
    await enforcer.run_periodic_maintenance()
    assert enforcer.denied_packet_totals()["ingress", False] == 3


async def test_the_advice_for_too_many_flows_names_this_clusters_table(site, monkeypatch):
    cluster = site.cluster
    cluster.settings = replace(cluster.settings, vxlan=replace(cluster.settings.vxlan, port=4790))
    monkeypatch.setattr(cluster.features.policy.enforcer, "_full_at", cluster.clock.now())
    await cluster.features.policy.enforcer.run_periodic_maintenance()
    assert "nft list table bridge meshd-4790_policy |" in cluster.alarms["policy-flows-full"]
