"""Random sequences of commands and outages on hosts in memory.

The rule: unless the user has confirmed it, a caller on a connected host never reaches a copy of db that lacks an
earlier write. The user stays within the limits of docs/internals/compose.md, "What meshd cannot prevent".
"""

import contextlib
import random
import shutil

import pytest
import trio
from trio.from_thread import run as in_daemon
from trio.from_thread import run_sync

from meshctl.compose.checks import datachecks, mountchanges, ties, unrecorded
from meshctl.compose.local import locations
from meshctl.compose.model.data import DataMount
from meshctl.errors import Failed
from meshd.core.state.compose import DataLocations
from meshd.features.dns.zone import Zone
from meshd.features.services.model.table import ServiceTable
from meshd.model import Version
from meshd.runtimes.docker.compose import datalocations
from meshd.runtimes.docker.compose.secondcopies import SecondCopyGuard
from meshd.runtimes.docker.dns import shortnames
from tests.support.composehosts import NETWORK, Fleet

pytestmark = pytest.mark.slow

STEPS = 60
NAMES = {"volume": "rows", "folder": "./rows", "anonymous": "db:/data"}


class LostWriteError(AssertionError):
    pass


class User:
    def __init__(self, seed, folder, monkeypatch):
        self.rng = random.Random(seed)
        self.fleet = Fleet([*NAMES][seed % 3], folder, monkeypatch)
        self.members = [*self.fleet.machines]
        self.away = None  # the host that is cut off
        self.rows = set()  # the writes that callers expect to find
        self.holder = None  # the host that took them
        self.called = set()  # the endpoints to which callers have connections
        self.history = []
        first = self.members[0]
        if seed % 2:
            first.client.post("services", body={"network": NETWORK, "name": "db", "ports": ["80"]})
        if self.rng.random() < 0.6:  # the project has run before meshd
            first.plain("up")
            self.write(first)
            if self.fleet.kind != "anonymous" and self.rng.random() < 0.6:
                first.plain("down")

    @property
    def connected(self):
        return [each for each in self.members if each is not self.away]

    def run(self):
        actions = [self.up] * 4 + [self.place, self.move, self.plain_up, self.outage] * 2
        actions += [
            self.sudo_up,
            self.down,
            self.plain_down,
            self.copy,
            self.delete_data,
            self.forget,
            self.replicate,
        ]
        for _ in range(STEPS):
            action = self.rng.choice(actions)
            machine = self.rng.choice(
                [*self.members, self.holder if self.holder in self.members else self.members[0]]
            )
            self.history.append(f"{action.__name__} {machine.name}")
            self.fleet.world.time += 10
            try:
                action(machine)
            except Failed as error:
                assert error.unchanged, self.history  # noqa: PT017 - most steps succeed
                self.history.append(f"  {error.what}")
            self.call()
        self.recover()

    def call(self):
        """Let each connected host call db by its names and over old connections, and write a row."""
        found = {
            ip
            for each in self.connected
            for name in ("db", "tasks.db")
            for ip in in_daemon(each.resolve, name)
        }
        for each in self.connected:
            is_open = each.address and each.db.endpoint in self.called and not in_daemon(each.is_disconnected)
            if each.address in found or is_open:
                self.called.add(each.db.endpoint)
                self.write(each)

    def write(self, machine):
        if not self.rows <= {*machine.table.read_text().split()}:
            raise LostWriteError("\n".join([*self.history, f"{machine.name} lacks rows"]))
        self.rows.add(str(next(self.fleet.numbers)))
        self.holder = machine
        machine.table.write_text(" ".join(self.rows))

    def recover(self):
        """Check that refusing everything is not how the rule was kept."""
        if self.away:
            self.outage(self.away)
        target = self.rng.choice(self.members)
        self.move(target)
        for each in self.members:
            each.placed = (target.name,)
            each.up()
            assert in_daemon(each.resolve, "db") == {target.address}
        assert [each for each in self.members if each.db] == [target]

    def up(self, machine):
        machine.up()

    def sudo_up(self, machine):
        if self.called:
            machine.up(sudo=True)

    def down(self, machine):
        if self.called:
            machine.down()

    def plain_down(self, machine):
        machine.plain(self.rng.choice(["stop", "down"]) if self.called else "stop")

    def plain_up(self, machine):
        has_data = machine.db or (machine.disk / "rows/table").exists()
        if self.called and (has_data or machine is not self.holder) and machine.on_meshd:
            machine.plain("up")

    def place(self, machine):
        for each in (machine, *self.rng.sample(self.members, 2)):
            each.placed = (machine.name,)
        machine.up()

    def replicate(self, machine):
        pair = (machine, self.rng.choice(self.members))
        for each in pair:
            each.placed = tuple(one.name for one in pair)
            with contextlib.suppress(Failed):
                each.up()

    def copy(self, machine):
        """Copy the data to a host, and tell meshd nothing."""
        if self.holder not in (None, machine) and (self.holder.disk / "rows/table").exists():
            shutil.copytree(self.holder.disk / "rows", machine.disk / "rows", dirs_exist_ok=True)

    def move(self, machine):
        """Move db as the guide says. Only if the data is out of reach does the user accept a loss."""
        if machine is self.away:
            return
        for each in self.connected:
            each.plain("stop")
        if self.holder in self.connected:
            self.copy(machine)
        machine.placed = (machine.name,)
        option = "copied" if (machine.disk / "rows/table").exists() else "abandoned"
        machine.up(**{option: [NAMES[self.fleet.kind]]})
        self.rows = {*machine.table.read_text().split()}

    def delete_data(self, machine):
        if self.called:
            machine.plain("down")
            shutil.rmtree(machine.disk / "rows", ignore_errors=True)
            if self.rng.random() < 0.5:  # an empty mount point stays
                (machine.disk / "rows").mkdir()

    def outage(self, machine):
        """Cut off a host, or let the one that is cut off return."""
        world = self.fleet.world
        if self.away:
            self.away = None
            run_sync(world.heal)
        else:
            self.away = machine
            run_sync(world.cut_off.add, machine.cluster.me)

    def forget(self, _):
        if self.called and self.away in self.members[1:] and len(self.members) == 4:
            self.members[0].client.post("forget", body={"host": self.away.name, "fenced": True})
            run_sync(self.fleet.world.down.add, self.away.cluster.me)
            self.members.remove(self.away)
            self.away = None


