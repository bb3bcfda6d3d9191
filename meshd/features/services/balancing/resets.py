"""Decides which TCP connections end because their backend is out. No I/O.

Deleting a connection's conntrack entry is enough for an unanswered attempt: its next SYN chooses another
backend. An open connection must also be refused by this host, because the other backend's host may drop its
segments without a reset. So it is listed in an nftables set before its entry is deleted.
"""

import itertools
from collections.abc import Container, Iterable, Sequence, Set
from typing import NamedTuple

from meshd.core.plan import portranges
from meshd.core.plan.changes.stale_flows import ConntrackEntry, TcpConnection
from meshd.core.plan.elements import SetElementKey
from meshd.core.plan.portranges import PortRangeMapping
from meshd.core.plan.rulesets import Ruleset
from meshd.core.state.families import ip_version_of
from meshd.core.state.readiness import Backend, Flows
from meshd.features.services.model.spec import expand_port_maps
from meshd.model import Service

# An idle client notices only when it next sends. The sets outlast TCP's default keepalive time of two hours.
REMEMBERED_S = 3 * 3600.0
REMEMBERED_MAX = 20_000


class _Frontends(NamedTuple):
    """The addresses and TCP ports that identify a service's connections."""

    ips: tuple[bytes, ...]
    published: tuple[PortRangeMapping, ...]
    targets: frozenset[int]  # the backends' ports

    @classmethod
    def of(cls, service: Service) -> "_Frontends":
        published = (
            each for each in portranges.parse_skipping_unknown(service.published) if each.protocol == "tcp"
        )
        targets = (each.target for each in expand_port_maps(service.ports) if each.protocol == "tcp")
        return cls(tuple(service.ips), tuple(published), frozenset(targets))

    def matches_connection(self, tracked: ConntrackEntry, service_ips: Container[bytes]) -> bool:
        if tracked.from_port not in self.targets:
            return False
        return tracked.dst in self.ips or (
            tracked.dst not in service_ips
            and any(tracked.dport in each.ports and each.has_address(tracked.dst) for each in self.published)
        )


class PendingResets:
    """The backend addresses whose TCP connections have yet to be ended."""

    def __init__(self) -> None:
        self._pending: dict[bytes, dict[_Frontends, Flows]] = {}  # by the backend's address, then by service
        self.detached: Set[bytes] = frozenset()  # addresses whose connections all end

    def note(self, service: Service, before: dict[bytes, Flows], after: dict[bytes, Flows]) -> None:
        """Note that the verdicts on a service's backend addresses have changed."""
        for ip in before.keys() - after.keys():  # the service no longer selects the backend
            self._add(ip, _Frontends.of(service), Flows.MOVE)
        for ip, flows in after.items():
            # A new backend that is not ready yet has no connections to move.
            if flows > before.get(ip, Flows.MOVE):
                self._add(ip, _Frontends.of(service), flows)
            elif flows is Flows.KEEP and ip in self._pending:  # the backend has recovered before a retry
                self._pending[ip].pop(_Frontends.of(service), None)

    def restore(self, earlier: "PendingResets") -> None:
        """Take back the backends of a cleanup that has failed."""
        for ip, services in earlier._pending.items():
            for frontends, flows in services.items():
                self._add(ip, frontends, flows)

    def _add(self, ip: bytes, frontends: _Frontends, flows: Flows) -> None:
        if frontends.targets:
            services = self._pending.setdefault(ip, {})
            services[frontends] = max(flows, services.get(frontends, flows))

    def ips(self) -> set[bytes]:
        """Return the addresses whose connections must be examined."""
        return {*self.detached, *(ip for ip, services in self._pending.items() if services)}

    def ends(self, connection: TcpConnection, service_ips: Container[bytes]) -> bool:
        """Return whether a connection's conntrack entry must be deleted.

        ``service_ips`` holds the addresses of all services. A connection to one of them has not used a
        published port, even if the port number is the same.
        """
        tracked = connection.tracked
        return tracked.reply_src in self.detached or any(
            (flows is Flows.RESET or (flows is Flows.MOVE and not connection.answered))
            and frontends.matches_connection(tracked, service_ips)
            for frontends, flows in self._pending.get(tracked.reply_src, {}).items()
        )


def connection_actions(backends: Sequence[Backend]) -> dict[bytes, Flows]:
    """Return what happens to the existing connections of each backend address."""
    return {ip: each.existing_flow_action(ip) for each in backends for ip in each.endpoint.ips}


class ResetConnections:
    """The open connections that this host answers with a reset (rules.py, the sets ``ended``)."""

    def __init__(self, rules: Ruleset) -> None:
        self._rules = rules
        self._until: dict[SetElementKey, float] = {}  # oldest first

    def keys_of(self, connections: Iterable[TcpConnection]) -> list[SetElementKey]:
        """Return the set elements for as many of the open connections as fit. Any thread may call this."""
        keys = []
        for each in itertools.islice((each for each in connections if each.is_open), REMEMBERED_MAX):
            _, src, dst, dport, *_ = each.tracked
            keys.append(self._rules.key(f"ended{ip_version_of(src)}", src, each.sport, dst, dport))
        return keys

    def add(self, keys: Iterable[SetElementKey], now: float) -> None:
        """Reset the connections with these set elements when their clients next send."""
        for key in keys:
            self._until.pop(key, None)
            self._until[key] = now + REMEMBERED_S
        self._retain_connections(
            itertools.islice(self._until, max(0, len(self._until) - REMEMBERED_MAX), None)
        )

    def expire(self, now: float) -> None:
        """Forget the connections that ended more than REMEMBERED_S ago."""
        if self._until and next(iter(self._until.values())) <= now:
            self._retain_connections(key for key, until in self._until.items() if until > now)

    def _retain_connections(self, keys: Iterable[SetElementKey]) -> None:
        self._until = {key: self._until[key] for key in keys}
        self._rules.put("ended", dict.fromkeys(self._until, b""))
