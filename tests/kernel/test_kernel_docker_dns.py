"""The helper's interception and the daemon's proxy, in a namespace whose 127.0.0.11 stands in for Docker's."""

import contextlib
import socket
import subprocess
from types import SimpleNamespace

import msgspec
import pytest
import trio

from meshd.features.dns import message, proxy, standby
from meshd.features.dns.shares import FairSlotPool
from meshd.features.dns.snapshot import ContainerView, NameSnapshot, NetworkNames
from meshd.runtimes.docker.helper import dnshelper, intercept
from meshd.runtimes.docker.helper.dnshelper import DnsHelper
from meshd.runtimes.docker.helper.helperlink import HelperError, HelperLink
from tests.lab import dnssite
from tests.lab.dnssite import ANSWERS, FIRST

DOCKER = "127.0.0.11"
FROM_DOCKER, FROM_MESHD = [ANSWERS[FIRST]], ["REFUSED"]


class Container:
    """meshd answers only the name "ours", and with REFUSED."""

    def __init__(self, link, key):
        self.link, self.key = link, key

    async def reply(self, request, *, tcp):
        question = message.read(request)
        return message.error(request, message.REFUSED) if question and question.name == "ours" else None

    async def socket(self, kind):
        return (await self.link.sockets(kind, self.key))[0]


@pytest.fixture
def sandbox(netns, tmp_path, monkeypatch):
    """A namespace with a resolver. ``mount`` makes it appear at ``key``, as Docker does."""
    monkeypatch.setitem(ANSWERS, DOCKER, ANSWERS[FIRST])
    key = tmp_path / "netns/0123456789ab"
    key.parent.mkdir()
    key.touch()
    with contextlib.ExitStack() as stack:
        stack.callback(subprocess.run, ["umount", key], capture_output=True, check=False)
        resolver = stack.enter_context(contextlib.ExitStack())
        resolver.enter_context(dnssite.Site().serving(netns.name, DOCKER))
        yield SimpleNamespace(
            ns=netns.name,
            key=str(key),
            mount=lambda: subprocess.run(["mount", "--bind", f"/run/netns/{netns.name}", key], check=True),
            stop_resolver=resolver.close,
        )


@contextlib.asynccontextmanager
async def helper():
    """Yield a link to a running helper, and a nursery."""
    ours, theirs = trio.socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        async with trio.open_nursery() as nursery:
            link = HelperLink(ours)
            nursery.start_soon(DnsHelper(theirs, "/nonexistent").run)
            nursery.start_soon(link.run, lambda _: None)
            yield link, nursery
            nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def proxied(sandbox):
    """Yield a running proxy, which was requested before the namespace appeared."""
    with contextlib.ExitStack() as stack:
        async with helper() as (link, nursery):
            await link.ask("await", sandbox.key)
            sandbox.mount()
            listeners = [*map(stack.enter_context, await link.sockets("listeners", sandbox.key))]
            shares = FairSlotPool(8, trio.CancelScope.cancel)
            made = proxy.Proxy(Container(link, sandbox.key), listeners[:2], shares, lambda: None)
            nursery.start_soon(made.run)
            yield made


async def look_up(sock, name):
    return await trio.to_thread.run_sync(dnssite.look_up, sock, name)


async def until(sock, name, expected):
    with trio.fail_after(30):
        while await look_up(sock, name) != expected:  # noqa: ASYNC110
            await trio.sleep(0.05)


@pytest.fixture
def lasting(monkeypatch):
    monkeypatch.setattr(intercept, "ALIVE_S", 600)


@pytest.mark.parametrize("tcp", [False, True])
async def test_meshd_answers_its_names_and_docker_the_rest_until_the_helper_ends(sandbox, lasting, tcp):
    async with proxied(sandbox):
        with dnssite.connect(sandbox.ns, DOCKER, tcp=tcp) as sock:
            found = [await look_up(sock, name) for name in ("ours", "other", "ours")]
    assert found == [FROM_MESHD, FROM_DOCKER, FROM_MESHD]
    assert dnssite.ask(sandbox.ns, "ours", server=DOCKER, tcp=tcp) == FROM_DOCKER


async def test_the_table_survives_a_flush_in_the_container(sandbox, netns, lasting):
    async with proxied(sandbox):
        netns.run("nft", "flush", "ruleset")
        with dnssite.connect(sandbox.ns, DOCKER) as sock:
            assert await look_up(sock, "ours") == FROM_MESHD


async def test_one_socket_follows_the_heartbeat_in_both_directions(sandbox, monkeypatch):
    monkeypatch.setattr(intercept, "ALIVE_S", 1)
    monkeypatch.setattr(proxy, "BEAT_S", 600)

    async def beat(made):
        while True:
            await made.beat()
            await trio.sleep(0.1)

    with dnssite.connect(sandbox.ns, DOCKER) as sock:
        async with proxied(sandbox) as made:
            for _ in range(2):
                async with trio.open_nursery() as beating:
                    beating.start_soon(beat, made)
                    await until(sock, "ours", FROM_MESHD)
                    beating.cancel_scope.cancel()
                await until(sock, "ours", FROM_DOCKER)


