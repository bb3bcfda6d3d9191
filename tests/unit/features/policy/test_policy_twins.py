"""Networks that were created with the same name on both sides of a partition."""

import pytest
import trio
from msgspec.structs import replace

from meshd.core.state import edits
from meshd.core.state.capabilities import SUPPORTED
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Conflict
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.hostattach import HostAttachRequest, attach_host
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import keep_if_in_use, remove_network
from meshd.features.policy.model import records
from meshd.features.policy.twins import TwinNetworkMerger
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest
from meshd.model import Isolation, Kind
from tests.support.applying import apply, export
from tests.support.attaching import ask
from tests.support.world import World, attach, without_locks

LOW, HIGH = b"\x01" * 16, b"\xfe" * 16
FILE = """
version = 1
[network.shop]
isolate = [{ select = "*" }]
allow = [{ from = "app", to = "web" }]
labels = { team = "sales" }
[network.shop.service.web]
select = "app=web"
ports = ["80:8000"]
[dns]
"printer" = ["192.0.2.9"]
"""


async def split(world, first=HIGH, second=LOW, **settings):
    """Cut the last host off, and create shop on each side. Return the first and the last host."""
    one, two = world.hosts[0], world.hosts[-1]
    world.cut_off.add(two.me)
    await create_network(one, NetworkRequest("shop"), network_id=first)
    await create_network(two, NetworkRequest("shop", **settings), network_id=second)
    return one, two


async def run(host, network="shop", name="app"):
    return await attach(host, ask(network, 100 + len(host.attachments), name=name))


async def isolate(host, network="shop"):
    await host.features.policy.editor.isolate(network, "*", ingress=True, egress=False, audit=False)


async def settle(world, rounds=2):
    world.heal()
    for _ in range(rounds):
        for host in world.hosts:
            await host.features.policy.merger.round()


def alarms(host):
    return [text for key, text in host.alarms.items() if key.startswith("twin-networks")]


def contents(host, network):
    policy = host.features.policy.policies.of(network)
    return (
        [each.selector for each in policy.isolations.values()],
        sorted(f"{each.source} {each.destination}" for each in policy.rules.values()),
        {each.name: each.ports for each in host.features.services.service_table.on(network).values()},
    )


APPLIED = (["*"], ["app web"], {"web": ("80:8000/tcp",)})


@pytest.mark.parametrize(("used", "empty"), [(LOW, HIGH), (HIGH, LOW)])
async def test_the_network_in_use_keeps_the_name_and_the_empty_one_is_removed(used, empty, autojump_clock):
    world = World(3)
    one, _ = await split(world, used, empty)
    await run(one)
    world.heal()
    assert {host.networks.named("shop") for host in world.hosts} == {used}
    await settle(world)
    assert [([*host.networks], alarms(host)) for host in world.hosts] == [([used], [])] * 3


async def test_the_same_file_on_both_sides_gives_one_of_everything(autojump_clock):
    world = World(2)
    one, two = await split(world)
    for host in (one, two):
        await apply(host, FILE)
    await settle(world)
    for host in (one, two):
        assert ([*host.networks], contents(host, LOW)) == ([LOW], APPLIED)
        again = await apply(host, FILE)
        assert again.changes == []
        assert (await export(host)).warnings == []


