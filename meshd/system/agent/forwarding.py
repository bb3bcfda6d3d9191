"""Keeps the host forwarding the packets of meshd's networks, past the default drops of other firewalls."""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import structlog

from meshd.core.plan import names
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.objects import Finding
from meshd.core.plan.view import View
from meshd.errors import KernelError
from meshd.model import Network
from meshd.system.agent import reports
from meshd.system.kernel.firewall.accept_rules import AcceptRuleChange, AcceptRuleManager, rules_display_name
from meshd.system.kernel.host.transit import ForwardingSysctls

log = structlog.get_logger("meshd.kernel")


class ForwardingManager:
    """The reconciler's part for IP forwarding and for meshd's rules in other firewalls.

    Methods run in the kernel thread, except where noted.
    """

    def __init__(self, openings: AcceptRuleManager, transit: ForwardingSysctls) -> None:
        self._openings = openings
        self._transit = transit
        self._in_use = False  # whether this host has any of meshd's bridges
        self._may_open = False  # the setting open_forward
        self.relay_device = ""  # the name of the tunnel, while this host relays for others
        # The IP versions for which forwarding has been turned on, if it was off. That is done only once, so
        # that the operator can turn it off. An alarm then says so.
        self._enabled: set[int] = set()
        self._for_networks: set[int] = set()  # the IP versions that a network on this host has needed
        self._reports: deque[object] = deque()
        self.failed = False  # whether the last attempt to read or write the rules failed
        self.blocked: dict[Named, KernelError] = {}  # the forward chains that meshd could not open, and why

    def follow(self, view: View, networks: Iterable[Network], *, in_use: bool) -> None:
        """Let the packets of ``networks`` through. This is cheap unless something has to change.

        ``in_use`` says whether this host has any of meshd's bridges.
        """
        relay_device = names.tunnel(view.me) if view.me in view.topology.relays else ""
        self._transit.relay_device = self._openings.relay_device = relay_device
        if len(self._for_networks) < 2:
            self._for_networks |= _ip_versions(networks)
        if self.relay_device and not relay_device and 6 not in self._for_networks:
            self._enabled.discard(6)
            with self._catch_and_log_errors():
                self._transit.disable(6)
        if view.enable_forwarding and len(self._enabled) < 2:
            for version in (self._for_networks | ({6} if relay_device else set())) - self._enabled:
                try:
                    self._transit.enable(version)
                    self._enabled.add(version)
                except KernelError as error:
                    log.warning("IP forwarding stays off", error=error.what, seldom=True)
        if (in_use, view.open_forward, relay_device) != (self._in_use, self._may_open, self.relay_device):
            self._in_use, self._may_open, self.relay_device = in_use, view.open_forward, relay_device
            self.repair()

    def keep_only(self, networks: Iterable[Network]) -> None:
        """Turn off the forwarding that meshd has turned on, for IP versions that none of ``networks`` has.

        Pass the cluster's networks, not just this host's. A change of the switch resets settings of all
        interfaces, so it should not follow containers that come and go.
        """
        for version in self._transit.limited - _ip_versions(networks) - ({6} if self.relay_device else set()):
            self._for_networks.discard(version)
            self._enabled.discard(version)
            with self._catch_and_log_errors():
                self._transit.disable(version)

    def repair(self) -> list[Named]:
        """Follow other programs' changes, and return the rules that one of them had removed."""
        self.failed = False
        repaired = []
        internal = None
        with self._catch_and_log_errors():
            forwards = self._in_use or bool(self.relay_device)
            edits = self._openings.ensure("forward", wanted=forwards and self._may_open)
            self._record_firewall_edits(edits)
            repaired += [rules_display_name(chain) for chain, kind in edits if kind == "restored"]
            internal = self._openings.unfiltered_bridges() if self._in_use else set()
            self._openings.repair_queries()
            self._openings.ensure("output", wanted=self._in_use and self._may_open)
        with self._catch_and_log_errors():
            repaired += self._transit.repair(internal)
        if repaired:
            self._reports.append(reports.AuxiliaryObjectsRepaired(repaired))
        return repaired

    def add_findings(self, found: dict[str, list[Finding]]) -> None:
        """Add the missing and the unwanted rules to ``found``. Raises KernelError."""
        for missing, stale in (self._transit.findings(), self._openings.findings()):
            found["missing"] += missing
            found["stale"] += stale

    def release(self) -> None:
        """Stop limiting the host's forwarding, which would get in other programs' way without the daemon."""
        if self._transit.limited:
            with self._catch_and_log_errors():
                self._transit.remove()

    def remove(self) -> None:
        """Undo everything, after this host has left the cluster. Raises KernelError."""
        self._transit.remove()
        self._openings.ensure("forward", wanted=False)
        self._openings.ensure("input", wanted=False)
        self._openings.ensure("output", wanted=False)

    def take_pending_events(self) -> Iterator[object]:
        """Yield the events (reports.py) since the last call. Call this on the event loop."""
        while self._reports:
            yield self._reports.popleft()

    @contextmanager
    def _catch_and_log_errors(self) -> Iterator[None]:
        try:
            yield
        except KernelError as error:
            self.failed = True
            log.warning("the host's firewalls could not be updated", error=error.what, seldom=True)

    def _record_firewall_edits(self, edits: list[AcceptRuleChange]) -> None:
        self.blocked = {
            rules_display_name(chain): error for chain, error in self._openings.blocked["forward"].items()
        }
        self._reports += [
            reports.ForwardAcceptsChanged(chain, kind == "added")
            for chain, kind in edits
            if kind != "restored"
        ]


def _ip_versions(networks: Iterable[Network]) -> set[int]:
    return {6 if ":" in subnet.cidr else 4 for each in networks for subnet in each.subnets}
