"""When Docker's plugin socket is served, and what it takes."""

import json
import math
from contextlib import AsyncExitStack

import pytest
import trio
import trio.testing

from meshd.runtimes.docker.server import DockerServer
from meshd.system.agent.watchdog import Heartbeat
from meshd.system.http.listen import listen
from tests.support.http_site import Site, parse
from tests.support.world import World


async def call(path, method, body=b"", length=0):
    head = f"POST /{method} HTTP/1.1\r\nHost: m\r\nConnection: close\r\nContent-Length: {length or len(body)}\r\n\r\n"
    [(status, _, answer)] = parse(await Site(str(path), None, None).say(head.encode() + body))
    assert status == 200
    return json.loads(answer)


@pytest.mark.parametrize(("every_s", "within_s"), [(math.inf, 30), (2, 2)])
async def test_the_socket_comes_once_docker_has_made_its_folder(tmp_path, autojump_clock, every_s, within_s):
    path, told, loop = tmp_path / "p" / "m.sock", [], Heartbeat(every_s)
    server = DockerServer(World().hosts[0].features.docker, str(path), [], told.append, loop)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        await trio.sleep(61)
        assert (told, loop.last) == ([], 60)
        path.parent.mkdir()
        await trio.sleep(within_s)
        assert (told, loop.last, path.stat().st_mode & 0o777) == ([""], 60 + within_s, 0o600)
        assert "Implements" in await call(path, "Plugin.Activate")
        await server.stop()
        assert not path.exists()


@pytest.mark.root  # other users get fewer connections
async def test_systemds_socket_needs_no_folder_and_takes_many_and_large_calls(tmp_path, autojump_clock):
    path = str(tmp_path / "unit.sock")
    server = DockerServer(
        World().hosts[0].features.docker, str(tmp_path / "p" / "m.sock"), [listen(path, 0o600)], [].append
    )
    async with trio.open_nursery() as nursery, AsyncExitStack() as others:
        await nursery.start(server.run)
        for _ in range(128):
            await others.enter_async_context(await trio.open_unix_socket(path))
        assert await call(path, "NetworkDriver.CreateNetwork", b'{"NetworkID":"n1"}') == {}
        refused = await call(path, "Plugin.Activate", length=1 << 30)
        assert refused["Err"] == "request body larger than 8388608 bytes"
        await server.stop()
