"""Endpoints that lost their device with its parent: what an operator is told, and what an attach does meanwhile."""

import pytest
from msgspec.structs import replace

from meshd.errors import Conflict
from meshd.features.endpoints.detach import write_endpoint_tombstones
from meshd.features.endpoints.orphans import OrphanedEndpointReporter, is_namespace_path_gone
from tests.support.alarms import text_of
from tests.support.lan import ETH, ask, lab, make
from tests.support.world import attach
from tests.unit.interleave import before, waits_for


async def orphaned(count=1):
    cluster = lab()
    await make(cluster)
    made = [await attach(cluster, ask(cookie=n + 1, name=f"e{n}")) for n in range(count)]
    cluster.kernel.links.clear()
    cluster.reconciler.lost = {each.id: "no parent" for each in made}
    return cluster, made[0]


@pytest.mark.parametrize(("count", "more"), [(5, ""), (7, " and 2 more")])
async def test_five_are_named_and_the_others_counted(autojump_clock, count, more):
    cluster, _ = await orphaned(count)
    said = text_of(await OrphanedEndpointReporter(cluster.features.endpoints.ctx).check())
    assert said == "; ".join(f"e{n}: no parent" for n in range(5)) + more


@pytest.mark.parametrize("record", ["endpoints", "attachments"])
async def test_one_whose_record_is_gone_is_not_named(autojump_clock, record):
    cluster, made = await orphaned()
    del getattr(cluster, record)[made.id]
    assert text_of(await OrphanedEndpointReporter(cluster.features.endpoints.ctx).check()) == ""


async def test_each_loss_of_the_device_is_an_event(autojump_clock):
    cluster, made = await orphaned()
    orphans = OrphanedEndpointReporter(cluster.features.endpoints.ctx)
    for cluster.reconciler.lost in ({made.id: "first"}, {}, {made.id: "second"}):
        await orphans.check()
    told = [(e["id"], e["why"]) for e in cluster.events.recent() if e["kind"] == "endpoint-stale"]
    assert told == [(made.id.hex(), "first"), (made.id.hex(), "second")]


async def test_a_device_is_renewed_under_its_lock_and_with_the_warnings_of_its_parent(autojump_clock):
    cluster, made = await orphaned()
    assert await waits_for(cluster.locks.endpoint_lock(made.id), attach, cluster, ask(cookie=1))
    assert (await attach(cluster, ask(cookie=1))).warnings == made.warnings != ()


async def test_one_that_is_released_meanwhile_gets_no_device(autojump_clock):
    cluster, made = await orphaned()
    before(
        cluster.reconciler,
        "in_kernel_thread",
        lambda: write_endpoint_tombstones(cluster, cluster.features.addresses.former_addresses, [made.id]),
    )
    with pytest.raises(Conflict, match="endpoint e0 was detached in the meantime"):
        await attach(cluster, ask(cookie=1))
    assert cluster.kernel.links == {}


def test_a_namespace_has_ended_only_where_its_path_surely_leads_nowhere(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    assert [is_namespace_path_gone(f"{tmp_path}/{name}") for name in ("file/ns", "loop", "a\0")] == [
        True,
        False,
        False,
    ]
    assert not is_namespace_path_gone("docker:3f2a")


async def test_each_is_released_with_its_namespace_or_else_an_event(autojump_clock, tmp_path):
    cluster, _ = await orphaned(4)
    ids = [*cluster.reconciler.lost]
    for id_ in ids[2:]:
        cluster.attachments[id_] = replace(cluster.attachments[id_], netns_path=str(tmp_path / "gone"))
    await OrphanedEndpointReporter(cluster.features.endpoints.ctx).check()
    told = {bytes.fromhex(e["id"]) for e in cluster.events.recent() if e["kind"] == "endpoint-stale"}
    assert told == {*cluster.endpoints} == {*ids[:2]}


async def test_a_device_is_renewed_on_the_card_that_has_the_default_route_by_now(autojump_clock):
    cluster, made = await orphaned()
    cluster.kernel.lan.parent = lambda name: replace(ETH, name="eth1", index=3)
    await attach(cluster, ask(cookie=1))
    assert cluster.attachments[made.id] == replace(made.attachment, parent="eth1", parent_index=3)
    event = cluster.events.recent()[-1]
    assert (event["kind"], event["id"]) == ("endpoint-up", made.id.hex())
