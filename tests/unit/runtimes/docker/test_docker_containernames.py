"""Reading container names, from an engine that is a few lines of HTTP on a unix socket in the same loop."""

import errno
import gc
import json
import math
import socket
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import unquote

import pytest
import trio
import trio.testing

from meshd import config
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import Unavailable
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.networks import networks
from meshd.model import UNKNOWN_NETNS
from meshd.runtimes.docker.containers import containernames
from meshd.runtimes.docker.containers.containernames import ContainerNameSync
from meshd.runtimes.docker.helper import namesender, sandboxes
from meshd.runtimes.docker.helper.engine import BODY_MAX_BYTES, PROBE, PROBE_S
from tests.support.cluster import BOOT
from tests.support.world import World, attach

NET, EP = "n" * 64, "e" * 64


class Engine:
    """``containers``: id -> what inspect shows; None: it never answers. Events are what ``tell`` sends."""

    def __init__(self, path):
        self.path = path
        self.containers = {}
        self.asked = []
        self.listing = None
        self.hangs = False
        self.probes = 0  # the requests that test for a hang, which are not in ``asked``
        self.probe_s = 0  # how long it takes to answer one; may be changed meanwhile
        self._events, self._coming = trio.open_memory_channel(100)
        self._done = trio.Event()

    def tell(self, kind, container, **attributes):
        actor = {"ID": container, "Attributes": attributes}
        if kind == "network":
            actor = {"ID": NET, "Attributes": {"container": container}}
        self._events.send_nowait(json.dumps({"Type": kind, "Action": "x", "Actor": actor, "time": 1}))

    def end(self):
        self._events.send_nowait(None)

    async def answer(self, stream):
        head = await stream.receive_some(4096)
        target = unquote(head.split()[1].decode())
        if head == PROBE:
            self.probes += 1
            began = trio.current_time()
            while trio.current_time() - began < self.probe_s:  # noqa: ASYNC110
                await trio.sleep(1)
            await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n[]")
            return
        self.asked.append(target.partition("?")[0])
        if target.startswith("/events"):
            await stream.send_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
            async for line in self._coming:
                if line is None:
                    break
                for part in (line[:20], line[20:] + "\n"):  # a line may come in pieces
                    await stream.send_all(f"{len(part):x}\r\n{part}\r\n".encode())
            await stream.send_all(b"0\r\n\r\n")
            return
        if self.hangs:
            await trio.sleep_forever()
        if self.containers.get(target.split("/")[2], {}) is None:
            await trio.sleep_forever()
        status, body = "200 OK", b"[]"
        if target.startswith("/containers/json"):
            body = (
                self.listing
                or json.dumps([{"Id": each, "Names": ["x"]} for each in self.containers]).encode()
            )
        else:
            found = self.containers.get(target.split("/")[2])
            status, body = ("404 Not Found", b"{}") if found is None else (status, json.dumps(found).encode())
        await stream.send_all(f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)

    async def serve(self, task_status=trio.TASK_STATUS_IGNORED):
        listener = trio.socket.socket(trio.socket.AF_UNIX)
        await listener.bind(self.path)
        listener.listen(10)
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, self.answer, [trio.SocketListener(listener)])
            task_status.started()
            await trio.sleep_forever()


def shown(name, endpoint=EP, aliases=None, options=None):
    plugged = {"EndpointID": endpoint, "Aliases": aliases, "DriverOpts": options, "NetworkID": NET}
    return {
        "Id": "c1",
        "Name": name,
        "NetworkSettings": {"Networks": {"blue": plugged, "other": {"EndpointID": ""}}},
    }


@asynccontextmanager
async def site():
    """A host with an endpoint of Docker's, an engine, and the reader of its names."""
    (cluster,) = World().hosts
    await networks.create_network(cluster, NetworkRequest("blue", "overlay", ("10.1.0.0/24",)))
    request = AttachRequest("blue", Netns(UNKNOWN_NETNS, BOOT), "eth", name=EP[:12])
    await attach(cluster, request, f"docker/{NET}/{EP}")
    with tempfile.TemporaryDirectory() as folder:
        engine = Engine(str(Path(folder) / "docker.sock"))
        cluster.settings = config.parse(
            f'[host]\nrun_dir = "{folder}"\nstate_dir = "{folder}/state"\n[docker]\nnames = true\nsocket = "{engine.path}"',
            "f",
        )
        async with trio.open_nursery() as nursery:
            yield cluster, engine, nursery
            nursery.cancel_scope.cancel()


def new_reader(cluster):
    return ContainerNameSync(
        cluster,
        cluster.features.endpoints.ctx,
        cluster.features.dns.resolver,
        cluster.features.endpoints.propagation,
        cluster.features.services.service_table,
        cluster.features.policy.policies,
    )


