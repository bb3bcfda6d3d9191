"""Waits until the other hosts enforce a change, so that a command succeeds only when its effect is real.

Every host is asked to confirm a change. A *stakeholder* is a host that would still give access without the
change, and the command fails if one has not confirmed. Any other host that has not only causes a warning.
Stakeholders are derived from the stored records, so a repeated command finds them again on any host.
"""

import hashlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence, Set

import msgspec
import trio

from meshd import shell
from meshd.core.plan import portranges
from meshd.core.state.networks.encrypted import ENDING
from meshd.core.state.store import HISTORY_DEPTH
from meshd.errors import Unavailable, Unconfirmed
from meshd.model import (
    FIRST_LOCAL_KIND,
    HostId,
    Isolation,
    Item,
    Key,
    Kind,
    Network,
    NetworkId,
    Rule,
    Service,
)
from meshd.system.agent import queries
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query
from meshd.system.agent.tables import Tables

# How long a host that is asked to confirm a change waits for the records. This is enough time for
# anti-entropy to replace a lost gossip datagram.
ARRIVES_S = 4.0
POLL_FIRST_S, POLL_LAST_S = 0.002, 0.1
# Records per commit. Signing this many takes 30 ms, and one query to another host can list them all.
RECORDS_AT_ONCE = 250

POLICY_KINDS = (Kind.RULE, Kind.ISOLATION, Kind.LOCAL_RULE, Kind.LOCAL_ISOLATION)
SERVICE_KINDS = (Kind.SERVICE, Kind.LOCAL_SERVICE)

_Stamps = list[tuple[int, bytes, int, int]]  # per record: kind, id, version.incarnation, version.counter
QUERY = Query("policy-has", _Stamps, str)  # despite its name, every release answers it for any record kind
# The request is a record kind and some networks.
DIGEST_QUERY = Query("records-digest", tuple[int, list[bytes]], bytes)


def enforcing_hosts(tables: Tables) -> set[HostId]:
    """Return the hosts that must enforce changes, including unreachable ones."""
    return tables.remaining() | {tables.me}


