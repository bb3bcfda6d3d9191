"""The hooks by which a feature takes part in a running daemon. meshd/assembly.py builds the features."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

import msgspec

from meshd.alarms import Alarm
from meshd.core.node import FeatureMessageReceived
from meshd.core.plan import objects
from meshd.core.plan.routing import RouteSet
from meshd.core.plan.rulesets import Ruleset
from meshd.core.plan.view import View
from meshd.core.state.store import Change
from meshd.model import Address, HostId, Item, Network, NetworkId
from meshd.system.agent.query import Handler

K = TypeVar("K")
T = TypeVar("T")
Task = Callable[[], Awaitable[None]]
AlarmPredictor = Callable[[NetworkId, Network], Awaitable[list[Alarm]]]

OK, WARN, FAIL, ABSENT = "ok", "warn", "fail", "absent"


class Finding(msgspec.Struct, frozen=True):
    """The result of one check of `meshctl doctor`.

    ``state`` is "ok", "warn", "fail", or "absent" if the kernel lacks the checked feature. ``remedy`` is a
    command that fixes the problem, or empty. ``host`` is empty for the local host.
    """

    check: str
    state: str
    detail: str
    remedy: str = ""
    host: str = ""


class RecordUpdate(Change, frozen=True):
    """A change to a record, as ``Hooks.on_record`` receives it."""

    sender: HostId | None  # the peer that sent the record, or None if this host made the change


class PeriodicJob(NamedTuple):
    """A periodic job (housekeeping.py). If it raises MeshdError, the other jobs still run."""

    run: Callable[[], object]  # a plain or an async function
    needs_sync: bool = False  # skip the job until this host's records match its peers'
    # The minimum interval between runs; with 0, the job runs in every housekeeping round.
    every_s: float = 0.0
    # A quiet daemon (activity.py) runs the job only every 30 seconds, unless this returns a true value. Set
    # it if the job must promptly notice a deadline, or a change that comes with no record and no event.
    polls: Callable[[], object] | None = None


@dataclass(frozen=True, kw_only=True)
class Hooks:
    """The functions of a feature that the daemon calls."""

    index: Mapping[int, Callable[[Change], None]] = field(default_factory=dict)
    """Maps a record kind to a function that updates the feature's lookup tables, and does nothing else.

    The function is called for each stored record at start-up, in any order, and then for each change.
    If only a network's subnets have changed, the function gets a change of its record to itself.
    The services, rules and isolations of a removed network are reported as gone (state/dormant.py).
    """
    on_record: Mapping[int, Callable[[RecordUpdate], None]] = field(default_factory=dict)
    """Maps a record kind to a function that reacts to a changed record.

    The function runs once all lookup tables reflect the change. It is not called at start-up.
    """
    on_event: Mapping[type, Callable[[Any], None]] = field(default_factory=dict)
    """Maps an event class to its handler (node/events.py, swim/events.py, agent/reports.py, Reloaded)."""
    on_message: Mapping[type, Callable[[HostId, Any], None]] = field(default_factory=dict)
    """Maps a message class (messages.py) to the handler for such messages from peers."""
    tasks: Sequence[Task] = ()
    """Background tasks. They start once the kernel's state is adopted, and run until the daemon stops."""
    hand_over: Sequence[Callable[[bool], Awaitable[list[str]]]] = ()
    """Functions that move this host's duties to other hosts, and return warnings about those that stay.

    They run after a drain, and with the argument True before the host leaves the cluster or shuts down.
    """
    on_stop: Sequence[Callable[[], Awaitable[None]]] = ()
    """Functions that run when a signal stops the daemon, while gossip and the reconciler still work."""
    on_leave: Sequence[Callable[[], Awaitable[None]]] = ()
    """Functions that remove the feature's kernel objects after this host has left the cluster.

    They need not remove the nftables tables in ``rulesets`` or the entries of ``routing``.
    """
    jobs: Sequence[PeriodicJob] = ()
    """Periodic jobs, which run in this order."""
    rulesets: Sequence[Ruleset] = ()
    """The feature's nftables tables, which the reconciler keeps in the kernel."""
    routing: Sequence[RouteSet] = ()
    """The feature's routing rules and routes, which the reconciler keeps in the kernel."""
    missing: Sequence[Callable[[], Awaitable[list[objects.Finding]]]] = ()
    """Functions that list, for `meshctl diff`, the missing kernel objects that the feature itself writes."""
    extend_view: Sequence[Callable[[View], View]] = ()
    """Functions that add the feature's objects to the state from which the reconciler plans."""
    networks_in_use: Sequence[Callable[[], Iterable[NetworkId]]] = ()
    """Functions that name networks which this host needs even without an endpoint on them."""
    expected_networks: Sequence[Callable[[], Iterable[NetworkId]]] = ()
    """Functions that name networks on which an endpoint is about to arrive. Only their tunnel is set up."""
    needs_tunnel: Sequence[Callable[[], bool]] = ()
    """While one of these functions returns True, this host has the WireGuard tunnel."""
    blocks_deletions: Sequence[Callable[[], bool]] = ()
    """While one of these functions returns True, the reconciler deletes no kernel objects."""
    allows_first_sync: Sequence[Callable[[HostId, Address], Awaitable[bool]]] = ()
    """Functions that run before a host that knows no member syncs with a peer. False prevents the sync."""
    host_endpoint_alarms: Sequence[AlarmPredictor] = ()
    """Functions that predict the problems that this host's own endpoint causes on such an overlay."""
    judging_hosts: Sequence[Callable[[NetworkId, Sequence[Item]], Set[HostId]]] = ()
    """Functions that name the hosts that enforce some isolations or removed rules of a network."""
    checks: Sequence[Callable[[], Iterable[Finding]]] = ()
    """Checks that `meshctl doctor` runs. An alarm needs no check, because doctor lists all active alarms."""
    queries: Sequence[Handler] = ()
    """The queries that the feature answers for other hosts, each from ``Query.make_handler`` (query.py)."""


