"""Runs this host's elections: tells them the situation, and carries out their actions."""

import math
import random
from collections.abc import Mapping

import structlog
import trio
from msgspec.structs import replace

from meshd.config import UNDERLAY_CHECK_S
from meshd.core.plan.objects import Finding
from meshd.core.swim.members import State
from meshd.errors import KernelError, MeshdError
from meshd.features.lanaddress.election import (
    Action,
    Election,
    ElectionInputs,
    candidate_rank,
    ranked_candidates,
)
from meshd.features.lanaddress.lan import LanAddressDriver
from meshd.features.lanaddress.translated import is_translated_locally
from meshd.features.lanaddress.wanted import ServicesByLanAddress
from meshd.features.lanaddress.witness import RECENT_S
from meshd.features.services.balancing.dataplane import DataPlane
from meshd.features.services.model import lanholders
from meshd.features.services.trust import state_is_current
from meshd.model import HostId, Item, Kind, LanClaim, LanClaims, Version, text_ip
from meshd.system.agent.cluster import Cluster

log = structlog.get_logger("meshd.lanaddress")

HAND_OVER_S = 5.0  # how long a drain, leave or shutdown waits; less than the unit's TimeoutStopSec
RETRY_S = 1.0  # after a failure to read the kernel or to write the claims
EXCUSED_S = 30.0  # how long a host is no candidate after its kernel has refused an action
LEAVING_S = 60.0  # a daemon that still runs this long after an announced shutdown is a candidate again
REVIEW_S = 5.0  # the longest time between steps; a port's opening, for example, causes no step by itself


