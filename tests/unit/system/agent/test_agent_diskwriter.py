"""When the journal is written and compacted, on a clock that jumps. The files are tested in tests/unit/system/storage."""

import errno
from contextlib import nullcontext

import pytest
import trio

from meshd.errors import Unavailable
from meshd.model import DnsRecord, Item, Key, Kind, Version
from meshd.system.agent.diskwriter import DiskWriter

pytestmark = pytest.mark.usefixtures("inline_threads")
MIB = 1 << 20
KEY = Key(Kind.ATTACHMENT, b"k" * 16)
LIVE, DEAD = (
    Item(Kind.RECORD, b"r" * 16, Version(0, n, b""), DnsRecord("a", bytes(4)), bool(n)) for n in (0, 1)
)


class Disk:
    """Stands for the journal. ``refusals``: errors of the next writes."""

    def __init__(self):
        self.directory, self.size, self.done, self.refusals = "/state", 0, [], []
        self.writer = DiskWriter(self)

    def append(self, entries):
        if self.refusals:
            raise self.refusals.pop()
        self.done.append(entries)

    def compact(self, items):
        self.append(("compact", *items))
        self.size = 0

    def reserve_space(self):
        self.append("reserve")

    def release_reserve(self):
        self.done.append("spend")


@pytest.fixture
async def disk(nursery):
    disk = Disk()
    nursery.start_soon(disk.writer.run, lambda: [LIVE])
    return disk


async def test_a_commit_is_written_at_once_and_notes_together_a_moment_later_in_their_last_order(
    disk, autojump_clock
):
    await disk.writer.commit([KEY])
    assert (disk.done.pop(), trio.current_time()) == ([KEY], 0)
    await trio.sleep(0.05)
    for entry in (LIVE, KEY, DEAD):
        disk.writer.write_later(entry)
        await trio.sleep(0.03)
    assert disk.done == []
    await trio.sleep(0.02)
    assert disk.done == [[KEY, DEAD]]


@pytest.mark.parametrize("error", [OSError(errno.EIO, "broken"), OSError("broken")])
async def test_a_disk_that_refused_is_tried_again_on_demand(disk, error, autojump_clock):
    disk.refusals = [error] * 2
    disk.writer.reserve_space()
    for _ in range(2):
        await trio.sleep(1)
        assert disk.writer.trouble == "broken"
        disk.writer.recheck()
    await trio.sleep(1)
    assert (disk.writer.trouble, disk.done) == ("", ["reserve"])


@pytest.mark.parametrize(
    ("number", "entries", "taken"),
    [
        (errno.ENOSPC, [DEAD, KEY], True),
        (errno.EDQUOT, [KEY], True),
        (errno.EIO, [KEY], False),
        (errno.ENOSPC, [KEY, LIVE], False),
        (errno.ENOSPC, [], False),
    ],
)
async def test_the_reserve_is_for_nothing_but_releases_on_a_full_disk(
    disk, number, entries, taken, autojump_clock
):
    disk.refusals = [OSError(number, "no")]
    disk.writer.write_later(LIVE)
    with (
        nullcontext()
        if taken
        else pytest.raises(Unavailable, match="could not be written to disk: no; nothing")
    ):
        await disk.writer.commit(entries, lambda: disk.done.append("then"))
    assert disk.done == (["spend", entries, "then"] if taken else [])


async def test_a_journal_is_compacted_above_8_mib_and_after_a_refusal_a_mib_later(disk, autojump_clock):
    disk.refusals, compacted = [OSError(errno.ENOSPC, "full")], []
    for disk.size in (8 * MIB, 9 * MIB, 10 * MIB, 10 * MIB + 1, 8 * MIB + 1):
        await disk.writer.flush()
        await trio.sleep(1)
        compacted.append(disk.writer.bytes == 0)
    assert (compacted, disk.done) == ([False, False, False, True, True], [("compact", LIVE)] * 2)


async def test_a_write_that_has_begun_is_finished_when_the_daemon_stops(autojump_clock):
    disk = Disk()
    async with trio.open_nursery() as nursery:
        disk.writer.trouble, disk.reserve_space = "full", nursery.cancel_scope.cancel
        nursery.start_soon(disk.writer.run, list)
        await disk.writer.commit([KEY])
    assert disk.done == [[KEY]]


@pytest.mark.parametrize(
    ("full", "written", "refused"),
    [(False, [LIVE, KEY, DEAD, KEY, DEAD], []), (True, [DEAD, KEY, DEAD], [[LIVE, KEY]])],
)
async def test_commits_that_wait_together_are_one_write_and_a_full_disk_takes_all_releases_of_them(
    nursery, full, written, refused, autojump_clock
):
    disk, failed, commits = Disk(), [], [[LIVE, KEY], [DEAD, KEY], [DEAD]]
    disk.refusals = [OSError(errno.ENOSPC, "full")] * full

    async def commit(entries):
        try:
            await disk.writer.commit(entries, lambda: disk.done.append(("then", entries)))
        except Unavailable:
            failed.append(entries)

    for entries in commits:
        nursery.start_soon(commit, entries)
        await trio.sleep(1)
    nursery.start_soon(disk.writer.run, list)
    await trio.sleep(1)
    assert disk.done == ["spend"] * full + [
        written,
        *(("then", each) for each in commits if each not in refused),
    ]
    assert failed == refused


async def test_all_who_still_wait_hear_that_the_daemon_stops(autojump_clock):
    writer = Disk().writer

    async def commit():
        with pytest.raises(Unavailable, match="is stopping"), trio.fail_after(5):
            await writer.commit([KEY])

    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(commit)
        await trio.sleep(1)
        with trio.move_on_after(0):
            await writer.run(list)


async def test_notes_are_written_before_the_commit_that_follows_them(disk, autojump_clock):
    disk.writer.write_later(LIVE)
    await disk.writer.commit([DEAD])
    assert disk.done == [[LIVE, DEAD]]
