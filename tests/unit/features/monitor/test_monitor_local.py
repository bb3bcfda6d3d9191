"""Containers' interfaces are inspected in batches, and each of them within five minutes."""

import pytest

from meshd.core.plan.objects import ContainerInterface
from meshd.features.monitor.local import BATCH, BATCH_EVERY_S, BROKEN_ENDPOINT, PASS_S, LocalChecks
from meshd.model import Attachment, Endpoint
from tests.support.cluster import BOOT
from tests.support.world import World

ROUND_S = 5


class Containers:
    """A host with ``count`` containers. ``down`` has the ports of the broken ones, ``read`` those inspected."""

    def __init__(self, count):
        self.world = World()
        (self.host,) = self.world.hosts
        self.down, self.read = set(), []
        for number in range(count):
            id_ = number.to_bytes(16, "big")
            self.host.endpoints[id_] = Endpoint(
                b"n" * 16, self.host.me, f"e{number}", number, (), bytes(6), "eth0"
            )
            self.host.attachments[id_] = Attachment(
                BOOT, 1000 + number, "", "eth0", f"mh{number}", f"mp{number}"
            )
        self.host.kernel.far_end = self.far_end
        self.checks = LocalChecks(self.host)

    def far_end(self, port):
        self.read.append(port)
        return ContainerInterface("eth0", port not in self.down, (), bytes(6), 1)

    async def wait(self, seconds, round_s=ROUND_S):
        """Run the periodic check for so long, and return the alarm's text."""
        for _ in range(int(seconds / round_s)):
            await self.checks.run()
            self.world.time += round_s
        return self.host.alarms.get(BROKEN_ENDPOINT.code, "")


@pytest.mark.parametrize("broken", [0, 1000])
async def test_a_thousand_containers_are_read_about_once_in_a_pass(broken):
    containers = Containers(1000)
    containers.down = {f"mh{number}" for number in range(broken)}
    await containers.checks.run(thorough=True)
    assert len(containers.read) == 1000
    containers.read.clear()
    assert bool(await containers.wait(PASS_S)) == bool(broken)
    assert 1000 <= len(containers.read) <= 1200


@pytest.mark.parametrize(("count", "round_s"), [(9, 5), (81, 5), (333, 5), (333, 29), (333, 30)])
async def test_no_container_is_left_out_of_a_pass_however_far_apart_the_rounds_are(count, round_s):
    containers = Containers(count)
    for _ in range(4):
        containers.read.clear()
        await containers.wait(PASS_S + 2 * BATCH_EVERY_S, round_s)
        assert len({*containers.read}) == count


async def test_every_container_gets_its_turn_and_only_a_lasting_fault_is_reported():
    containers = Containers(3 * BATCH)
    containers.down = {"mh0", f"mh{3 * BATCH - 1}"}
    assert not await containers.wait(ROUND_S)
    containers.down.remove("mh0")
    assert not await containers.wait(BATCH_EVERY_S)
    assert (await containers.wait(2 * BATCH_EVERY_S)).startswith(
        f"e{3 * BATCH - 1}'s interface eth0 is down;"
    )


@pytest.mark.parametrize("removed", [False, True])
async def test_the_alarm_ends_with_the_next_batch_however_many_were_broken(removed):
    containers = Containers(10 * BATCH)
    containers.down = {at.host_if for at in containers.host.attachments.values()}
    await containers.checks.run(thorough=True)
    assert await containers.wait(ROUND_S)
    for id_ in [*containers.host.attachments] if removed else ():
        del containers.host.attachments[id_]
    containers.down.clear()
    assert not await containers.wait(BATCH_EVERY_S)
