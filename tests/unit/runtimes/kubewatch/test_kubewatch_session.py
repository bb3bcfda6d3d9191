"""The watcher between a fake API server and a fake daemon, in virtual time."""

import json
import math
import random
from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import cycle, pairwise

import httpx
import msgspec
import pytest
import trio
import trio.testing

from meshd.runtimes.kubernetes import protocol
from meshd.runtimes.kubernetes.protocol import ApiServerStatus, Hello, Track, TrackReply, Untrack, Update
from meshd.runtimes.kubewatch import api, reflector
from meshd.runtimes.kubewatch.session import WatcherSession
from tests.support.netpolicies import policy


class ApiServer:
    """Lists in pages and watches by version, as the Kubernetes API does."""

    def __init__(self):
        self.token = "first"
        self.version = 0
        self.objects = defaultdict(dict)  # by collection, then by namespace and name
        self.history = defaultdict(list)  # each collection's events
        self.requests = []  # (time, collection, query)
        self.fault = lambda collection, query: None  # may return a response, or raise an error
        self.delayed = set()  # collections whose watches deliver nothing for now
        self.cut = lambda age_s, rest: None  # is called before each piece of a watch, and may raise an error
        self.dropped_before = 0  # the watches that were opened before this time stay silent for ever

    def put(self, collection, document, kind="MODIFIED"):
        self.version += 1
        metadata = {**document["metadata"], "resourceVersion": str(self.version)}
        stored, key = {**document, "metadata": metadata}, (metadata.get("namespace"), metadata.get("name"))
        if kind == "MODIFIED":
            self.objects[collection][key] = stored
        elif kind == "DELETED":
            del self.objects[collection][key]
        self.history[collection].append((self.version, {"type": kind, "object": stored}))

    def put_pod(self, name, uid="uid", **more):
        self.put("pods", {"metadata": {"namespace": "x", "name": name, "uid": uid}, **more})

    def end_watch(self, collection, code):
        self.version += 1
        status = {"kind": "Status", "code": code, "message": "too old resource version"}
        self.history[collection].append((self.version, {"type": "ERROR", "object": status}))

    def asked(self, collection, *, watch):
        return [(at, q) for at, name, q in self.requests if name == collection and ("watch" in q) == watch]

    def handle(self, request):
        collection, query = request.url.path.rpartition("/")[2], dict(request.url.params)
        self.requests.append((trio.current_time(), collection, query))
        if request.headers["Authorization"] != f"Bearer {self.token}":
            return httpx.Response(401, json={"message": "Unauthorized"})
        if response := self.fault(collection, query):
            return response
        if "watch" in query:
            return httpx.Response(200, content=self._watch(collection, query))
        start, items = int(query.get("continue", 0)), list(self.objects[collection].values())
        end = start + int(query["limit"])
        metadata = {"resourceVersion": str(self.version), "continue": str(end) if end < len(items) else ""}
        return httpx.Response(200, json={"metadata": metadata, "items": items[start:end] or None})

    def _watch(self, collection, query):
        server, until = self, trio.current_time() + int(query["timeoutSeconds"])

        opened = trio.current_time()

        class Events:
            version, rest = int(query["resourceVersion"]), b""

            def __aiter__(self):
                return self

            async def __anext__(self):
                while not self.rest:
                    if trio.current_time() >= until:
                        raise StopAsyncIteration
                    await trio.sleep(1)
                    await trio.sleep(math.inf if opened < server.dropped_before else 0)
                    server.cut(trio.current_time() - opened, b"")
                    for version, event in () if collection in server.delayed else server.history[collection]:
                        if version > self.version:
                            self.version = version
                            self.rest += json.dumps(event, ensure_ascii=False).encode() + b"\n"
                server.cut(trio.current_time() - opened, self.rest)
                chunk, self.rest = self.rest[:100], self.rest[100:]  # lines arrive in pieces
                return chunk

        return Events()


