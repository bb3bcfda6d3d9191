"""This host's side of the LAN: probes, takes, announces and releases addresses in the kernel."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence, Set

import trio

from meshd.core.plan.changes.stale_flows import ConntrackEntry
from meshd.core.swim.members import State
from meshd.errors import KernelError
from meshd.features.lanaddress import rules
from meshd.features.lanaddress.election import PROBE_S, SILENT_PROBES
from meshd.features.lanaddress.witness import HOSTS_MAX, WitnessProbeState, expects_answer
from meshd.features.services.lancheck import LanAddressReport
from meshd.features.services.model import lanspec
from meshd.model import HostId, LanClaim, text_id, text_ip, text_mac
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.host.lanaddresses import Nic, Survey


class LanAddressDriver:
    """Carries out the elections' actions. Methods raise KernelError."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reconciler = cluster.reconciler
        self.ruleset = rules.create_ruleset()
        self._checks: dict[
            tuple[bytes, int], WitnessProbeState
        ] = {}  # by the witness's address and the ifindex
        self.survey = Survey({}, {}, {})
        """The result of the last ``look``, with this object's later changes."""

    async def look(self, ips: Iterable[bytes]) -> None:
        """Find out which of ``ips`` this host holds or could hold."""
        self.survey = await self._read_kernel_state({*ips, *self.survey.held})
        self._put_held_address_elements(self.survey.held)

    async def probe_witnesses(self, doubtful: Mapping[bytes, Sequence[LanClaim]]) -> float:
        """Probe the witnesses on the LANs of the ``doubtful`` addresses. Return when to call this again.

        ``doubtful`` has the claims of the other hosts on each of those LANs.
        """
        in_kernel = self._reconciler.in_kernel_thread
        kernel = self._cluster.kernel.lan_addresses
        nics = {ip: nic for ip, nic in self.survey.nics.items() if nic.gateway}
        asked = {
            each
            for ip in doubtful.keys() & nics.keys()
            for each in _witness_addresses(nics[ip], doubtful[ip])
        }
        kept = asked | {(nic.gateway, nic.ifindex) for nic in nics.values()}
        self._checks = {each: self._checks.get(each) or WitnessProbeState() for each in kept}
        for witness, check in self._checks.items():
            now = self._cluster.clock.now()
            if check.is_probing:
                check.count(now, answered=bool(await in_kernel(kernel.answer, *witness)))
            if check.is_probe_due(now, in_doubt=witness in asked):
                await in_kernel(kernel.solicit, *witness)
        return min((check.deadline for check in self._checks.values()), default=math.inf)

    def is_gateway_silent(self, nic: Nic) -> bool:
        """Return whether the gateway behind a NIC has stopped answering."""
        check = self._checks.get((nic.gateway, nic.ifindex))
        return check is not None and check.is_silent

    def is_cut_off_from_lan(self, ip: bytes, others: Sequence[LanClaim]) -> bool:
        """Return whether no witness on an address's LAN answers, although one should."""
        nic = self.survey.nics.get(ip)
        if nic is None or not self.is_gateway_silent(nic) or not expects_answer(others):
            return False
        return all(
            each in self._checks and self._checks[each].is_silent for each in _witness_addresses(nic, others)
        )

    async def silenced(self) -> set[bytes]:
        """Return the held addresses that the kernel has heard another machine use."""
        heard = set()
        for name in {rules.address_conflict_element(self.ruleset, ip).set for ip in self.survey.held}:
            heard |= {element.key for element in await self._reconciler.learned(self.ruleset, name)}
        return heard

    async def solicit(self, ip: bytes) -> None:
        """Probe an address. If this host holds the address, the rules turn the probe into an announcement."""
        solicit = self._cluster.kernel.lan_addresses.solicit
        await self._reconciler.in_kernel_thread(solicit, ip, self.survey.nics[ip].ifindex)

    async def answer(self, ip: bytes) -> bytes:
        """Return the MAC that has answered the last probe, or b""."""
        if (nic := self.survey.nics.get(ip)) is None:
            return b""
        return await self._reconciler.in_kernel_thread(
            self._cluster.kernel.lan_addresses.answer, ip, nic.ifindex
        )

    async def take(self, ip: bytes, udp_ports: Set[int]) -> None:
        """Add an address to its NIC and announce it. ``udp_ports`` are the ports published on the address."""
        reconciler = self._reconciler
        kernel = self._cluster.kernel
        ifindex = self.survey.nics[ip].ifindex
        try:
            self._put_held_address_elements([*self.survey.held, ip])
            await reconciler.settled()
            if self.ruleset.error is not None:
                raise self.ruleset.error
            await reconciler.in_kernel_thread(kernel.lan_addresses.add, ip, ifindex)
        except KernelError:
            self._put_held_address_elements(self.survey.held)
            raise
        self.survey.held[ip] = ifindex
        await reconciler.unlearn(self.ruleset, [rules.address_conflict_element(self.ruleset, ip)])
        await self.solicit(ip)

        def bypasses_service(flow: ConntrackEntry, _: Set[bytes]) -> bool:
            return flow.dst == ip == flow.reply_src  # this host has routed the flow to the former holder

        if udp_ports:
            await reconciler.in_kernel_thread(kernel.forget_udp_flows, udp_ports, bypasses_service)

    async def release(self, ip: bytes) -> None:
        """Delete a held address."""
        held = self.survey.held
        await self._reconciler.in_kernel_thread(self._cluster.kernel.lan_addresses.delete, ip, held[ip])
        del held[ip]
        self._put_held_address_elements(held)

    def elsewhere(self) -> list[HostId]:
        """Return the live hosts from which NAT separates this one."""
        routes = self._cluster.node.routes
        members = self._cluster.members
        alive = (
            host
            for host in sorted(routes.topology.indirect & members.keys())
            if members[host].state is State.ALIVE
        )
        hidden = (
            host for host in alive if members[host].facts.hidden or members[self._cluster.me].facts.hidden
        )
        return [host for host in hidden if routes.reach(host).kind not in ("direct", "lan")]

    async def examine(self, texts: list[str]) -> dict[str, LanAddressReport]:
        """Answer the query about addresses that a service is about to get."""
        ips = lanspec.packed_addresses(tuple(texts[: lanspec.PER_SERVICE_MAX]))
        kernel = self._cluster.kernel.lan_addresses
        survey = await self._read_kernel_state(ips)
        answers = dict[bytes, bytes]()
        for _ in range(SILENT_PROBES // 2):
            silent = [ip for ip in ips if ip in survey.nics and ip not in survey.held and not answers.get(ip)]
            for ip in silent:
                await self._reconciler.in_kernel_thread(kernel.solicit, ip, survey.nics[ip].ifindex)
            await trio.sleep(PROBE_S if silent else 0)
            for ip in silent:
                answers[ip] = await self._reconciler.in_kernel_thread(
                    kernel.answer, ip, survey.nics[ip].ifindex
                )
        elsewhere = [*map(text_id, self.elsewhere())]
        return {
            text_ip(ip): LanAddressReport(
                ip in survey.nics,
                ip in survey.held,
                survey.unusable.get(ip, ""),
                text_mac(answers.get(ip, b"")),
                elsewhere if ip in survey.nics and not survey.nics[ip].routed else [],
            )
            for ip in ips
        }

    async def _read_kernel_state(self, ips: Collection[bytes]) -> Survey:
        survey = self._cluster.kernel.lan_addresses.survey
        return await self._reconciler.in_kernel_thread(survey, ips, self._cluster.mark)

    def _put_held_address_elements(self, held: Iterable[bytes]) -> None:
        nics = self.survey.nics
        wanted = (rules.held_address_elements(self.ruleset, ip, nics[ip]) for ip in held if ip in nics)
        self.ruleset.put(None, {element: data for each in wanted for element, data in each.items()})


def _witness_addresses(nic: Nic, others: Sequence[LanClaim]) -> list[tuple[bytes, int]]:
    """Return the addresses of the gateway and of a few other hosts, each with the NIC's ifindex."""
    return [(ip, nic.ifindex) for ip in (nic.gateway, *(each.source for each in others[:HOSTS_MAX])) if ip]