async def test_two_programs_that_use_the_same_id_each_get_their_own_reply(sandbox, lasting):
    async with proxied(sandbox):
        with (
            dnssite.connect(sandbox.ns, DOCKER, timeout=30) as one,
            dnssite.connect(sandbox.ns, DOCKER, timeout=30) as two,
        ):
            for garbage in (b"x", b"\xff" * 40):
                one.send(garbage)
            one.send(query("slow.example"))
            two.send(query("quick.example"))
            for sock, label in ((two, b"quick"), (one, b"slow")):
                reply = await trio.to_thread.run_sync(sock.recv, 512)
                assert (reply[:2], label in reply) == (b"ID", True)


async def test_a_proxy_that_stops_still_passes_on_dockers_reply(sandbox, lasting, monkeypatch):
    monkeypatch.setattr(proxy, "LINGER_S", 30)
    with dnssite.connect(sandbox.ns, DOCKER) as sock:
        async with proxied(sandbox):
            sock.send(query("slow.example"))
            assert await look_up(sock, "ours") == FROM_MESHD
        assert b"slow" in sock.recv(512)


async def test_a_query_fails_at_once_while_dockers_resolver_is_away(sandbox, lasting):
    with dnssite.connect(sandbox.ns, DOCKER) as sock:
        async with proxied(sandbox):
            assert await look_up(sock, "other") == FROM_DOCKER
            sandbox.stop_resolver()
            assert [await look_up(sock, name) for name in ("other", "ours")] == [["SERVFAIL"], FROM_MESHD]
            with dnssite.Site().serving(sandbox.ns, DOCKER):
                assert await look_up(sock, "other") == FROM_DOCKER


def query(name):
    return b"ID\1\0\0\1" + bytes(6) + message.pack_name(name) + b"\0\1\0\1"


KNOWN = message.error(query("known"), message.NOERROR)
SNAPSHOT = {"n": NetworkNames(".blue", [], ["ours", "known"], [])}


async def abandon(sandbox, nursery, *, hangs=False):
    """Start a helper whose daemon then exits or hangs. Return an event for the helper's end."""
    ours, theirs = trio.socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    link, ended = HelperLink(ours), trio.Event()
    view = ContainerView(["n"], (), [(message.read(query("known")), KNOWN)])

    async def run():
        with ours, theirs:
            await DnsHelper(theirs, "/nonexistent").run()
        ended.set()

    sandbox.mount()
    nursery.start_soon(run)
    async with trio.open_nursery() as daemon:
        daemon.start_soon(link.run, lambda _: None)
        await link.ask("intercept", sandbox.key)
        for part in (msgspec.json.encode(NameSnapshot(SNAPSHOT, [], {sandbox.key: view})).decode(), ""):
            await link.ask("snapshot", part)
        daemon.cancel_scope.cancel()
    if not hangs:
        ours.close()
    return ended


async def test_the_standby_repeats_known_answers_and_holds_the_others_for_the_next_daemon(
    sandbox, lasting, nursery
):
    ended = await abandon(sandbox, nursery)
    with dnssite.connect(sandbox.ns, DOCKER, timeout=30) as sock:
        sock.send(query("ours"))
        sock.send(query("known"))
        assert await trio.to_thread.run_sync(sock.recv, 512) == KNOWN
        assert await look_up(sock, "other") == FROM_DOCKER
        sandbox.mount = lambda: None
        async with proxied(sandbox):
            reply = await trio.to_thread.run_sync(sock.recv, 512)
            assert reply == message.error(query("ours"), message.REFUSED)
            await ended.wait()
            assert await look_up(sock, "ours") == FROM_MESHD


@pytest.mark.parametrize("hangs", [False, True])
async def test_in_a_long_outage_only_the_clusters_names_fail(sandbox, lasting, nursery, monkeypatch, hangs):
    monkeypatch.setattr(standby, "GRACE_S", 0)
    monkeypatch.setattr(dnshelper, "SILENT_S", 0.1)
    await abandon(sandbox, nursery, hangs=hangs)
    for tcp in (False, True):
        with dnssite.connect(sandbox.ns, DOCKER, tcp=tcp, timeout=30) as sock:
            for name in ("known", "ours.blue", "any.mesh.internal"):
                assert await look_up(sock, name) == ["SERVFAIL"]
            for name in ("other", "other.blue", "ours.example"):
                assert await look_up(sock, name) == FROM_DOCKER


async def test_the_standby_ends_with_its_last_container(sandbox, nursery):
    ended = await abandon(sandbox, nursery)
    with dnssite.connect(sandbox.ns, DOCKER, timeout=30) as sock:
        assert await look_up(sock, "other") == FROM_DOCKER
    assert not ended.is_set()
    await trio.run_process(["umount", "--lazy", sandbox.key])
    await ended.wait()


async def test_a_namespace_that_docker_has_dropped_is_released(sandbox):
    sandbox.mount()
    async with helper() as (link, _):
        await link.ask("intercept", sandbox.key)
        assert await link.ask("ping") == []
        await trio.run_process(["umount", sandbox.key])
        assert await link.ask("ping") == [sandbox.key]
        with pytest.raises(HelperError, match="has stopped"):
            await link.sockets("udp", sandbox.key)


async def test_the_helper_enters_only_dockers_namespaces(sandbox, tmp_path):
    linked = tmp_path / "netns/ba9876543210"
    linked.symlink_to(f"/run/netns/{sandbox.ns}")
    async with helper() as (link, _):
        for key, why in (
            (f"/run/netns/{sandbox.ns}", "not one of Docker's"),
            (str(linked), "cannot see"),
            (sandbox.key, "cannot see"),
        ):
            await link.ask("intercept", key)
            with pytest.raises(HelperError, match=why):
                await link.sockets("listeners", key)