def named(cluster):
    (endpoint,) = cluster.endpoints.values()
    return endpoint.name, endpoint.aliases


async def until(holds):
    for _ in range(2000):
        if holds():
            return
        await trio.sleep(0.01)
    raise AssertionError("never")


@pytest.mark.parametrize(
    "container, result",
    [
        (shown("/web", aliases=["www", "c1", "www", "not a name", "web"]), ("web", ("www", "c1"))),
        (shown("/web", aliases=None), ("web", ())),
        (shown("/" + "x" * 64), (EP[:12], ())),
        (
            shown("/web", options={"name": "mine", "alias": "a,b"}, aliases=["c1"]),
            (EP[:12], ("a", "b", "c1")),
        ),
        (shown("/web", endpoint="f" * 64), (EP[:12], ())),
        (shown("/web", aliases=[f"a{n}" for n in range(100)]), ("web", tuple(f"a{n}" for n in range(64)))),
        ({"Id": "c1"}, (EP[:12], ())),
    ],
    ids=["plain", "no aliases", "too long", "named by an option", "not ours", "many", "bare"],
)
async def test_what_a_running_container_is_called(container, result):
    async with site() as (cluster, engine, nursery):
        engine.containers["c1"] = container
        await nursery.start(engine.serve)
        nursery.start_soon(new_reader(cluster).run)
        await until(lambda: "/containers/c1/json" in engine.asked)
        engine.tell("container", "gone")  # what comes later is seen after it
        await until(lambda: "/containers/gone/json" in engine.asked)
        assert named(cluster) == result


async def test_events_name_what_starts_is_connected_or_renamed():
    async with site() as (cluster, engine, nursery):
        await nursery.start(engine.serve)
        nursery.start_soon(new_reader(cluster).run)
        await until(lambda: "/containers/json" in engine.asked)
        engine.containers["c1"] = shown("/web")
        engine.tell("network", "c1")
        await until(lambda: named(cluster)[0] == "web")
        engine.containers["c1"] = shown("/later", aliases=["x"])
        engine.tell("container", "c1")
        await until(lambda: named(cluster) == ("later", ("x",)))
        written = len(cluster.disk.batches)
        engine.tell("container", "c1")
        engine.tell("container", "gone")
        await until(lambda: engine.asked[-1] == "/containers/gone/json")
        assert len(cluster.disk.batches) == written  # the same name is not written again


async def test_who_ends_it_while_the_engine_does_not_answer_leaves_no_stream_behind():
    async with site() as (cluster, engine, nursery):
        await nursery.start(engine.serve)
        nursery.start_soon(new_reader(cluster).run)
        await trio.testing.wait_all_tasks_blocked()
        engine.hangs = True
        engine.tell("container", "c1", name="web")
        await until(lambda: "/containers/c1/json" in engine.asked)
    gc.collect()  # what was left would be warned of now, and a warning is an error


async def test_a_container_that_the_engine_is_stuck_with_keeps_no_other_from_its_name(autojump_clock):
    """dockerd holds a container's lock while it starts or stops it, and answers about it afterwards only."""
    async with site() as (cluster, engine, nursery):
        engine.containers = {"stuck": None, "c1": shown("/web")}
        await nursery.start(engine.serve)
        nursery.start_soon(new_reader(cluster).run)
        await until(lambda: named(cluster)[0] == "web")


async def test_an_engine_that_is_away_or_breaks_off_is_followed_again(autojump_clock):
    async with site() as (cluster, engine, nursery):
        names = new_reader(cluster)
        nursery.start_soon(names.run)
        await trio.sleep(2 * containernames.RETRY_S)
        assert cluster.alarms == {}  # a restart of the engine raises no alarm
        engine.containers["c1"] = shown("/web")
        await nursery.start(engine.serve)
        await until(lambda: named(cluster)[0] == "web")
        engine.containers["c1"] = shown("/again")
        engine.end()
        await until(lambda: named(cluster)[0] == "again")


@pytest.mark.parametrize("listing", [b"{", b"[7]", b"\xff", b'[{"Id":"c1"}]' + b" " * BODY_MAX_BYTES])
async def test_an_answer_that_is_none_ends_nothing(autojump_clock, listing):
    async with site() as (cluster, engine, nursery):
        engine.listing = listing
        engine.containers["c1"] = shown("/web")
        await nursery.start(engine.serve)
        nursery.start_soon(new_reader(cluster).run)
        await until(lambda: engine.asked.count("/containers/json") > 1)
        engine.listing = None
        await until(lambda: named(cluster)[0] == "web")