class LanAddressManager:
    """Holds, hands over and releases this host's LAN addresses."""

    def __init__(
        self, cluster: Cluster, lan: LanAddressDriver, wanted: ServicesByLanAddress, data_plane: DataPlane
    ) -> None:
        self._cluster = cluster
        self._lan = lan
        self._wanted = wanted
        self._data_plane = data_plane
        self._rng = random.Random(cluster.entropy(16))
        self._elections: dict[bytes, Election] = {}
        self._troubles: dict[bytes, tuple[float, str]] = {}  # until when this host is excused, and why
        self._surveyed: set[bytes] = set()  # the wanted addresses at the last survey of the kernel
        self._lost: set[bytes] = set()  # the addresses that another program deleted, until a host takes them
        self._survey_at = 0.0
        self._started_at = cluster.clock.now()
        self._leaving_until = -math.inf
        self._wake = trio.Event()
        self._stepped = trio.Event()
        self._lock = trio.Lock()

    @property
    def in_use(self) -> bool:
        """Whether a service has a LAN address, or this host still holds one."""
        return bool(self._wanted or self._elections)

    @property
    def _is_host_leaving(self) -> bool:
        return self._cluster.clock.now() < self._leaving_until

    def changed(self, _: object = None) -> None:
        """Run the elections soon, because a record or a member has changed."""
        if self.in_use:
            self._wake.set()

    def devices_changed(self, _: object = None) -> None:
        """Read the kernel again, because an interface or an address has changed."""
        self._survey_at = 0.0
        self.changed()

    def translate(self) -> None:
        """Update the addresses that this host translates for its containers."""
        cluster = self._cluster
        claims = lanholders.all_claims(cluster)
        indirect = cluster.node.routes.topology.indirect
        found = {ip for ip in self._wanted if is_translated_locally(cluster, indirect, claims.get(ip, {}))}
        self._data_plane.translate(found)

    async def run(self) -> None:
        """Run the elections until cancelled."""
        while True:
            self._wake = trio.Event()
            try:
                async with self._lock:
                    deadline = await self._run_elections()
            except MeshdError as error:
                log.warning("LAN addresses not updated", error=error.what, seldom=True)
                deadline = self._cluster.clock.now() + RETRY_S
                self._survey_at = 0.0
            self._stepped.set()
            self._stepped = trio.Event()
            with trio.move_on_after(max(0.0, deadline - self._cluster.clock.now())):
                await self._wake.wait()

    async def hand_over(self, leaving: bool) -> list[str]:
        """Wait until other hosts have taken this host's addresses. Return warnings about those that stay.

        Call this after a drain, or with ``leaving`` before the host shuts down or leaves the cluster.
        """
        if leaving:
            self._leaving_until = self._cluster.clock.now() + LEAVING_S
        if not self.in_use:
            return []
        with trio.move_on_after(HAND_OVER_S):
            self._wake.set()
            await self._stepped.wait()
            while any(self._handover_candidates(ip) for ip in self._held_wanted_addresses()):
                await self._stepped.wait()
        return [self._handover_failure_reason(ip) for ip in self._held_wanted_addresses()]

    async def withdraw(self) -> None:
        """Release all addresses, because this host has left the cluster. Raises KernelError."""
        await self._lock.acquire()  # for good: no election may take an address again
        for ip in [*self._lan.survey.held]:
            await self._lan.release(ip)

    async def missing(self) -> list[Finding]:
        """List the addresses that another program has deleted here, and that no host has taken since."""
        why = "this LAN address was deleted, and no host has taken it again yet"
        return [Finding("addr", f"{text_ip(ip)}/{8 * len(ip)}", why) for ip in sorted(self._lost)]

    def _held_wanted_addresses(self) -> list[bytes]:
        return sorted(ip for ip in self._lan.survey.held if ip in self._wanted)

    def _handover_candidates(self, ip: bytes) -> list[HostId]:
        """Return the hosts to which this host would hand an address."""
        peers = self._peer_claims(lanholders.all_claims(self._cluster).get(ip, {}))
        own = self._own_claim(ip)
        return [
            host for host in ranked_candidates(peers) if candidate_rank(peers[host]) > candidate_rank(own)
        ]

    def _handover_failure_reason(self, ip: bytes) -> str:
        if heirs := self._handover_candidates(ip):
            why = f"{self._cluster.host_name(heirs[0])} did not take it within {HAND_OVER_S:g} s"
        elif self._is_host_leaving:
            why = "no other running host is on its LAN"
        else:
            why = "no other running host on its LAN is undrained and reaches the backends"
        return f"the LAN address {text_ip(ip)} has not moved to another host: {why}"

    async def _run_elections(self) -> float:
        """Run each election once, publish the claims, and return the time of the next step."""
        self.translate()
        cluster = self._cluster
        lan = self._lan
        wanted = {*self._wanted}
        claims = lanholders.all_claims(cluster)
        if cluster.clock.now() >= self._survey_at or wanted != self._surveyed:
            self._survey_at = cluster.clock.now() + UNDERLAY_CHECK_S
            self._surveyed = wanted
            held = {*lan.survey.held}
            # A claim shows an address that a service gave up while this daemon was down.
            await lan.look(wanted | {ip for ip in claims if cluster.me in claims[ip]})
            self._lost |= held - lan.survey.held.keys()
            claims = lanholders.all_claims(cluster)
        for ip in sorted(wanted | lan.survey.held.keys()):
            if ip not in self._elections:
                before = claims.get(ip, {}).get(cluster.me)
                self._elections[ip] = Election(cluster.me, self._rng, before.term if before else 0)
        silenced = await lan.silenced()
        for ip, election in self._elections.items():
            try:
                await self._run_election_step(ip, election, claims.get(ip, {}), silenced=ip in silenced)
            except KernelError as error:
                log.warning("LAN address failed", address=text_ip(ip), error=error.what, seldom=True)
                self._troubles[ip] = cluster.clock.now() + EXCUSED_S, error.what[:200]
                election.deadline = cluster.clock.now() + RETRY_S
                self._survey_at = 0.0
        for ip in self._elections.keys() - wanted - lan.survey.held.keys():
            del self._elections[ip]
            self._troubles.pop(ip, None)
        self._lost = {
            ip
            for ip in (self._lost & wanted) - lan.survey.held.keys()
            if not any(claim.term for claim in self._peer_claims(claims.get(ip, {})).values())
        }
        doubtful = (ip for ip in wanted if self._has_unanswered_probes(ip, claims.get(ip, {})))
        witnesses_at = await lan.probe_witnesses(
            {ip: self._witness_claims(claims.get(ip, {})) for ip in doubtful}
        )
        await self._publish_claims()
        deadlines = [each.deadline for each in self._elections.values()]
        return min(cluster.clock.now() + REVIEW_S, witnesses_at, *deadlines) if deadlines else math.inf

    def _has_unanswered_probes(self, ip: bytes, claims: Mapping[HostId, LanClaim]) -> bool:
        """Return whether a host's probes go unanswered, which may be the fault of this host's link."""
        return self._elections[ip].is_probe_unanswered or any(
            each.unanswered for each in self._peer_claims(claims).values()
        )

    def _witness_claims(self, claims: Mapping[HostId, LanClaim]) -> list[LanClaim]:
        """Return the claims of the other hosts on the LAN that may still be running, the holder's last."""
        cluster = self._cluster
        found = []
        for host, claim in sorted(claims.items(), key=lambda each: (each[1].term, each[0])):
            if host != cluster.me and claim.mac and (member := cluster.members.get(host)):
                silent_s = cluster.clock.now() - (member.last_seen or self._started_at)
                if member.state is not State.FAILED or silent_s < RECENT_S:
                    found.append(claim)
        return found

    async def _run_election_step(
        self, ip: bytes, election: Election, claims: Mapping[HostId, LanClaim], *, silenced: bool
    ) -> None:
        cluster = self._cluster
        lan = self._lan
        # A host that has lost its records must not conclude that no service has the address.
        current = state_is_current(cluster)
        held = ip in lan.survey.held
        now = cluster.clock.now()
        situation = ElectionInputs(
            self._own_claim(ip),
            self._peer_claims(claims),
            wanted=ip in self._wanted or (held and not current),
            held=held,
            silenced=silenced,
            answer=await lan.answer(ip) if election.is_probing else b"",
            next_term=max([cluster.clock.wall_ms(), *(claim.term + 1 for claim in claims.values())]),
            isolated=lan.is_cut_off_from_lan(ip, self._witness_claims(claims)),
        )
        match election.step(now, situation):
            case Action.PROBE | Action.ANNOUNCE:
                await lan.solicit(ip)
            case Action.TAKE:
                await lan.take(ip, self._wanted.published_udp_ports(ip))
                log.info("LAN address taken", address=text_ip(ip), interface=lan.survey.nics[ip].name)
            case Action.RELEASE:
                await lan.release(ip)
                own = situation.own
                log.info(
                    "LAN address released",
                    address=text_ip(ip),
                    heard_elsewhere=silenced,
                    reachable_services=own.services,
                    gateway_silent=own.cut_off,
                    drained=own.drained,
                )

    def _own_claim(self, ip: bytes) -> LanClaim:
        """Describe how well this host is suited for an address."""
        cluster = self._cluster
        survey = self._lan.survey
        until, trouble = self._troubles.get(ip, (0.0, ""))
        if cluster.clock.now() < until:
            return LanClaim(ip, trouble=f"on {cluster.host_name(cluster.me)}, {trouble}"[:255])
        if why := survey.unusable.get(ip):
            return LanClaim(ip, trouble=f"it is {why} on {cluster.host_name(cluster.me)}")
        nic = survey.nics.get(ip)
        if nic is None or survey.held.get(ip, nic.ifindex) != nic.ifindex:
            return LanClaim(ip)
        services, local = self._wanted.served(ip)
        return LanClaim(
            ip,
            nic.mac,
            services,
            local,
            cluster.draining,
            self._is_host_leaving,
            nic.routed,
            cut_off=self._lan.is_gateway_silent(nic),
            source=nic.source,
        )

    def _peer_claims(self, claims: Mapping[HostId, LanClaim]) -> dict[HostId, LanClaim]:
        """Return the claims of the other live daemons. Those from another site are about another LAN."""
        cluster = self._cluster
        far = self._lan.elsewhere()
        found = {}
        for host, claim in claims.items():
            member = cluster.members.get(host)
            if member is None or host == cluster.me or (host in far and not claim.routed):
                continue
            # A restarting or suspect daemon may be gone for good, so its addresses are probed. But the holder
            # of a routed address may not hear the probes, so it counts until it has failed.
            spared = claim.routed and claim.term and member.state in (State.ALIVE, State.SUSPECT)
            if spared or (
                lanholders.has_current_claims(cluster, host) and not member.restarting(cluster.clock.now())
            ):
                found[host] = claim
        return found

    async def _publish_claims(self) -> None:
        """Write this host's claims if they have changed. Raises Unavailable (disk)."""
        cluster = self._cluster
        known = lanholders.all_claims(cluster)
        far = self._lan.elsewhere()
        claims = []
        for ip, election in sorted(self._elections.items()):
            own = election.claim(self._own_claim(ip))
            theirs = known.get(ip, {})
            rivals = (host for host in far if host in theirs and _is_claimant_on_link(theirs[host]))
            claims.append(replace(own, elsewhere=next(rivals, b"")) if _is_claimant_on_link(own) else own)
        body = LanClaims(tuple(claim for claim in claims if claim != LanClaim(claim.ip)))
        before = cluster.store.get(Kind.LAN_CLAIMS, cluster.me)
        if body != (before.body if before else LanClaims(())):
            # The counter follows the wall clock, so that it keeps rising even if this host loses its disk.
            counter = max(before.version.counter + 1 if before else 0, cluster.clock.wall_ms())
            await cluster.writer.commit(
                [Item(Kind.LAN_CLAIMS, cluster.me, Version(0, counter, cluster.me), body)]
            )


def _is_claimant_on_link(claim: LanClaim) -> bool:
    return bool(claim.mac) and not claim.routed
