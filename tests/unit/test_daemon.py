"""The order in which the daemon starts and stops. It runs in this process, with a kernel in memory."""

import contextlib
import math
import os
import signal
import socket
import time
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshd import daemon, startup
from meshd.api.server import ApiServer
from meshd.core.plan.host.forwarding import ForwardingSettings
from meshd.core.state.store import Change
from meshd.errors import KernelError, StateError, Unavailable
from meshd.features.bridges import ports
from meshd.features.bridges.keeper import PortKeeper
from meshd.features.dns.server import Resolver
from meshd.features.hosts.checksums import ChecksumOffloadTester
from meshd.features.hosts.narrowpaths import PathMtuAdjuster
from meshd.features.hosts.own_record import OwnRecordPublisher
from meshd.features.hosts.ownaddress import OwnAddressWatch
from meshd.features.hosts.seeds import Seeds
from meshd.model import Attachment, Bridge, DockerNetwork, Item, Kind, Version
from meshd.runtimes.cni.operations import CniRequestHandler
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.containers.containernames import ContainerNameSync
from meshd.startup import DaemonComponents
from meshd.system.agent import notify
from meshd.system.agent.diskwriter import DiskWriter
from meshd.system.agent.gossip import GossipDriver
from meshd.system.agent.reconcile import Reconciler
from meshd.system.agent.streams import PeerStreamManager
from meshd.system.http.activation import PassedSockets
from meshd.system.kernel.netlink.watch import KernelEvent
from meshd.system.storage import identity
from tests.support.cluster import with_features
from tests.support.server import THERE, member, passes, server
from tests.unit.steps import Steps, raising

__all__ = ["server"]

pytestmark = pytest.mark.usefixtures("no_threads")

FORWARDING = ForwardingSettings(v4=True, v6=True)
BRIDGE = Kind.LOCAL_BRIDGE, Bridge("br0", bytes.fromhex("020000000001"))
DOCKER_NETWORK = Kind.DOCKER_NETWORK, DockerNetwork("d0c", b"", "blue", ())
EARLY_TASKS = {
    "gossip": (GossipDriver, "run"),
    "seeds": (Seeds, "run"),
    "streams": (PeerStreamManager, "serve"),
    "container names": (ContainerNameSync, "run"),
}
LATE_TASKS = {
    "bridges": (PortKeeper, "run"),
    "address": (OwnAddressWatch, "run"),
    "checksums": (ChecksumOffloadTester, "run"),
    "narrow paths": (PathMtuAdjuster, "run"),
    "ICMP errors": (PathMtuAdjuster, "listen"),
    "housekeeping": (daemon.housekeeping, "run"),
    "names": (Resolver, "run"),
    "watchdog": (daemon.Watchdog, "run"),
    "status": (daemon, "update_status_line"),
}
"""Those that begin once the kernel is adopted."""
TASKS = {**EARLY_TASKS, **LATE_TASKS, "metrics": (daemon.metricsport, "serve")}


