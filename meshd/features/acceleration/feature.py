"""Connects acceleration to the daemon. While the setting is off, the rest of the package is not imported."""

from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import trio

from meshd.features.acceleration.rules import ConnectionCloseRules, SampleNotrackRules
from meshd.features.acceleration.status import MARKER, AccelerationShape
from meshd.features.base import Feature, Metric
from meshd.features.hosts.reload import Reloaded
from meshd.features.monitor.prober import DataPathProber
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.http.exchange import NDJSON, Response
from meshd.system.http.route import EmptyShape, RequestContext, ResponseContent, Route
from meshd.system.process.ondemand import on_demand

if TYPE_CHECKING:
    from meshd.features.acceleration.session import Session


class AccelerationSwitch:
    """Starts and stops acceleration as the setting changes."""

    def __init__(self, cluster: Cluster, prober: DataPathProber) -> None:
        self._cluster = cluster
        self._prober = prober
        self.rules = SampleNotrackRules()
        self.closing = ConnectionCloseRules()
        self._session: Session | None = None
        self._reloaded = trio.Event()
        self._captures = 0
        prober.listeners.append(self._schedule_tunnel_check)

    @property
    def enabled(self) -> bool:
        """Whether the setting is on."""
        return self._cluster.settings.acceleration.enabled

    async def run(self) -> None:
        """Follow the setting until cancelled."""
        marker = Path(self._cluster.settings.host.run_dir, MARKER)
        while True:
            if not self.enabled and marker.exists():  # noqa: ASYNC240 - it is on tmpfs
                await self._remove_leftovers(marker)
            await self._wait_for_setting(enabled=True)
            await self._run_session()

    @on_demand
    async def _remove_leftovers(self, marker: Path) -> None:
        from meshd.features.acceleration import leftovers

        cluster = self._cluster
        await leftovers.remove_filters_and_table(cluster.reconciler, self.rules, cluster.settings.vxlan.port)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leftovers.keep_rules_until_detached, cluster, self.closing, marker)
            await self._wait_for_setting(enabled=True)
            nursery.cancel_scope.cancel()

    @on_demand
    async def _run_session(self) -> None:
        from meshd.features.acceleration.session import Session

        async with trio.open_nursery() as nursery:
            self._session = Session(self._cluster, self.rules, self.closing, self._why_not_encapsulate)
            nursery.start_soon(self._session.run)
            await self._wait_for_setting(enabled=False)
            nursery.cancel_scope.cancel()
        self._session = None

    async def _wait_for_setting(self, *, enabled: bool) -> None:
        while self.enabled != enabled:
            self._reloaded = trio.Event()
            await self._reloaded.wait()

    def on_settings_reload(self, _: Reloaded) -> None:
        """Apply the setting, and try again if acceleration has failed."""
        self._reloaded.set()
        if self._session is not None:
            self._session.retry()

    def _why_not_encapsulate(self) -> str:
        if self._captures:
            return "meshctl capture is running"
        # The probes take the kernel's path. A firewall that stops them must stop accelerated packets too.
        # Hosts behind NAT or a relay count as broken too, but the programs have no entries for them.
        broken = {path.host for path in self._prober.broken() if not path.encrypted}
        indirect = self._cluster.node.routes.topology.indirect
        return "a path to another host is broken" if broken - indirect else ""

    def _schedule_tunnel_check(self) -> None:
        if self._session is not None:
            self._cluster.tasks.background(self._session.review_tunnel)

    async def expose_packets_for_capture(self) -> AsyncGenerator[bytes, None]:
        """Keep all packets on the VXLAN devices until the generator is closed. Yields one line."""
        self._captures += 1
        try:
            if self._session is not None:
                await self._session.review_tunnel()
            yield b"{}\n"
            if self._session is not None:
                await trio.sleep_forever()
        finally:
            self._captures -= 1
            self._schedule_tunnel_check()

    async def review(self) -> None:
        """Follow the changes that come with no event, and update the alarms."""
        if self._session is not None:
            await self._session.review()

    def status(self) -> AccelerationShape:
        """Describe the state of acceleration."""
        if self._session is not None:
            return self._session.status()
        return AccelerationShape(self.enabled, problem="starting" if self.enabled else "")

    def counters(self) -> dict[str, int]:
        """Return how many packets have taken each path."""
        return self._session.counters() if self._session else {}


async def _capture(
    accelerator: AccelerationSwitch, call: RequestContext
) -> Annotated[Response, ResponseContent(EmptyShape, NDJSON)]:
    """Make accelerated packets visible on the VXLAN devices, for as long as this request stays open.

    The response is one line, which is sent once they are visible. It ends there if acceleration is off.
    """
    return Response(stream=accelerator.expose_packets_for_capture(), content_type=NDJSON)


METRICS: tuple[Metric["AccelerationFeature"], ...] = (
    Metric("acceleration_active", "1 while this host accelerates packets.",
           lambda feature: feature.accelerator.status().active),
    Metric("acceleration_endpoints", "Number of this host's endpoints that are accelerated.",
           lambda feature: feature.accelerator.status().endpoints),
    Metric("acceleration_packets", "Packets that took each path since acceleration was turned on.",
           lambda feature: feature.accelerator.counters(), ("path",), counter=True),
)  # fmt: skip


class AccelerationFeature(Feature):
    """Forwards packets between containers with tc programs, past the bridge and the firewall."""

    routes = (Route("POST", "/v1/acceleration/capture", _capture, "capture"),)
    metrics = METRICS

    def __init__(self, cluster: Cluster, prober: DataPathProber) -> None:
        self.accelerator: AccelerationSwitch = AccelerationSwitch(cluster, prober)

    def hooks(self) -> Iterator[Hooks]:
        """Follow the setting, and report if acceleration is not active."""
        accelerator = self.accelerator
        yield Hooks(
            on_event={Reloaded: accelerator.on_settings_reload},
            tasks=[accelerator.run],
            jobs=[PeriodicJob(accelerator.review, polls=lambda: accelerator.enabled)],
            rulesets=[accelerator.rules, accelerator.closing],
        )
