"""Merges empty twins into the network that has kept their name, and reports the others (networks/twins.py).

The result is as if all commands had been given for one network: the keeper gets the twin's rules,
isolations, services and labels. Only the arbiter of the cluster-wide locks merges. It first syncs with the
hosts that own addresses of the twin, which may only look empty while endpoint records are on their way.

A host that was unreachable may still bring policy or services of a merged twin, which are then copied too.
"""

import ipaddress
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state import edits
from meshd.core.state.networks.lan import user_options
from meshd.core.state.networks.matching import is_option_equal
from meshd.core.state.store import Change
from meshd.errors import MeshdError, Unavailable
from meshd.features.networks import twins
from meshd.features.networks.removal import remove_network
from meshd.features.networks.twins import TwinPair
from meshd.features.networks.update import NetworkUpdate, update_network
from meshd.features.policy.editor import Editor
from meshd.features.policy.enforce import enforceable
from meshd.features.policy.model import records, requests
from meshd.features.policy.model.records import PoliciesByNetwork
from meshd.features.policy.model.rules import expand
from meshd.features.policy.model.selectors import SelectorKind
from meshd.features.services import manage
from meshd.features.services.context import ServiceContext
from meshd.features.services.model import spec
from meshd.features.services.model.table import ServiceTable, service_id
from meshd.model import Address, HostId, Item, Kind, Network, NetworkId, Rule, Service, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.clusterlock import ClusterLock
from meshd.system.agent.rollout import Rollout
from meshd.system.agent.tables import Tables

log = structlog.get_logger("meshd.policy")

# The interval between rounds while there are twins. The first round waits too, so that the commands that have
# just created a twin can finish.
ROUND_S = 2.0
RETRY_ROUNDS = 4  # a failed merge is tried again after this many rounds
RETRY_ROUNDS_MAX = 256  # each further failure doubles the pause, up to this many rounds
PATIENT_ROUNDS = 10  # a twin that could be merged is reported only after this many rounds
SYNC_S = 15.0
SYNCS_AT_ONCE = 8

TWINS = AlarmKind("twin-networks", check="networks", conflict=True)


def duplicate_name_warnings(
    tables: Tables, service_table: ServiceTable, policies: PoliciesByNetwork
) -> list[str]:
    """Describe the networks that have lost their name, for `apply` and `export`, which do not cover them."""
    return [
        f"{tables.networks.display_name(pair.twin)} is left out: "
        + _unmerged_twin_alarm(tables, pair, why_unmergeable(tables, service_table, policies, pair)).text
        for pair in twins.twin_pairs(tables)
    ]


def why_unmergeable(
    tables: Tables, service_table: ServiceTable, policies: PoliciesByNetwork, pair: TwinPair
) -> str:
    """Return why a twin cannot be merged into its keeper, or "" if it can."""
    twin, keeper = (tables.networks[id_] for id_ in pair)
    if any(tables.store.get(Kind.LOCAL_NETWORK, id_) for id_ in pair):
        return "one of them is a bridge network of this host"
    if twin.removing:
        return "it is being removed, but still has endpoints"
    if tables.has_containers(pair.twin):
        return "both have endpoints"
    if _has_attached_hosts(tables, pair.twin):
        return "a host is attached to it"
    if setting := twins.protection_only_in_twin(twin, keeper):
        return f"it is {setting}, and {keeper.name} is not"
    if _may_have_stopped_containers(tables, pair):
        return "it has other subnets, which stopped containers may still need"
    policy = policies.of(pair.twin)
    try:
        if policy.isolations or policy.rules:
            requests.check_enforceable(keeper)
        for service in _operator_services(service_table.on(pair.twin).values()):
            settings = spec.settings_of(service)
            other = service_table.named(pair.keeper, service.name)
            spec.check_network_supports(keeper, settings)
            if other is not None and spec.settings_of(other) != settings:
                return f"both have a service {service.name}, with different settings"
    except MeshdError as error:
        return error.what
    if prefix := next(_cidrs_in_only_one_network(policy.rules.values(), twin, keeper), None):
        return f"a rule names {prefix}, which is in a subnet that only one of them has"
    if tables.has_containers(pair.keeper) and _has_old_policy(tables, pair):
        return f"it has policy that may be from an earlier version of meshd, which {keeper.name} lacks"
    if away := twins.address_owners(tables, pair.twin).difference(tables.alive()):
        return f"it may have endpoints on {tables.host_names(away)} (unreachable)"
    return ""


def _has_attached_hosts(tables: Tables, twin: NetworkId) -> bool:
    """Return whether a twin without containers has an endpoint from `meshctl attach --host`."""
    return bool(tables.endpoints.hosts_on_network(twin)) and not tables.networks[twin].host_access


