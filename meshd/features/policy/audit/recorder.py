"""Moves denied flows from the kernel into this host's history (history.py), and keeps that on disk.

The kernel knows only bridge ports and addresses, and those outlive their endpoints or pass to others. So the
flows are read in every housekeeping round, and at once when an endpoint ends.
"""

import contextlib
from collections.abc import Iterable
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.core.plan.elements import SetElementKey
from meshd.core.state.store import Change
from meshd.errors import KernelError, StateError
from meshd.features.policy.audit import internaldomains
from meshd.features.policy.audit.deniedsets import DENIED_SETS, KernelDeniedFlow, parse_denied_element
from meshd.features.policy.audit.flowends import FlowEndResolver, KnownEndpoint
from meshd.features.policy.audit.history import DeniedFlowHistory, DeniedFlowKey, End, SavedHistory, Seen
from meshd.features.policy.context import PolicyContext
from meshd.features.policy.domains.replies import DomainRuleEnforcer
from meshd.features.policy.enforce.enforcer import Enforcer
from meshd.features.policy.enforce.remoteports import RemotePortRuleset
from meshd.features.policy.model.peers import PeerRole, peer_from_endpoint
from meshd.features.policy.nftables.chains import DENIED_MAX
from meshd.model import Endpoint
from meshd.system.storage import files

log = structlog.get_logger("meshd.policy")

FILE = "denied-flows.json"  # in state_dir
SAVE_S = 60.0  # how long mere counts and times may stay unsaved; a new flow is saved at once
# Each save rewrites the whole file. So beyond SMALL flows, saves are this much further apart for each flow.
SMALL, PER_FLOW_S = 1000, 0.05
WAIT_S = 60.0  # how long a flow stays in the kernel while the record or the labels of one end may yet arrive
FORMER_S = 120.0  # how long an unassigned address still stands for the endpoint that had it
PAUSE_S = 0.5  # the minimum interval between the readings that ending endpoints cause
AT_ONCE = 250  # flows per turn of the event loop


