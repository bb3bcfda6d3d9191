"""A command that takes access away fails until the hosts that give that access have confirmed it."""

import pytest

from meshd.errors import KernelError, Unconfirmed
from meshd.features.policy.model import records
from meshd.model import Kind, Rule
from meshd.system.agent import rollout
from meshd.system.agent.rollout import Rollout
from tests.support.api_site import Site
from tests.support.applying import apply
from tests.support.policy_site import PolicySite, file

SERVICE = {"network": "blue", "name": "sql", "ports": ["80"], "selector": ["app=db"]}
RESTRICTIONS = ["isolate", "policy rm", "service rm", "service update", "dns rm", "apply", "key rotate"]


@pytest.fixture
async def site():
    """Three hosts, of which host2 has no endpoint."""
    return await PolicySite(3).shop()


async def prepare(site, command):
    """Give the access that ``command`` takes away, and return the command's request."""
    await site.isolate(select="db")
    (rule,) = (await site.allow("web", "db"))["entries"]
    await site.ok("POST", "services", SERVICE)
    await site.ok("POST", "dns", {"name": "printer", "address": "192.0.2.9"})
    await site.apply("[network.blue]\nallow = {from='cache', to='db'}\n[network.red]", extra="keep")
    return {
        "apply": ("POST", "/v1/apply", file("[network.red]")),
        "isolate": ("POST", "/v1/policy/isolations", {"network": "blue"}),
        "policy rm": ("DELETE", f"/v1/policy/entries/{rule['id'][:8]}", None),
        "service rm": ("DELETE", "/v1/services/sql", None),
        "service update": ("PATCH", "/v1/services/sql", {"ports": ["81"]}),
        "dns rm": ("DELETE", "/v1/dns/printer", None),
        "key rotate": ("POST", "/v1/keys/rotate", None),
    }[command]


def assert_unconfirmed(response, host):
    status, answer = response
    assert (status, answer["code"], answer["partial"]) == (504, "unconfirmed", True)
    assert host in answer["error"]


@pytest.mark.parametrize("command", RESTRICTIONS)
async def test_a_restriction_fails_until_the_host_is_back_wherever_it_is_repeated(site, command):
    request = await prepare(site, command)
    one, two, three = site.world.hosts
    site.world.cut_off = {three.me}
    assert_unconfirmed(await site.ask(*request), "host3")
    assert_unconfirmed(await site.ask(*request), "host3")
    site.world.restart(one)
    restarted = Site(world=site.world)
    assert_unconfirmed(await restarted.ask(*request), "host3")
    site.world.hosts[:2] = two, restarted.cluster
    assert_unconfirmed(await Site(world=site.world).ask(*request), "host3")
    site.world.heal()
    status, _ = await restarted.ask(*request)
    assert status == (404 if command.endswith(" rm") else 200)


@pytest.mark.parametrize("command", RESTRICTIONS)
async def test_only_the_named_offline_host_is_excused(site, command):
    method, path, body = await prepare(site, command)
    site.world.down = {site.world.hosts[2].me}
    refusal = await site.refused(method, f"{path.removeprefix('/v1/')}?offline=host3 hots", body)
    assert (refusal["code"], "hots" in refusal["what"]) == ("bad-request", True)
    assert_unconfirmed(await site.ask(method, f"{path}?offline=host2", body), "host3")
    status, answer = await site.ask(method, f"{path}?offline=host3", body)
    assert status == 200
    assert command == "key rotate" or "host3" in answer["warnings"][-1]


@pytest.mark.parametrize("command", RESTRICTIONS[:-1])
async def test_a_silent_host_without_a_stake_causes_only_a_warning(site, command):
    request = await prepare(site, command)
    site.world.down = {site.world.hosts[1].me}
    for _ in range(1 if command == "apply" else 2):  # a run without changes asks only the stakeholders
        status, answer = await site.ask(*request)
        assert status < 300
        assert "no confirmation from host2" in answer["warnings"][-1]


@pytest.mark.parametrize(("published", "status"), [([], 200), (["8080:80"], 504)])
async def test_host_without_isolated_endpoints_has_a_stake_only_in_published_ones(site, published, status):
    await site.ok("POST", "services", {**SERVICE, "selector": ["app=web"], "published": published})
    (rule,) = (await site.allow("db", "web"))["entries"]
    site.world.down = {site.world.hosts[2].me}
    isolated, _ = await site.ask("POST", "/v1/policy/isolations", {"network": "blue", "select": "web"})
    removed, _ = await site.ask("DELETE", f"/v1/policy/entries/{rule['id']}")
    assert (isolated == 504, removed) == (status == 504, status)