def _operator_services(services: Iterable[Service]) -> list[Service]:
    """Leave out the services that containers declare: those follow their containers."""
    return [service for service in services if service.manual or not service.label]


def _cidrs_in_only_one_network(rules: Iterable[Rule], one: Network, other: Network) -> Iterator[str]:
    """Yield the CIDRs in rules that select endpoints on one of two networks, but not on the other."""
    differing = {subnet.cidr for subnet in one.subnets} ^ {subnet.cidr for subnet in other.subnets}
    subnets = [*map(ipaddress.ip_network, differing)]
    for permit in (permit for rule in rules if subnets for permit in expand(rule, {})):
        for end in (permit.source, permit.destination):
            if end.form is SelectorKind.PREFIX:
                prefix = ipaddress.ip_network(end.value)
                if any(prefix.overlaps(each) and prefix.prefixlen >= each.prefixlen for each in subnets):
                    yield end.value


def _has_old_policy(tables: Tables, pair: TwinPair) -> bool:
    """Return whether a twin has rules or isolations from an earlier version of meshd that its keeper lacks.

    Earlier versions never merged, so such a twin may be long forgotten. A rule does not show which version
    wrote it, so rules count as old unless this version has isolated something on the twin.
    """
    stored = (*tables.store.live(Kind.RULE), *tables.store.live(Kind.ISOLATION))
    own = [item for item in stored if getattr(item.body, "network", None) == pair.twin]
    has_new_isolation = any(map(edits.has_version_history, own))
    for item in own:
        body = item.body
        is_new = has_new_isolation if isinstance(body, Rule) else edits.has_version_history(item)
        if isinstance(body, records.Entry) and not is_new:
            id_ = records.id_on_network(body, pair.keeper)
            if (there := tables.store.get(item.kind, id_)) is None or there.dead:
                return True
    return False


def _may_have_stopped_containers(tables: Tables, pair: TwinPair) -> bool:
    """Return whether a twin has had endpoints, and has a subnet that its keeper lacks.

    A Docker network is bound to its subnets, and only its own host knows of it (docker/binding.py).
    """
    twin, keeper = ({(each.cidr, each.gateway) for each in tables.networks[id_].subnets} for id_ in pair)
    return bool(twin - keeper and tables.usage.of(pair.twin).released)


def _unmerged_twin_alarm(tables: Tables, pair: TwinPair, why: str) -> Alarm:
    name = tables.networks[pair.keeper].name
    shown = tables.networks.display_name(pair.twin)
    summary = f"two networks are called {name}, and {shown} is not merged into {name}"
    summary += f": {why}" if why else " yet"
    if tables.has_containers(pair.twin) or _has_attached_hosts(tables, pair.twin):
        hint = f"their endpoints cannot reach each other, so move those of {shown} to {name}; to list them"
        remedy = shell.meshctl("endpoint", "ls", "--network", text_id(pair.twin))
    else:
        hint = f"add the policy and services that you need to {name}, then remove {shown}"
        remedy = shell.meshctl("network", "rm", text_id(pair.twin))
    return TWINS(summary, hint, remedy=remedy, subject=text_id(pair.twin))


class _MergeFailure(NamedTuple):
    """This host's last failed attempt to merge a twin."""

    why: str = ""
    pause: int = 0  # the number of rounds between that attempt and the next
    due: int = 0  # the twin's age, in rounds, at the next attempt