class Daemon:
    """The other end of the watcher's connection."""

    def __init__(self, stream):
        self.stream = stream
        self.messages = []

    async def send(self, message):
        await self.stream.send_all(protocol.encode(message))

    async def receive(self):
        async for chunk in self.stream:
            self.messages += [
                msgspec.json.decode(line, type=protocol.FromWatcher) for line in chunk.splitlines()
            ]

    def of(self, kind):
        return [each for each in self.messages if isinstance(each, kind)]

    @property
    def contact(self):
        return self.of(ApiServerStatus)[-1]

    async def track(self, name, uid="uid"):
        """Return the watcher's problem with a new pod."""
        request = len(self.of(TrackReply))
        await self.send(Track(request, "x", name, uid))
        await trio.sleep(protocol.ANSWER_S)
        assert self.of(TrackReply)[request].request == request
        return self.of(TrackReply)[request].problem


@pytest.fixture(autouse=True)
def _same_jitter(monkeypatch):
    monkeypatch.setattr(reflector, "random", random.Random(1))


@pytest.fixture
def server():
    made = ApiServer()
    made.put("namespaces", {"metadata": {"name": "x"}})
    made.put_pod("own")
    return made


@pytest.fixture
def token(tmp_path):
    (tmp_path / "token").write_text("first\n")
    return tmp_path / "token"


@pytest.fixture
def watching(server, token):
    @asynccontextmanager
    async def watching(version=protocol.VERSION):
        near, far = trio.testing.memory_stream_pair()
        client = api.Api("https://api.test", token, httpx.MockTransport(server.handle))

        async def serve():
            async with far:
                await WatcherSession(client, far).run()

        async with trio.open_nursery() as nursery, near:
            daemon = Daemon(near)
            nursery.start_soon(serve)
            nursery.start_soon(daemon.receive)
            await daemon.send(Hello(version, ("own.x.pod",)))
            await trio.sleep(2)
            yield daemon
            await near.send_eof()  # the session must end with its connection
            await trio.sleep(1)

    return watching


def refuse(collection, query):
    raise httpx.ConnectError("") from ConnectionRefusedError(111, "Connection refused")


async def test_the_first_update_has_all_pages_and_later_ones_only_changes(
    server, watching, autojump_clock, monkeypatch
):
    monkeypatch.setattr(api, "PAGE_ITEMS", 2)
    for name in "abcd":
        server.put_pod(name)
    server.put("networkpolicies", policy("x", "p", ingress=[{"from": [{"podSelector": {}}]}]))
    async with watching() as daemon:
        server.put_pod("e", status={"message": "JSON may contain \u2028 and \x85 unescaped"})
        await trio.sleep(2)
        await daemon.send(Untrack("own.x.pod"))
        await trio.sleep(1)
    first, second, third = daemon.of(Update)
    assert (first.full, len(first.peers), list(first.policies)) == (True, 5, ["x/p"])
    assert (second.full, list(second.peers), second.policies) == (False, ["e.x.pod"], {})
    assert third.policies == {"x/p": None}
    assert daemon.contact == ApiServerStatus(0.0)


async def test_no_rules_are_sent_until_all_three_collections_are_listed(server, watching, autojump_clock):
    forbidden = httpx.Response(403, json={"message": "networkpolicies is forbidden"})
    server.fault = lambda collection, _: forbidden if collection == "networkpolicies" else None
    async with watching() as daemon:
        problem = "the API server answered 403: networkpolicies is forbidden"
        assert await daemon.track("own") == problem
        assert (daemon.of(Update), daemon.contact) == ([], ApiServerStatus(None, problem))


async def test_a_watch_resumes_from_the_last_bookmark_without_a_list(server, watching, autojump_clock):
    async with watching() as daemon:
        server.put("pods", {"metadata": {}, "spec": {"containers": None}}, "BOOKMARK")
        await trio.sleep(3 * reflector.WATCH_S[1])
    _, query = server.asked("pods", watch=True)[-1]
    assert (query["resourceVersion"], query["allowWatchBookmarks"]) == (str(server.version), "true")
    assert len(server.asked("pods", watch=False)) == 1
    assert set(daemon.of(ApiServerStatus)[-30:]) == {ApiServerStatus(0.0)}