async def play(seed, folder):
    folder.mkdir()
    with pytest.MonkeyPatch.context() as monkeypatch:
        await trio.to_thread.run_sync(lambda: User(seed, folder, monkeypatch).run())


@pytest.mark.seeds(12)
async def test_no_caller_reaches_a_copy_that_lacks_a_write(seed, tmp_path):
    await play(seed, tmp_path / "hosts")


async def test_an_abandoned_anonymous_volume_loses_although_its_host_adopts_it(tmp_path, monkeypatch):
    def sequence():
        fleet = Fleet("anonymous", tmp_path, monkeypatch)
        old, new, *_ = fleet.machines
        old.plain("up")
        run_sync(fleet.world.cut_off.add, old.cluster.me)
        old.up()
        fleet.world.time += 10
        new.placed = (new.name,)
        new.up(abandoned=["db:/data"])
        run_sync(fleet.world.heal)
        assert in_daemon(old.resolve, "db") == {new.address}

    await trio.to_thread.run_sync(sequence)


def nothing(*_):
    return ()


@pytest.mark.parametrize("kind", NAMES)
async def test_only_the_check_of_unreachable_hosts_protects_their_unrecorded_data(
    kind, tmp_path, monkeypatch
):
    """Random sequences rarely get here, because their first `up` records the data."""

    def sequence():
        fleet = Fleet(kind, tmp_path, monkeypatch)
        old, new, *_ = fleet.machines
        old.plain("up")
        old.table.write_text("a row")
        run_sync(fleet.world.cut_off.add, old.cluster.me)
        new.placed = (new.name,)
        with pytest.raises(Failed, match="may have the data"):
            new.up()
        assert in_daemon(new.resolve, "db") == set()

        monkeypatch.setattr(unrecorded, "_check_unreachable_hosts", nothing)
        new.up()
        assert in_daemon(new.resolve, "db") == {new.address}
        assert new.table.read_text() == ""

    await trio.to_thread.run_sync(sequence)


SAFEGUARDS = {
    "recording a first start": (locations, "record_started", nothing),
    "reading the record": (DataMount, "recorded", lambda *_: {}),
    "staying with the data": (datachecks, "location_constraints", nothing),
    "one host for a mount": (ties, "shared_mount_constraints", nothing),
    "changed mounts": (mountchanges, "check_changed_mounts", nothing),
    "deleted data": (datachecks, "_check_recorded_data_exists", nothing),
    "emptied data": (datachecks, "empty_since_ms", lambda _: 0),
    "folders of other hosts": (unrecorded, "_find_folders", nothing),
    "a move outranks the past": (
        datalocations,
        "_decision_version",
        lambda cluster, _: Version(0, 0, cluster.me),
    ),
    "recognising second copies": (DataLocations, "elsewhere", nothing),
    "DNS": (Zone, "_without_second_copies", lambda _, endpoints: endpoints),
    "Docker's own answer": (shortnames, "_has_second_copy", nothing),
    "load balancing": (ServiceTable, "use_data_locations", nothing),
    "following a move": (SecondCopyGuard, "_location_changed", nothing),
}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
async def test_the_rule_is_broken_without_a_safeguard(safeguard, monkeypatch, tmp_path):
    monkeypatch.setattr(*SAFEGUARDS[safeguard])
    for number in range(1, 300):
        try:
            await play(number, tmp_path / str(number))
        except LostWriteError:
            return
        except (AssertionError, Failed):  # another symptom has ended the sequence
            continue
    pytest.fail("no sequence lost a write")