class TwinNetworkMerger:
    """Merges and reports twins. There is one per daemon."""

    def __init__(
        self,
        cluster: Cluster,
        service_ctx: ServiceContext,
        cluster_lock: ClusterLock,
        policies: PoliciesByNetwork,
        editor: Editor,
    ) -> None:
        self._cluster_lock = cluster_lock
        self._editor = editor
        self._policies = policies
        self._service_ctx = service_ctx
        self._cluster = cluster
        self._rounds: dict[NetworkId, int] = {}  # for each twin, the number of rounds since it appeared
        self._failures: dict[NetworkId, _MergeFailure] = {}
        self._pause = 0  # the number of rounds before the next attempt
        self._late = True  # a merged twin may have records that its heir lacks
        self._wake = trio.Event()

    def record_changed(self, change: Change) -> None:
        """Notice a new twin, a merged twin, or a record of a merged twin."""
        network = getattr(change.item and change.item.body, "network", change.key.id)
        # A new network may be the heir of a twin whose tombstone has arrived first.
        new = change.key.kind == Kind.NETWORK and change.former is None
        late = new or twins.merge_target(self._cluster, network) is not None
        self._late |= late
        if late or self._cluster.networks.shared_names:
            self._wake.set()
        if change.key.kind == Kind.NETWORK:
            _announce_merge(self._cluster, change)

    async def run(self) -> None:
        """Run rounds while there is work, until cancelled."""
        while True:
            await trio.sleep(ROUND_S)
            self._wake = trio.Event()
            await self.round()
            if not (self._rounds or self._late):
                await self._wake.wait()

    async def round(self) -> None:
        """Merge the twins that can be merged, if this host is the arbiter, and update the alarms."""
        cluster = self._cluster
        self._late = self._late and bool(_merged_twins(cluster))
        self._pause -= 1
        if self._pause <= 0 and self._cluster_lock.arbiter_host_id() == cluster.me:
            if cluster.alarms.allocation_stop_reason or not await self._run_merge_round():
                self._pause = RETRY_ROUNDS
        elif self._pause <= 0:
            self._late = self._late and any(_twins_with_uncopied_records(cluster))
        self._report_unmerged_twins()

    async def _run_merge_round(self) -> bool:
        """Merge twins and copy late records. Return False if late records remain to be copied."""
        cluster = self._cluster
        ready = [
            pair
            for pair in twins.twin_pairs(cluster)
            if self._is_merge_due(pair) and not self._why_unmergeable(pair)
        ]
        synced = await _sync_with_hosts(
            cluster, {host for pair in ready for host in twins.address_owners(cluster, pair.twin)}
        )
        for pair in ready:
            try:
                await self._merge(pair, synced)
            except MeshdError as error:
                self._back_off(pair.twin, error.what)
        late = self._late
        self._late = False
        for pair in {*_twins_with_uncopied_records(cluster)} if late else ():
            try:
                await self._copy_policy_and_services(pair)
            except MeshdError as error:
                self._late = True
                log.warning("a merged network's records were not copied", error=error.what, seldom=True)
        return not self._late

    async def _merge(self, pair: TwinPair, synced: set[HostId]) -> None:
        """Merge a twin, unless that has become impossible. Raises MeshdError, and can then be repeated."""
        cluster = self._cluster

        def possible() -> bool:
            return pair in twins.twin_pairs(cluster) and not self._why_unmergeable(pair)

        if not possible():
            return
        if silent := twins.address_owners(cluster, pair.twin) - synced:
            raise Unavailable(f"it may have endpoints on {cluster.host_names(silent)} (no answer over TCP)")
        twin, keeper = (cluster.networks[id_] for id_ in pair)
        if _copied_policy_records(cluster, pair, Kind.RULE) or _missing_services(cluster, pair):
            enforceable.check_member_versions(cluster, keeper)
        if _copied_policy_records(cluster, pair, Kind.ISOLATION):
            await enforceable.check_isolation_enforceable(cluster, pair.keeper, keeper)
        if not possible():
            return
        if labels := {key: value for key, value in twin.labels.items() if key not in keeper.labels}:
            await update_network(
                cluster,
                self._service_ctx.address_ctx.grant_requests,
                text_id(pair.keeper),
                NetworkUpdate(labels=labels),
            )
        await self._copy_policy_and_services(pair)
        if possible():
            await remove_network(cluster, text_id(pair.twin), into=pair.keeper)

    async def _copy_policy_and_services(self, pair: TwinPair) -> None:
        """Give the keeper the twin's policy and services, never allowing more meanwhile than in the end.

        A rule that names a service would allow all ports while the service is missing, and a published
        service must not precede the isolations.
        """
        cluster = self._cluster
        async with self._editor.lock:
            rollout = Rollout(cluster)
            services = _missing_services(cluster, pair)
            names = {service.name for service in services}

            def names_a_service(item: Item) -> bool:
                return isinstance(item.body, Rule) and bool(names & {item.body.source, item.body.destination})

            await rollout.commit(
                [
                    item
                    for item in _copied_policy_records(cluster, pair, Kind.RULE)
                    if not names_a_service(item)
                ]
            )
            await rollout.commit(_copied_policy_records(cluster, pair, Kind.ISOLATION))
            for service in services:
                await rollout.confirm([await manage.copy_to_network(self._service_ctx, service, pair.keeper)])
            await rollout.commit(_copied_policy_records(cluster, pair, Kind.RULE))

    def _why_unmergeable(self, pair: TwinPair) -> str:
        return why_unmergeable(self._cluster, self._service_ctx.service_table, self._policies, pair)

    def _is_merge_due(self, pair: TwinPair) -> bool:
        return self._rounds.get(pair.twin, 0) >= self._failures.get(pair.twin, _MergeFailure()).due

    def _back_off(self, twin: NetworkId, why: str) -> None:
        pause = min(2 * self._failures.get(twin, _MergeFailure()).pause or RETRY_ROUNDS, RETRY_ROUNDS_MAX)
        self._failures[twin] = _MergeFailure(why, pause, self._rounds.get(twin, 0) + pause)

    def _report_unmerged_twins(self) -> None:
        cluster = self._cluster
        found = [*twins.twin_pairs(self._cluster)]
        before = self._rounds
        self._rounds = {pair.twin: self._rounds.get(pair.twin, 0) + 1 for pair in found}
        self._failures = {twin: each for twin, each in self._failures.items() if twin in self._rounds}
        for twin in before.keys() - self._rounds.keys():
            cluster.alarms.clear(TWINS, text_id(twin))
        for pair in found:
            why = self._why_unmergeable(pair)
            if why or self._rounds[pair.twin] > PATIENT_ROUNDS:
                failure = self._failures.get(pair.twin, _MergeFailure())
                cluster.alarms.report(_unmerged_twin_alarm(cluster, pair, why or failure.why))