@pytest.mark.parametrize("offline", ["", "host3"])
async def test_apply_asks_again_only_about_restrictions_that_no_run_has_settled(site, offline):
    one, two, three = site.world.hosts
    closed = "[network.blue]\nisolate = {select='db'}\n"
    await apply(one, closed + "allow = {from='web', to='db'}\nservice.a = {ports=80}\n[dns]\na = '192.0.2.1'")
    site.world.down = {three.me} if offline else set()
    await apply(one, closed, offline)
    site.world.down = {three.me}
    for host in (one, two):
        assert "no confirmation from host3" in (await apply(host, closed)).warnings[-1]
    await apply(one, closed + "allow = {from='cache', to='db'}")
    assert_unconfirmed(await site.ask("POST", "/v1/policy/isolations", {"network": "blue"}), "host3")
    with pytest.raises(Unconfirmed, match="host3"):
        await apply(one, closed + "allow = {from='cache', to='db'}")


async def test_a_change_that_only_gives_access_causes_only_a_warning(site):
    await site.ok("POST", "services", SERVICE)
    (isolation,) = (await site.isolate(select="db"))["entries"]
    await site.isolate(select="web")
    site.world.down = {site.world.hosts[2].me}
    for _ in range(2):
        answers = [
            await site.allow("web", "db"),
            await site.isolate(audit=True),
            await site.isolate(select="web", pause=True),
            await site.ok("DELETE", f"policy/entries/{isolation['id']}"),
            await site.ok("PATCH", "services/sql", {"ports": ["80", "81"]}),
        ]
        assert ["host3" in answer["warnings"][0] for answer in answers] == [True] * 5


@pytest.mark.parametrize(
    "published, has_stake", [("8080:80", True), ("8080:80@host2", True), ("8080:80@host1", False)]
)
async def test_a_host_that_published_a_port_has_a_stake_in_later_changes(site, published, has_stake):
    await site.ok("POST", "services", {**SERVICE, "published": [published]})
    site.world.down = {site.world.hosts[1].me}
    for method, body in [("PATCH", {"published": []})] * 2 + [("DELETE", None)] * 2:
        status, _ = await site.ask(method, "/v1/services/sql", body)
        assert status == (504 if has_stake else 200)


async def test_every_host_has_a_stake_in_a_service_whose_earlier_ports_are_forgotten(site):
    service = await site.ok("POST", "services", SERVICE)
    await site.ok("DELETE", "services/sql")
    site.cluster.store.forget_history(site.cluster.store.get(Kind.SERVICE, bytes.fromhex(service["id"])).key)
    site.world.down = {site.world.hosts[1].me}
    assert_unconfirmed(await site.ask("DELETE", f"/v1/services/{service['id']}"), "host2")


async def test_a_host_whose_kernel_refuses_the_policy_has_not_confirmed_it(site):
    await site.ok("POST", "dns", {"name": "printer", "address": "192.0.2.9"})
    site.world.hosts[2].features.policy.enforcer.tables.error = KernelError("no such module")
    for path in ("/v1/policy/isolations", "/v1/policy/isolations?offline=host3"):
        assert_unconfirmed(await site.ask("POST", path, {"network": "blue"}), "host3: no such module")
    assert await site.ok("DELETE", "dns/printer") == {"removed": True}


async def test_a_host_whose_kernel_keeps_a_service_has_not_confirmed_its_removal(site):
    await site.ok("POST", "services", SERVICE)
    site.world.hosts[2].features.services.data_plane.balancer.rulesets[0].error = KernelError("busy")
    assert_unconfirmed(await site.ask("DELETE", "/v1/services/sql"), "host3")


async def test_a_denial_names_the_hosts_that_have_not_received_the_policy(site, autojump_clock):
    site.world.gossip = False
    assert_unconfirmed(await site.ask("POST", "/v1/policy/isolations", {"network": "blue"}), "host3")
    assert (await site.ok("GET", "policy/test?from=web&to=db"))["unconfirmed"] == ["host3"]
    site.world.heal()
    judgement = await site.ok("GET", "policy/test?from=web&to=db")
    assert (judgement["allowed"], judgement["unconfirmed"]) == (False, [])


async def test_a_large_policy_is_confirmed_by_its_digest_and_a_missing_removal_is_found(
    site, monkeypatch, autojump_clock
):
    monkeypatch.setattr(rollout, "RECORDS_AT_ONCE", 2)
    one = site.world.hosts[0]
    blue = one.networks.named("blue")
    await site.isolate()
    rules = [Rule(blue, "web", "db", (f"{port}/tcp",)) for port in range(1, 21)]
    await one.writer.commit([records.build_policy_record(each, None, one.me, local=False) for each in rules])
    await site.ok("DELETE", f"policy/entries/{records.record_id_of(rules[0]).hex()}")
    asked = []
    query = one.peers.streams.query

    async def counted(host, address, message):
        asked.append(message)
        return await query(host, address, message)

    monkeypatch.setattr(one.peers.streams, "query", counted)
    current = Rollout(one)
    await current.confirm_stored(rollout.POLICY_KINDS, [blue])
    assert current.finish("done") == []
    assert len(asked) == 3

    site.world.gossip = False
    last = one.store.get(Kind.RULE, records.record_id_of(rules[-1]))
    await one.writer.commit([records.build_tombstone(last, one.me)])
    behind = Rollout(one)
    await behind.confirm_stored(rollout.POLICY_KINDS, [blue])
    with pytest.raises(Unconfirmed, match="host3"):
        behind.finish("done")
