"""Resolves the addresses of [gossip] seeds.

Names are resolved repeatedly while they may lead to a missing host, since their addresses may appear or
change. A resolver that hangs blocks nothing else.
"""

import contextlib
import socket
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from ipaddress import ip_address
from pathlib import Path

import trio

from meshd.alarms import Alarm, AlarmKind
from meshd.config import GOSSIP_PORT, SOLITUDE_TOLD_S
from meshd.errors import ConfigError
from meshd.features.hosts.joincheck import NAT_REFUSED
from meshd.model import Address, text_first
from meshd.seed import Seed, parse
from meshd.system.agent import wakeups
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import founding

ALARM = AlarmKind("seeds", check="peers")
UNANSWERED = AlarmKind("unanswered-seeds", check="peers")
FIRST_S = 3.0  # how long start-up waits for seed names to resolve; a LAN resolver takes milliseconds
LOOKUP_S = 20.0  # timeout for resolving the names; glibc tries two name servers twice, 5 s each
AGAIN_S = 10.0  # interval for resolving the names again while a host is missing or an alarm is active
REFRESH_S = 600.0
THREADS = 8  # the limit on concurrent DNS lookups, including those that hang
# The limit on tasks that run or wait for a DNS lookup. If thousands timed out together, they would block the
# event loop for seconds.
AT_ONCE = 64

Resolve = Callable[[str], Awaitable[Sequence[str]]]
"""Returns a name's addresses. Raises OSError."""

_threads = trio.CapacityLimiter(THREADS)


async def resolve(name: str) -> list[str]:
    """Resolve a name with this host's resolver. Raises OSError.

    Loopback and link-local addresses, which a host's own name often has, are dropped.
    """
    found = await trio.to_thread.run_sync(
        lambda: socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM),
        abandon_on_cancel=True,
        limiter=_threads,
    )
    hosts = dict.fromkeys(str(sockaddr[0]) for _, _, _, _, sockaddr in found)
    return [host for host in hosts if "%" not in host and not ip_address(host).is_loopback]


Parsed = dict[Seed, tuple[Address, ...]]
"""Maps each seed to its addresses. A seed given as a DNS name has none until it is resolved."""


def parse_all(texts: Iterable[str]) -> Parsed:
    """Parse the [gossip] seeds setting. A thousand seeds take 20 ms."""
    seeds = (parse(text, GOSSIP_PORT) for text in texts)
    return {seed: (Address(*seed),) if seed.family else () for seed in seeds}


