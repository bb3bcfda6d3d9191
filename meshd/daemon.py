"""The composition root: builds every part from the settings, runs them in one nursery, stops them in order.

Start is recovery: load, adopt what the kernel holds, serve, then reconcile additive
first. There is no clean-shutdown step that correctness needs.
"""

import contextlib
import ctypes
import gc
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import structlog
import trio

from meshd import housekeeping, startup
from meshd import log as logging
from meshd.api import activation, metricsport, server
from meshd.api.activation import Passed
from meshd.bridges import ports
from meshd.bridges.keeper import Keeper
from meshd.cni.server import open_cni
from meshd.config import PROBE_PERIOD_S, Settings
from meshd.docker import binding
from meshd.docker.server import DockerServer
from meshd.endpoints import adopt, detach, lan
from meshd.errors import MeshdError, Unavailable
from meshd.hosts import invitations, ownaddress, rollback
from meshd.hosts.health import keep_told, status_line
from meshd.hosts.reload import reload
from meshd.kernel.namespace import Namespace
from meshd.model import (
    HostFacts,
)
from meshd.runtime.cluster import Cluster
from meshd.runtime.diskwriter import DiskWriter
from meshd.runtime.notify import notify, notify_surely
from meshd.runtime.watchdog import Watchdog, period_of
from meshd.storage import identity

log = structlog.get_logger()

# a stopping daemon announces this: systemd restarts it within RestartSec and its start
RESTART_ANNOUNCED_S = 30.0
# new objects before a young collection (1-2 ms), of these before a middle one (5 ms), of these before a full one:
# 50 ms at 100,000 endpoints, since it does not look into records (model.py)
GC_THRESHOLDS = (10_000, 2, 500)

# just over a probe's period, which is up to nine times as long on a host that doubts its own health
WOKEN_S = 1.1 * PROBE_PERIOD_S

LEAVE_LINGER_S = 1.0  # a leaving daemon stays this long so that the news spreads
# how long a worker thread keeps the loop waiting after each system call; Python's 5 ms add up to 50 and more
SWITCH_INTERVAL_S = 0.001

M_MMAP_THRESHOLD = -3  # mallopt(3)
MAPPED_MIN_BYTES = 1024 * 1024
"""Blocks from this size go back to the system once they are freed. glibc raises it by itself with each that is freed; what a
comparison of 100,000 endpoints' rows has used, 50 MB, would stay."""


def main(settings: Settings, source: Path) -> bool:
    """Run until SIGTERM, SIGINT or leave; True for leave. Raises MeshdError for what an operator must mend."""
    logging.configure(settings.log)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until there is something to reload
    gc.set_threshold(*GC_THRESHOLDS)
    if mallopt := getattr(
        ctypes.CDLL(None), "mallopt", None
    ):  # musl has none, and returns large blocks anyway
        mallopt(M_MMAP_THRESHOLD, MAPPED_MIN_BYTES)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    return trio.run(_run, settings, source)


async def _run(settings: Settings, source: Path) -> bool:
    watchdog = Watchdog(period_of(os.environ, os.getpid()))
    notify("STATUS=loading the state")
    with _errors_one_by_one(), contextlib.ExitStack() as stack:
        passed = stack.enter_context(activation.passed())
        stack.callback(os.close, identity.lock(Path(settings.host.state_dir)))
        namespace = Namespace(settings.vxlan.port)
        stack.callback(namespace.close)
        watch = stack.enter_context(namespace.watch())
        namespace.read_ahead()  # 2 s of the kernel's at 100,000 endpoints, while the state is loaded
        host = startup.load(settings, stack)
        place = await startup.find_place(settings, host, namespace, stack)
        host = await startup.apart_from_twin(settings, host, place, stack)
        cluster, writer, keeper = startup.connect(settings, source, host, place, namespace, watch, watchdog)
        gc.freeze()  # what was loaded stays for good
        startup.tell_of_state(cluster, host)
        facts = ownaddress.host_facts(cluster, place.underlay)
        await _serve(cluster, writer, keeper, facts, passed, watchdog)
        return cluster.left.is_set()
    raise AssertionError("unreachable: an error is raised, never swallowed")


