"""What is asked of Docker's engine, what is made of answers that are wrong or late, and the program that passes names on."""

import json
import socket
from urllib.parse import unquote

import pytest
import trio
import trio.testing

from meshd.core.state import compose
from meshd.runtimes.docker.helper import engine, namesender
from meshd.runtimes.docker.helper.engine import ContainerFacts, EngineResponseError

OK = b"HTTP/1.1 200 OK\r\n\r\n"
ALL = "/containers/json?all=true"
WEB = b'{"Name":"/web","NetworkSettings":{"Networks":{"blue":{"EndpointID":"e1"},"red":{}}}}'


class Canned:
    """An engine in memory. ``answers``: by path. After the answer to ``hangs`` it keeps silent instead of closing."""

    def __init__(self):
        self.answers = {
            "/events": OK,
            "/containers/json": OK + b'[{"Id":"c1"}]',
            "/containers/c1/json": OK + WEB,
        }
        self.asked, self.hangs = [], None

    async def connect(self, _path):
        client, server = trio.testing.memory_stream_pair()

        async def answer():
            method, target, _ = client.send_stream.get_data_nowait().decode().split(" ", 2)
            assert method == "GET"
            self.asked.append(target)
            path = target.partition("?")[0]
            path = ALL if target == ALL else path
            await server.send_all(self.answers.get(path, b"HTTP/1.1 404 No\r\n\r\n" + WEB))
            if path != self.hangs:
                await server.send_eof()

        client.send_stream.send_all_hook = answer
        return client


@pytest.fixture
def canned(monkeypatch):
    found = Canned()
    monkeypatch.setattr(trio, "open_unix_socket", found.connect)
    monkeypatch.setattr(engine, "BODY_MAX_BYTES", 100)
    return found


async def followed():
    with trio.move_on_after(11):
        return [some async for some in engine.watch_containers("engine")]


async def test_events_are_asked_for_before_the_list_and_a_container_that_is_gone_ends_nothing(
    autojump_clock, canned
):
    events = b'\r\n{"Type":"network","Actor":{"ID":"n1"}}\n{"Type":"container","Actor":{"ID":"a/b"}}\n'
    canned.answers |= {"/events": OK + events + b" " * 100, "/containers/c1/json": OK + WEB.ljust(100)}
    assert await followed() == [[], [ContainerFacts("e1", "web")], []]
    first, *others = canned.asked
    assert others == ["/containers/json", "/containers/c1/json", ALL, "/containers/a%2Fb/json"]
    filters = json.loads(unquote(first.removeprefix("/events?filters=")))
    assert filters["type"] == ["network", "container"]
    assert filters["event"] == [
        "create",
        "destroy",
        "connect",
        "disconnect",
        "start",
        "rename",
        "health_status",
        "pause",
        "unpause",
        "kill",
        "oom",
        "die",
    ]


@pytest.mark.parametrize(
    ("path", "answer", "error"),
    [
        ("/events", b"", trio.TooSlowError),
        ("/events", b"HTTP/1.1 500 No\r\n\r\n", EngineResponseError),
        ("/events", OK + b" " * 101, EngineResponseError),
        ("/containers/json", OK + b"[", trio.TooSlowError),
        ("/containers/json", OK + b" " * 101, EngineResponseError),
    ],
)
async def test_a_late_wrong_or_overlong_answer_is_given_up(autojump_clock, canned, path, answer, error):
    canned.answers[path], canned.hangs = answer, path
    with pytest.raises(error):
        await followed()


