"""Keeps the gate (gaterules.py) in step with the host's published ports, firewalls and interfaces."""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from ipaddress import ip_network

import trio

from meshd.config import EVENT_SETTLE_S
from meshd.core.plan import names, publish
from meshd.core.plan.elements import PROTOCOL_NAMES, PROTOCOLS, Elements, SetElementKey
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.reserved_numbers import GATE_NUMBERS
from meshd.core.plan.rulesets import Changes, Ruleset
from meshd.core.state.families import ip_version_of
from meshd.errors import KernelError
from meshd.features.services.balancing.elements import assign_stable_numbers
from meshd.features.services.ports import gaterules
from meshd.features.services.ports.blocked import BLOCKED
from meshd.features.services.ports.firewall_memory import FirewallMemory
from meshd.model import Attachment, Endpoint, EndpointId, Service
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.reports import ForeignDevicesChanged, ForeignFirewallsChanged
from meshd.system.kernel.firewall.reinjection import Reinjection

_ALL_CLOSED = "all published ports are closed, because the host's firewall cannot judge them"
_QDISC_HINT = "if another program has added a qdisc to lo, run: tc qdisc delete dev lo ingress"


class Gate(Ruleset):
    """The tables ``meshd_gate``, which exist while the host has published ports and a firewall.

    The kernel thread looks for a firewall just before it writes the host's first port, so no port opens
    before the answer is known.
    """

    restricts_others = True

    def __init__(self, cluster: Cluster) -> None:
        super().__init__("gate", gaterules.SETS, gaterules.CHAINS, on_attach=self._attaching)
        self._cluster = cluster
        self._is_check_queued = False
        self._has_new_devices = False
        # Only the kernel thread changes the remaining attributes.
        self._firewall = FirewallMemory(cluster.settings.host.state_dir)
        self._ports: Elements = {}
        self._interfaces: Elements | None = None  # None while the host needs no gate
        self._written: Elements = {}
        self._filter_error: KernelError | None = None

    def put_endpoint(self, id_: EndpointId, endpoint: Endpoint | None) -> None:
        """Set the published ports of an endpoint, which may be gone or on another host."""
        found: Elements = {}
        if endpoint is not None and endpoint.published and endpoint.host == self._cluster.me:
            ranges = map(_as_port_range, publish.parse_skipping_unknown(endpoint.published))
            found = self._port_elements("endpoint_ports", ranges, endpoint.ips)
        self.put(id_, found)

    def put_service(self, id_: bytes, service: Service | None, ranges: Sequence[PortRangeMapping]) -> None:
        """Set the host ports that this host forwards to a service."""
        self.put(id_, self._port_elements("service_ports", ranges, service.ips) if service else {})

    def _port_elements(self, name: str, ranges: Iterable[PortRangeMapping], ips: Sequence[bytes]) -> Elements:
        return {
            self.key(
                f"{name}{version}",
                each.addresses(version),
                PROTOCOLS[each.protocol],
                (each.ports[0], each.ports[-1]),
            ): b""
            for each in ranges
            for version in map(ip_version_of, ips)
            if each.has_family(version) and not (each.where and each.where.is_loopback)
        }

    @contextmanager
    def _attaching(self, id_: EndpointId, endpoint: Endpoint, _: Attachment) -> Iterator[None]:
        self.put_endpoint(id_, endpoint)
        try:
            yield
        finally:
            self.put_endpoint(id_, self._cluster.endpoints.get(id_))

    def versions_in_use(self) -> list[int]:
        """Return the IP versions whose published ports pass the gate."""
        in_use = {each.set[-1] for each in self._ports} if self._interfaces is not None else ()
        return sorted(map(int, in_use))

    def keep_inherited(self, inherited: Mapping[SetElementKey, bytes]) -> None:
        """Have the next check delete the previous daemon's filters, if they are no longer needed."""
        if self._interfaces is None:
            self._interfaces = {}

    def firewall_changed(self, _: ForeignFirewallsChanged) -> None:
        """Set up the gate at once if the host gets a firewall."""
        if self._interfaces is None:
            self._queue_check()

    def devices_changed(self, event: ForeignDevicesChanged) -> None:
        """Serve a new interface at once. The periodic check finds veths and taps without an address."""
        if self._interfaces is not None and not event.of_tap:
            self._has_new_devices = True
            self._queue_check()

    def _queue_check(self) -> None:
        async def check_gate() -> None:
            await trio.sleep(EVENT_SETTLE_S)
            self._is_check_queued = False
            await self.check()

        if self._ports and not self._is_check_queued:
            self._is_check_queued = True
            self._cluster.tasks.background(check_gate)

    async def check(self) -> None:
        """Follow the host's firewalls and interfaces, and remove the gate after the last port."""
        if self._ports or self._interfaces is not None:
            rewrite = self._has_new_devices
            self._has_new_devices = False
            before = self._interfaces
            await self._cluster.reconciler.in_kernel_thread(self._survey, rewrite)
            if self._interfaces != before:
                self._changed()
        if error := self._filter_error:
            alarm = BLOCKED(f"{_ALL_CLOSED}: {error.what}", error.hint or _QDISC_HINT, subject=self.name)
            self._cluster.alarms.report(alarm)
        else:
            self._cluster.alarms.clear(BLOCKED, self.name)

    async def remove_filters(self) -> None:
        """Delete the tc filters, after this host has left the cluster. Raises KernelError."""
        if self._interfaces is not None:
            await self._cluster.reconciler.in_kernel_thread(self._cluster.kernel.reinjection.set_filters, {})

    def adapt(self, changes: Changes) -> Changes:
        """Add the host's interfaces to the ports, or leave the ports out if the host has no firewall."""
        had_ports = bool(self._ports)
        self._ports = {each: data for each, data in (self._ports | changes).items() if data is not None}
        if self._ports and not had_ports:
            self._survey(True)
        before = self._written
        self._written = {} if self._interfaces is None else self._ports | self._interfaces
        added = {each: data for each, data in self._written.items() if before.get(each) != data}
        return {**dict.fromkeys(before.keys() - self._written.keys()), **added}

    def _survey(self, rewrite: bool) -> None:
        """Decide whether the host needs the gate, and give its interfaces their filters."""
        kernel = self._cluster.kernel
        had_gate = self._interfaces is not None
        is_needed = bool(self._ports) and self._firewall.is_present(
            kernel.can_drop_incoming, time.monotonic()
        )
        self._interfaces = (self._interfaces or {}) if is_needed else None
        error = None
        try:
            if is_needed:
                self._interfaces = self._serve_interfaces(kernel.reinjection, rewrite=rewrite)
            elif had_gate:
                kernel.reinjection.set_filters({})
        except KernelError as refusal:
            error = refusal
        self._filter_error = error if is_needed else None

    def _serve_interfaces(self, kernel: Reinjection, *, rewrite: bool) -> Elements:
        devices = kernel.interfaces()
        numbered = assign_stable_numbers((index.to_bytes(4) for index in devices), GATE_NUMBERS)
        numbers = {int.from_bytes(index): number for index, number in numbered.items()}
        kernel.set_filters(numbers, rewrite=rewrite)
        found: Elements = {}
        for index, number in numbers.items():
            found[self.key("copies", number)] = b""
            found[self.key("marks", number)] = self.value("marks", number)
            for version in (4, 6):
                found[self.key(f"numbers{version}", devices[index])] = self.value(f"numbers{version}", number)
                if names.similar_foreign_names([devices[index]]):
                    found[self.key(f"lookalikes{version}", devices[index])] = b""
        return found


def _as_port_range(published: publish.PublishedPortRange) -> PortRangeMapping:
    where = None
    if published.address is not None:
        where = ip_network(published.address)
    elif published.family:
        where = ip_network("0.0.0.0/0" if published.family == 4 else "::/0")
    protocol = PROTOCOL_NAMES[published.protocol]
    return PortRangeMapping(published.first, published.inner, protocol, published.count, where)