async def _sync_with_hosts(cluster: Cluster, hosts: set[HostId]) -> set[HostId]:
    """Sync with the live ``hosts``. Return those whose records this host now has, including itself."""
    synced = {cluster.me}
    limiter = trio.CapacityLimiter(SYNCS_AT_ONCE)

    async def sync(host: HostId, address: Address) -> None:
        async with limiter:
            with trio.move_on_after(SYNC_S):
                if await cluster.peers.streams.exchange(host, address):
                    synced.add(host)

    async with trio.open_nursery() as nursery:
        for host in hosts.intersection(cluster.alive()) - synced:
            nursery.start_soon(sync, host, cluster.members[host].address)
    return synced


def _copied_policy_records(cluster: Cluster, pair: TwinPair, kind: Kind) -> list[Item]:
    """Build the records that give the keeper the twin's rules or isolations, where those are newer.

    A copy keeps its version, so it never revives an entry that was later removed from the keeper. Tombstones
    are not copied: a merge never removes a rule or an isolation from the keeper.
    """
    copies = []
    for item in cluster.store.live(kind):
        body = item.body
        if not isinstance(body, records.Entry) or body.network != pair.twin:
            continue
        body = msgspec.structs.replace(body, network=pair.keeper, proof=b"")
        copy = msgspec.structs.replace(item, id=records.record_id_of(body), body=body)
        if cluster.store.would_accept(copy):
            # Sign on behalf of the writer, so that the copy is withdrawn if that host was expelled.
            copies.append(cluster.node.authority.countersign(copy))
    return copies


def _missing_services(tables: Tables, pair: TwinPair) -> list[Service]:
    """List the twin's services that the keeper lacks. After the merge, a removed service stays removed."""
    bodies = (item.body for item in tables.store.live(Kind.SERVICE))
    found = []
    for service in _operator_services(b for b in bodies if isinstance(b, Service) and b.network == pair.twin):
        there = tables.store.get(Kind.SERVICE, service_id(pair.keeper, service.name))
        if there is None or (there.dead and pair.twin in tables.networks):
            found.append(service)
    return found


def _merged_twins(tables: Tables) -> list[TwinPair]:
    """List the twins that were merged, each with the live network that stands for it now."""
    dead = (item.id for item in tables.store.all(Kind.NETWORK) if item.dead)
    return [TwinPair(id_, heir) for id_ in dead if (heir := twins.merge_target(tables, id_))]


def _twins_with_uncopied_records(cluster: Cluster) -> Iterator[TwinPair]:
    """Yield the merged twins that have records which their heirs lack."""
    for pair in _merged_twins(cluster):
        kinds = (Kind.RULE, Kind.ISOLATION)
        if any(_copied_policy_records(cluster, pair, kind) for kind in kinds) or _missing_services(
            cluster, pair
        ):
            yield pair


def _differing_settings(twin: Network, keeper: Network) -> list[str]:
    """List the settings in which a merged twin differed from its keeper, except automatic ones."""
    fields = ("driver", "internal", "host_access", "broadcast", "ip_range", "exclude")
    found = [field.replace("_", "-") for field in fields if getattr(twin, field) != getattr(keeper, field)]
    keys = sorted(user_options(twin) | user_options(keeper))
    return found + [key for key in keys if not is_option_equal(key, twin.options, keeper.options)]


def _announce_merge(cluster: Cluster, change: Change) -> None:
    """Tell the operator that a twin was merged, and which of its settings no longer apply."""
    twin = change.former
    heir = twins.merge_target(cluster, change.key.id)
    if not isinstance(twin, Network) or heir is None:
        return
    keeper = cluster.networks[heir]
    subnets = ", ".join(subnet.cidr for subnet in twin.subnets)
    text = f"network {twin.name} was created twice, and the empty one ({subnets}) was merged into the other"
    if lost := _differing_settings(twin, keeper):
        text += f", which differs in: {', '.join(lost)}"
    log.warning(text, id=text_id(change.key.id), into=text_id(heir))
    cluster.events.publish("conflict", network=twin.name, text=text)
