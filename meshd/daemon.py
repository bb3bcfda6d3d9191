"""Builds the daemon's parts from the settings, runs them in one nursery, and stops them in order.

Every start is a recovery: load the state, adopt the kernel's objects, serve, and then reconcile, with
additions before deletions. Correctness never depends on a clean shutdown.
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

from meshd import startup
from meshd.alarms import AlarmKind
from meshd.api import metricsport, server
from meshd.config import PROBE_PERIOD_S, Settings
from meshd.errors import MeshdError, Unavailable
from meshd.features.bridges import ports
from meshd.features.endpoints import adopt, detach, hostaccess, lan
from meshd.features.hosts import invitations, ownaddress, vm_snapshot
from meshd.features.hosts.feature import HostsFeature
from meshd.features.hosts.health import systemd_status_line, update_status_line
from meshd.features.networks.ensure import try_ensure_default_bridge
from meshd.features.policy.enforce import ledger
from meshd.messages import News
from meshd.model import HostFacts, Kind
from meshd.runtimes.cni.server import open_cni_server
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.feature import DockerFeature
from meshd.runtimes.docker.server import DockerServer
from meshd.system.agent import housekeeping
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import PeriodicJob
from meshd.system.agent.notify import notify, notify_reliably
from meshd.system.agent.watchdog import Watchdog, period_from_environment
from meshd.system.http import activation
from meshd.system.http.activation import PassedSockets
from meshd.system.kernel.namespace import Namespace
from meshd.system.process import log as logging
from meshd.system.storage import identity

log = structlog.get_logger()

NO_DOCKER = AlarmKind("no-docker", check="Docker")

# The downtime that a stopping daemon announces to its peers. It covers systemd's RestartSec plus start-up.
RESTART_ANNOUNCED_S = 30.0
# Garbage collector thresholds: allocations per young collection (which takes 1-2 ms), young collections per
# middle collection (5 ms), and middle collections per full collection. A full collection takes only 50 ms
# with 100,000 endpoints, because the collector does not track records (meshd/model).
GC_THRESHOLDS = (10_000, 2, 500)

# The longest that the gossip timer may sleep. The same timer measures event loop lag and detects clock jumps,
# so it must fire regularly. The failure detector's probes normally wake it sooner, but an unhealthy host
# probes up to nine times less often.
WOKEN_S = 1.1 * PROBE_PERIOD_S

# How long the daemon keeps running after `meshctl leave`, so that all hosts hear of the departure.
LEAVE_LINGER_S = 1.0
LEAVE_REPEATS = 4  # how often the departure is announced again in that time
# The event loop releases the GIL at every system call, and may then wait this long to get it back from a
# worker thread. With Python's default of 5 ms, those waits add up to 50 ms and more.
SWITCH_INTERVAL_S = 0.001

M_MMAP_THRESHOLD, M_ARENA_MAX = -3, -8  # mallopt(3)
MAPPED_MIN_BYTES = 1024 * 1024
"""Allocations of at least this size are returned to the system when freed. By default glibc raises this
threshold by itself, and would then keep the 50 MB that a comparison of 100,000 endpoints uses.
"""


def main(settings: Settings, source: Path) -> bool:
    """Run the daemon until SIGTERM, SIGINT or leave, and return True if the host left the cluster.

    Raises MeshdError for problems that the operator must fix.
    """
    logging.configure(settings.log)
    for number in (signal.SIGUSR1, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # until the daemon is ready to handle it
    gc.set_threshold(*GC_THRESHOLDS)
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # musl lacks it, but unmaps large blocks by itself
    if mallopt:
        mallopt(M_MMAP_THRESHOLD, MAPPED_MIN_BYTES)
        mallopt(M_ARENA_MAX, 1)  # an arena for each thread would only keep more freed memory
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    return trio.run(_run, settings, source)


async def _run(settings: Settings, source: Path) -> bool:
    watchdog = Watchdog(period_from_environment(os.environ, os.getpid()))
    notify("STATUS=loading the state")
    with _unwrap_exception_group(), contextlib.ExitStack() as stack:
        passed = stack.enter_context(activation.inherit_systemd_sockets())
        stack.callback(os.close, identity.lock_state_dir(Path(settings.host.state_dir)))
        namespace = Namespace(settings.vxlan.port)
        stack.callback(namespace.close)
        watch = stack.enter_context(namespace.watch())
        # Start reading the FDB while the state loads, because the kernel needs 2 s for 100,000 endpoints.
        namespace.read_ahead()
        host = startup.load_host_state(settings, stack)
        place = await startup.bind_underlay_sockets(settings, host, namespace, stack)
        host = await startup.replace_cloned_identity(settings, host, place, stack)
        daemon = startup.build_daemon(settings, source, host, place, namespace, watch, watchdog)
        cluster = daemon.cluster
        gc.freeze()  # the loaded objects are long-lived, so the collector can skip them
        gc.enable()  # __main__.py paused garbage collection to speed up the start
        startup.report_lost_or_cloned_state(cluster, daemon.features.endpoints.adoption, host)
        facts = ownaddress.host_facts(cluster, place.underlay, is_new=host.who.new)
        await _serve(daemon, facts, passed, watchdog)
        return cluster.left.is_set()
    raise AssertionError("unreachable: an error is raised, never swallowed")


async def _serve(
    daemon: startup.DaemonComponents, facts: HostFacts, passed: PassedSockets, watchdog: Watchdog
) -> None:
    cluster = daemon.cluster
    features = daemon.features
    run_dir = Path(cluster.settings.host.run_dir)
    async with trio.open_nursery() as nursery:
        cluster.tasks.start(nursery)
        nursery.start_soon(cluster.disk.run, cluster.store.snapshot)
        nursery.start_soon(_run_gossip_loop, cluster)
        nursery.start_soon(features.hosts.seeds.run, cluster, cluster.node.use_seeds)
        nursery.start_soon(cluster.peers.streams.serve)
        await features.acceleration.accelerator.recover(passed.stored)
        await _run_tolerating_disk_error(features.hosts.own_record.publish, facts)
        await _run_tolerating_disk_error(startup.end_first_start, cluster)
        await _run_tolerating_disk_error(invitations.bind_old_tokens, cluster)
        cluster.gossip.set_underlay_mtu(facts.underlay_mtu)
        await _run_tolerating_disk_error(adopt.adopt_at_startup, features.endpoints.ctx)
        await _run_tolerating_disk_error(
            ledger.remove_restored_rules, cluster, features.policy.enforcer, features.policy.ledger
        )
        await try_ensure_default_bridge(cluster)
        await _run_tolerating_disk_error(hostaccess.resume_after_boot, cluster)
        await _run_tolerating_disk_error(
            detach.release_from_earlier_boots, cluster, features.addresses.former_addresses
        )
        features.kubernetes.enforcer.at_start()
        # Delete devices left by interrupted attaches.
        await lan.delete_unused_vlans(cluster, features.endpoints.adoption)
        await ports.recover_unconfirmed_port(cluster)
        binding.reserve_all_aux_addresses(cluster)
        api = await server.open_api_server(
            daemon.api.served, run_dir, passed.take("api"), watchdog.loop("api"), daemon.cluster.peers
        )
        await nursery.start(api.serve)
        if cluster.settings.metrics.listen:
            nursery.start_soon(metricsport.serve, cluster, daemon.api.metrics_page)
        cni_server, cni = await open_cni_server(
            features.cni.ctx, run_dir, passed.take("cni"), watchdog.loop("cni")
        )
        await nursery.start(cni_server.serve)
        plugin = _create_docker_server(features.docker, passed, watchdog)
        if plugin is not None:
            await nursery.start(plugin.run)
        dns = passed.take("dns")
        for unserved in passed.close():
            log.warning("ignoring an unused socket passed by systemd", name=unserved)
        notify("STATUS=reading and adopting the kernel's state")
        features.dns.resolver.reload_host_resolvers()  # the tracking rules name them
        await cluster.reconciler.start()
        nursery.start_soon(cluster.reconciler.run)
        cluster.forwarding = await cluster.reconciler.in_kernel_thread(cluster.kernel.forwarding)
        cluster.hooks.start_tasks(cluster.tasks.spawn)
        cluster.hooks.jobs.insert(0, PeriodicJob(cni.catch_up))
        nursery.start_soon(housekeeping.run, cluster.hooks.jobs, cluster.node.in_sync, cluster.activity)
        await cni.catch_up()
        _release_freed_memory()
        cluster.ready = True
        log.info(
            "ready",
            host=facts.name,
            id=cluster.me.hex(),
            config=str(cluster.source),
            endpoints=len(cluster.attachments),
        )
        await notify_reliably("READY=1", systemd_status_line(cluster, features.hosts.mtu_watch))
        resolver = features.dns.resolver
        # Start DNS last, because indexing 100,000 names takes 0.25 s. Queries wait in the socket meanwhile.
        nursery.start_soon(resolver.run, dns)
        nursery.start_soon(watchdog.run, notify)
        nursery.start_soon(update_status_line, cluster, features.hosts.mtu_watch)
        await _wait_for_shutdown(cluster, features.hosts)
        notify("STOPPING=1")
        await api.stop()
        await ports.stop(cluster)  # after the API has stopped, so that no request can add another port
        if plugin is not None:
            await plugin.stop()
        await cni_server.stop()
        with trio.move_on_after(LEAVE_LINGER_S):
            await cluster.disk.flush()
        await resolver.stop()
        if cluster.left.is_set():
            for undo in cluster.hooks.on_leave:
                await undo()
            await cluster.reconciler.clean_up_after_leave()
        else:
            for stop in cluster.hooks.on_stop:
                await stop()
            await cluster.reconciler.release_forwarding()
        nursery.cancel_scope.cancel()


def _release_freed_memory() -> None:
    """Return the memory that start-up has freed to the system. Only glibc needs and has this call."""
    if malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        malloc_trim(0)


async def _run_gossip_loop(cluster: Cluster) -> None:
    """Run the gossip loop. Its timer also measures event loop lag and checks the clocks."""
    clocks = vm_snapshot.ClockJumpWatch(cluster, vm_snapshot.ClockJumpDetector())

    def woken(late: float) -> None:
        cluster.lag.note(cluster.clock.now(), late)
        clocks.check()

    await cluster.gossip.run(woken, WOKEN_S)


async def _run_tolerating_disk_error(step: Callable[..., Awaitable[object]], *args: object) -> None:
    """Run a start-up step that writes to disk. If the write fails, log the error and carry on.

    A host with a full disk still serves its existing state. Housekeeping repeats the step later.
    """
    try:
        await step(*args)
    except Unavailable as error:
        log.warning("start", error=error.what)


def _create_docker_server(
    docker: DockerFeature, passed: PassedSockets, watchdog: Watchdog
) -> DockerServer | None:
    """Create the server for Docker's plugin socket, unless the configuration disables it."""
    cluster = docker.cluster
    path = cluster.settings.host.docker_plugin_socket
    if not path:
        return None

    def troubled(why: str) -> None:
        hint = "remove any other file at that path, then run"
        remedy = "systemctl unmask meshd-docker.socket && systemctl restart meshd"
        cluster.alarms.update(NO_DOCKER, NO_DOCKER(why, hint, remedy=remedy) if why else None)

    return DockerServer(docker, path, passed.take("docker"), troubled, watchdog.loop("docker"))


