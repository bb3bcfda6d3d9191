"""Keeps this host's guests connected to their taps, and releases the endpoints whose tap is gone.

A guest stays confined while the firewall is flushed, because tc filters do not depend on it. Those on its tap
check its source addresses (sourcecheck.py), and those on its bridge keep it in its network (plan/guard.py).
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import structlog
import trio

from meshd.alarms import AlarmKind
from meshd.core.plan import names
from meshd.core.plan.desired import network_mtu
from meshd.core.plan.elements import Elements
from meshd.core.plan.reserved_numbers import guest_log_group
from meshd.core.state.attachments import is_guest
from meshd.core.state.networks.allowed import FORWARDING
from meshd.core.state.networks.vips import packed_vips
from meshd.core.state.store import Change
from meshd.errors import KernelError
from meshd.features.endpoints import amend
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_all_nowait
from meshd.features.guests import rules
from meshd.features.guests.sourcecheck import own_frames_program
from meshd.model import Attachment, ContainerRef, EndpointId, Kind, text_mac
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.locks import KeyedLock
from meshd.system.agent.reports import FiltersDeleted, ForeignDevicesChanged, KernelRepaired, VethStateChanged
from meshd.system.kernel.devices.taps import Tap

log = structlog.get_logger("meshd.guests")

CUT_OFF = AlarmKind("guest-cut-off", check="guests")
CHECK_S = 30.0  # for the changes that cause no event


def guest_identity(mac: bytes, name: str) -> ContainerRef:
    """Return the identity by which a restarted guest gets its address back. A clone has another name."""
    return ContainerRef("guest", f"{text_mac(mac)} {name}", restartable=True)


class _Wanted(NamedTuple):
    tap: Tap | None  # None if the attachment was rebuilt from the kernel
    admitted: bytes


class GuestKeeper:
    """Makes the kernel match the records of this host's guests."""

    def __init__(self, ctx: EndpointContext) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        self.log_group = guest_log_group(ctx.cluster.settings.vxlan.port)
        self._rules = rules.create_ruleset(self.log_group)
        self._guests: set[EndpointId] = set()
        self._lock = trio.Lock()
        self._is_due = False
        self.tap_lock = KeyedLock()  # serialises the attaches and detaches of one tap, by its ifindex
        self.taps: dict[EndpointId, Tap] = {}  # the connected guests' taps
        self.errors: dict[EndpointId, KernelError] = {}  # why the others are not connected

    def hooks(self) -> Iterator[Hooks]:
        """Check the guests whenever their records or devices change."""
        yield Hooks(
            index={Kind.ATTACHMENT: self._index},
            rulesets=[self._rules],
            on_record={Kind.NETWORK: self._sync_soon, Kind.LOCAL_NETWORK: self._sync_soon},
            on_event={
                ForeignDevicesChanged: lambda event: self._device_changed(event.device),
                FiltersDeleted: lambda event: self._device_changed(event.device),
                VethStateChanged: self._ports_changed,
                KernelRepaired: self._sync_soon,  # a port may be new
            },
            tasks=[self._sync_at_start],
            jobs=[PeriodicJob(self._sync_soon, every_s=CHECK_S)],
        )

    def _index(self, change: Change) -> None:
        if isinstance(change.body, Attachment) and is_guest(change.body):
            self._guests.add(change.key.id)
            self._sync_soon()
        elif change.key.id in self._guests:
            self._sync_soon()
            self._guests.remove(change.key.id)

    def _device_changed(self, name: str) -> None:
        is_tap = any(tap.name == name for tap in self.taps.values())
        if not name or is_tap or self.errors or name.startswith(names.GUEST):
            self._sync_soon()

    def _ports_changed(self, event: VethStateChanged) -> None:
        if event.ports is None or not event.ports.isdisjoint(map(names.veth, self._guests)):
            self._sync_soon()

    def _sync_soon(self, _: object = None) -> None:
        if self._guests and not self._is_due and self._cluster.tasks.running:
            self._is_due = True
            self._cluster.tasks.background(self.sync)

    async def _sync_at_start(self) -> None:
        self._sync_soon()

    async def sync(self) -> None:
        """Connect all guests, and release those without a tap. Raises KernelError or Unavailable (disk)."""
        cluster = self._cluster
        async with self._lock:
            self._is_due = False
            wanted = dict(self._plan())
            await cluster.reconciler.settled()
            before = self.errors
            self.taps, self.errors = await cluster.reconciler.in_kernel_thread(self._connect, wanted)
            for id_ in before.keys() - self.errors.keys():
                cluster.alarms.clear(CUT_OFF, id_.hex())
            ended = []
            for id_ in wanted.keys() & cluster.attachments.keys() & cluster.endpoints.keys():
                endpoint = cluster.endpoints[id_]
                if (error := self.errors.get(id_)) is not None:
                    summary = f"guest {endpoint.name} is cut off: {error.what}"
                    cluster.alarms.report(CUT_OFF(summary, error.hint, subject=id_.hex()))
                elif id_ not in self.taps:
                    log.info("endpoint released: its tap is gone", name=endpoint.name)
                    ended.append(id_)
            await detach_all_nowait(self._ctx, ended)
            for id_, tap in self.taps.items():
                if wanted[id_].tap is None and (adopted := cluster.endpoints.get(id_)) is not None:
                    identity = guest_identity(adopted.mac, adopted.name)
                    await amend.update_attachment(cluster, id_, owner=tap.owner, container=identity)

    def attached_at(self, tap_index: int) -> tuple[EndpointId, Tap] | None:
        """Return a tap's endpoint, even if it is cut off, and the tap under the name that it had then."""
        for id_ in self._guests:
            tap = Tap.from_owner(self._cluster.attachments[id_].owner)
            if tap is not None and tap.ifindex == tap_index:
                return id_, tap
        return None

    def _plan(self) -> Iterator[tuple[EndpointId, _Wanted]]:
        """Yield what each guest needs, and put the elements of the nftables sets."""
        cluster = self._cluster
        elements: Elements = {}
        for id_ in self._guests & cluster.endpoints.keys():
            endpoint = cluster.endpoints[id_]
            attachment = cluster.attachments[id_]
            if (network := cluster.networks.get(endpoint.network)) is None:
                continue
            mtu = network_mtu(cluster.view(), network)
            elements |= rules.guest_elements(self._rules, attachment.host_if, endpoint.mac, mtu)
            ips = (*endpoint.ips, *packed_vips(network))
            admitted = own_frames_program(endpoint.mac, ips, forwards=FORWARDING in attachment.allow)
            tap = Tap.from_owner(attachment.owner)
            yield id_, _Wanted(tap, admitted)
        self._rules.put(None, elements)

    def _connect(
        self, wanted: Mapping[EndpointId, _Wanted]
    ) -> tuple[dict[EndpointId, Tap], dict[EndpointId, KernelError]]:
        """Write the filters, in the kernel thread. A guest whose tap is gone is in neither result."""
        kernel = self._cluster.kernel.taps
        taps = {}
        errors = {}
        for id_, each in wanted.items():
            try:
                tap = each.tap or kernel.connected(id_)
                if tap and (tap := kernel.connect(id_, tap, each.admitted)):
                    taps[id_] = tap
            except KernelError as error:
                errors[id_] = error
        return taps, errors
