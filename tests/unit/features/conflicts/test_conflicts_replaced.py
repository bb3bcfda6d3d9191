"""Of two concurrent edits the later one wins, and the host that acknowledged the other says so."""

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.core.state import edits
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.state.store import Change
from meshd.features.conflicts.replaced import REPLACED, LostEditReporter
from meshd.features.dns import records as dns
from meshd.features.networks.networks import create_network
from meshd.features.networks.removal import remove_network
from meshd.features.networks.update import NetworkUpdate, update_network
from meshd.features.services import manage
from meshd.features.services.model.spec import ServiceRequest, ServiceUpdate
from meshd.model import Kind, Version
from tests.support.world import World

PRINTER = dns.RecordRequest("printer", "192.0.2.99")


async def name(host, on):
    await (dns.add(host, PRINTER) if on else dns.remove(host, "printer"))


async def service(host, on):
    await manage.update(host.features.services.ctx, "blue/web", ServiceUpdate(ports=("443" if on else "81",)))


async def label(host, on):
    await update_network(
        host, host.features.networks.grant_requests, "blue", NetworkUpdate(labels={"on": str(on)})
    )


async def rule(host, on):
    editor = host.features.policy.editor
    await (editor.allow("blue", "a", "b", ()) if on else editor.remove(next(editor.entries())[0].hex()))


async def isolation(host, on):
    await host.features.policy.editor.isolate("blue", "*", ingress=True, egress=False, audit=False, reject=on)


EDITS = {
    name: Kind.RECORD,
    service: Kind.SERVICE,
    label: Kind.NETWORK,
    rule: Kind.RULE,
    isolation: Kind.ISOLATION,
}


async def split(edit):
    """Return a partitioned world of two hosts, in which ``edit`` was made before the partition."""
    world = World(2)
    one, two = world.hosts
    await create_network(one, NetworkRequest("blue"))
    await manage.create(one.features.services.ctx, ServiceRequest("blue", "web", ports=("80",)))
    await edit(one, True)
    world.time += 10
    world.cut_off.add(two.me)
    return world, one, two


async def told(host):
    await host.features.conflicts.notices.review()
    return [alarm.summary for alarm in host.alarms.active() if alarm.kind is REPLACED]


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("skew_s", [5, -5])
async def test_the_later_edit_wins_over_any_number_of_earlier_ones(edit, skew_s, autojump_clock):
    world, one, two = await split(edit)
    for on in (False, True, False):
        await edit(one, on)
    world.time += skew_s
    await edit(two, True)  # on this side, it changes nothing
    world.heal()
    winner, loser = (two, one) if skew_s > 0 else (one, two)
    assert {item.version.writer for host in world.hosts for item in host.store.all(EDITS[edit])} == {
        winner.me
    }
    (summary,) = await told(loser)
    assert f"was replaced by a concurrent one on {winner.name}" in summary
    assert await told(winner) == []
    await edit(loser, loser is two)
    assert await told(loser) == await told(winner) == []


async def test_a_rule_that_loses_to_a_later_removal_is_reported(autojump_clock):
    world, one, two = await split(rule)
    await rule(two, True)
    world.time += 5
    await rule(one, False)
    world.heal()
    assert (len(await told(one)), len(await told(two))) == (0, 1)


@pytest.mark.parametrize("history_is_late", [False, True])
async def test_a_rule_that_is_added_again_after_its_removal_is_no_loss(history_is_late, autojump_clock):
    world, one, two = await split(rule)
    await rule(one, False)
    world.heal()
    world.gossip = not history_is_late
    await rule(two, True)
    for kind in (Kind.RULE, Kind.RULE_HISTORY):
        one.take(*two.store.all(kind))
    assert await told(one) == []


async def test_a_live_rule_has_no_field_that_makes_earlier_versions_ignore_it(autojump_clock):
    _, one, _ = await split(rule)
    for on in (False, True):
        await rule(one, on)
    (item,) = one.store.live(Kind.RULE)
    assert not any(msgspec.structs.astuple(item.body)[5:])


