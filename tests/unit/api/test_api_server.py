"""api.sock as a whole: the real server, routes and use cases behind a real socket; the cluster is in memory
(tests/support/world.py)."""

import json
import os
import shutil
from types import SimpleNamespace

import pytest
import trio

from meshd.api.server import open_api_server
from meshd.errors import Conflict
from meshd.runtimes.docker.server import DockerServer
from meshd.system.agent.watchdog import Heartbeat
from tests.support.cluster import BOOT
from tests.support.http_site import HEAD, LAST, Site, parse
from tests.support.world import World

WEB = {"network": "blue", "name": "web", "netns": {"cookie": 7, "boot_id": BOOT}}


@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
async def test_curl_makes_a_network_attaches_and_watches_until_the_daemon_stops(tmp_path):
    (host,) = World().hosts
    path = str(tmp_path / "api.sock")

    async def curl(url, body=None, *args):
        command = ["curl", "-sS", "--unix-socket", path, "-w", "\n%{http_code}", *args, f"http://meshd{url}"]
        if body is not None:
            command += ["--data-binary", "@-"]
        done = await trio.run_process(command, capture_stdout=True, stdin=(body or "").encode())
        body, _, status = done.stdout.decode().rpartition("\n")
        return int(status), json.loads(body)

    api = await open_api_server(host.api.served, tmp_path)
    watched, watching, follow = [], trio.Event(), host.events.follow

    def subscribed():
        watching.set()
        return follow()

    host.events.follow = subscribed

    async def watch():
        command = ["curl", "-sSN", "--unix-socket", path, "http://m/v1/events?follow=1"]
        done = await trio.run_process(command, capture_stdout=True)  # a torn stream would be exit status 18
        watched.extend(json.loads(line)["kind"] for line in done.stdout.splitlines())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(api.serve)
        host.events.publish("member-alive")
        nursery.start_soon(watch)
        assert (await curl("/v1/members"))[1][0]["name"] == "host1"
        assert (await curl("/v1/networks", '{"name":"blue"}'))[0] == 201
        assert (await curl("/v1/endpoints", json.dumps(WEB)))[0] == 201
        assert (await curl("/v1/endpoints", json.dumps(WEB)))[0] == 200
        assert (await curl("/v1/networks/blue", None, "-X", "DELETE"))[0] == 409
        assert (await curl("/v1/endpoints", '{"a":' + "[" * 30_000))[0] == 400
        assert (await curl("/v1/networks", "x" * 2_000_000))[0] == 413
        await watching.wait()
        await api.stop()
    assert watched == ["member-alive", "network-created", "endpoint-added"]
    assert not (tmp_path / "api.sock").exists()


async def test_a_second_daemon_leaves_the_first_ones_socket_alone(tmp_path):
    (host,) = World().hosts
    api = await open_api_server(host.api.served, tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(api.serve)
        with pytest.raises(Conflict, match="another process is listening"):
            await open_api_server(host.api.served, tmp_path)
        assert (tmp_path / "api.sock").is_socket()
        await api.stop()


@pytest.mark.root
async def test_a_folder_of_dockers_that_is_roots_alone_is_told_of_and_ends_nothing(tmp_path):
    """dockerd makes /run/docker so, where systemd has not been there before with the socket."""
    told = []
    plugin = DockerServer(
        World().hosts[0].features.docker, str(tmp_path / "plugins" / "meshd.sock"), [], told.append
    )
    tmp_path.chmod(0o700)
    os.seteuid(65534)
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(plugin.run)
            await plugin.stop()
    finally:
        os.seteuid(0)
    assert told == [
        f"cannot serve the Docker plugin socket: {tmp_path}/plugins/meshd.sock: Permission denied"
    ]


async def test_dockers_socket_is_served_once_its_place_is_free_and_the_alarm_is_over(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.runtimes.docker.server.RETRY_S", 0.01)
    told, over, place = [], trio.Event(), tmp_path / "meshd.sock"

    def troubled(why):
        told.append(why)
        if not why:
            over.set()

    place.write_text("a file")
    (host,) = World().hosts
    plugin = DockerServer(host.features.docker, str(place), [], troubled)
    async with trio.open_nursery() as nursery:
        await nursery.start(plugin.run)
        place.unlink()
        with trio.move_on_after(60):
            await over.wait()
        await plugin.stop()
    assert "exists and is not a socket" in told[0]
    assert told[-1] == ""


@pytest.mark.parametrize(
    ("uid", "gid", "groups", "known", "given"),
    [
        (0, 0, [], "meshd", [4711]),
        (7, 4711, [], "meshd", [4711]),
        (7, 7, [4711], "meshd", [4711]),
        (7, 7, [], "meshd", []),
        (0, 0, [], "other", []),
    ],
)
async def test_the_socket_is_group_meshds_where_the_daemon_can_give_it_to_that(
    tmp_path, monkeypatch, uid, gid, groups, known, given
):
    chowned = []
    monkeypatch.setattr(
        "meshd.api.server.os",
        SimpleNamespace(geteuid=lambda: uid, getegid=lambda: gid, getgroups=lambda: groups),
    )
    monkeypatch.setattr("grp.getgrnam", {known: SimpleNamespace(gr_gid=4711)}.__getitem__)
    monkeypatch.setattr(os, "chown", lambda _path, _uid, group: chowned.append(group))
    loop = Heartbeat()
    api = await open_api_server(World().hosts[0].api.served, tmp_path, loop=loop)
    async with trio.open_nursery() as nursery:
        await nursery.start(api.serve)
        assert ((tmp_path / "api.sock").stat().st_mode & 0o777, chowned) == (0o660, given)
        await trio.testing.wait_all_tasks_blocked()
        assert loop.last
        await api.stop()
        assert os.listdir(tmp_path) == []


async def test_a_member_of_group_meshd_reads_and_a_body_has_a_mebibyte_at_most(tmp_path, monkeypatch):
    monkeypatch.setattr("grp.getgrnam", lambda _: SimpleNamespace(gr_gid=os.getegid()))
    monkeypatch.setattr("meshd.api.server.AccessPolicy.may_change", lambda *_: False)
    api, site = (
        await open_api_server(World().hosts[0].api.served, tmp_path),
        Site(str(tmp_path / "api.sock"), None, None),
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(api.serve)
        assert parse(await site.say(LAST % b"healthz"))[0][0] == 200
        assert b"larger than 1048576 bytes" in await site.say(HEAD + b"Content-Length: 1048577\r\n\r\n")
        await api.stop()