class Rollout:
    """Commits a command's changes, and waits until all hosts confirm them.

    A host that was silent about one change is not asked about the later ones. The operator has declared the
    hosts ``offline`` to be off, so their silence is no failure.
    """

    def __init__(self, cluster: Cluster, offline: Set[HostId] = frozenset()) -> None:
        self._cluster = cluster
        self.offline = offline
        self.digests: dict[str, str] = {}  # of each group of restrictions that the hosts were asked about
        self.settled: dict[str, str] = {}  # the ``digests`` of earlier commands that have succeeded
        self._stakeholders: set[HostId] = set()
        self._awaited: set[HostId] = set()  # the stakeholders of the restrictions that are not settled
        self._silent: dict[HostId, str] = {}  # the hosts that gave no answer, and why
        self._errors: dict[HostId, str] = {}  # the hosts whose kernel has refused a change

    async def commit(self, items: Sequence[Item]) -> None:
        """Write records, and wait until all hosts enforce them. Raises Unavailable on a disk error."""
        for start in range(0, len(items), RECORDS_AT_ONCE):
            await self._cluster.writer.commit(items[start : start + RECORDS_AT_ONCE])
            await self.confirm(items[start : start + RECORDS_AT_ONCE])

    async def confirm(self, items: Sequence[Item]) -> None:
        """Wait until all hosts enforce records that have been written, by this command or an earlier one."""
        self._add_stakeholders(items)
        await self._ask(enforcing_hosts(self._cluster), items)

    async def confirm_stored(self, kinds: Iterable[int], networks: Collection[NetworkId]) -> None:
        """Wait until the stakeholders enforce all records and tombstones of ``kinds`` on ``networks``."""
        cluster = self._cluster
        for kind in kinds:
            items = _stored_records(cluster, kind, networks)
            hosts = self._add_stakeholders(items)
            if len(items) > RECORDS_AT_ONCE:
                # A host with the same digest has all the records, so one query about its kernel is enough.
                own = _digest(items)
                request = (kind, [*networks])
                digests, _ = await queries.query_live_hosts(
                    cluster, hosts - self._silent.keys(), DIGEST_QUERY, request
                )
                current = {host for host, digest in digests.items() if digest == own}
                await self._ask(current, items[:1])
                hosts -= current
            await self._ask(hosts, items)

    def _add_stakeholders(self, items: Iterable[Item]) -> set[HostId]:
        """Note and return the stakeholders of ``items``."""
        groups = defaultdict(list)
        for item in items:
            groups[_group_name(item)].append(item)
        found = set()
        for name, group in groups.items():
            hosts = _stakeholders(self._cluster, group)
            found |= hosts
            if name:
                self.digests[name] = _digest(group).hex()
            if not name or self.digests[name] != self.settled.get(name):
                self._awaited |= hosts
        self._stakeholders |= found
        return found

    async def _ask(self, hosts: Set[HostId], items: Sequence[Item]) -> None:
        shared = [item for item in items if item.kind < FIRST_LOCAL_KIND]
        local = [item for item in items if item.kind >= FIRST_LOCAL_KIND]
        for asked, records in ((hosts, shared), (hosts & {self._cluster.me}, local)):
            for start in range(0, len(records), RECORDS_AT_ONCE):
                stamps = _stamps(records[start : start + RECORDS_AT_ONCE])
                answers, errors = await queries.query_live_hosts(
                    self._cluster, asked - self._silent.keys(), QUERY, stamps
                )
                self._silent |= errors
                self._errors |= {host: error for host, error in answers.items() if error}

    def unconfirmed(self) -> set[HostId]:
        """Return the stakeholders that have not confirmed, except those whose silence is excused."""
        silent = self._awaited & (self._silent.keys() - self.offline)
        return silent | (self._stakeholders & self._errors.keys())

    def lagging(self) -> set[HostId]:
        """Return the stakeholders that have not confirmed, including those whose silence is excused."""
        return self._stakeholders & (self._silent.keys() | self._errors.keys())

    def warnings(self) -> list[str]:
        """Describe the hosts on which the changes may not be in force."""
        return self._describe({*self._silent, *self._errors})

    def finish(self, done: str, warnings: Sequence[str] = ()) -> list[str]:
        """Return ``warnings`` and the rollout's own. Raises Unconfirmed unless all stakeholders confirmed.

        ``done`` describes the change, which is kept even then, as in "the rule is removed".
        """
        if not (hosts := self.unconfirmed()):
            return [*warnings, *self.warnings()]
        cluster = self._cluster
        hint = f"run meshctl doctor on {cluster.host_names(hosts)}, and then repeat the command"
        if silent := hosts - self._errors.keys():
            name = min(map(cluster.host_name, silent))
            hint = (
                f"repeat the command when meshd answers on {cluster.host_names(silent)}; if a host is known "
                f"to be off, add --offline {name}; if it is permanently off: "
                f"{shell.forget_host_command(name)}"
            )
        raise Unconfirmed(
            f"{done}, but access may remain: {'; '.join(self._describe(hosts))}",
            hint,
            lines=[*warnings, *self._describe({*self._silent, *self._errors} - hosts)],
        )

    def _describe(self, hosts: Set[HostId]) -> list[str]:
        names = self._cluster.host_names
        by_error: dict[str, list[HostId]] = {}
        for host in sorted(hosts & self._errors.keys()):
            by_error.setdefault(self._errors[host], []).append(host)
        found = [f"the change is not in force on {names(each)}: {error}" for error, each in by_error.items()]
        if silent := hosts & self._silent.keys():
            found.append(
                f"no confirmation from {names(silent)} ({self._silent[min(silent)]}); "
                "the change takes effect there when it arrives"
            )
        return found


def _group_name(item: Item) -> str:
    """Name the group with which a restriction is settled, or return "" if it never is."""
    if item.kind in (Kind.ISOLATION, Kind.SERVICE) or (item.dead and item.kind in (Kind.RULE, Kind.RECORD)):
        return f"{item.kind:d}/{getattr(item.body, 'network', item.id).hex()}"
    return ""


