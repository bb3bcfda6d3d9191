"""Keeps the programs' maps and tc filters in line with the plan. Runs in the reconciler's kernel thread."""

import functools
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from typing import NamedTuple

from meshd.core.plan.changes.findings import WHY_ABSENT
from meshd.core.plan.objects import Finding
from meshd.core.plan.reserved_numbers import ACCELERATION_PREFERENCE
from meshd.core.plan.rulesets import Changes, Ruleset
from meshd.errors import KernelError
from meshd.features.acceleration import filters, ipsec, plan, underlay
from meshd.features.acceleration.maps import Address, Location, Maps, Role, Underlay
from meshd.features.acceleration.plan import AcceleratedEndpoint, AccelerationPlan, Handle
from meshd.model import EndpointId, HostFacts, NetworkId
from meshd.system.agent.reconcile.bypass import WrittenKernelState
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump
from meshd.system.kernel.host import brnetfilter, sysctls
from meshd.system.kernel.netlink.netlink import Netlink

STRICT_CONNTRACK = "net.netfilter.nf_conntrack_tcp_loose is 0, so connections could not return to the bridge"
IPSEC = "the host has an IPsec policy"


class DatapathStatus(NamedTuple):
    """The state of the data path, for the event loop to read."""

    problem: str = ""  # why nothing is accelerated
    kernel_tunnel: str = ""  # why the kernel, and not the programs, encapsulates packets


