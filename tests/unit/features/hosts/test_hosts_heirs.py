"""How a leaving host finds heirs that answer. Hosts are in memory, time is virtual."""

import pytest
import trio

from meshd.features.hosts import heirs
from tests.support.world import World


@pytest.mark.parametrize("silent", [0, 1, 2, 5])
async def test_running_host_is_found_behind_preferred_heirs_that_do_not_answer(
    silent, autojump_clock, monkeypatch
):
    leaving, *others = World(silent + 2).hosts
    alive = [host.me for host in others]

    async def ask(cluster, host, query, request):
        if host in alive[:silent]:
            await trio.sleep_forever()
        return heirs.HeirReply(leaving=False)

    monkeypatch.setattr(heirs.queries, "ask", ask)
    assert await heirs.Heirs(leaving).find(alive, lambda hosts: {*hosts[:1]}) == alive[silent:]