class DeniedFlowRecorder:
    """Keeps this host's denied flows."""

    def __init__(
        self,
        ctx: PolicyContext,
        enforcer: Enforcer,
        domain_rules: DomainRuleEnforcer,
        remote_ports: RemotePortRuleset,
    ) -> None:
        self._remote_ports = remote_ports
        self._ctx = ctx
        self._enforcer = enforcer
        self._domain_rules = domain_rules
        self.history = DeniedFlowHistory()
        self.waiting: list[tuple[DeniedFlowKey, Seen]] = []
        """The flows that the last reading left in the kernel, because one end is not fully known yet."""
        self.lock = trio.Lock()
        self._waiting_since: dict[SetElementKey, float] = {}
        self._former: list[KnownEndpoint] = []
        self._ended = trio.Event()
        self._path: Path | None = None  # set once the file has been read
        self._changed = False
        self._saved_at = 0.0

    @property
    def in_use(self) -> bool:
        """Whether any policy may deny a flow on this host."""
        return bool(self._ctx.policies.networks) or self._ctx.other.is_active()

    def endpoint_changed(self, change: Change) -> None:
        """Remember an endpoint that has ended, and have its flows read before its addresses are reused."""
        before = change.former
        after = change.body
        cluster = self._ctx.cluster
        if not isinstance(before, Endpoint) or not self._ctx.policies.of(before.network).isolations:
            return
        if isinstance(after, Endpoint) and after.created_ms == before.created_ms:
            return
        if not before.labels_pending:
            self.history.add_ended_endpoint(
                before.network, End.of(before.name, peer_from_endpoint(before)), self._unix_time()
            )
            self._changed = True
        if before.host == cluster.me or cluster.endpoints.at(before.network, cluster.me):
            self._former.append(KnownEndpoint(change.key.id, before, self._unix_time()))
            self._ended.set()

    async def run(self) -> None:
        """Load the history, and then read the kernel whenever an endpoint has ended."""
        async with self.lock:
            path = Path(self._ctx.cluster.settings.host.state_dir, FILE)
            if saved := await trio.to_thread.run_sync(_load_history, path):
                self.history.restore(saved)
            self._path = path
        try:
            while True:
                with contextlib.suppress(KernelError):  # the periodic job tries again, and logs the error
                    await self.read()
                await trio.sleep(PAUSE_S)
                await self._ended.wait()
                self._ended = trio.Event()
        finally:
            with trio.CancelScope(shield=True):
                await self._save_history()

    def ends(self, former: Iterable[KnownEndpoint] = ()) -> FlowEndResolver:
        """Return an object that identifies and judges flows as of now."""
        return FlowEndResolver(self._ctx, self._domain_rules, former)

    async def read_and_report(self) -> None:
        """Read the kernel's denied flows, and update the alarm that depends on them. Raises KernelError."""
        await self.read()
        async with self.lock:
            alarm = internaldomains.find_alarm(self._ctx, self.history, self.ends(), self._unix_time())
        self._ctx.cluster.alarms.update(internaldomains.INTERNAL_DOMAIN, alarm)

    async def read(self) -> None:
        """Move the kernel's denied flows into the history. Raises KernelError."""
        cluster = self._ctx.cluster
        tables = self._enforcer.tables
        async with self.lock:
            began = self._unix_time()
            found = dict[SetElementKey, tuple[KernelDeniedFlow, float]]()
            in_use = any(policy.isolations for policy in self._ctx.policies.networks.values())
            overflowed = False
            for name in DENIED_SETS if in_use and (tables.ports or self._former) else ():
                learned = await cluster.reconciler.learned(tables, name)
                overflowed |= len(learned) >= DENIED_MAX
                now = self._unix_time()
                for number, (each, use) in enumerate(learned.items(), 1):
                    if not number % AT_ONCE:
                        await trio.lowlevel.checkpoint()
                    if use.packets:
                        found[each] = parse_denied_element(each, use), now
            if overflowed:
                self.history.gaps |= {port.network: began for port in tables.ports.values()}
            others = await self._ctx.other.denied()
            now = self._unix_time()
            found |= {each: (denied, now) for each, denied in others.items() if denied}
            if len(others) >= DENIED_MAX:
                self.history.gaps |= dict.fromkeys(filter(self._ctx.other.covers, cluster.networks), began)
            remote = await self._read_remote_ports()
            found |= {each: (denied, now) for each, denied in remote.items() if denied}
            with trio.CancelScope(shield=True):  # or the next reading would count these packets again
                is_urgent = await self._add_to_history(found, began)
                pause = max(0, len(self.history.flows) - SMALL) * PER_FLOW_S + (0 if is_urgent else SAVE_S)
                if abs(began - self._saved_at) >= pause:
                    await self._save_history()
                for ruleset, keys in (
                    (tables, found.keys() - others.keys() - remote.keys()),
                    (self._ctx.other.tables, others.keys()),
                    (self._remote_ports, remote.keys()),
                ):
                    if done := keys - self._waiting_since.keys():
                        await cluster.reconciler.unlearn(ruleset, done)
            self._former = [each for each in self._former if began - each.ended < FORMER_S]

    async def _read_remote_ports(self) -> dict[SetElementKey, KernelDeniedFlow | None]:
        """Return the denied calls to other hosts' published ports."""
        ruleset = self._remote_ports
        found: dict[SetElementKey, KernelDeniedFlow | None] = {}
        for name in ("denied4", "denied6") if ruleset.publishers else ():
            learned = await self._ctx.cluster.reconciler.learned(ruleset, name)
            found |= {each: ruleset.denied_flow(each, use) for each, use in learned.items() if use.packets}
        return found

    async def _add_to_history(
        self, found: dict[SetElementKey, tuple[KernelDeniedFlow, float]], now: float
    ) -> bool:
        """Add flows, each with the time of its reading, to the history. Return whether to save at once."""
        history = self.history
        ends = self.ends(self._former)
        earlier = self._waiting_since
        self._waiting_since = {}
        self.waiting = []
        is_new = False
        for number, (element, (denied, read_at)) in enumerate(found.items(), 1):
            if not number % AT_ONCE:
                await trio.lowlevel.checkpoint()
            last = read_at - denied.idle_s
            if (flow := ends.flow(denied, last)) is None:
                continue
            seen = Seen(denied.packets, min(earlier.get(element, last), last), last)
            if _has_unidentified_end(flow) and now - seen.first < WAIT_S:
                self._waiting_since[element] = seen.first
                self.waiting.append((flow, seen))
            else:
                is_new |= history.add_reading(flow, seen)
                self._changed = True
        if not history.exceeds_share_of_limit():
            return is_new
        needless = []
        for number, flow in enumerate([*history.flows], 1):
            if not number % AT_ONCE:
                await trio.lowlevel.checkpoint()
            if not ends.is_still_denied(flow, now - history.flows[flow].last):
                needless.append(flow)
        history.remove(needless)
        await trio.to_thread.run_sync(history.trim, now)  # readers hold the lock
        return False  # a port scan must not keep the disk busy

    async def _save_history(self) -> None:
        count = len(self.history.flows)
        self._saved_at = self._unix_time()
        self.history.expire(self._saved_at)
        if self._path is None or not (self._changed or len(self.history.flows) < count):
            return
        try:
            await trio.to_thread.run_sync(_write_history, self._path, self.history.saved())
            self._changed = False
        except StateError as error:
            why = error.what
            log.warning("cannot save the denied flows", error=why, seldom=True)

    def _unix_time(self) -> float:
        return self._ctx.cluster.clock.wall_ms() / 1000


def _has_unidentified_end(flow: DeniedFlowKey) -> bool:
    ends = (flow.source, flow.destination) if flow.group is None else (flow.source,)
    return any(end.pending or end.role is PeerRole.UNKNOWN for end in ends)


def _load_history(path: Path) -> SavedHistory | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=SavedHistory)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, msgspec.DecodeError) as error:
        log.warning("cannot read the saved denied flows", file=str(path), error=str(error))
        with contextlib.suppress(OSError):
            path.replace(path.with_suffix(files.REPLACED))
        return None


def _write_history(path: Path, saved: SavedHistory) -> None:
    files.write(path, msgspec.json.encode(saved).decode())