class Datapath:
    """The reconciler's Bypass. It takes over ``maps``. ``vxlan_port`` identifies this cluster's filters."""

    def __init__(self, maps: Maps, vxlan_port: int) -> None:
        self._maps = maps
        self._vxlan_port = vxlan_port
        with failures.as_kernel_error("opening a netlink socket"):
            self._netlink = Netlink()
        self._plan = AccelerationPlan()
        self._written: dict[EndpointId, list[Address]] = {}
        self._attached: set[int] = set()  # the ifindexes of the devices that have this object's programs
        self._usable: dict[int, bool] = {}  # the results of ``_attach_program`` since the last comparison
        self._queues: dict[int, set[str]] = {}  # the devices' qdiscs at the last comparison
        self._spared: set[str] = set()
        self._me: HostFacts | None = None
        self._objection = ""
        self._running = False
        self._switches = threading.Lock()  # guards ``_held`` and the programs' settings
        self._held = False  # the IPsec policies have changed, and have not been read since
        self.report = DatapathStatus("starting")

    # --- the reconciler's calls -----------------------------------------------------------------------------
    def before_rules(self, changes: Sequence[tuple[Ruleset, Changes]]) -> None:
        """Return to the bridge the endpoints that these set elements, which are written next, apply to."""
        with self._stopping_on_error():
            for ruleset, elements in changes:
                for element, data in elements.items():
                    if excluded := plan.exclusion_for_element(ruleset.name, element):
                        (self._plan.readmit if data is None else self._plan.exclude)(*excluded)
            self._write_map_changes()

    def after_changes(
        self, written: WrittenKernelState, changed: Mapping[NetworkId, Set[EndpointId]]
    ) -> None:
        """Follow a change of some networks and endpoints."""
        with self._stopping_on_error():
            self._follow_tracking(written)
            self._plan.follow(written.view, written.parts, changed)
            self._write_map_changes()
            if self._running and (me := written.view.hosts.get(written.view.me)) != self._me:
                self._me = me
                self._choose_encapsulation_mode()

    def after_comparison(self, written: WrittenKernelState) -> None:
        """Plan everything again, repair the filters, and recover from an earlier error."""
        with self._stopping_on_error():
            if _conntrack_is_strict():
                raise KernelError(STRICT_CONNTRACK)
            self._follow_tracking(written)
            self._plan.replace_exclusions(self._excluded_endpoints(written))
            networks = written.parts.keys() | self._plan.networks()
            self._plan.follow(written.view, written.parts, dict.fromkeys(networks, frozenset()))
            self._written = {}
            self._usable = {}
            self._running = True
            self._read_qdiscs()
            self._write_map_changes(self._maps.entries)
            self._me = written.view.hosts.get(written.view.me)
            self._choose_encapsulation_mode()
            self._attached &= self._usable.keys()

    def missing(self) -> list[Finding]:
        """List the tc filters that another program has deleted. Raises KernelError."""
        link = self._netlink
        where = f"ingress pref {ACCELERATION_PREFERENCE} (acceleration)"
        return [
            Finding("tc", f"filter dev {device.name} {where}", WHY_ABSENT)
            for index, usable in self._usable.items()
            if self._running
            and usable
            and not filters.read_ingress_state(link, index, self._vxlan_port).attached
            if (device := linkdump.read_device(link, "", index))
        ]

    def spare(self, port: str, *, spared: bool) -> None:
        """Leave a new bridge port without a qdisc, so that another program can add its own, or end that."""
        with self._stopping_on_error():
            (self._spared.add if spared else self._spared.discard)(port)
            (self._plan.exclude if spared else self._plan.readmit)(port, plan.TC)
            self._write_map_changes()
            if spared and (index := self._netlink.index_of(port)):
                self._usable.pop(index, None)
                filters.detach(self._netlink, index, self._vxlan_port)

    # --- the feature's calls --------------------------------------------------------------------------------
    def suspend_encapsulation(self) -> None:
        """Leave encapsulation to the kernel until ``resume_encapsulation``. Any thread may call this."""
        with self._switches:
            self._held = True
            self._maps.set_underlay(None)

    def resume_encapsulation(self) -> None:
        """Undo ``suspend_encapsulation``, unless the host now has an IPsec policy."""
        self._held = False
        self.review_tunnel(self._objection)

    def review_tunnel(self, objection: str) -> None:
        """Decide again who encapsulates packets. ``objection`` is a reason why the kernel must, or ""."""
        self._objection = objection
        if self._running:
            with self._stopping_on_error():
                self._choose_encapsulation_mode()

    def sample_all(self, on: bool) -> None:
        """Send all packets through the bridge, still hidden from conntrack, or end that."""
        with self._stopping_on_error(), self._switches:
            self._maps.sample_all(on)

    def local_reasons(self) -> Counter[str]:
        """Count this host's endpoints by the reason that keeps them on the bridge, or "". Thread-safe."""
        return self._plan.local_reasons()

    def counters(self) -> dict[str, int]:
        """Return how many packets have taken each path. Raises KernelError."""
        return self._maps.counters()

    def close(self) -> None:
        """Stop the programs. May be repeated.

        The filters stay for the next daemon, because a NIC drops packets while its qdisc is added or deleted.
        """
        self._stop()  # the kernel ends the programs only some time after ``close``
        self._maps.close()
        self._netlink.close()

    # --- writing --------------------------------------------------------------------------------------------
    @contextmanager
    def _stopping_on_error(self) -> Iterator[None]:
        """Empty the map if it may be out of date. The next comparison tries again."""
        try:
            yield
        except KernelError as error:
            self.report = DatapathStatus(error.what)
            self._stop()

    def _stop(self) -> None:
        if self._running:
            self._running = False
            self._set_underlay(None)
            self._maps.update(dict.fromkeys(self._maps.entries))

    def _set_underlay(self, wanted: Underlay | None) -> None:
        with self._switches:
            self._maps.set_underlay(None if self._held else wanted)

    def _follow_tracking(self, written: WrittenKernelState) -> None:
        """Switch TCP's samples after the policy's rules, so that the old rules use up no sample."""
        with self._switches:
            self._maps.set_tcp_tracked(written.view.tracks_all_tcp)

    def _read_qdiscs(self) -> None:
        self._queues = filters.qdiscs_by_device(self._netlink)
        # fq has a queue for each socket, and br_netfilter separates a sample from its socket.
        has_fq = any("fq" in kinds for kinds in self._queues.values())
        with self._switches:
            self._maps.sample_udp(
                has_fq and (brnetfilter.filters_all_bridges(4) or brnetfilter.filters_all_bridges(6))
            )

    def _excluded_endpoints(self, written: WrittenKernelState) -> Iterator[tuple[Handle, str]]:
        yield from filter(
            None, (plan.exclusion_for_element(name, element) for name, element in written.elements())
        )
        yield from ((port, plan.ISOLATED) for port in written.barred_ports)
        yield from ((port, plan.TC) for port in self._spared)

    def _write_map_changes(self, suspect: Iterable[Address] = ()) -> None:
        """Write the plan's changes to the map. ``suspect`` entries are deleted unless a change has them."""
        if not self._running:
            return  # the plan keeps the changes
        stale: dict[Address, Location | None] = dict.fromkeys(suspect)
        fresh: dict[Address, Location] = {}
        index_of = functools.cache(self._netlink.index_of)
        changes = self._plan.take_changes()
        vxlans = {entry.vni: index_of(entry.device) for entry in changes.values() if entry and entry.vtep}
        # Encapsulated packets would skip a VXLAN device's qdisc, and overtake those that wait in it.
        unusable = {
            vni
            for vni, index in vxlans.items()
            if index and (index in self._queues or not self._attach_program(index, "vxlan"))
        }
        sources = {
            index: underlay.vxlan_source_port_range(self._netlink, index)
            for index in vxlans.values()
            if index
        }
        for id_, entry in changes.items():
            stale |= dict.fromkeys(self._written.pop(id_, ()))
            if entry is None or not (index := index_of(entry.device)):
                continue
            if entry.vni not in unusable and (entry.vtep or self._attach_program(index, "port")):
                self._written[id_] = [Address(entry.vni, ip) for ip in entry.ips]
                fresh |= dict.fromkeys(
                    self._written[id_], _endpoint_location(entry, index, sources.get(index, (0, 0)))
                )
            elif not entry.vtep:
                self._plan.exclude(entry.device, plan.TC)
        self._plan.take_changes()  # only the ports that were just excluded, which have no entries
        if refused := [*self._maps.update(stale | fresh).values()]:
            raise KernelError(f"an endpoint cannot be written: {refused[0].what}")

    def _attach_program(self, index: int, role: Role) -> bool:
        """Attach a program, unless another program's filter could hide one direction of a flow from it."""
        if index not in self._usable:
            seen = filters.read_ingress_state(self._netlink, index, self._vxlan_port)
            if not seen.foreign and not (seen.attached and index in self._attached):
                filters.attach(self._netlink, index, self._maps.program(role), self._vxlan_port)
                self._attached.add(index)
            self._usable[index] = not seen.foreign
        return self._usable[index]

    def _choose_encapsulation_mode(self) -> None:
        """Let the programs encapsulate packets if nothing speaks against it."""
        me = self._me
        index = (self._netlink.index_of(me.nic) or 0) if me and me.nic else 0
        if me is None or not index:
            reason = "the host's interface is unknown"
        elif len(me.vtep) != 4:
            reason = "the hosts use IPv6"
        else:
            reason = (
                (IPSEC if ipsec.has_policies() else "")
                or underlay.why_nic_unsupported(me.nic)
                or self._objection
            )
        if not reason and not self._attach_program(index, "nic"):
            reason = "another program filters the host's interface with tc"
        self._set_underlay(None if me is None or reason else Underlay(index, me.vtep, self._vxlan_port))
        self.report = DatapathStatus(kernel_tunnel=reason)


def _endpoint_location(entry: AcceleratedEndpoint, index: int, source_ports: tuple[int, int]) -> Location:
    vtep = entry.vtep if len(entry.vtep) == 4 else b""
    return Location(index, entry.mac, vtep, entry.nat_target, bool(entry.vtep), source_ports)


def _conntrack_is_strict() -> bool:
    """Return whether conntrack refuses to pick up a TCP connection whose handshake it has not seen."""
    return sysctls.read(f"{sysctls.CONNTRACK}tcp_loose") == 0