class Process:
    """The daemon's process and its service manager. ``steps``: what it did and told the manager."""

    def __init__(self, server, monkeypatch):
        self.server, self.steps = server, Steps(monkeypatch)
        self.passed, self.tuned, self.left = [], {}, None
        self._ready = trio.Event()
        self._send, self._signals = trio.open_memory_channel(math.inf)
        self._stand_in_for_the_system(monkeypatch)
        self._stand_in_for_the_kernel()
        self._watch_steps()

    def _stand_in_for_the_system(self, monkeypatch):
        def tuning(*names):
            return SimpleNamespace(
                **{name: lambda *args, name=name: self.tuned.update({name: args}) for name in names}
            )

        monkeypatch.setattr(daemon, "gc", tuning("set_threshold", "freeze", "enable"))
        monkeypatch.setattr(daemon, "sys", tuning("setswitchinterval"))
        monkeypatch.setattr(daemon, "ctypes", SimpleNamespace(CDLL=lambda _: tuning("mallopt")))
        monkeypatch.setattr(daemon, "signal", SimpleNamespace(**vars(signal) | vars(tuning("signal"))))
        monkeypatch.setattr(daemon.logging, "configure", tuning("log").log)
        monkeypatch.setattr(
            daemon.activation,
            "inherit_systemd_sockets",
            lambda: contextlib.nullcontext(PassedSockets(self.passed)),
        )
        in_this_loop = {"run": lambda main, *args: main(*args), "open_signal_receiver": self._receive}
        monkeypatch.setattr(daemon, "trio", SimpleNamespace(**vars(trio) | in_this_loop))
        monkeypatch.setattr(daemon, "notify", self._notify)
        monkeypatch.setattr(startup, "DaemonComponents", self._assembled)
        monkeypatch.setattr(notify, "notify", self._notify)
        monkeypatch.setenv("WATCHDOG_USEC", "30000000")
        monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))

    def _stand_in_for_the_kernel(self):
        kernel, steps = self.server, self.steps
        kernel.watch = lambda: steps.append("watch kernel") or contextlib.nullcontext(kernel.events)
        kernel.close = lambda: steps.append("close kernel")
        kernel.forwarding = lambda: FORWARDING
        kernel.second_pass = lambda *_: None
        kernel.names = SimpleNamespace(clear=lambda: steps.append("end redirect of names"))
        steps.watch("open kernel", daemon, "Namespace", lambda port: kernel)
        steps.skip("read ahead", kernel, "read_ahead")

    def _watch_steps(self):
        steps = self.steps
        for name, task in TASKS.items():
            steps.skip(name, *task)
        steps.watch("lock", identity, "lock_state_dir")
        steps.watch("load", startup, "load_host_state")
        steps.watch("look for twin", startup, "replace_cloned_identity")
        steps.watch("publish", OwnRecordPublisher, "publish")
        steps.skip("take over", daemon.adopt, "adopt_at_startup")
        steps.skip("default bridge", daemon, "try_ensure_default_bridge")
        steps.skip("release other boots", daemon.detach, "release_from_earlier_boots")
        steps.skip("sweep", daemon.lan, "delete_unused_vlans")
        steps.skip("recover ports", ports, "recover_unconfirmed_port")
        steps.skip("keep Docker's addresses", binding, "reserve_all_aux_addresses")
        steps.watch("serve", ApiServer, "serve")
        steps.watch("adopt", Reconciler, "start")
        steps.skip("catch up", CniRequestHandler, "catch_up")
        steps.watch("stop serving", ApiServer, "stop")
        steps.skip("stop ports", ports, "stop")
        steps.watch("flush", DiskWriter, "flush")

    def _assembled(self, *parts):
        self.cluster = with_features(assembled := DaemonComponents(*parts))
        return assembled

    def _receive(self, *numbers):
        self._received = numbers
        return self._signals

    def _notify(self, first, *more):
        self.steps.append(first)
        self.steps.args[first] = more
        if first == "READY=1":
            self._ready.set()
        return True

    async def signal(self, number):
        assert number in self._received
        self._send.send_nowait(number)
        await trio.testing.wait_all_tasks_blocked()

    async def main(self):
        self.left = await daemon.main(self.server.settings, self.server.source)
        assert self._ready.is_set()

    @contextlib.asynccontextmanager
    async def running(self):
        """Yield the cluster once the daemon is ready. ``start``: the steps until then."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.main)
            await self._ready.wait()
            await trio.testing.wait_all_tasks_blocked()
            self.start = self.steps.take()
            yield self.cluster
            nursery.cancel_scope.cancel()


@pytest.fixture
def process(server, monkeypatch):
    return Process(server, monkeypatch)


def sockets(server):
    return sorted(path.name for path in server.folder.rglob("*.sock"))


async def test_start_locks_and_recovers_the_state_before_it_serves_or_changes_the_kernel(
    process, server, mock_clock
):
    server.load(BRIDGE, DOCKER_NETWORK)
    process.steps.take()
    async with process.running():
        order = ["lock", "load", "look for twin", "publish", "take over", "serve", "adopt", "READY=1"]
        assert sorted(order, key=process.start.index) == order
        assert LATE_TASKS.keys() <= {*process.start[process.start.index("adopt") :]}
        with pytest.raises(StateError, match="another meshd is using"):
            identity.lock_state_dir(server.state_dir)


async def test_ready_daemon_has_its_sockets_status_line_and_watchdog(process, server, mock_clock):
    async with process.running():
        assert sockets(server) == ["api.sock", "cni.sock"]
        assert process.steps.args["READY=1"] == (
            "STATUS=h: hosts: 1 alive; 0 endpoints here; kernel in sync",
        )
        assert process.steps.args["watchdog"][0].stalled(1000) == ["gossip", "netlink", "api", "cni"]
    assert process.tuned["signal"] == (signal.SIGHUP, signal.SIG_IGN), "a reload must not end a start"


async def test_the_daemon_starts_on_a_libc_without_mallopt(process, monkeypatch):
    monkeypatch.setattr(daemon, "ctypes", SimpleNamespace(CDLL=lambda _: SimpleNamespace()))
    async with process.running() as cluster:
        assert cluster.ready


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_daemon_that_is_stopped_tells_its_peers_first_and_flushes_after_the_last_request(
    process, server, number, mock_clock, monkeypatch
):
    server.configure('[metrics]\nlisten = "127.0.0.1"', plugin=server.folder / "docker.sock")
    server.load(BRIDGE)
    async with process.running() as cluster:
        assert ("metrics" in process.start, sockets(server)) == (
            True,
            ["api.sock", "cni.sock", "docker.sock"],
        )
        assert "docker" in process.steps.args["watchdog"][0].stalled(1000)
        process.steps.watch("announce", cluster.node, "restarting")
        process.steps.watch("send", cluster.gossip, "pump")
        stopped, stop = set(), ApiServer.stop
        monkeypatch.setattr(ApiServer, "stop", lambda which: stopped.add(which) or stop(which))
        monkeypatch.setattr(Resolver, "serves", True)
        await process.signal(number)
        assert len(stopped) == 3, "each of the servers"
        assert process.steps == [
            "announce", "send", "STOPPING=1", "stop serving", "stop ports", "stop serving", "stop serving", "flush",
            "end redirect of names", "close kernel",
        ]  # fmt: skip
        assert (process.left, process.steps.args["announce"], sockets(server)) == (False, (0.0, 30.0), [])


async def test_a_host_that_has_left_ends_a_second_after_its_kernel_is_empty(process, mock_clock):
    async with process.running() as cluster:
        emptied = trio.Event()
        cluster.reconciler.changed()
        await cluster.reconciler.settled()
        cluster.reconciler.settled = emptied.wait
        await passes(mock_clock, 5)
        cluster.left.set()
        await passes(mock_clock, 5)
        emptied.set()
        await passes(mock_clock, 0.75)
        assert process.steps == []
        await passes(mock_clock, 0.25)
        assert process.left is True


async def test_a_disk_that_hangs_holds_up_a_stop_for_a_second(process, mock_clock):
    process.steps.watch("flush", DiskWriter, "flush", lambda _: trio.Event().wait())
    async with process.running():
        await passes(mock_clock, 5)
        assert process.steps == []
        await process.signal(signal.SIGTERM)
        await passes(mock_clock, 1)
        assert process.left is False


async def test_systemds_sockets_are_served_by_their_names_and_queries_wait_in_them_after_a_stop(
    process, server, mock_clock
):
    server.configure(plugin=server.folder / "docker.sock")
    with contextlib.ExitStack() as stack:
        for name in ("api", "cni", "docker", "dns", "other", "odd"):
            sock = stack.enter_context(socket.create_server(str(server.folder / name), family=socket.AF_UNIX))
            sock.setblocking(False)
            process.passed.append((name, sock))
        logged = stack.enter_context(capture_logs())
        process.steps.watch("api", daemon.server, "open_api_server")
        process.steps.watch("cni", daemon, "open_cni_server")
        async with process.running() as cluster:
            passed, args = dict(process.passed), process.steps.args
            assert ([name for name, sock in process.passed if sock.fileno() < 0], sockets(server)) == (
                ["other", "odd"],
                [],
            )
            assert args["api"][2] + args["cni"][2] + args["names"][1] == [
                passed["api"],
                passed["cni"],
                passed["dns"],
            ]
            assert {line["name"] for line in logged if "unused socket" in line["event"]} == {"other", "odd"}
            cluster.features.dns.resolver.waits = True
            await process.signal(signal.SIGTERM)
            assert process.steps[-2:] == ["flush", "close kernel"]


@pytest.mark.parametrize(("value", "hours"), [("9", 9), ("-1", 72)])
async def test_sighup_reloads_and_the_manager_hears_the_end_also_of_a_reload_that_fails(
    process, server, value, hours, mock_clock, monkeypatch
):
    async def at_once(read, source):
        return read(source)

    monkeypatch.setattr("meshd.features.hosts.reload.read_in_thread", at_once)
    async with process.running() as cluster:
        server.source.write_text(f"{server.source.read_text()}failed_rows_age_h = {value}")
        before = time.monotonic_ns() // 1000
        await process.signal(signal.SIGHUP)
        assert (process.steps, cluster.settings.gossip.failed_rows_age_h) == (
            ["RELOADING=1", "READY=1"],
            hours,
        )
        (when,) = process.steps.args["RELOADING=1"]
        assert before <= int(when.removeprefix("MONOTONIC_USEC=")) <= time.monotonic_ns() // 1000
        await process.signal(signal.SIGTERM)
        assert process.left is False, "signals are still heard"


async def test_a_reload_that_hangs_keeps_no_daemon_from_stopping(process, mock_clock, monkeypatch):
    async def hangs(_):
        await trio.sleep_forever()

    monkeypatch.setattr(daemon.HostsFeature, "reload", hangs)
    async with process.running():
        await process.signal(signal.SIGHUP)
        await process.signal(signal.SIGTERM)
        assert process.left is False


async def test_a_host_whose_disk_is_full_starts(process, mock_clock):
    process.steps.watch("publish", OwnRecordPublisher, "publish", raising(Unavailable("full")))
    process.steps.watch("release", daemon.detach, "release_from_earlier_boots", raising(Unavailable("full")))
    async with process.running() as cluster:
        assert cluster.ready


@pytest.mark.parametrize(("owner", "followed"), [("docker/n/e", True), ("cni/n/c/eth0", False)])
async def test_dockers_containers_are_followed_once_there_is_one(process, mock_clock, owner, followed):
    async with process.running() as cluster:
        attachment = Attachment(cluster.boot_id, 1, "/ns", "eth0", host_if="h", peer_if="p", owner=owner)
        item = Item(Kind.ATTACHMENT, bytes(16), Version(1, 0, cluster.me), attachment)
        cluster.hooks.index(Change(item.key, item, None))  # as for a stored record
        await trio.testing.wait_all_tasks_blocked()
        assert ("container names" in process.steps) == followed


async def test_a_changed_address_prompts_a_check_of_bridge_ports(process, server, mock_clock):
    server.load(BRIDGE)
    async with process.running():
        process.steps.skip("check ports", PortKeeper, "changed")
        server.send_event.send_nowait(KernelEvent("address", 2, "card0"))
        await passes(mock_clock, 1)
        assert "check ports" in process.steps


async def test_dockers_first_request_waits_for_a_helper_that_is_not_started_yet(process, server, mock_clock):
    server.configure(plugin=server.folder / "docker.sock")
    async with process.running() as cluster, trio.open_nursery() as requests:
        docker = cluster.features.docker.load()
        requests.start_soon(docker.requesters.joining, "network", "endpoint")
        await trio.testing.wait_all_tasks_blocked()
        assert requests.child_tasks
        docker.dns_proxies.note_helper_unreachable()


async def test_a_socket_for_docker_that_cannot_be_served_is_an_alarm_until_it_can(
    process, server, mock_clock
):
    plugin = server.folder / "docker.sock"
    plugin.mkdir()
    server.configure(plugin=plugin)
    async with process.running() as cluster:
        assert cluster.alarms["no-docker"].endswith(" && systemctl restart meshd")
        plugin.rmdir()
        await passes(mock_clock, 30)
        assert cluster.alarms == {}


@pytest.mark.parametrize(
    ("error", "raised"), [(KernelError("no"), KernelError), (KeyError(), ExceptionGroup)]
)
async def test_an_error_for_the_operator_ends_the_daemon_by_itself_and_a_fault_with_its_traceback(
    process, error, raised, mock_clock
):
    process.steps.watch("gossip", GossipDriver, "run", raising(ExceptionGroup("tasks", [error])))
    with pytest.raises(raised):
        await process.main()
    assert process.steps[-1] == "close kernel"


async def test_a_copy_of_a_host_that_runs_goes_on_with_its_new_identity(process, server, mock_clock):
    process.steps.watch("ask", startup.duplicate_id, "probe_for_duplicate", lambda *_: True)
    original = server.load((Kind.MEMBER, member(THERE))).who
    async with process.running() as cluster:
        assert (cluster.me != original.host, [*cluster.alarms]) == (True, ["cloned-image"])