@pytest.mark.parametrize("edit", EDITS)
async def test_edits_in_turn_win_whatever_the_clocks_say_and_raise_no_alarm(edit, autojump_clock):
    world, one, two = await split(edit)
    for on, step_s in ((False, 1e10), (True, -1e10), (False, -500)):
        world.time += step_s
        await edit(two, on)
    world.heal()
    assert {item.version.writer for item in one.store.all(EDITS[edit])} == {two.me}
    assert await told(one) == await told(two) == []


@pytest.mark.parametrize("edit", EDITS)
async def test_equal_concurrent_edits_raise_no_alarm(edit, autojump_clock):
    world, one, two = await split(edit)
    for host in world.hosts:
        await edit(host, False)
    world.heal()
    assert await told(one) == await told(two) == []


@pytest.mark.parametrize("edit", [service, label, rule])
@pytest.mark.parametrize("known", [False, True])
async def test_an_edit_is_reported_if_its_network_was_removed_in_ignorance(edit, known, autojump_clock):
    world, one, two = await split(edit)
    await edit(one, True)
    if known:
        world.heal()
    await remove_network(two, "blue")
    world.heal()
    assert ["removed)" in summary for summary in await told(one)] == [True] * (not known)


async def remove_service(host, _):
    await manage.remove(host.features.services.ctx, "blue/web")


@pytest.mark.parametrize("edit", [service, remove_service, label, rule])
@pytest.mark.parametrize("known", [False, True])
async def test_an_edit_of_a_twin_is_reported_if_the_merge_did_not_know_it(edit, known, autojump_clock):
    world = World(3)
    one, _, late = world.hosts
    await create_network(one, NetworkRequest("blue"))
    keeper = await create_network(one, NetworkRequest("keeper"))
    for network in ("blue", "keeper"):
        await manage.create(one.features.services.ctx, ServiceRequest(network, "web", ports=("80",)))
        await one.features.policy.editor.allow(network, "a", "b", ())
    world.time += 10
    world.cut_off.add(late.me)
    await edit(late, False)
    if known:
        world.heal()
    await remove_network(one, "blue", into=keeper.id)
    world.heal()
    assert len(await told(late)) == (not known)


@pytest.mark.remedy("change-replaced")
async def test_a_loss_is_reported_across_a_restart_until_it_is_dismissed(autojump_clock):
    world, one, two = await split(service)
    await manage.remove(two.features.services.ctx, "web")
    world.time += 5
    await service(one, False)
    world.heal()
    expected = "service blue/web: the change on host1 (added or changed) was replaced by a concurrent one on"
    assert await told(one) == [f"{expected} host2 (removed)"]
    (saved,) = one.store.all(Kind.REPLACED)
    one.alarms.clear(REPLACED, saved.id.hex())
    restarted = LostEditReporter(one, one.features.conflicts.notices.kinds)
    restarted.load(Change(saved.key, saved, None))
    await restarted.review()
    assert one.alarms.active()[-1].remedy == "meshctl status --dismiss"
    assert await restarted.dismiss() == 1
    assert (one.alarms.is_active(REPLACED, saved.id.hex()), [*one.store.all(Kind.REPLACED)]) == (False, [])
    without_the_kind = LostEditReporter(one, {})
    without_the_kind.load(Change(saved.key, saved, None))
    await without_the_kind.review()
    assert not one.alarms.is_active(REPLACED, saved.id.hex())


async def test_an_edit_that_is_outranked_on_its_way_to_the_disk_is_reported(autojump_clock):
    world, one, two = await split(name)
    world.time += 5
    await name(two, True)
    world.time -= 5
    async with trio.open_nursery() as nursery:
        commit = one.disk.commit

        async def overtaken(*args):
            world.heal()
            await commit(*args)

        one.disk.commit = overtaken
        nursery.start_soon(name, one, False)
    assert len(await told(one)) == 1


async def test_an_earlier_version_that_copies_the_list_is_judged_by_it(autojump_clock):
    _, one, _ = await split(service)
    (base,) = one.store.all(Kind.SERVICE)
    await service(one, False)
    (mine,) = one.store.all(Kind.SERVICE)
    higher = Version(mine.version.incarnation, mine.version.counter + 1, b"o" * 16)
    assert [edits.overwrites_concurrent_edit(replace(on, version=higher), mine) for on in (base, mine)] == [
        True,
        False,
    ]