async def test_an_expired_watch_is_replaced_by_a_list_that_shows_missed_deletions(
    server, watching, autojump_clock
):
    server.put("networkpolicies", policy("x", "old"))
    async with watching() as daemon:
        server.put("networkpolicies", policy("x", "old"), "DELETED")
        server.put("networkpolicies", policy("x", "new"))
        server.history.clear()
        server.end_watch("networkpolicies", 410)
        await trio.sleep(5)
    _, update = daemon.of(Update)
    assert update.policies == {"x/old": None, "x/new": protocol.Policy(())}
    assert daemon.contact == ApiServerStatus(0.0)


async def test_a_list_whose_next_page_has_expired_starts_again(server, watching, autojump_clock, monkeypatch):
    monkeypatch.setattr(api, "PAGE_ITEMS", 1)
    server.put_pod("other")
    faults = iter([httpx.Response(410)])
    server.fault = lambda _, query: next(faults, None) if "continue" in query else None
    async with watching() as daemon:
        assert [query.get("continue") for _, query in server.asked("pods", watch=False)] == [None, "1"] * 2
        assert daemon.contact == ApiServerStatus(0.0)


async def test_an_outage_keeps_the_rules_and_is_retried_with_back_off(server, watching, autojump_clock):
    server.put("networkpolicies", policy("x", "p"))
    async with watching() as daemon:
        server.fault = refuse
        await trio.sleep(300)
        assert daemon.contact.problem.endswith("https://api.test failed: [Errno 111] Connection refused")
        assert 300 - reflector.WATCH_S[1] - protocol.CONTACT_S < daemon.contact.age_s < 300
        assert await daemon.track("own") == daemon.contact.problem
        pauses = [b - a for (a, _), (b, _) in pairwise(server.asked("pods", watch=False)[1:])]
        assert pauses[0] <= 4
        assert all(reflector.BACKOFF_MAX_S / 2 <= each <= reflector.BACKOFF_MAX_S for each in pauses[5:])
        assert len(set(pauses)) == len(pauses), "nodes must not retry in step"
        server.fault = lambda *_: None
        await trio.sleep(reflector.BACKOFF_MAX_S + 1)
        assert (daemon.contact, len(daemon.of(Update))) == (ApiServerStatus(0.0), 1)


async def test_new_labels_wait_until_the_policies_are_current_too(server, watching, autojump_clock):
    server.put("networkpolicies", policy("x", "old", podSelector={"matchLabels": {"app": "old"}}))
    server.put("pods", {"metadata": {"namespace": "x", "name": "own", "labels": {"app": "old"}}})
    async with watching() as daemon:
        server.fault = lambda name, query: refuse(name, query) if name == "networkpolicies" else None
        server.end_watch("networkpolicies", 410)
        server.put("networkpolicies", policy("x", "new", podSelector={"matchLabels": {"app": "new"}}))
        await trio.sleep(2)
        server.put("pods", {"metadata": {"namespace": "x", "name": "own", "labels": {"app": "new"}}})
        await trio.sleep(100)
        server.fault = lambda name, query: refuse(name, query) if name != "pods" else None
        server.end_watch("namespaces", 410)
        await trio.sleep(2)  # the policies must not return before the namespaces have failed
        server.fault = lambda name, query: refuse(name, query) if name == "namespaces" else None
        await trio.sleep(30)
        assert daemon.contact.age_s > 120, "the rules are as old as the first of the overlapping faults"
        server.fault = lambda *_: None
        await trio.sleep(reflector.BACKOFF_MAX_S + 1)
    assert [each.pods["own.x.pod"].policies for each in daemon.of(Update)] == [("x/old",), ("x/new",)]


async def test_a_busy_server_is_left_alone_for_as_long_as_it_asks(server, watching, autojump_clock):
    faults = iter([httpx.Response(429, headers={"Retry-After": "40"})])
    server.fault = lambda name, query: next(faults, None) if name == "pods" and "watch" in query else None
    async with watching() as daemon:
        assert "429" in daemon.contact.problem
        await trio.sleep(45)
    assert [at for at, _ in server.asked("pods", watch=True)] == [0, 40]
    assert (len(server.asked("pods", watch=False)), daemon.contact) == (1, ApiServerStatus(0.0))