class Seeds:
    """The seeds (hosts to join) and their addresses. ``family`` is this host's IP version; 0 if unknown."""

    def __init__(self, texts: Iterable[str], ask: Resolve = resolve) -> None:
        self._ask = ask
        self._found: dict[Seed, tuple[Address, ...]] = {}
        self._why: dict[Seed, str] = {}
        self._wake = trio.Event()
        self._alone_since: float | None = None
        self.family = 0
        self.extra: Sequence[Address] = ()  # from the tokens that `meshctl join` was given after the first
        self.use(parse_all(texts))

    def use(self, seeds: Parsed) -> None:
        """Replace the seeds, keeping the addresses of names that are already resolved."""
        known = self._found
        self._found = {seed: own or known.get(seed, ()) for seed, own in seeds.items()}
        self._why = {seed: why for seed, why in self._why.items() if seed in self._found}
        self._wake.set()

    @property
    def addresses(self) -> list[Address]:
        """The seeds' resolved addresses, limited to this host's IP family once that is chosen."""
        found = dict.fromkeys(address for each in self._found.values() for address in each)
        return [address for address in found if self.family in (0, _ip_version(address))]

    def to_contact(self, cluster: Cluster) -> list[Address]:
        """Return the addresses at which this host looks for its cluster: ``extra``, then the seeds'."""
        return [*self._usable_extra_seeds(cluster), *self.addresses]

    def _usable_extra_seeds(self, cluster: Cluster) -> list[Address]:
        configured = self.addresses
        own = cluster.members[cluster.me].address
        # A cluster's first and only host would take any seed to mean that it has not joined yet.
        if len(cluster.members) == 1 and all(found == (own,) for found in self._found.values()):
            return []
        return [
            each for each in self.extra if each not in configured and self.family in (0, _ip_version(each))
        ]

    def leading_to(self, addresses: Collection[Address]) -> list[Seed]:
        """Return the seeds, including ``extra``, that have one of these addresses."""
        known = self._found | {Seed(*each): (each,) for each in self.extra}
        return [seed for seed, found in known.items() if any(each in addresses for each in found)]

    def seeds_excluding_own(self, own: Address) -> list[str]:
        """List the seeds that have an address other than ``own``, which is this host's address."""
        return [
            str(found[0]) if seed.family else f"{seed.host} ({', '.join(each.host for each in found)})"
            for seed, found in self._found.items()
            if any(address.host != own.host for address in found)
        ]

    async def resolve(self, at_most_s: float = LOOKUP_S) -> None:
        """Resolve the seeds' DNS names concurrently. A seed whose lookup fails keeps its old addresses."""
        deadline = trio.current_time() + at_most_s
        room = trio.Semaphore(AT_ONCE)

        async def look_up(seed: Seed) -> None:
            await self._resolve_seed(seed, deadline, at_most_s)
            room.release()

        async with trio.open_nursery() as nursery:
            for seed in [seed for seed in self._found if not seed.family]:
                await room.acquire()
                nursery.start_soon(look_up, seed)

    async def _resolve_seed(self, seed: Seed, deadline: float, at_most_s: float) -> None:
        try:
            with trio.fail_at(deadline):
                hosts = await self._ask(seed.host)
        except trio.TooSlowError:
            self._why[seed] = f"no answer within {at_most_s:g} s"
        except (OSError, UnicodeError) as error:
            self._why[seed] = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        else:
            if seed in self._found:
                self._found[seed] = tuple(Address(host, seed.port) for host in hosts)
            self._why.pop(seed, None)

    def trouble(self) -> Alarm | None:
        """Return an alarm if some seeds cannot be resolved."""
        missing = [f"{seed.host} ({why})" for seed, why in sorted(self._why.items()) if seed in self._found]
        missing += [
            f"{seed.host} (has no IPv{self.family} address, which this host needs)"
            for seed, found in sorted(self._found.items())
            if found
            and self.family
            and all(_ip_version(address) != self.family for address in found)
            # A token lists addresses of both IP versions if the cluster has both.
            and not (seed.family and self.addresses)
        ]
        if not missing:
            return None
        return ALARM(
            f"cannot resolve the names of these seeds: {text_first(missing)}",
            "correct the name or the resolver (test with getent ahosts NAME), "
            "or put an IP address in [gossip] seeds, then",
            remedy="meshctl reload",
        )

    def _update_alarms(self, cluster: Cluster) -> None:
        """Raise or clear the alarms about seeds that do not resolve or do not answer.

        Once this host has met a peer, silent seeds raise no alarm: peers.py reports lost contact instead.
        """
        own = cluster.members[cluster.me].address
        met = len(cluster.members) > 1
        away = [] if met or cluster.alarms.is_active(NAT_REFUSED) else self.seeds_excluding_own(own)
        if away:
            away = [*map(str, self._usable_extra_seeds(cluster)), *away]
        if not away:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = cluster.clock.now()
        silent = self._alone_since is not None and cluster.clock.now() - self._alone_since >= SOLITUDE_TOLD_S
        unanswered = UNANSWERED(
            f"none of the seeds answers: {text_first(away)}",
            "check that meshd is running there with the same key as this host, "
            "and that UDP and TCP to it are open; or put a running host in [gossip] seeds, then",
            remedy="meshctl reload",
        )
        cluster.alarms.update(ALARM, self.trouble())
        cluster.alarms.update(UNANSWERED, unanswered if silent else None)

    async def run(self, cluster: Cluster, tell: Callable[[Sequence[Address]], None]) -> None:
        """Keep resolving the seeds' DNS names, and pass the addresses to ``tell`` after each round."""
        with contextlib.suppress(ConfigError):  # the file was valid a moment ago, when the daemon started
            self.extra = founding.read_cluster_toml(
                Path(cluster.settings.gossip.keyring)
            ).extra_seed_addresses()
        while True:
            self._wake = trio.Event()
            await self.resolve()
            tell(self.to_contact(cluster))
            self._update_alarms(cluster)
            looked = trio.current_time()
            while not self._wake.is_set() and trio.current_time() - looked < REFRESH_S:
                with trio.move_on_at(wakeups.aligned_deadline_after(AGAIN_S)):
                    await self._wake.wait()
                if self._may_be_outdated(cluster) or any(map(cluster.alarms.is_active, (ALARM, UNANSWERED))):
                    break

    def _may_be_outdated(self, cluster: Cluster) -> bool:
        """Return whether a name may have a new address, as a home's dynamic DNS name does every night.

        That is so if some member has no direct path, while an address of the name leads to no member.
        """
        alive = {*cluster.alive()}
        if len(alive) < 2:
            return True
        named = [found for seed, found in self._found.items() if not seed.family]
        others = [member.id for member in cluster.node.others()] if named else []
        paths = (cluster.node.routes.reach(host) for host in others if host in alive)
        reached = [path.address for path in paths if path.kind not in ("relay", "none") and not path.lost]
        unused = {*self.addresses} - {*reached, cluster.members[cluster.me].address}
        return len(reached) < len(others) and any(not found or unused & {*found} for found in named)


def _ip_version(address: Address) -> int:
    return 6 if ":" in address.host else 4
