"""Runs acceleration from the moment that the setting is turned on until it is turned off."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import structlog
import trio

from meshd.alarms import Alarm
from meshd.errors import KernelError, MeshdError
from meshd.features.acceleration import events, firewalls, leftovers, plan, request
from meshd.features.acceleration.datapath import STRICT_CONNTRACK, Datapath
from meshd.features.acceleration.maps import Maps
from meshd.features.acceleration.rules import ConnectionCloseRules, SampleNotrackRules
from meshd.features.acceleration.status import INACTIVE, MARKER, AccelerationShape
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.host import brnetfilter

log = structlog.get_logger("meshd.acceleration")

RETRY_S = (5.0, 3600.0)  # the first and the longest pause between attempts to load the programs
TURN_OFF = "containers' packets take the ordinary path; to end this warning, remove [acceleration] from"


class Session:
    """Loads the programs and keeps them running.

    ``objection`` returns a reason why the kernel must encapsulate packets, or "".
    """

    def __init__(
        self,
        cluster: Cluster,
        rules: SampleNotrackRules,
        closing: ConnectionCloseRules,
        objection: Callable[[], str],
    ) -> None:
        self._cluster = cluster
        self._rules = rules
        self._closing = closing
        self._objection = objection
        self._examined: tuple[object, Alarm | None] = (None, None)  # the inputs and result of the last check
        self._marker = Path(cluster.settings.host.run_dir, MARKER)
        self._datapath: Datapath | None = None
        self._failure: MeshdError | None = None  # why the programs are not loaded
        self._retry = trio.Event()

    async def run(self) -> None:
        """Accelerate until cancelled. Failures are reported, and then retried at growing intervals."""
        cluster = self._cluster
        pause_s = RETRY_S[0]
        try:
            while True:
                self._retry = trio.Event()
                try:
                    await self._run_datapath()
                except MeshdError as error:
                    self._failure = error
                self._update_alarm()
                with trio.move_on_after(pause_s):
                    await self._retry.wait()
                pause_s = min(2 * pause_s, RETRY_S[1])
        finally:
            if cluster.left.is_set() or not cluster.settings.acceleration.enabled:
                with trio.CancelScope(shield=True):
                    await leftovers.remove_filters_and_table(
                        cluster.reconciler, self._rules, cluster.settings.vxlan.port
                    )
            # Only now: until the session ends, status shows its problem, and a review may raise the alarm.
            cluster.alarms.clear(INACTIVE)
            cluster.alarms.clear(firewalls.STATEFUL)

    def retry(self) -> None:
        """Load the programs at once if that has failed, or else check the host again."""
        self._retry.set()
        if self._datapath is not None:
            self._cluster.reconciler.request_full_comparison()

    async def _run_datapath(self) -> None:
        cluster = self._cluster
        reconciler = self._cluster.reconciler
        descriptors = await request.programs(Path(cluster.settings.host.run_dir), cluster.source)
        datapath = Datapath(Maps(descriptors), cluster.settings.vxlan.port)
        try:
            with events.subscribe_ipsec_policies() as ipsec, events.subscribe_routing_rules() as routing:
                with suppress(OSError):
                    self._marker.write_text("")
                self._rules.set_enabled(wanted=True)
                self._closing.set_bridges(self._eligible_bridges())
                await reconciler.settled()
                if self._rules.error is not None:
                    raise self._rules.error
                self._datapath = datapath
                self._failure = None
                await self.review_tunnel()
                await reconciler.in_kernel_thread(
                    cluster.kernel.packets.set_tracing_listener, datapath.sample_all
                )
                await reconciler.set_bypass(datapath)
                log.info("acceleration is on")
                while True:
                    if ipsec in await events.wait_and_drain_events(ipsec, routing):
                        # Here, because the kernel thread may be busy for a while.
                        datapath.suspend_encapsulation()
                        await reconciler.in_kernel_thread(datapath.resume_encapsulation)
                    else:
                        cluster.tasks.background(self.review_tunnel)  # so that no IPsec event has to wait
        finally:
            self._datapath = None
            with trio.CancelScope(shield=True):
                await self._close(datapath)

    async def _close(self, datapath: Datapath) -> None:
        cluster = self._cluster
        reconciler = self._cluster.reconciler
        await reconciler.in_kernel_thread(cluster.kernel.packets.set_tracing_listener, None)
        await reconciler.set_bypass(None)
        self._rules.set_enabled(wanted=False)
        await reconciler.in_kernel_thread(datapath.close)  # in case it never became the bypass
        with suppress(KernelError):
            await reconciler.remove_ruleset(self._rules)

    async def review_tunnel(self) -> None:
        """Decide again whether the programs may encapsulate packets."""
        if (datapath := self._datapath) is not None:
            await self._cluster.reconciler.in_kernel_thread(datapath.review_tunnel, self._objection())

    def _inactive_reason(self) -> str:
        if self._datapath is not None:
            return self._datapath.report.problem
        return self._failure.what if self._failure else "starting"

    def _eligible_bridges(self) -> dict[str, tuple[bytes, ...]]:
        endpoints = self._cluster.endpoints
        return plan.bridges(
            self._cluster.networks, (endpoints[id_] for id_ in endpoints.of(self._cluster.me))
        )

    async def review(self) -> None:
        """Follow the host's networks and firewalls, and update the alarms. Raises KernelError."""
        self._update_alarm()
        if self._datapath is not None:
            self._closing.set_bridges(bridges := self._eligible_bridges())
            await self.review_tunnel()
            found = await self._cluster.reconciler.in_kernel_thread(self._firewall_conflict_alarm, bridges)
            self._cluster.alarms.update(firewalls.STATEFUL, None if self._inactive_reason() else found)

    def _firewall_conflict_alarm(self, bridges: dict[str, tuple[bytes, ...]]) -> Alarm | None:
        """Return a conflict that two checks in a row find. At the first, meshd may yet open that chain."""
        others = self._cluster.kernel.openings.firewalls()
        (inputs, before) = self._examined
        samples_tcp = self._cluster.settings.firewall.tracking == "all"
        now = (
            others.generation,
            bridges,
            samples_tcp,
            brnetfilter.filters_all_bridges(4),
            brnetfilter.filters_all_bridges(6),
        )
        if now != inputs:
            self._examined = (now, firewalls.conflicting_rule_alarm(others, bridges, samples_tcp=samples_tcp))
        return before and self._examined[1]

    def _update_alarm(self) -> None:
        """Raise or clear the alarm that acceleration is not active."""
        problem = self._inactive_reason()
        failure = self._failure
        alarm = None
        summary = f"acceleration is not active: {problem}"
        if isinstance(failure, request.NotLoadedError) and failure.remedy:
            alarm = INACTIVE(summary, failure.hint, remedy=failure.remedy)
        elif problem == STRICT_CONNTRACK:
            remedy = "sysctl -w net.netfilter.nf_conntrack_tcp_loose=1 && meshctl reload"
            alarm = INACTIVE(summary, f"{TURN_OFF} {self._cluster.source} and reload, or run", remedy=remedy)
        elif problem not in ("", "starting"):
            alarm = INACTIVE(summary, f"{TURN_OFF} {self._cluster.source} and run", remedy="meshctl reload")
        self._cluster.alarms.update(INACTIVE, alarm)

    def status(self) -> AccelerationShape:
        """Describe the state of acceleration."""
        if (problem := self._inactive_reason()) or self._datapath is None:
            return AccelerationShape(enabled=True, problem=problem)
        tunnel = self._datapath.report.kernel_tunnel
        reasons = self._datapath.local_reasons()
        return AccelerationShape(True, True, "", tunnel, reasons.pop("", 0), dict(sorted(reasons.items())))

    def counters(self) -> dict[str, int]:
        """Return how many packets have taken each path since the programs were loaded."""
        with suppress(KernelError):
            return self._datapath.counters() if self._datapath else {}
        return {}
