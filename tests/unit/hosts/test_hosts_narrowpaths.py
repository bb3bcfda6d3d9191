"""How often the tunnels' MTUs are decided."""

from types import SimpleNamespace

import pytest
import trio

from meshd.hosts.narrowpaths import PEERS_PER_ROUND, NarrowPaths


@pytest.mark.parametrize(("peers", "expected"), [(2, 26), (PEERS_PER_ROUND + 1, 3)])
async def test_a_large_cluster_batches_path_changes_but_not_icmp_errors(
    autojump_clock, nursery, peers, expected
):
    async def nothing_held(_):
        return {}

    async def look():
        rounds.append(trio.current_time())
        paths._reported.clear()

    cluster = SimpleNamespace(
        me=0,
        hosts={0: SimpleNamespace(underlay_mtu=1500, vtep=bytes(4))},
        node=SimpleNamespace(paths=dict.fromkeys(range(peers), SimpleNamespace(mtu=1400))),
        reconciler=SimpleNamespace(in_kernel_thread=nothing_held),
        kernel=SimpleNamespace(tunnel_routes=SimpleNamespace(held=None)),
    )
    paths, rounds = NarrowPaths(cluster), []
    paths.look = look
    nursery.start_soon(paths.run)
    for _ in range(25):
        await trio.sleep(0.09)
        paths.path_changed(SimpleNamespace(peer=1))
    await trio.sleep(0.01)
    assert len(rounds) == expected
    paths.received([b"\x45" + bytes(47)])
    await trio.sleep(0.01)
    assert len(rounds) == expected + 1