async def test_watches_that_end_at_once_are_not_repeated_at_once(server, watching, autojump_clock):
    server.fault = lambda _, query: httpx.Response(200) if "watch" in query else None
    async with watching() as daemon:
        await trio.sleep(60)
    assert len(server.asked("pods", watch=True)) < 15
    assert any("closes each watch at once" in each.problem for each in daemon.of(ApiServerStatus))


def undisturbed(server, daemon):
    """Return whether the pods were listed only once, and no problem was reported after that."""
    later = daemon.messages[daemon.messages.index(ApiServerStatus(0.0)) :]
    contacts = {each for each in later if isinstance(each, ApiServerStatus)}
    return contacts == {ApiServerStatus(0.0)} and len(server.asked("pods", watch=False)) == 1


ENDINGS = pytest.mark.parametrize("ending", [httpx.RemoteProtocolError, httpx.ReadError, StopAsyncIteration])


@ENDINGS
@pytest.mark.parametrize("limit_s", [2, 20])
async def test_a_watch_that_a_load_balancer_closes_is_resumed(
    server, watching, autojump_clock, ending, limit_s
):
    def cut(age_s, _):
        if age_s >= limit_s:
            raise ending("")

    server.cut = cut
    async with watching() as daemon:
        await trio.sleep(60)
        server.put_pod("new")
        assert await daemon.track("new") == ""
    assert undisturbed(server, daemon)


@ENDINGS
async def test_an_event_that_is_cut_in_half_arrives_with_the_next_watch(
    server, watching, autojump_clock, ending
):
    def cut(_, rest):
        if 0 < len(rest) <= 100 and len(server.asked("networkpolicies", watch=True)) == 1:
            raise ending("")

    server.cut = cut
    async with watching() as daemon:
        server.put("networkpolicies", policy("x", "p"))
        await trio.sleep(5)
    assert len(server.asked("networkpolicies", watch=True)) == 2
    assert list(daemon.of(Update)[-1].policies) == ["x/p"]
    assert undisturbed(server, daemon)


async def test_a_silently_dropped_watch_is_resumed_and_at_once_for_a_new_pod(
    server, watching, autojump_clock
):
    async with watching() as daemon:
        server.dropped_before = trio.current_time()
        server.put("networkpolicies", policy("x", "p"))
        await trio.sleep(reflector.WATCH_S[1] + api.WATCH_GRACE_S + reflector.TRIAL_S)
        assert list(daemon.of(Update)[-1].policies) == ["x/p"]
        server.dropped_before = trio.current_time()
        server.put_pod("new")
        assert await daemon.track("new") == ""
    assert undisturbed(server, daemon)


async def test_one_failed_request_is_no_outage(server, watching, autojump_clock):
    async with watching() as daemon:
        faults = [httpx.Response(502)]
        server.fault = lambda name, _: faults.pop() if faults and name == "pods" else None
        await trio.sleep(reflector.WATCH_S[1] + 5)
    assert not faults
    assert undisturbed(server, daemon)


async def test_a_watch_that_does_not_open_again_is_an_outage(server, watching, autojump_clock):
    async with watching() as daemon:
        server.fault = lambda *_: trio.Event().wait()
        server.end_watch("pods", 503)
        await trio.sleep(2 + reflector.RESUME_S + protocol.CONTACT_S)
        assert daemon.contact.problem == "the API server does not answer"


@pytest.mark.parametrize("status", [429, 500, 503, 504])
async def test_a_throttled_list_continues_at_its_page(server, watching, autojump_clock, monkeypatch, status):
    monkeypatch.setattr(api, "PAGE_ITEMS", 1)
    for number in range(20):
        server.put_pod(f"pod{number}")
    faults = cycle([httpx.Response(status, headers={"Retry-After": "1"}), None])
    server.fault = lambda _, query: next(faults) if "continue" in query else None
    async with watching() as daemon:
        await trio.sleep(20)
    pages = [int(query.get("continue", 0)) for _, query in server.asked("pods", watch=False)]
    assert (pages, daemon.contact) == (sorted([0, *range(1, 21), *range(1, 21)]), ApiServerStatus(0.0))


