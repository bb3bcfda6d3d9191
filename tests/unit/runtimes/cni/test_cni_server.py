"""The socket that the CNI executable calls."""

import os
import stat
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from meshcni import plugin
from meshd.errors import Unavailable
from meshd.runtimes.cni import server
from meshd.system.agent.watchdog import Heartbeat
from tests.support.http_site import LAST, Site, parse
from tests.support.world import World
from tests.unit.runtimes.cni.cni_calls import ROOT


async def open_cni(*args, **more):
    (host,) = World().hosts
    return await server.open_cni_server(host.features.cni.ctx, *args, **more)


@pytest.mark.parametrize("restarted", [False, True])
async def test_socket_and_queue_are_their_owners_alone_and_a_large_request_is_answered(
    tmp_path, monkeypatch, nursery, restarted
):
    monkeypatch.chdir(tmp_path)  # a socket's path is short
    if restarted:
        (tmp_path / "cni-del").mkdir(0o700)
    served, _ = await open_cni(Path())
    await nursery.start(served.serve)
    assert [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in ("cni.sock", "cni-del")] == [
        0o600,
        0o700,
    ]
    body = plugin.pack_records([(b"V", b"1"), (b"C", bytes(2 << 20))])
    async with await trio.open_unix_socket("cni.sock") as stream:
        await stream.send_all(
            b"POST /cni HTTP/1.1\r\nHost: meshd\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        )
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
    await served.stop()


async def test_no_socket_is_left_where_the_queue_cannot_be_made(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cni-del").touch()
    with pytest.raises(Unavailable, match="cannot be written: File exists"):
        await open_cni(Path())
    assert not (tmp_path / "cni.sock").exists()


async def test_with_a_socket_from_systemd_the_folder_is_made_and_other_users_are_kept_out(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(server, "open_listeners", lambda path, mode, group, passed: passed)
    monkeypatch.setattr(server, "ApiServer", lambda *parts: parts)
    (standing, http), _ = await open_cni(tmp_path / "run", ["passed"])
    assert (standing, (tmp_path / "run/cni-del").is_dir()) == (["passed"], True)
    assert [http.admits(ROOT._replace(uid=uid)) for uid in (0, os.geteuid() + 1)] == [True, False]


@pytest.mark.root  # other users get fewer connections
async def test_many_containers_start_at_once_and_the_watchdog_hears_of_it(
    tmp_path, monkeypatch, nursery, mock_clock
):
    monkeypatch.chdir(tmp_path)
    served, _ = await open_cni(Path(), loop=(loop := Heartbeat()))
    mock_clock.jump(7)
    await nursery.start(served.serve)
    async with AsyncExitStack() as others:
        for _ in range(128):
            await others.enter_async_context(await trio.open_unix_socket("cni.sock"))
        [(status, _, _)] = parse(await Site("cni.sock", None, None).say(LAST % b"x"))
    assert (status, loop.last) == (404, 7)
    await served.stop()