@pytest.mark.parametrize("number", [errno.EACCES, errno.EPERM])
async def test_a_socket_that_is_closed_to_the_daemon_is_told_with_what_to_do(
    autojump_clock, monkeypatch, number
):
    async with site() as (cluster, engine, nursery):
        open_ = trio.open_unix_socket

        async def refused(path):
            await trio.lowlevel.checkpoint()
            raise PermissionError(number, "Permission denied")

        monkeypatch.setattr(trio, "open_unix_socket", refused)  # root may open any
        nursery.start_soon(new_reader(cluster).run)
        await until(lambda: cluster.alarms)
        assert "turn off [docker] names instead: sed -i" in cluster.alarms["docker-names"]
        monkeypatch.setattr(trio, "open_unix_socket", open_)
        await nursery.start(engine.serve)
        await until(lambda: not cluster.alarms)


async def test_an_endpoint_that_cannot_be_named_keeps_no_other_of_its_container_from_its_name(
    autojump_clock, monkeypatch
):
    async with site() as (cluster, engine, nursery):
        (first,) = cluster.endpoints
        more = AttachRequest("blue", Netns(UNKNOWN_NETNS, BOOT), "eth", name="second")
        second = await attach(cluster, more, f"docker/{NET}/{'f' * 64}")
        update = amend.update_endpoint_record

        async def refuses(cluster, id_, *said):
            if id_ == first:
                raise Unavailable("the disk is full")
            await update(cluster, id_, *said)

        monkeypatch.setattr(amend, "update_endpoint_record", refuses)
        both = shown("/web")
        both["NetworkSettings"]["Networks"]["red"] = {"EndpointID": "f" * 64}
        engine.containers["c1"] = both
        await nursery.start(engine.serve)
        nursery.start_soon(new_reader(cluster).run)
        await until(lambda: cluster.endpoints[second.id].name == "web")
        assert cluster.endpoints[first].name == EP[:12]


async def test_without_the_setting_a_program_of_its_own_reads_the_names_once_there_is_an_endpoint_of_dockers():
    async with site() as (cluster, engine, nursery):
        cluster.settings = config.parse(f'[host]\nrun_dir = "{Path(engine.path).parent}"', "f")
        listener = trio.socket.socket(trio.socket.AF_UNIX)
        await listener.bind(str(Path(engine.path).with_name(containernames.SOCKET)))
        listener.listen()
        engine.containers["c1"] = shown("/web", aliases=["www"])
        await nursery.start(engine.serve)
        ended = trio.Event()

        async def program():
            connection, _ = await listener.accept()  # systemd does, and starts the program
            await namesender.stream_container_names(engine.path, socket.socket(fileno=connection.detach()))
            ended.set()

        nursery.start_soon(program)
        async with trio.open_nursery() as daemon:
            daemon.start_soon(new_reader(cluster).run)
            await until(lambda: named(cluster) == ("web", ("www",)))
            engine.containers["c1"] = shown("/later")
            engine.tell("container", "c1")
            await until(lambda: named(cluster)[0] == "later")
            assert not ended.is_set()
            daemon.cancel_scope.cancel()
        await ended.wait()
        listener.close()


@pytest.fixture
def sender(monkeypatch):
    """What the sender says on each connection before it falls silent, or the error of connecting."""
    said, open_ends = [], []

    async def connect(_path):
        what = said.pop(0) if said else b""
        if isinstance(what, Exception):
            raise what
        ours, theirs = socket.socketpair()
        open_ends.append(theirs)
        theirs.sendall(what)
        return trio.SocketStream(trio.socket.from_stdlib_socket(ours))

    monkeypatch.setattr(trio, "open_unix_socket", connect)
    yield said
    for each in open_ends:
        each.close()


WEB = f'[{{"endpoint":"{EP}","name":"web"}}]\n'.encode()


@pytest.mark.parametrize(
    "trouble",
    [trio.TooSlowError(), ZeroDivisionError(), PermissionError(13, "no"), b" " * 201],
    ids=["late", "a fault", "closed", "an endless line"],
)
async def test_the_sender_is_asked_again_after_any_trouble(autojump_clock, sender, monkeypatch, trouble):
    monkeypatch.setattr(containernames, "LINE_MAX_BYTES", 200)
    monkeypatch.setattr(containernames, "API_READ_BYTES", 50)
    sender += [trouble, WEB.rjust(201)]
    async with site() as (cluster, _, nursery):
        cluster.settings = config.Settings()
        nursery.start_soon(new_reader(cluster).run)
        await trio.testing.wait_all_tasks_blocked()
        assert (len(sender), cluster.alarms) == (1, {})
        await trio.sleep(11)
        assert named(cluster) == ("web", ())