async def test_the_keeper_gets_the_policy_services_and_labels_of_the_empty_twin(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    await one.features.policy.editor.allow("shop", "app", "db", ())
    await apply(two, FILE)
    await settle(world)
    for host in (one, two):
        assert contents(host, HIGH) == (["*"], ["app db", "app web"], APPLIED[2])
        assert host.networks[HIGH].labels == {"team": "sales"}


async def test_a_merge_never_allows_more_than_in_the_end(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    await apply(two, FILE)
    seen = []
    one.features.policy.policies.listeners.append(lambda _: seen.append(contents(one, HIGH)))
    await settle(world)
    assert seen[-1] == APPLIED
    assert all(services or not rules for _, rules, services in seen), "the rule would allow all ports"
    assert all(isolations or not services for isolations, _, services in seen)


async def test_what_is_removed_after_a_merge_stays_removed(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    await apply(two, FILE)
    await settle(world)
    await apply(one, "version = 1\n[network.shop]", prune=True)
    for host in (one, two):  # as after a restart
        await TwinNetworkMerger(
            host,
            host.features.services.ctx,
            host.features.networks.cluster_lock,
            host.features.policy.policies,
            host.features.policy.editor,
        ).round()
    assert contents(two, HIGH) == ([], [], {})


async def test_settings_that_a_merge_drops_are_announced(autojump_clock):
    world = World(2)
    one, two = await split(world, broadcast=True, options={"default-route": "yes", "allow": "forwarding"})
    await run(one)
    await settle(world)
    (event,) = [each for each in two.events.recent() if each["kind"] == "conflict"]
    assert event["text"].endswith("was merged into the other, which differs in: broadcast, allow")


@pytest.mark.parametrize("setting", ["internal", "encrypted"])
async def test_a_protected_twin_is_not_merged_and_refuses_attaches_only_on_its_hosts(setting, autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    item = two.store.get(Kind.NETWORK, LOW)
    change = {"internal": True} if setting == "internal" else {"options": {"encrypted": "yes"}}
    version = edits.edit_version(item, two.me, 0)
    await two.writer.commit([replace(item, version=version, body=replace(item.body, proof=b"", **change))])
    await settle(world)
    assert f"it is {setting}, and shop is not" in alarms(one)[0]
    with pytest.raises(Conflict, match=f"network shop is not {setting}, unlike shop~0101"):
        await run(two)
    await run(one, name="other")
    assert len([*one.endpoints.on(HIGH)]) == 2


async def test_a_rule_that_was_removed_from_the_twin_stays_on_the_keeper(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    for host in (one, two):
        await host.features.policy.editor.allow("shop", "app", "db", ())
    await trio.sleep(1)
    (rule,) = two.store.live(Kind.RULE)
    await two.writer.commit([records.build_tombstone(rule, two.me, now_ms=two.clock.wall_ms())])
    await settle(world)
    assert ([*one.networks], contents(one, HIGH)[1]) == ([HIGH], ["app db"])


async def test_policy_from_an_earlier_version_is_not_merged_into_a_network_in_use(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    await two.writer.commit(
        [edits.without_metadata(records.build_policy_record(Isolation(LOW, "*"), None, two.me, local=False))]
    )
    await settle(world)
    assert "from an earlier version" in alarms(one)[0]
    assert contents(one, HIGH) == ([], [], {})
    await isolate(one)
    await settle(world)
    assert [*one.networks] == [HIGH]


async def test_a_twin_with_other_subnets_stays_after_its_last_container_stops(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    await run(two)
    await detach(two.features.endpoints.ctx, *two.endpoints.on(LOW))
    await settle(world)
    for host in (one, two):
        assert "stopped containers may still need" in alarms(host)[0]


async def test_a_failing_merge_syncs_only_with_the_twins_hosts_and_backs_off(autojump_clock, monkeypatch):
    world = World(3)
    arbiter = world.named(world.hosts[0].features.networks.cluster_lock.arbiter_host_id())
    world.hosts.sort(key=lambda host: host is not arbiter)
    one, two = await split(world, LOW, HIGH)
    world.heal()
    asked = []

    async def exchange(host, address):
        asked.append((number, host))
        return False

    monkeypatch.setattr(one.peers.streams, "exchange", exchange)
    for number in range(30):  # noqa: B007
        await one.features.policy.merger.round()
    assert asked == [(each, two.me) for each in (0, 4, 12, 28)]
    assert "no answer over TCP" in alarms(one)[0]


async def both_in_use(one, two):
    await run(two, name="other")


async def attached_host(one, two):
    await attach_host(two.features.endpoints.ctx, HostAttachRequest("shop"))


async def other_service(one, two):
    await manage.create(one.features.services.ctx, ServiceRequest("shop", "web", ("80",)))
    await manage.create(two.features.services.ctx, ServiceRequest("shop", "web", ("81",)))


async def rule_for_own_subnet(one, two):
    await two.features.policy.editor.allow("shop", two.networks[HIGH].subnets[0].cidr, "db", ())


@pytest.mark.parametrize(
    ("cause", "why"),
    [
        (both_in_use, "both have endpoints"),
        (attached_host, "a host is attached to it"),
        (other_service, "both have a service web, with different settings"),
        (rule_for_own_subnet, "which is in a subnet that only one of them has"),
    ],
)
async def test_twins_that_cannot_be_merged_stay_and_are_reported(cause, why, autojump_clock):
    world = World(2)
    one, two = await split(world, LOW, HIGH)
    await run(one)
    await cause(one, two)
    await settle(world)
    for host in (one, two):
        assert (len(host.networks), host.networks.named("shop")) == (2, LOW)
        applied = await apply(host, "version = 1", dry_run=True)
        for (text,) in (alarms(host), applied.warnings, (await export(host)).warnings):
            assert "shop~fefe" in text
            assert why in text


async def test_a_twin_whose_endpoint_is_still_on_its_way_is_not_removed(autojump_clock):
    world = World(2)
    arbiter = world.named(world.hosts[0].features.networks.cluster_lock.arbiter_host_id())
    world.hosts.sort(key=lambda host: host is not arbiter)
    one, two = await split(world, LOW, HIGH)
    await run(two)
    await run(one)
    world.cut_off.clear()
    one.take(two.store.get(Kind.NETWORK, HIGH))
    one.peers.streams.silent.add(two.me)
    await one.features.policy.merger.round()
    assert HIGH in one.networks
    one.peers.streams.silent.clear()
    await TwinNetworkMerger(
        one,
        one.features.services.ctx,
        one.features.networks.cluster_lock,
        one.features.policy.policies,
        one.features.policy.editor,
    ).round()
    assert HIGH in one.networks
    assert "both have endpoints" in alarms(one)[0]


async def test_a_twin_stays_while_a_host_that_may_use_it_is_unreachable(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    world.heal()
    world.down.add(two.me)
    await one.features.policy.merger.round()
    assert "it may have endpoints on host2 (unreachable)" in alarms(one)[0]
    world.down.clear()
    await settle(world)
    assert ([*one.networks], alarms(one)) == ([HIGH], [])


async def test_a_twin_that_gets_an_endpoint_during_the_merge_is_restored_whole(autojump_clock):
    world = World(2)
    one, two = await split(world, LOW, HIGH)
    await run(one)
    await apply(two, FILE)
    world.heal()
    world.gossip, before = False, two.store.get(Kind.NETWORK, HIGH)
    await run(two, HIGH.hex())
    await remove_network(one, HIGH.hex(), into=LOW)
    world.heal()
    assert await keep_if_in_use(two, before)
    await settle(world)
    assert (one.networks[HIGH].removing, contents(one, HIGH)) == (False, APPLIED)


async def test_changes_that_arrive_after_the_merge_reach_the_keeper(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    world.heal()
    world.gossip = False
    await isolate(two, LOW.hex())
    await two.features.policy.editor.allow(LOW.hex(), "app", "web", ())
    await manage.create(two.features.services.ctx, ServiceRequest(LOW.hex(), "web", ("80:8000",)))
    await remove_network(one, LOW.hex(), into=HIGH)
    await settle(world)
    assert contents(one, HIGH) == contents(two, HIGH) == APPLIED


async def test_a_recreated_network_inherits_nothing_from_the_removed_one(autojump_clock):
    world = World(2)
    one, two = world.hosts
    await create_network(one, NetworkRequest("shop"), network_id=HIGH)
    await apply(one, FILE)
    for source, other, new in ((one, two, LOW), (two, one, b"\x02" * 16)):
        world.gossip = False
        await remove_network(source, "shop")
        other.take(await create_network(source, NetworkRequest("shop"), network_id=new))
        world.gossip = True
        await TwinNetworkMerger(
            other,
            other.features.services.ctx,
            other.features.networks.cluster_lock,
            other.features.policy.policies,
            other.features.policy.editor,
        ).round()  # the new network has arrived before the tombstone
        await settle(world)
        assert ([*other.networks], contents(other, new)) == ([new], ([], [], {}))


async def test_a_network_that_is_being_removed_leaves_the_name_to_its_replacement(autojump_clock):
    world = World(2)
    one, two = world.hosts
    old = await create_network(one, NetworkRequest("shop"), network_id=LOW)
    world.cut_off.add(two.me)
    await run(one)
    await remove_network(two, "shop")
    await create_network(two, NetworkRequest("shop"), network_id=HIGH)
    world.heal()
    await keep_if_in_use(one, old)
    await settle(world)
    assert (len(one.networks), one.networks.named("shop")) == (2, HIGH)
    assert "it is being removed" in alarms(one)[0]


async def test_a_bridge_network_is_not_merged_and_keeps_its_containers_when_others_use_the_name(
    autojump_clock,
):
    world = World(2)
    one, two = await split(world, LOW, HIGH, driver="bridge")
    await run(one)
    await run(two)
    await settle(world)
    assert (one.networks.named("shop"), two.networks.named("shop")) == (LOW, HIGH)
    assert (alarms(one), "bridge network of this host" in alarms(two)[0]) == ([], True)


async def test_an_attach_by_name_waits_for_the_isolations_of_an_empty_twin(autojump_clock):
    world = World(2)
    one, two = await split(world)
    await run(one)
    await isolate(two)
    world.heal()
    with pytest.raises(Conflict, match="network shop lacks isolations of shop~0101"):
        await run(two)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run, two)
        await trio.sleep(1)
        await settle(world)
    assert (len([*two.endpoints.on(HIGH)]), contents(two, HIGH)[0]) == (2, ["*"])


async def everywhere(world, command):
    results = []

    async def one(host):
        results.append(await command(host))

    async with trio.open_nursery() as nursery:
        for host in world.hosts:
            nursery.start_soon(one, host)
    return results


async def test_apply_on_all_hosts_at_once_makes_each_change_once():
    # A virtual clock would jump past the lease while a thread checks the file.
    world = World(4)
    for text in (FILE, FILE.replace("8000", "9000").replace(".9", ".10"), "version = 1"):
        results = await everywhere(world, lambda host, text=text: apply(host, text, prune=True))
        assert sorted(bool(result.changes) for result in results) == [False, False, False, True]
    assert [len([*host.store.all(Kind.NETWORK)]) for host in world.hosts] == [1] * 4


async def test_apply_on_all_hosts_at_once_also_succeeds_without_the_lock():
    world = without_locks(World(4))
    for text in (FILE, FILE.replace("8000", "9000").replace(".9", ".10"), "version = 1"):
        await everywhere(world, lambda host, text=text: apply(host, text, prune=True))
        await settle(world)
        assert [(await apply(host, text, prune=True)).changes for host in world.hosts] == [[]] * 4


async def test_twin_with_rules_is_not_merged_while_a_member_is_too_old(autojump_clock):
    world = World(3)
    one, two = await split(world)
    await apply(one, 'version = 1\n[network.shop]\nallow = [{ from = "app", to = "web" }]')
    world.heal()
    for features, networks in (((), 2), (SUPPORTED, 1)):
        for host in (one, two):
            world.announce_capabilities(host, features)
        await settle(world, rounds=60)  # more than a failed merge waits
        assert len(one.networks) == networks