async def _wait_for_shutdown(cluster: Cluster, hosts: HostsFeature) -> None:
    """Wait for SIGTERM, SIGINT or `meshctl leave`. After a signal, containers stay connected.

    SIGUSR1 says that the whole host is about to shut down. The unit sends it just before SIGTERM.
    """

    async def signalled(scope: trio.CancelScope) -> None:
        with trio.open_signal_receiver(
            signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1
        ) as signals:
            async for number in signals:
                if number == signal.SIGUSR1:
                    for warning in await cluster.hooks.hand_over(leaving=True):
                        log.warning(warning)
                    continue
                if number == signal.SIGHUP:
                    nursery.start_soon(
                        _reload_on_sighup, hosts
                    )  # in its own task, so a reload cannot delay a stop
                    continue
                log.info("stopping", signal=signal.Signals(number).name)
                cluster.node.restarting(cluster.clock.now(), RESTART_ANNOUNCED_S)
                cluster.gossip.pump()
                scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(signalled, nursery.cancel_scope)
        await cluster.left.wait()
        await cluster.reconciler.settled()
        await _linger_after_leave(cluster)
        nursery.cancel_scope.cancel()


async def _linger_after_leave(cluster: Cluster) -> None:
    """Keep answering peers for a moment, and repeat the departure, which they cannot fetch later."""
    record = cluster.store.get(Kind.MEMBER, cluster.me)
    peers = [host for host in cluster.alive() if host != cluster.me]
    began = trio.current_time()
    for repeat in range(LEAVE_REPEATS):
        if record is not None and peers:
            cluster.peers.send(peers[repeat % len(peers)], [News((record,))])
        await trio.sleep_until(began + LEAVE_LINGER_S * (repeat + 1) / LEAVE_REPEATS)


async def _reload_on_sighup(hosts: HostsFeature) -> None:
    """Reload the configuration and report progress to the service manager (sd_notify(3))."""
    notify("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
    try:
        await hosts.reload()
    except MeshdError as error:
        log.error("not reloaded: nothing was changed", error=error.what, hint=error.hint)
    notify("READY=1")


@contextlib.contextmanager
def _unwrap_exception_group() -> Iterator[None]:
    """Unwrap the first MeshdError from an exception group, so that main can print it as one line."""
    try:
        yield
    except BaseExceptionGroup as group:
        error: BaseException | None = group.subgroup(MeshdError)
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if error is None:
            raise
        raise error from None
