"""Keeps this host's guests connected to their taps, and releases the endpoints whose tap is gone.

A guest stays confined while the firewall is flushed, because tc filters do not depend on it. Those on its tap
check its source addresses (sourcecheck.py), and those on its bridge keep it in its network (plan/guard.py).

After an event, only the affected guests are checked, so an attach costs the same however many there are.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import structlog
import trio
from msgspec.structs import replace

from meshd.alarms import AlarmKind
from meshd.core.plan import names
from meshd.core.plan.desired import network_mtu
from meshd.core.plan.elements import Elements
from meshd.core.plan.reserved_numbers import guest_log_group
from meshd.core.state.attachments import is_guest
from meshd.core.state.networks.allowed import FORWARDING, effective_permissions
from meshd.core.state.networks.vips import packed_vips
from meshd.core.state.readiness import InterfaceState
from meshd.core.state.store import Change
from meshd.errors import KernelError, MeshdError, NotFound
from meshd.features.endpoints import amend
from meshd.features.endpoints.context import EndpointContext
from meshd.features.endpoints.detach import detach_all_nowait
from meshd.features.guests import rules
from meshd.features.guests.addresses import GuestAddresses
from meshd.features.guests.index import GuestIndex
from meshd.features.guests.sourcecheck import own_frames_program
from meshd.features.services.trust import state_is_current
from meshd.model import Attachment, Endpoint, EndpointId, Kind
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.locks import KeyedLock
from meshd.system.agent.reports import (
    FiltersDeleted,
    ForeignDevicesChanged,
    KernelRepaired,
    TapCarrierChanged,
    VethStateChanged,
)
from meshd.system.kernel.devices.taps import ConnectedTap, Tap

log = structlog.get_logger("meshd.guests")

CUT_OFF = AlarmKind("guest-cut-off", check="guests")
CHECK_S = 30.0  # for the changes that cause no event
CHECKED_TOGETHER = 8  # an attach may have to wait for so many other guests


class _Wanted(NamedTuple):
    tap: Tap | None  # None if the attachment was rebuilt from the kernel
    admitted: bytes


class GuestKeeper:
    """Makes the kernel match the records of this host's guests, and their records match their taps."""

    def __init__(self, ctx: EndpointContext) -> None:
        self._ctx = ctx
        self._cluster = ctx.cluster
        self.index = GuestIndex()
        self.addresses = GuestAddresses(ctx)
        self.log_group = guest_log_group(ctx.cluster.settings.vxlan.port)
        self.rules = rules.create_ruleset(self.log_group)
        self._guests: set[EndpointId] = set()
        self._by_device: dict[str, EndpointId] = {}  # the connected guests, by tap and by veth pair's end
        self._by_tap_index: dict[int, EndpointId] = {}
        self._lock = trio.Lock()
        self._due: set[EndpointId] = set()
        self._unrecorded: set[EndpointId] = set()  # their records may not match their taps yet
        self.tap_lock = KeyedLock()  # serialises the attaches and detaches of one tap, by its ifindex
        self.taps: dict[EndpointId, Tap] = {}  # the connected guests' taps
        self.stopped: set[EndpointId] = set()  # those of them whose tap no hypervisor has open
        self.errors: dict[EndpointId, KernelError] = {}  # why the others are not connected

    def hooks(self) -> Iterator[Hooks]:
        """Check a guest whenever its records or devices change."""
        yield from self.index.hooks()
        yield from self.addresses.hooks()
        yield Hooks(
            index={Kind.ATTACHMENT: self._attachment_changed},
            rulesets=[self.rules],
            on_record={
                Kind.NETWORK: self._network_changed,
                Kind.LOCAL_NETWORK: self._network_changed,
                Kind.ENDPOINT: self._endpoint_changed,
            },
            on_event={
                ForeignDevicesChanged: lambda event: self._devices_changed(
                    [event.device] if event.device else None
                ),
                FiltersDeleted: lambda event: self._devices_changed([event.device]),
                TapCarrierChanged: lambda event: self._devices_changed([event.device]),
                VethStateChanged: lambda event: self._devices_changed(event.ports),
                KernelRepaired: lambda _: self._sync_soon(self._guests),  # a port may be new
            },
            tasks=[self._sync_at_start],
            # Guests that have just shut down with this host must be able to start elsewhere.
            on_stop=[lambda: self._try_to_sync(self._guests)],
            jobs=[
                PeriodicJob(lambda: self._sync_soon(self._guests), every_s=CHECK_S),
                PeriodicJob(lambda: self._sync_soon(self._unrecorded), needs_sync=True),
            ],
        )

    def _attachment_changed(self, change: Change) -> None:
        id_ = change.key.id
        if isinstance(change.former, Attachment) and is_guest(change.former):
            self._guests.discard(id_)
            if (tap := Tap.from_owner(change.former.owner)) and self._by_tap_index.get(tap.ifindex) == id_:
                del self._by_tap_index[tap.ifindex]
            self._sync_soon([id_])
        if isinstance(change.body, Attachment) and is_guest(change.body):
            self._guests.add(id_)
            if tap := Tap.from_owner(change.body.owner):
                self._by_tap_index[tap.ifindex] = id_
            self._sync_soon([id_])

    def _network_changed(self, change: Change) -> None:
        self._sync_soon(
            self._guests.intersection(self._cluster.endpoints.at(change.key.id, self._cluster.me))
        )

    def _endpoint_changed(self, change: Change) -> None:
        """Have a guest record its address again when its copy has ended."""
        if change.body is None and isinstance(ended := change.former, Endpoint):
            self._sync_soon(self._guests.intersection(self.index.with_mac(ended.network, ended.mac)))

    def _devices_changed(self, devices: Iterable[str] | None) -> None:
        """Check the guests with these devices (None: all), and those that are cut off."""
        if devices is None:
            self._sync_soon(self._guests)
        else:
            self._sync_soon(
                [*self.errors, *(self._by_device[each] for each in devices if each in self._by_device)]
            )

    def _sync_soon(self, ids: Collection[EndpointId]) -> None:
        if ids and self._cluster.tasks.running:
            if not self._due:
                self._cluster.tasks.background(self._sync_due)
            self._due.update(ids)

    async def _sync_at_start(self) -> None:
        self._sync_soon(self._guests)

    async def _try_to_sync(self, ids: Iterable[EndpointId]) -> None:
        try:
            await self.sync(ids)
        except MeshdError as error:
            log.warning("the check of some guests was interrupted", error=error.what, seldom=True)

    async def _sync_due(self) -> None:
        due = [*self._due]
        self._due.clear()
        for id_ in due:  # all at once, because the first write deletes the elements that are not wanted
            self._put_elements(id_)
        for start in range(0, len(due), CHECKED_TOGETHER):
            await self._try_to_sync(due[start : start + CHECKED_TOGETHER])

    async def sync(self, ids: Iterable[EndpointId]) -> None:
        """Connect these guests, and release those without a tap. Raises KernelError or Unavailable (disk)."""
        cluster = self._cluster
        ids = {id_ for id_ in ids if id_ in self._guests or id_ in self.taps or id_ in self.errors}
        if not ids:
            return
        async with self._lock:
            for id_ in ids:
                self._put_elements(id_)
            wanted = dict(self._plan(ids))
            await cluster.reconciler.settled()
            found = await cluster.reconciler.in_kernel_thread(self._connect, wanted)
            for id_ in ids:
                self._note_result(id_, found.get(id_) if id_ in self._guests else None)
            # An endpoint that was detached meanwhile may have the same id again, with another tap.
            ended = [id_ for id_ in wanted.keys() - found.keys() if self._has_tap(id_, wanted[id_].tap)]
            for id_ in ended:
                log.info("endpoint released: its tap or veth pair is gone", name=cluster.endpoints[id_].name)
            await detach_all_nowait(self._ctx, ended)
            await self._update_records(ids)

    def _has_tap(self, id_: EndpointId, tap: Tap | None) -> bool:
        is_live = id_ in self._guests and id_ in self._cluster.endpoints
        return is_live and Tap.from_owner(self._cluster.attachments[id_].owner) == tap

    def attached_at(self, tap_index: int) -> tuple[EndpointId, Tap] | None:
        """Return a tap's endpoint, even if it is cut off, and the tap under the name that it had then."""
        id_ = self._by_tap_index.get(tap_index)
        if id_ is not None and (tap := Tap.from_owner(self._cluster.attachments[id_].owner)):
            return id_, tap
        return None

    def guest_with_device(self, name: str) -> EndpointId | None:
        """Return the connected guest that has a tap or an end of a veth pair with this name."""
        return self._by_device.get(name)

    def _put_elements(self, id_: EndpointId) -> None:
        cluster = self._cluster
        elements: Elements = {}
        endpoint = cluster.endpoints.get(id_) if id_ in self._guests else None
        if endpoint is not None and (network := cluster.networks.get(endpoint.network)) is not None:
            mtu = network_mtu(cluster.view(), network)
            elements = rules.guest_elements(self.rules, cluster.attachments[id_].host_if, endpoint.mac, mtu)
        self.rules.put(id_, elements)

    def _plan(self, ids: set[EndpointId]) -> Iterator[tuple[EndpointId, _Wanted]]:
        cluster = self._cluster
        for id_ in ids & self._guests:
            attachment = cluster.attachments[id_]
            endpoint = cluster.endpoints.get(id_)
            if endpoint is None or (network := cluster.networks.get(endpoint.network)) is None:
                continue
            forwards = FORWARDING in effective_permissions(network.options, attachment.allow)
            ips = (*endpoint.ips, *packed_vips(network))
            admitted = own_frames_program(endpoint.mac, ips, forwards=forwards)
            yield id_, _Wanted(Tap.from_owner(attachment.owner), admitted)

    def _connect(self, wanted: Mapping[EndpointId, _Wanted]) -> dict[EndpointId, ConnectedTap | KernelError]:
        """Write the filters, in the kernel thread. A guest whose tap is gone is left out of the result."""
        kernel = self._cluster.kernel.taps
        found: dict[EndpointId, ConnectedTap | KernelError] = {}
        for id_, each in wanted.items():
            try:
                tap = each.tap or kernel.connected(id_)
                if tap and (connected := kernel.connect(id_, tap, each.admitted)):
                    found[id_] = connected
            except KernelError as error:
                found[id_] = error
        return found

    def _note_result(self, id_: EndpointId, result: ConnectedTap | KernelError | None) -> None:
        """Remember whether a guest is connected, and raise or clear its alarm."""
        cluster = self._cluster
        if (before := self.taps.pop(id_, None)) is not None:
            for name in (before.name, names.veth(id_), names.guest(id_)):
                if self._by_device.get(name) == id_:  # a new guest's tap may have the name already
                    del self._by_device[name]
        self.stopped.discard(id_)
        if isinstance(result, KernelError) and id_ in cluster.endpoints:
            self.errors[id_] = result
            summary = f"guest {cluster.endpoints[id_].name} is cut off: {result.what}"
            cluster.alarms.report(CUT_OFF(summary, result.hint, subject=id_.hex()))
        elif self.errors.pop(id_, None) is not None:
            cluster.alarms.clear(CUT_OFF, id_.hex())
        if isinstance(result, ConnectedTap):
            self.taps[id_] = result.tap
            self._by_device |= dict.fromkeys((result.tap.name, names.veth(id_), names.guest(id_)), id_)
            if not result.is_open:
                self.stopped.add(id_)

    async def _update_records(self, ids: set[EndpointId]) -> None:
        """Record whether the guests run and which address they have, and complete their attachments."""
        cluster = self._cluster
        self._unrecorded -= ids
        is_current = state_is_current(cluster)
        to_remember = []
        for id_ in ids:
            endpoint = cluster.endpoints.get(id_)
            attachment = cluster.attachments.get(id_)
            if endpoint is None or attachment is None:
                continue
            identity = attachment.container or self.addresses.identify(endpoint)
            if id_ in self.taps and Tap.from_owner(attachment.owner) is None:  # it was adopted
                await amend.update_attachment(cluster, id_, owner=self.taps[id_].owner, container=identity)
            if not is_current:
                self._unrecorded.add(id_)
                continue
            is_running = id_ in self.taps and id_ not in self.stopped
            link = InterfaceState.FINE if is_running else InterfaceState.DOWN
            if endpoint.link != link:
                with suppress(NotFound):
                    await amend.update_endpoint_record(cluster, id_, partial(replace, link=link.value))
            if len(self.index.with_mac(endpoint.network, endpoint.mac)) == 1:  # copies would take turns
                to_remember.append((identity, endpoint))
        await self.addresses.remember(to_remember)
