"""Decides which TCP connections end because their backend is out. No I/O.

Deleting a connection's conntrack entry is enough for an unanswered attempt: its next SYN chooses another
backend. An open connection must also be refused by this host, because the other backend's host may drop its
segments without a reset. So it is listed in an nftables set before its entry is deleted.
"""

import itertools
from collections.abc import Iterable, Sequence, Set

from meshd.model import Service
from meshd.plan.changes.stale_flows import TcpConnection
from meshd.plan.elements import Element
from meshd.plan.rulesets import Ruleset
from meshd.services.elements import family
from meshd.services.spec import port_maps
from meshd.state.readiness import Backend, Flows

# An idle client notices only when it next sends. The sets outlast TCP's default keepalive time of two hours.
REMEMBERED_S = 3 * 3600.0
REMEMBERED_MAX = 20_000


class Ending:
    """The backend addresses whose TCP connections have yet to be ended."""

    def __init__(self) -> None:
        self._ports: dict[bytes, dict[int, Flows]] = {}  # by the backend's address, then by its port
        self.detached: Set[bytes] = frozenset()  # addresses whose connections all end

    def note(self, service: Service, before: dict[bytes, Flows], after: dict[bytes, Flows]) -> None:
        """Note that the verdicts on a service's backend addresses have changed."""
        for ip, flows in after.items():
            # A new backend that is not ready yet has no connections to move.
            if flows > before.get(ip, Flows.MOVE):
                ports = self._ports.setdefault(ip, {})
                for port in port_maps(service.ports):
                    if port.protocol == "tcp":
                        ports[port.target] = max(flows, ports.get(port.target, flows))

    def ips(self) -> set[bytes]:
        """Return the addresses whose connections must be examined."""
        return {*self.detached, *(ip for ip, ports in self._ports.items() if ports)}

    def ends(self, connection: TcpConnection) -> bool:
        """Return whether a connection's conntrack entry must be deleted."""
        ip, port = connection.tracked.from_, connection.tracked.from_port
        flows = Flows.RESET if ip in self.detached else self._ports.get(ip, {}).get(port, Flows.KEEP)
        return flows is Flows.RESET or (flows is Flows.MOVE and not connection.answered)


def verdicts(backends: Sequence[Backend]) -> dict[bytes, Flows]:
    """Return what happens to the existing connections of each backend address."""
    return {ip: each.flows_at(ip) for each in backends for ip in each.endpoint.ips}


class Refused:
    """The open connections that this host answers with a reset (rules.py, the sets ``ended``)."""

    def __init__(self, rules: Ruleset) -> None:
        self._rules = rules
        self._until: dict[Element, float] = {}  # oldest first

    def add(self, connections: Iterable[TcpConnection], now: float) -> None:
        """Reset the open ones of these connections when their clients next send."""
        for each in connections:
            if each.is_open:
                _, src, dst, dport, *_ = each.tracked
                key = self._rules.key(f"ended{family(src)}", src, each.sport, dst, dport)
                self._until.pop(key, None)
                self._until[key] = now + REMEMBERED_S
        self._keep(itertools.islice(self._until, max(0, len(self._until) - REMEMBERED_MAX), None))

    def expire(self, now: float) -> None:
        """Forget the connections that ended more than REMEMBERED_S ago."""
        if self._until and next(iter(self._until.values())) <= now:
            self._keep(key for key, until in self._until.items() if until > now)

    def _keep(self, keys: Iterable[Element]) -> None:
        self._until = {key: self._until[key] for key in keys}
        self._rules.put("ended", dict.fromkeys(self._until, b""))
