"""The gate: gives a published port the verdict that the host's firewall gives a program on that port.

DNAT precedes the hook ``input``, so a translated packet never meets the rules that protect the host. The gate
therefore lets a connection's first packet arrive twice:

1. Chain ``arriving`` translates its destination to itself, which keeps all other DNAT rules away. The packet
   passes the hook ``input``, where every firewall judges it.
2. If they all accept it, chain ``judged`` sends a copy to the loopback device, which even a firewall for
   outgoing packets allows, and drops the packet before conntrack has stored it.
3. The copy's priority numbers the interface on which the packet arrived. Chain ``returning`` moves that
   number into the mark, now that no other program's rule can overwrite it, and sends the copy out again.
4. A tc filter for that mark moves the copy to the interface (firewall/reinjection.py). This time, chain
   ``arriving`` labels the connection as admitted.

While these tables are wanted, meshd's DNAT rules require that label. So a missing table or filter closes a
port. Packets from the host itself and from meshd's containers need no label.

``judged`` is a filter chain, because all nat chains run at priority 100, and a firewall's may run later. It
has the last priority before conntrack stores an IPv6 connection. It never copies a copy, which could loop.

``dup`` sets IPv4's DF flag, so a datagram that is too large for the network would be lost. ``returning``
clears the flag again, which Linux 7 allows only in a netdev chain.
"""

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from ipaddress import ip_network

import trio

from meshd.config import EVENT_SETTLE_S
from meshd.core.plan import names, publish
from meshd.core.plan.elements import PROTOCOL_NAMES, PROTOCOLS, Elements, SetElementKey, SetSpec
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.reserved_numbers import (
    ADMITTED,
    ADMITTED_LABEL,
    GATE_COPY,
    GATE_MAY_FRAGMENT,
    GATE_NUMBERS,
    JUDGING_LABEL,
)
from meshd.core.plan.rulesets import Changes, Ruleset
from meshd.core.state.families import ip_version_of
from meshd.errors import KernelError
from meshd.features.services.balancing.elements import assign_stable_numbers
from meshd.features.services.ports.blocked import BLOCKED
from meshd.features.services.ports.firewall_memory import FirewallMemory
from meshd.model import Attachment, Endpoint, EndpointId, Service
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.reports import ForeignDevicesChanged, ForeignFirewallsChanged
from meshd.system.kernel.firewall.reinjection import Reinjection

_FAMILIES = {4: ("ip", "ipv4_addr", "127.0.0.1"), 6: ("ip6", "ipv6_addr", "::1")}
_CHAINS = """\
	chain m_arriving {{
		type nat hook prerouting priority -198; policy accept;
		meta priority {admitted} meta priority set 0:0 ct label set {admitted_label} accept
		iifname "{bridges}*" iifname != @m_lookalikes{version} accept
		{family} daddr . ct protocol . th dport @m_endpoint_ports{version} goto m_published
		{family} daddr . ct protocol . th dport @m_service_ports{version} goto m_published
	}}

	chain m_published {{
		fib daddr type local ct label set {judging_label} dnat to {family} daddr
	}}

	chain m_judged {{
		type filter hook input priority 2147483645; policy accept;
		ct label {judging_label} goto m_return
	}}

	chain m_return {{
		meta priority != {admitted} meta priority set iifname map @m_numbers{version} goto m_copy
		drop
	}}

	chain m_copy {{
		meta mark set {copy_mark:#x}
{may_fragment}\
		dup to {loopback} device "lo" drop
	}}
"""
_MAY_FRAGMENT = f"\t\tip frag-off & 0x4000 == 0 meta mark set {GATE_COPY | GATE_MAY_FRAGMENT:#x}\n"
_NETDEV = f"""\
	chain m_loopback {{
		type filter hook ingress device "lo" priority -500; policy accept;
		meta priority != 0:0 meta priority @m_copies goto m_returning
	}}

	chain m_returning {{
		meta mark & {GATE_MAY_FRAGMENT:#x} != 0 ip frag-off set ip frag-off & 0xbfff
		meta mark set meta priority map @m_marks meta priority set {ADMITTED} fwd to "lo"
	}}
"""


class Gate(Ruleset):
    """The tables ``meshd_gate``, which exist while the host has published ports and a firewall.

    The kernel thread looks for a firewall just before it writes the host's first port, so no port opens
    before the answer is known.
    """

    restricts_others = True

    def __init__(self, cluster: Cluster) -> None:
        sets = {
            "copies": SetSpec("netdev", ("classid",)),  # the interfaces' numbers
            "marks": SetSpec("netdev", ("classid",), ("mark",)),  # maps each to itself, in the other type
        }
        for version, (family, address, _) in _FAMILIES.items():
            # The ranges in one set must not overlap, but an endpoint's and a service's can.
            ports = SetSpec(family, (address, "inet_proto", "inet_service"), interval=True)
            sets |= {f"endpoint_ports{version}": ports, f"service_ports{version}": ports}
            sets[f"numbers{version}"] = SetSpec(family, ("ifname",), ("classid",))
            sets[f"lookalikes{version}"] = SetSpec(family, ("ifname",))  # foreign devices named like bridges
        chains = {family: _render_chains(version) for version, (family, _, _) in _FAMILIES.items()}
        super().__init__("gate", sets, {**chains, "netdev": _NETDEV}, on_attach=self._attaching)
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
        """Close the gate at once if the host gets a firewall."""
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
            summary = (
                f"all published ports are closed, because the host's firewall cannot judge them: {error.what}"
            )
            hint = (
                error.hint
                or "if another program has added that qdisc to lo, run: tc qdisc delete dev lo ingress"
            )
            self._cluster.alarms.report(BLOCKED(summary, hint, subject=self.name))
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
            for version in _FAMILIES:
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


def _render_chains(version: int) -> str:
    family, _, loopback = _FAMILIES[version]
    return _CHAINS.format(
        version=version,
        family=family,
        loopback=loopback,
        bridges=names.BRIDGE,
        admitted=ADMITTED,
        admitted_label=ADMITTED_LABEL,
        judging_label=JUDGING_LABEL,
        copy_mark=GATE_COPY,
        may_fragment=_MAY_FRAGMENT if version == 4 else "",
    )