class HookRegistry:
    """The hooks of all features, in the order in which they were added.

    ``on_activity`` is called for each changed record and each event, except for messages from peers.
    """

    def __init__(self, on_activity: Callable[[], None] = lambda: None) -> None:
        self._on_activity = on_activity
        self._index: dict[int, list[Callable[[Change], None]]] = defaultdict(list)
        self._on_record: dict[int, list[Callable[[RecordUpdate], None]]] = defaultdict(list)
        self._on_event: dict[type, list[Callable[[Any], None]]] = defaultdict(list)
        self._on_message: dict[type, list[Callable[[HostId, Any], None]]] = defaultdict(list)
        self._waiting_tasks: list[Task] = []
        self._spawn: Callable[[Task], None] = self._waiting_tasks.append
        self._hand_over: list[Callable[[bool], Awaitable[list[str]]]] = []
        self.on_stop: list[Callable[[], Awaitable[None]]] = []
        self.on_leave: list[Callable[[], Awaitable[None]]] = []
        self.jobs: list[PeriodicJob] = []
        self._missing: list[Callable[[], Awaitable[list[objects.Finding]]]] = []
        self.extend_view: list[Callable[[View], View]] = []
        self.networks_in_use: list[Callable[[], Iterable[NetworkId]]] = []
        self.expected_networks: list[Callable[[], Iterable[NetworkId]]] = []
        self.needs_tunnel: list[Callable[[], bool]] = []
        self.blocks_deletions: list[Callable[[], bool]] = []
        self.allows_first_sync: list[Callable[[HostId, Address], Awaitable[bool]]] = []
        self._host_endpoint_alarms: list[AlarmPredictor] = []
        self.judging_hosts: list[Callable[[NetworkId, Sequence[Item]], Set[HostId]]] = []
        self.checks: list[Callable[[], Iterable[Finding]]] = []
        self.queries: dict[str, Handler] = {}

    def add(self, hooks: Hooks) -> None:
        """Register one feature."""
        _append_handlers(self._index, hooks.index)
        _append_handlers(self._on_record, hooks.on_record)
        _append_handlers(self._on_event, hooks.on_event)
        _append_handlers(self._on_message, hooks.on_message)
        for task in hooks.tasks:
            self._spawn(task)
        self._hand_over += hooks.hand_over
        self.on_stop += hooks.on_stop
        self.on_leave += hooks.on_leave
        self.jobs += hooks.jobs
        self._missing += hooks.missing
        self.extend_view += hooks.extend_view
        self.networks_in_use += hooks.networks_in_use
        self.expected_networks += hooks.expected_networks
        self.needs_tunnel += hooks.needs_tunnel
        self.blocks_deletions += hooks.blocks_deletions
        self.allows_first_sync += hooks.allows_first_sync
        self._host_endpoint_alarms += hooks.host_endpoint_alarms
        self.judging_hosts += hooks.judging_hosts
        self.checks += hooks.checks
        self.queries |= {each.query.name: each for each in hooks.queries}

    def start_tasks(self, spawn: Callable[[Task], None]) -> None:
        """Start the features' background tasks. Tasks that are added later start at once."""
        self._spawn = spawn
        for task in self._waiting_tasks:
            spawn(task)

    async def hand_over(self, *, leaving: bool) -> list[str]:
        """Let the features move this host's duties to other hosts. Return their warnings."""
        return [warning for hand_over in self._hand_over for warning in await hand_over(leaving)]

    async def missing(self) -> list[objects.Finding]:
        """List the missing kernel objects that the reconciler does not write. Raises KernelError."""
        return [finding for missing in self._missing for finding in await missing()]

    async def host_endpoint_alarms(self, id_: NetworkId, network: Network) -> list[Alarm]:
        """List the problems that this host's own endpoint causes on such an overlay. Raises KernelError."""
        return [alarm for predict in self._host_endpoint_alarms for alarm in await predict(id_, network)]

    def index(self, change: Change) -> None:
        """Update the features' lookup tables."""
        for index in self._index[change.key.kind]:
            index(change)

    def on_record(self, change: Change, sender: HostId | None) -> None:
        """Let the features react to a changed record."""
        self._on_activity()
        update = RecordUpdate(change.key, change.item, change.before, sender)
        for react in self._on_record[change.key.kind]:
            react(update)

    def on_event(self, event: object) -> None:
        """Let the features react to an event."""
        for handle in self._on_event[type(event)]:
            handle(event)
        if isinstance(event, FeatureMessageReceived):
            for receive in self._on_message[type(event.message)]:
                receive(event.peer, event.message)
        else:
            self._on_activity()


def _append_handlers(handlers: dict[K, list[T]], added: Mapping[K, T]) -> None:
    for key, handler in added.items():
        handlers[key].append(handler)
