"""Before a new ring key, those are named who could not take it."""

import msgspec
import pytest
import trio
from msgspec.structs import replace

from meshd.core.wire.keys import Keyring, RingKey, parse_keyring
from meshd.errors import Conflict, Unavailable
from meshd.features.hosts import ringkeys
from meshd.features.hosts.ringkeys import KeyringFile, ListedKey, RotateRequest
from meshd.model import Forgotten, Kind, Rank
from meshd.system.storage import files
from tests.support.cluster import RING
from tests.support.world import World
from tests.unit.interleave import before


def with_key(host, other, key=b"k" * 32):
    """Tell a host another's public key. Hosts of earlier versions have none."""
    member = host.members[other.me]
    member.facts = msgspec.structs.replace(member.facts, key=key)


def test_hosts_of_earlier_versions_are_named_and_one_that_is_expelled_does_not_count():
    first, second, _ = World(3).hosts
    with_key(first, second, b"")
    with pytest.raises(
        Conflict, match="host2 ran a version that cannot receive a new key, and would be left out; nothing"
    ):
        ringkeys.check_members_can_rotate(first)
    ringkeys.check_members_can_rotate(first, without=[second.me])
    with_key(first, second)
    ringkeys.check_members_can_rotate(first)


def test_hosts_that_obey_another_operator_are_named_where_one_is_expelled():
    first, _, third = World(3).hosts
    first.operator = b"o" * 32
    first.hosts[third.me] = msgspec.structs.replace(first.hosts[third.me], operator=first.operator)
    ringkeys.check_members_can_rotate(first)
    with pytest.raises(
        Conflict, match=r"host2: a different operator key is trusted there.*; nothing was changed"
    ) as refused:
        ringkeys.check_members_can_rotate(first, without=[third.me])
    assert first.operator.hex() in refused.value.hint


NEW = RingKey(7, b"n" * 32)


def rotating(folder, hosts=3):
    """Hosts of this version. The first can make a ring key, keeps it in ``folder``, and notes its steps in its journal."""
    host, *others = World(hosts).hosts
    for each in (host, *others):
        with_key(host, each)

    def rotate(now, wall_ms):
        record = host.node.ring.make(host.node.authority, now, wall_ms)
        host.node.sealer.keyring = Keyring((RING.primary, host.node.ring.key))
        return record

    host.node.rotate, host.features.hosts.ring_file = rotate, KeyringFile(str(folder), RING)
    host.node.sealer.ring_key_of = lambda _: RING.primary.id
    host.gossip.pump = lambda: host.disk.batches.append("pump")
    return host, *others


def kept(folder):
    return parse_keyring((folder / "keyring").read_text(), "keyring")


async def test_a_new_key_is_on_disk_before_anybody_is_told_of_it(tmp_path):
    host, *_ = rotating(tmp_path)
    before(host.writer, "commit", lambda: host.disk.batches.append(kept(tmp_path)))
    listed = await ringkeys.rotate(host, host.features.hosts.ring_file, RotateRequest())
    (record,) = host.store.live(Kind.RING_KEY)
    assert host.disk.batches[:3] == ["pump", host.node.sealer.keyring, [record]]
    assert record.version.counter == host.clock.wall_ms()
    assert listed == [ListedKey("3f2a", "primary", 3), ListedKey(f"{record.body.key_id:04x}", "installed", 0)]


async def test_a_host_is_left_out_only_where_the_operator_says_so(tmp_path):
    host, old, _ = rotating(tmp_path)
    with_key(host, old, b"")
    with pytest.raises(Conflict):
        await ringkeys.rotate(host, host.features.hosts.ring_file, RotateRequest())
    assert host.disk.batches == []
    assert len(await ringkeys.rotate(host, host.features.hosts.ring_file, RotateRequest(leave_out=True))) == 2


@pytest.mark.parametrize("due", [False, True])
async def test_a_host_makes_a_key_by_itself_only_when_one_is_due(tmp_path, due):
    host, *_ = rotating(tmp_path)
    host.node.ring_key_due = lambda now: due
    await ringkeys.rotate_if_exposed(host, host.features.hosts.ring_file)
    assert len([*host.store.live(Kind.RING_KEY)]) == due


async def test_a_ring_that_could_not_be_kept_is_not_announced_and_is_written_later(tmp_path):
    host, *_ = rotating(tmp_path)
    (tmp_path / "keyring").mkdir()
    with pytest.raises(Unavailable, match="the ring key cannot be saved: "):
        await ringkeys.create_ring_key(host, host.features.hosts.ring_file)
    assert host.disk.batches == ["pump"]
    (tmp_path / "keyring").rmdir()
    await host.features.hosts.ring_file.save(host)
    assert kept(tmp_path) == host.node.sealer.keyring


async def test_a_ring_is_written_once_however_many_keep_it(tmp_path, monkeypatch):
    (host,), written = rotating(tmp_path, 1), []
    monkeypatch.setattr(files, "write", lambda path, text: written.append(path))
    await host.features.hosts.ring_file.save(host)
    host.node.sealer.keyring = Keyring((NEW,))
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(host.features.hosts.ring_file.save, host)
    assert [path.parent.name for path in written] == [host.me.hex(), tmp_path.name], "the copy, then the disk"


def test_keys_are_listed_with_the_living_hosts_that_send_with_them():
    host, late, dead = World(3).hosts
    host.world.down.add(dead.me)
    host.node.sealer.keyring, host.node.sealer.ring_key_of = (
        Keyring((RING.primary, NEW)),
        {late.me: 7, dead.me: 7}.get,
    )
    assert ringkeys.list_keys(host) == [
        ListedKey("3f2a", "primary", 1),
        ListedKey("0007", "retired", 1),
    ]


def test_a_failed_host_needs_the_new_key_and_one_that_is_gone_for_good_does_not():
    host, failed, left, forgotten = World(4).hosts
    for other in (failed, left, forgotten):
        with_key(host, other, b"")
    for other, rank in ((failed, Rank.FAILED), (left, Rank.LEFT)):
        host.knows(other.me, rank, host.members[other.me].facts)
    host.forgotten[forgotten.me] = Forgotten("host4", "host1")
    with pytest.raises(Conflict, match=r"^host2 ran"):
        ringkeys.check_members_can_rotate(host)


def test_after_an_expulsion_each_new_key_needs_one_operator_on_all_living_hosts(tmp_path):
    host, other, dead, unknown = rotating(tmp_path, 4)
    for each in (other, dead):
        host.hosts[each.me] = replace(host.hosts[each.me], operator=b"x" * 32)
    host.world.down.add(dead.me)
    del host.hosts[unknown.me]
    host.node.authority.expelled[b"t" * 16] = Forgotten("thief", "host1")
    with pytest.raises(Conflict, match=r"^host2: a different operator"):
        ringkeys.check_members_can_rotate(host)
    ringkeys.check_members_can_rotate(host, without=[other.me])


def test_five_hosts_that_would_be_left_out_are_named_in_order(tmp_path):
    host, *others = rotating(tmp_path, 7)
    named = "^host2, host3, host4, host5, host6 and 1 more"
    host.operator = b"o" * 32
    with pytest.raises(Conflict, match=f"{named}: a different operator"):
        ringkeys.check_members_can_rotate(host, without=[host.me])
    for other in reversed(others):
        host.members[other.me] = host.members.pop(other.me)
        with_key(host, other, b"")
    with pytest.raises(Conflict, match=f"{named} ran a version"):
        ringkeys.check_members_can_rotate(host)