async def _serve(
    cluster: Cluster,
    writer: DiskWriter,
    keeper: Keeper,
    facts: HostFacts,
    passed: Passed,
    watchdog: Watchdog,
) -> None:
    run_dir = Path(cluster.settings.host.run_dir)
    async with trio.open_nursery() as nursery:
        cluster.start(nursery)
        nursery.start_soon(writer.run, cluster.store.snapshot)
        nursery.start_soon(_gossip, cluster)
        nursery.start_soon(cluster.holds.run, cluster)
        nursery.start_soon(cluster.named_seeds.run, cluster, cluster.node.use_seeds)
        nursery.start_soon(cluster.streams.serve)
        await _despite_disk(cluster.publish_facts, facts)
        await _despite_disk(invitations.bind_earlier, cluster)
        cluster.gossip.underlay(facts.underlay_mtu)
        await _despite_disk(adopt.at_start, cluster)
        await housekeeping.ensure_bridge(cluster)
        await _despite_disk(detach.release_other_boots, cluster)
        await lan.sweep(cluster)  # what an attach made that was cut short
        await ports.recover(cluster)
        binding.keep_all_aux(cluster)
        api = await server.open_api(cluster, run_dir, passed.take("api"), watchdog.loop("api"))
        await nursery.start(api.serve)
        if cluster.settings.metrics.listen:
            nursery.start_soon(metricsport.serve, cluster)
        cni_server, cni = await open_cni(cluster, run_dir, passed.take("cni"), watchdog.loop("cni"))
        await nursery.start(cni_server.serve)
        nursery.start_soon(cluster.container_names.run)
        plugin = _docker(cluster, passed, watchdog)
        if plugin is not None:
            await nursery.start(plugin.run)
        dns = passed.take("dns")
        for unserved in passed.close():
            log.warning("a socket that systemd passes is not served", name=unserved)
        notify("STATUS=reading and adopting what the kernel holds")
        await cluster.reconciler.start()
        nursery.start_soon(cluster.reconciler.run)
        nursery.start_soon(keeper.run)
        cluster.forwarding = await cluster.reconciler.in_kernel_thread(cluster.kernel.forwarding)
        nursery.start_soon(cluster.own_address.run)
        nursery.start_soon(cluster.offload.run, cluster)
        nursery.start_soon(housekeeping.run, cluster, writer, cni.catch_up)
        await cni.catch_up()
        cluster.ready = True
        log.info(
            "ready",
            host=facts.name,
            id=cluster.me.hex(),
            config=str(cluster.source),
            endpoints=len(cluster.attachments),
        )
        await notify_surely("READY=1", status_line(cluster))
        nursery.start_soon(cluster.dns.run, dns)  # queries wait, and 100,000 names take a quarter of a second
        nursery.start_soon(watchdog.run, notify, "WATCHDOG=1")
        nursery.start_soon(keep_told, cluster)
        await _until_stopped(cluster)
        notify("STOPPING=1")
        await api.stop()
        await ports.stop(cluster)  # only now: until then a card may join a bridge
        if plugin is not None:
            await plugin.stop()
        await cni_server.stop()
        with trio.move_on_after(LEAVE_LINGER_S):
            await writer.flush()
        if not cluster.dns.waits:  # nobody answers until the next start: the site's resolvers do
            await cluster.reconciler.in_kernel_thread(cluster.kernel.names.clear)
        nursery.cancel_scope.cancel()


async def _gossip(cluster: Cluster) -> None:
    """Gossip for ever. Its timer also measures the loop's lag, and has the clocks looked at."""
    clocks = rollback.Watch(cluster, rollback.Clocks())

    def woken(late: float) -> None:
        cluster.lag.note(cluster.now(), late)
        clocks.look()

    await cluster.gossip.run(woken, WOKEN_S)


async def _despite_disk(step: Callable[..., Awaitable[object]], *args: object) -> None:
    """Take a step that writes; a host whose disk is full serves what it has, and its housekeeping makes up for it."""
    try:
        await step(*args)
    except Unavailable as error:
        log.warning("start", error=error.what)


def _docker(cluster: Cluster, passed: Passed, watchdog: Watchdog) -> DockerServer | None:
    """Make the server of Docker's plugin socket, unless the configuration turns it off."""
    path = cluster.settings.host.docker_plugin_socket
    if not path:
        return None

    def troubled(why: str) -> None:
        if why:
            cluster.alarm(NO_DOCKER, f"{why}: systemctl restart meshd, which brings it")
        else:
            cluster.calm(NO_DOCKER)

    return DockerServer(cluster, path, passed.take("docker"), troubled, watchdog.loop("docker"))


NO_DOCKER = "no-docker"


async def _until_stopped(cluster: Cluster) -> None:
    """Wait for SIGTERM, SIGINT or leave. The data plane is left as it is; only leave has emptied it."""

    async def signalled(scope: trio.CancelScope) -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
            async for number in signals:
                if number == signal.SIGHUP:
                    nursery.start_soon(_hup, cluster)  # a stop does not wait for it
                    continue
                log.info("stopping", signal=signal.Signals(number).name)
                cluster.node.restarting(cluster.now(), RESTART_ANNOUNCED_S)
                cluster.gossip.pump()
                scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(signalled, nursery.cancel_scope)
        await cluster.left.wait()
        await cluster.reconciler.settled()
        await trio.sleep(LEAVE_LINGER_S)  # whoever asks whether it was heard gets an answer
        nursery.cancel_scope.cancel()


async def _hup(cluster: Cluster) -> None:
    """Reload, and tell the service manager that asked (sd_notify(3))."""
    notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
    try:
        await reload(cluster)
    except MeshdError as error:
        log.error("not reloaded: nothing was changed", error=error.what, hint=error.hint)
    notify("READY=1")


@contextlib.contextmanager
def _errors_one_by_one() -> Iterator[None]:
    """Unwrap an exception group that holds one MeshdError, for the one line that main prints."""
    try:
        yield
    except BaseExceptionGroup as group:
        found = group.subgroup(MeshdError)
        error: BaseException | None = found
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if error is None:
            raise
        raise error from None