async def test_huge_objects_are_listed_in_smaller_pages(server, watching, autojump_clock, monkeypatch):
    monkeypatch.setattr(api, "PAGE_MAX_BYTES", 1000)
    for name in "abc":
        server.put_pod(name, status={"message": "x" * 2000})
    server.put("networkpolicies", policy("x", "p", ingress=[{"from": [{"podSelector": {}}]}]))
    async with watching() as daemon:
        assert len(daemon.of(Update)[0].peers) == 4
    assert server.asked("pods", watch=False)[-1][1]["limit"] == "1"


async def test_a_server_that_hangs_is_noticed_and_the_rules_are_as_old_as_its_last_word(
    server, watching, autojump_clock
):
    watch = server._watch
    server._watch = lambda name, query: watch(name, {**query, "timeoutSeconds": "1000000"})
    async with watching() as daemon:
        await trio.sleep(reflector.WATCH_S[1] + reflector.TRIAL_S + 2 * api.WATCH_GRACE_S)
    first = next(each for each in daemon.of(ApiServerStatus) if "does not answer" in each.problem)
    assert reflector.WATCH_S[0] < first.age_s < math.inf


async def test_a_replaced_token_is_used_without_a_restart(server, watching, autojump_clock, token):
    async with watching() as daemon:
        server.token = "second"
        await trio.sleep(reflector.WATCH_S[1])
        assert daemon.contact.problem == "the API server answered 401: Unauthorized"
        token.write_text("secret\nwith a second line")
        await trio.sleep(reflector.BACKOFF_MAX_S + 1)
        assert daemon.contact.problem == f"{token} does not contain a token"
        token.write_text("second")
        await trio.sleep(reflector.BACKOFF_MAX_S + 1)
        assert daemon.contact == ApiServerStatus(0.0)


@pytest.mark.parametrize("listed", [True, False])
async def test_odd_objects_delay_no_other_pod(server, watching, autojump_clock, listed):
    def put():
        selector = {"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "app", "operator": "Like"}]}
        server.put("networkpolicies", policy("x", "p", podSelector=selector))
        server.put_pod("odd", spec={"containers": "none"})

    if listed:
        put()
    async with watching() as daemon:
        put()
        server.put_pod("new", spec={"containers": None})
        assert await daemon.track("new") == ""
        assert daemon.of(Update)[-1].pods["new.x.pod"].policies == ()
        assert await daemon.track("odd")
    assert undisturbed(server, daemon)


@pytest.mark.parametrize("late", ["pods", "namespaces", "networkpolicies"])
async def test_a_new_pod_gets_its_answer_only_after_all_of_its_rules(
    server, watching, autojump_clock, late, nursery
):
    async def deliver():
        await trio.sleep(3)
        server.delayed.clear()

    server.objects["namespaces"].clear()
    async with watching() as daemon:
        server.delayed.add(late)
        server.put("namespaces", {"metadata": {"name": "x"}})
        server.put("networkpolicies", policy("x", "deny"))
        server.put_pod("new")
        nursery.start_soon(deliver)
        assert await daemon.track("new") == ""
    before = daemon.messages[: daemon.messages.index(TrackReply(0))]
    pods = {key: pod for each in before if isinstance(each, Update) for key, pod in each.pods.items()}
    assert pods["new.x.pod"].policies == ("x/deny",)


async def test_a_new_pod_is_refused_while_its_rules_are_unknown(server, watching, autojump_clock):
    async with watching() as daemon:
        assert await daemon.track("own", "other") == "the API server has no pod x/own with the UID other"
        server.delayed.add("networkpolicies")
        server.put("networkpolicies", policy("x", "deny"))
        assert "have not arrived yet" in await daemon.track("own")


async def test_a_daemon_of_another_version_is_disconnected(server, watching, autojump_clock):
    async with watching(protocol.VERSION + 1) as daemon:
        assert (daemon.messages, server.requests) == ([], [])