def _stakeholders(cluster: Cluster, items: Iterable[Item]) -> set[HostId]:
    """Return the hosts that may give more access than ``items`` allow, as long as they lack these records."""
    everyone = enforcing_hosts(cluster)
    hosts: set[HostId] = set()
    networks: set[NetworkId] = set()  # the hosts of their endpoints are stakeholders
    judged: dict[NetworkId, list[Item]] = defaultdict(list)
    published: set[str] = set()
    for item in items:
        body = item.body
        if item.kind in (Kind.RING_KEY, Kind.FORGOTTEN):  # any host admits hosts and talks to them
            return everyone
        if isinstance(body, Network) and body.clear_text == ENDING:  # any host can start a container there
            return everyone
        if item.kind == Kind.RECORD and item.dead:
            networks.update(cluster.networks)
        elif isinstance(body, Rule | Isolation):
            restricts = item.dead if isinstance(body, Rule) else not (item.dead or body.audit)
            if restricts:
                judged[body.network].append(item)
        elif item.kind == Kind.LOCAL_SERVICE:
            hosts.add(cluster.me)
        elif isinstance(body, Service):
            wider = _wider_versions(cluster, item, body)
            if wider is None or any(each.lan_addresses for each in wider):
                return everyone
            if wider:
                networks.add(body.network)
            published.update(port for each in wider for port in each.published)
    for network, entries in judged.items():
        hosts.update(*(find(network, entries) for find in cluster.hooks.judging_hosts))
    for network in networks:
        hosts.update(cluster.endpoints.count_by_host(network))
    for port in portranges.parse_skipping_unknown(tuple(published)):
        if not port.hosts:
            return everyone
        hosts.update(host for host in everyone if port.has_host(cluster.bare_name(host)))
    return hosts & everyone


def _wider_versions(tables: Tables, item: Item, now: Service) -> list[Service] | None:
    """Return a service's earlier versions that give access which ``item`` does not.

    Returns None if this host does not remember all versions since the service's creation.
    """
    history = tables.store.history(item.key)
    if [*history, item][0].version.counter or len(history) >= HISTORY_DEPTH:
        return None

    def offers(service: Service) -> set[str]:
        everywhere = (each + portranges.EVERYWHERE for each in service.everywhere)
        return {*service.ports, *service.published, *everywhere, *service.lan_addresses, *service.https}

    earlier = [each.body for each in history if isinstance(each.body, Service) and not each.dead]
    return [each for each in earlier if offers(each) - offers(now) or each.selector != now.selector]


def _stored_records(tables: Tables, kind: int, networks: Collection[NetworkId]) -> list[Item]:
    wanted = set(networks)
    return [item for item in tables.store.all(kind) if getattr(item.body, "network", None) in wanted]


def _stamps(items: Iterable[Item]) -> _Stamps:
    return [(item.kind, item.id, *item.version[:2]) for item in items]


def _digest(items: Iterable[Item]) -> bytes:
    return hashlib.blake2b(msgspec.json.encode(sorted(_stamps(items))), digest_size=16).digest()


async def answer_digest(tables: Tables, request: tuple[int, list[bytes]]) -> bytes:
    """Answer DIGEST_QUERY: return a digest of the versions of the requested records."""
    return _digest(_stored_records(tables, *request))


async def confirm_change(
    tables: Tables, programmed: Callable[[Set[int]], Awaitable[str]], stamps: _Stamps
) -> str:
    """Answer QUERY: wait until this host enforces the listed records. ``programmed`` gets their kinds.

    Returns the kernel's error message, or "" on success. Raises Unavailable if the records do not arrive.
    """
    missing = [stamp for stamp in stamps if stamp[0] < FIRST_LOCAL_KIND]
    pause = POLL_FIRST_S
    deadline = trio.current_time() + ARRIVES_S
    while missing := [stamp for stamp in missing if not _has_record_version(tables, *stamp)]:
        if trio.current_time() > deadline:
            raise Unavailable("the change has not arrived")
        await trio.sleep(pause)
        pause = min(2 * pause, POLL_LAST_S)
    return await programmed({kind for kind, *_ in stamps})


def _has_record_version(tables: Tables, kind: int, id_: bytes, incarnation: int, counter: int) -> bool:
    item = tables.store.lookup(Key(kind, id_))
    return item is not None and item.version[:2] >= (incarnation, counter)