async def test_names_are_read_at_the_start_where_any_endpoint_is_dockers(mock_clock, sender):
    sender.append(WEB)
    async with site() as (cluster, _, nursery):
        cluster.settings = config.Settings()
        await attach(cluster, AttachRequest("blue", Netns(7, BOOT), name="by-hand"))
        nursery.start_soon(new_reader(cluster).run)
        await trio.testing.wait_all_tasks_blocked()
        assert {each.name for each in cluster.endpoints.values()} == {"web", "by-hand"}


async def test_names_are_read_once_docker_has_an_endpoint_and_given_to_its_own_alone(autojump_clock, sender):
    sender.append(b'[{"endpoint":"ended"}]\n' + WEB)
    (cluster,) = World().hosts
    await networks.create_network(cluster, NetworkRequest("blue"))
    names = new_reader(cluster)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(names.run)
        await trio.sleep(60)
        assert len(sender) == 1
        for cookie, owner in enumerate((f"cni/{NET}/{EP}", f"docker/{NET}/{EP}", f"docker/{NET}/ended"), 1):
            made = await attach(cluster, AttachRequest("blue", Netns(cookie, BOOT), name="old"), owner)
        cluster.endpoints.pop(made.id)
        names.wanted.set()
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    assert sorted(
        (cluster.attachments[id_].owner[:3], each.name) for id_, each in cluster.endpoints.items()
    ) == [("cni", "old"), ("doc", "web")]


@pytest.mark.parametrize(
    ("trouble", "why"),
    [
        (FileNotFoundError(2, "No such file or directory"), "No such file or directory"),
        (PermissionError(13, "Permission denied"), "Permission denied"),
        (b"", "no answer in time"),
    ],
    ids=["stopped", "closed to the daemon", "hung"],
)
async def test_a_unit_that_cannot_be_reached_raises_an_alarm_until_it_answers(
    autojump_clock, sender, trouble, why
):
    sender += [trouble] * 100
    async with site() as (cluster, _, nursery):
        cluster.settings = config.Settings()
        nursery.start_soon(new_reader(cluster).run)
        await trio.sleep(9)
        assert cluster.alarms == {}
        await trio.sleep(55)
        assert f"the unit meshd-docker-names does not answer ({why})" in cluster.alarms["docker-names"]
        sender[:] = [WEB]
        await trio.sleep(25)
        await until(lambda: not cluster.alarms)


async def test_an_engine_that_stays_away_raises_an_alarm_only_while_docker_has_endpoints(autojump_clock):
    async with site() as (cluster, engine, nursery):
        names = new_reader(cluster)
        nursery.start_soon(names.run)
        await trio.sleep(30)
        assert f"{engine.path}: No such file or directory; start Docker" in cluster.alarms["docker-names"]
        await detach(cluster.features.endpoints.ctx, *cluster.endpoints, force=True)
        names.review()
        assert cluster.alarms == {}


async def alarms_during(cluster, names, seconds):
    """Review the alarms as the daemon does, and return the codes of all that were raised."""
    found = set()
    for _ in range(int(seconds / 5)):
        await trio.sleep(5)
        names.review()
        found.update(cluster.alarms)
    return found


async def test_hung_engine_raises_an_alarm_until_it_answers_and_a_slow_one_none(autojump_clock):
    async with site() as (cluster, engine, nursery):
        await nursery.start(engine.serve)
        nursery.start_soon((names := new_reader(cluster)).run)
        assert not await alarms_during(cluster, names, 10 * PROBE_S)
        assert 10 <= engine.probes <= 11
        engine.probe_s = containernames.HUNG_S - 5
        assert not await alarms_during(cluster, names, 300)
        engine.probe_s = math.inf
        assert await alarms_during(cluster, names, 100) == {"docker-hung"}
        assert cluster.alarms["docker-hung"].endswith(": systemctl restart docker")
        engine.probe_s = 0
        assert not await alarms_during(cluster, names, 100)


async def test_engine_that_hangs_from_the_start_is_reported_as_hung_until_it_exits(autojump_clock):
    async with site() as (cluster, engine, nursery):
        with socket.socket(socket.AF_UNIX) as frozen:
            frozen.bind(engine.path)
            frozen.listen()
            nursery.start_soon((names := new_reader(cluster)).run)
            assert await alarms_during(cluster, names, 100) == {"docker-hung"}
        assert await alarms_during(cluster, names, 100) == {"docker-names"}


async def test_a_container_that_docker_fails_to_describe_is_inspected_again(autojump_clock):
    async with site() as (_, engine, nursery):
        told = []

        async def tell(some):
            told.extend(some)

        engine.containers["c1"] = None
        await nursery.start(engine.serve)
        nursery.start_soon(sandboxes.watch_sandboxes, engine.path, tell)
        await trio.sleep(30)
        assert told == []
        engine.containers["c1"] = shown("/Web")
        await until(lambda: told)
        assert told[0].names == {NET: ["web", "web.blue"]}