@pytest.mark.parametrize(
    ("answer", "hangs", "tries"),
    [(b"", "/events", 1), (b"", None, 11), (b"HTTP/1.1 500 No\r\n\r\n", None, 11)],
    ids=["silent", "closed", "refused"],
)
async def test_the_sender_tries_the_engine_again_and_ends_with_a_daemon_that_was_killed(
    autojump_clock, canned, answer, hangs, tries
):
    canned.answers["/events"], canned.hangs = answer, hangs
    daemon, to = socket.socketpair()
    async with trio.open_nursery() as nursery:
        with daemon:
            nursery.start_soon(namesender.stream_container_names, "engine", to)
            await trio.sleep(10.5)
            assert len(canned.asked) == tries
            canned.answers["/events"] = OK
            await trio.sleep(1)
            unread = daemon.recv(100, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    assert unread == b'[]\n[{"endpoint":"e1","name":"web"}]\n'


async def test_hostname_and_short_id_are_aliases(autojump_clock, canned, monkeypatch):
    monkeypatch.setattr(engine, "BODY_MAX_BYTES", 1000)
    names = b'"e1","Aliases":["www"],"DNSNames":["web","www","0123456789ab","rabbit1"]'
    canned.answers["/containers/c1/json"] = OK + WEB.replace(b'"e1"', names)
    assert await followed() == [
        [],
        [ContainerFacts("e1", "web", ("www", "0123456789ab", "rabbit1"))],
    ]


async def test_every_container_is_read_from_answers_in_pieces_and_a_name_must_be_one_as_a_whole(
    autojump_clock, canned, monkeypatch
):
    monkeypatch.setattr(engine, "API_READ_BYTES", 16)
    canned.answers["/containers/json"] = OK + b'[{"Id":"c1"},{"Id":"c2"}]'
    canned.answers["/containers/c2/json"] = OK + WEB.replace(b"/web", b"/web/db").replace(b"e1", b"e2")
    assert await followed() == [[], [ContainerFacts("e1", "web")], [ContainerFacts("e2", "")]]


def described(canned, monkeypatch, *, labels=None, image=None, events=(), **config):
    """Serve one container with these labels, its image's labels, and these events about it."""
    monkeypatch.setattr(engine, "BODY_MAX_BYTES", 10_000)
    container = json.loads(WEB) | {"Image": "sha256:1", "Config": {"Labels": labels, **config}}
    container["State"] = {"Health": {"Status": "starting"}}
    canned.answers["/containers/c1/json"] = OK + json.dumps(container).encode()
    if image is not None:
        canned.answers["/images/sha256:1/json"] = OK + json.dumps({"Config": {"Labels": image}}).encode()
    for action, attributes in events:
        event = {"Type": "container", "Action": action, "Actor": {"ID": "c1", "Attributes": attributes}}
        canned.answers["/events"] += json.dumps(event).encode() + b"\n"


COMPOSED = {compose.SERVICE: "web", engine.COMPOSE_HASH: "1"}
ONE_OFF = {compose.SERVICE: "web", compose.ONE_OFF: "True"}


@pytest.mark.parametrize(
    ("labels", "image", "passed"),
    [
        ({"meshd.label.app": "web", "traefik.auth": "secret"}, {}, {"meshd.label.app": "web"}),
        ({"meshd.label.app": "db", "meshd.service": "80"}, {"meshd.label.app": "db", "meshd.service": "80"}, {}),
        ({"meshd.label.app": "web"}, {"meshd.label.app": "db"}, {"meshd.label.app": "web"}),
        (COMPOSED, {compose.SERVICE: "web"}, {compose.SERVICE: "web"}),
        (COMPOSED, COMPOSED, {}),
        (ONE_OFF, {}, ONE_OFF),
        (ONE_OFF, ONE_OFF, {}),
        ({"meshd.label.app": "web"}, None, None),
    ],
    ids=["own", "inherited", "overridden", "built by Compose", "poses as Compose", "one-off of Compose 1.29",
         "poses as one-off", "unreadable image"],
)  # fmt: skip
async def test_only_a_containers_own_labels_for_meshd_are_passed_on(
    canned, monkeypatch, labels, image, passed
):
    described(canned, monkeypatch, labels=labels, image=image)
    inherited = labels if "meshd.service" in (image or ()) else {}
    facts = ContainerFacts("e1", "web", labels=passed, health="starting", container="c1", inherited=inherited)
    assert await followed() == [[], [facts]]


@pytest.mark.parametrize(
    ("service", "aliases", "sources", "is_hook"),
    [
        ("web", ["web"], ["c2"], True),
        ("web", [], ["c2"], False),
        ("web", ["web"], [], False),
        ("web", ["web"], ["gone"], False),
        ("backup", ["backup"], ["c2"], False),
    ],
)
async def test_only_a_hook_gets_the_labels_of_the_container_that_it_prepares(
    canned, monkeypatch, service, aliases, sources, is_hook
):
    own = {compose.SERVICE: "web", compose.ONE_OFF: "False", "meshd.label.app": "web"}
    described(canned, monkeypatch, labels=own, image={})
    canned.answers["/containers/c2/json"] = canned.answers["/containers/c1/json"]
    hook = {
        "Name": "/hook",
        "Config": {"Labels": {compose.SERVICE: service}},
        "HostConfig": {"VolumesFrom": sources},
        "NetworkSettings": {"Networks": {"blue": {"EndpointID": "e1", "Aliases": aliases}}},
    }
    canned.answers["/containers/c1/json"] = OK + json.dumps(hook).encode()
    _, (facts,) = await followed()
    assert facts.labels == (own | {compose.ONE_OFF: "True"} if is_hook else {})


async def test_labelled_containers_are_reported_while_stopped_and_when_created_or_removed(
    canned, monkeypatch
):
    own, inherited = {"meshd.label.app": "web"}, {"meshd.label.role": "admin"}
    labels = own | inherited
    events = [("create", labels), ("create", {}), ("die", labels), ("destroy", labels), ("destroy", {})]
    described(canned, monkeypatch, labels=labels, image=inherited, events=events)
    canned.answers["/containers/c1/json"] = canned.answers["/containers/c1/json"].replace(b'"e1"', b'""')
    canned.answers["/containers/json"] = OK + b"[]"
    stopped = [
        {"Id": "c2", "ImageID": "sha256:1", "Labels": labels},
        {"Id": "c3", "ImageID": "sha256:gone", "Labels": labels},
        {"Id": "c4", "ImageID": "sha256:1", "Labels": {"other": "program"}},
        {"Id": "c5", "ImageID": "sha256:1", "Labels": labels, "State": "running"},
    ]
    canned.answers[ALL] = OK + json.dumps(stopped).encode()
    assert await followed() == [
        [],
        [ContainerFacts("", labels=own, container="c2")],
        [ContainerFacts("", labels=None, container="c3")],
        [ContainerFacts("", existing=("c2", "c3", "c5"))],
        [ContainerFacts("", labels=own, container="c1", inherited=inherited)],
        [ContainerFacts("", labels=None, container="c1")],
        [ContainerFacts("", container="c1", removed=True)],
    ]


@pytest.mark.parametrize(
    ("stop_signal", "sent", "stops"),
    [("", 15, True), ("", 1, False), ("", 9, True), ("SIGQUIT", 3, True), ("quit", 15, False),
     ("10", 10, True), ("SIGRTMIN+3", 37, True)],
)  # fmt: skip
async def test_only_the_stop_signal_means_stopping(canned, monkeypatch, stop_signal, sent, stops):
    described(canned, monkeypatch, events=[("kill", {"signal": str(sent)})], StopSignal=stop_signal)
    assert (await followed())[-1] == ([ContainerFacts("e1", "web", health="stopping")] if stops else [])


async def test_a_pause_overrides_the_health_and_names_the_container(canned, monkeypatch):
    described(canned, monkeypatch)
    path = "/containers/c1/json"
    canned.answers[path] = canned.answers[path].replace(b'"State": {', b'"State": {"Paused": true, ')
    assert await followed() == [[], [ContainerFacts("e1", "web", health="paused", paused="web")]]


async def test_an_unpause_counts_even_if_the_container_cannot_be_inspected(
    autojump_clock, canned, monkeypatch
):
    described(canned, monkeypatch, events=[("unpause", {})])
    path = "/containers/c1/json"
    canned.answers[path] = canned.answers[path].replace(b'"State": {', b'"State": {"Paused": true, ')
    seen = []
    async for endpoints in engine.watch_containers("engine"):
        seen += endpoints
        if endpoints:
            canned.answers[path], canned.hangs = b"", path
    assert [(each.health, each.paused) for each in seen] == [("paused", "web"), ("starting", "")]


async def test_a_disconnect_is_followed_unless_the_container_is_stopping(canned, monkeypatch):
    described(
        canned, monkeypatch, events=[("disconnect", {}), ("kill", {"signal": "15"}), ("disconnect", {})]
    )
    assert [each.health for some in await followed() for each in some] == ["starting", "starting", "stopping"]
