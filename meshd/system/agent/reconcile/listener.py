"""Turns netlink events into repairs of single entries, full comparisons, and reports for the features."""

import ipaddress
from collections.abc import AsyncIterator, Callable

import trio

from meshd.core.plan import names
from meshd.core.plan.changes.rowevents import FdbNeighEvent, RowKey
from meshd.core.plan.host import accept_rules
from meshd.core.plan.objects import NeighKey
from meshd.core.plan.view import View
from meshd.system.agent import reports
from meshd.system.agent.reconcile.schedule import ComparisonSchedule, FirewallCheckSchedule
from meshd.system.kernel.netlink.watch import EventBufferOverrun, KernelEvent

# Up to this many changed FDB and neighbour entries are repaired individually. More trigger a full comparison.
ENTRY_REPAIRS_MAX = 256


class NetlinkEventListener:
    """Keeps what the kernel's events have shown since the last full comparison began.

    ``wake`` is called when there are entries to repair.
    """

    def __init__(
        self,
        view: Callable[[], View],
        comparisons: ComparisonSchedule,
        firewall_checks: FirewallCheckSchedule,
        report: Callable[[object], None],
        wake: Callable[[], None],
    ) -> None:
        self._view = view
        self._report = report
        self._wake = wake
        self._comparisons = comparisons
        self._firewall_checks = firewall_checks
        # The latest event for each FDB or neighbour entry that another program has changed.
        self._changed_entries: dict[RowKey, FdbNeighEvent] = {}
        self._events_lost = False

    def reset_for_comparison(self) -> None:
        """Forget the events that a new full comparison covers."""
        self._events_lost = False

    def take_changed_entries(self) -> dict[RowKey, FdbNeighEvent]:
        """Return the FDB and neighbour entries that other programs have changed since the last call."""
        entries = self._changed_entries
        self._changed_entries = {}
        return entries

    async def run(self, events: AsyncIterator[KernelEvent | EventBufferOverrun]) -> None:
        """Process the kernel's events until cancelled."""
        async for event in events:
            if isinstance(event, EventBufferOverrun):
                self._handle_overrun(trio.current_time())
            else:
                self._handle_netlink_event(event, trio.current_time())

    def _handle_overrun(self, now: float) -> None:
        self._report(reports.VethStateChanged(None))
        self._firewall_checks.request(now)
        self._events_lost = True
        self._report(reports.ForeignDevicesChanged())
        self._comparisons.request_after_overrun(now)

    def _handle_netlink_event(self, event: KernelEvent, now: float) -> None:
        if event.what == "carrier":
            is_port = names.looks_like_meshd_device(event.name)
            self._report(
                reports.VethStateChanged({event.name}) if is_port else reports.TapCarrierChanged(event.name)
            )
            return
        if event.what == "link" and event.name.startswith(names.VETH):
            self._report(reports.VethStateChanged({event.name}))
        if event.what == "firewall" and event.name and not event.mine:
            self._report(reports.FiltersDeleted(event.name))
        if _affects_other_firewalls(event):
            self._firewall_checks.request(now)
        foreign_device = event.what in ("link", "address") and not names.looks_like_meshd_device(event.name)
        if foreign_device:
            self._report(reports.ForeignDevicesChanged(event.name, event.of_tap))
        if self._events_lost:
            return  # a full comparison is already scheduled
        affects_lan = foreign_device and self._affects_lan(event)
        if not (affects_lan or _affects_own_objects(event)):
            return
        if event.row and event.entry and len(self._changed_entries) < ENTRY_REPAIRS_MAX:
            self._changed_entries[event.row] = event.entry
            self._wake()
        else:
            self._comparisons.request_after_burst(now)

    def _affects_lan(self, event: KernelEvent) -> bool:
        """Return whether a kernel event concerns a LAN bridge, or the parent interface of an endpoint.

        The kernel deletes macvlan and ipvlan devices with their parent interface, and meshd recreates them
        when the parent returns. The removal of a parent's address matters too: when the last IPv4 address is
        removed, the kernel deletes the parent's IPv4 routes without sending an event.
        """
        view = self._view()
        if event.what == "link" and any(event.name == bridge.name for bridge in view.bridges.values()):
            return True
        affects = event.what == "link" or (event.gone and bool(event.name))
        return affects and any(event.name == each.parent for each in view.attachments.values())


def _affects_other_firewalls(event: KernelEvent) -> bool:
    """Return whether another program has changed its firewall or a device that meshd's rules there name."""
    others_device = event.what == "link" and accept_rules.needs_device_exception(event.name)
    return not event.mine and (others_device or event.what == "other firewall")


def _affects_own_objects(event: KernelEvent) -> bool:
    """Return whether an event may mean that another program changed one of our objects.

    Events are ignored if they concern our own changes, other programs' devices, multicast neighbour entries
    (the kernel creates thousands), or devices that are being moved into a container. A macvlan or ipvlan in a
    container produces no events here, so the next full comparison checks it.
    """
    if (
        event.mine
        or event.what == "other firewall"
        or event.name.startswith((names.PEER, names.CONTAINER_DEVICE))
    ):
        return False
    if isinstance(event.row, NeighKey) and ipaddress.ip_address(event.row.ip).is_multicast:
        return False
    return not event.name or names.looks_like_meshd_device(event.name) or event.what == "route"
