"""RouteSet: the routing rules and routes that one feature wants on the host.

A feature says which shapes of rules and routes are its own, and puts those that it wants. The reconciler
adds, repairs and deletes them (agent/routing.py). docs/internals/routing.md describes that for operators.

Routes that follow from a network's records alone are planned with its devices instead (objects.Route).
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from meshd.core.plan.reserved_numbers import ROUTE_PROTOCOL, RULE_PRIORITY
from meshd.core.plan.rulesets import Ruleset
from meshd.model import text_ip

MAIN_TABLE, LOCAL_TABLE = 254, 255
KERNEL_PROTOCOL = 2
IPV6_METRIC = 1024  # the metric that the kernel gives an IPv6 route that has none
UDP = 17

_TABLE_NAMES = {MAIN_TABLE: "main", LOCAL_TABLE: "local"}


class Prefix(NamedTuple):
    """A packed network address and its prefix length."""

    ip: bytes
    bits: int

    @classmethod
    def host(cls, ip: bytes) -> "Prefix":
        """Return the prefix that contains only ``ip``."""
        return cls(ip, 8 * len(ip))

    @classmethod
    def default(cls, version: int) -> "Prefix":
        """Return the prefix of an IP version's default route."""
        return cls(bytes(4 if version == 4 else 16), 0)

    @property
    def version(self) -> int:
        """The IP version."""
        return 4 if len(self.ip) == 4 else 6

    def __str__(self) -> str:
        return text_ip(self.ip) + ("" if self.bits == 8 * len(self.ip) else f"/{self.bits}")


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """A rule that looks up ``table`` for the packets that match all its selectors."""

    version: int  # the IP version
    table: int
    priority: int = RULE_PRIORITY
    source: Prefix | None = None
    to: Prefix | None = None
    iif: str = ""  # the device need not exist
    mark: int = 0
    mask: int = 0  # must be given with ``mark``
    ip_protocol: int = 0
    source_ports: tuple[int, ...] = ()  # the first and the last port
    ports: tuple[int, ...] = ()
    inverted: bool = False
    # systemd-networkd deletes other programs' rules unless they are labelled as the kernel's.
    protocol: int = field(default=KERNEL_PROTOCOL, compare=False)
    unusual: bool = False  # the rule has a selector or an action that meshd never writes

    @property
    def named(self) -> tuple[str, str]:
        """The rule's display name, in the words of ip-rule(8)."""
        selectors = {
            "from": self.source,
            "to": self.to,
            "fwmark": self.mask and f"{self.mark:#x}/{self.mask:#x}",
            "iif": self.iif,
            "ipproto": "udp" if self.ip_protocol == UDP else self.ip_protocol,
            "sport": "-".join(map(str, dict.fromkeys(self.source_ports))),
            "dport": "-".join(map(str, dict.fromkeys(self.ports))),
            "lookup": _TABLE_NAMES.get(self.table, self.table),
            "priority": self.priority != RULE_PRIORITY and self.priority,
        }
        words = ["not"] * self.inverted + [f"{word} {value}" for word, value in selectors.items() if value]
        return "rule", " ".join(words) + ("" if self.source or self.to else f" (IPv{self.version})")


class NextHop(NamedTuple):
    """A route's next hop."""

    dev: str
    via: bytes = b""  # the packed gateway, which need not be in a subnet of the device

    def __str__(self) -> str:
        return f"via {text_ip(self.via)} dev {self.dev}" if self.via else f"dev {self.dev}"


@dataclass(frozen=True, slots=True)
class TableRoute:
    """A route in any routing table."""

    table: int
    to: Prefix
    # A route without hops is an ``unreachable`` route. In IPv6, each of several hops needs a gateway.
    hops: tuple[NextHop, ...] = ()
    metric: int = 0
    source: bytes = b""  # the preferred source address, packed
    mtu: int = 0  # a locked MTU
    protocol: int = ROUTE_PROTOCOL
    # Whether an IPv4 route without a gateway has ``scope link``.
    link_scope: bool = field(default=True, compare=False)
    unusual: bool = False  # the route has a type or an attribute that meshd never writes

    def __post_init__(self) -> None:
        """Normalise the route, so that it equals the one that is read back from the kernel."""
        object.__setattr__(self, "hops", tuple(sorted(self.hops)))
        if self.to.version == 6 and not self.metric:
            object.__setattr__(self, "metric", IPV6_METRIC)

    @property
    def key(self) -> tuple[int, Prefix, int]:
        """A new route replaces the route that has the same key."""
        return self.table, self.to, self.metric

    @property
    def devices(self) -> set[str]:
        """The devices of the next hops."""
        return {hop.dev for hop in self.hops}

    @property
    def named(self) -> tuple[str, str]:
        """The route's display name, in the words of ip-route(8)."""
        words = [str(self.to) if self.hops or self.unusual else f"unreachable {self.to}"]
        words += (f"nexthop {hop}" if len(self.hops) > 1 else str(hop) for hop in self.hops)
        if self.table != MAIN_TABLE:
            words.append(f"table {_TABLE_NAMES.get(self.table, self.table)}")
        if self.mtu:
            words.append(f"mtu lock {self.mtu}")
        return "route", " ".join(words)


Entry = RoutingRule | TableRoute


class RouteSet:
    """One feature's routing rules and routes. Not thread-safe.

    * ``owns`` returns whether an entry in the kernel has a shape that the feature writes, or that an earlier
      version wrote. Such an entry is deleted unless it is wanted or another cluster's. The function runs in
      the kernel thread, and sees only entries with one of meshd's rule priorities, protocols or metrics.
    * ``exclusive`` says that no other cluster writes these shapes, because they contain the VXLAN port, say.
      Otherwise an entry's devices tell whose it is (changes/routing.py).
    * ``needed_by`` lists the rulesets whose packets need the entries. New entries are always written before
      nftables changes. Unwanted ones also stay for as long as the kernel refuses one of these rulesets.
    * ``tables`` lists routing tables to search at start-up. That is only needed for routes that lack meshd's
      protocol number.
    * ``from_records`` says that the wanted entries are known when the reconciler starts. If it is false, the
      kernel's entries are left alone until the first ``put``.

    In the main table, which may be huge, a set can only have unreachable routes with KERNEL_PROTOCOL.

    An entry that this run of the daemon has never wanted is deleted only while the host is in sync.
    """

    def __init__(
        self,
        owns: Callable[[Entry], bool],
        *,
        exclusive: bool = False,
        needed_by: Sequence[Ruleset] = (),
        tables: Sequence[int] = (),
        from_records: bool = True,
    ) -> None:
        self.owns = owns
        self.exclusive = exclusive
        self.needed_by = needed_by
        self.tables = tables
        self.active = from_records  # until this is true, the reconciler leaves the feature's entries alone
        self._by_owner: dict[Hashable, frozenset[Entry]] = {}
        self.on_change: Callable[[], None] = lambda: None  # notifies the reconciler, which sets this callback

    def put(self, owner: Hashable, entries: Iterable[Entry]) -> None:
        """Replace the entries that ``owner``, any hashable value, wants. An entry stays while any owner does.

        A next hop is left out while its device is missing or down.
        """
        before = self._by_owner.pop(owner, frozenset())
        wanted = frozenset(entries)
        if wanted:
            self._by_owner[owner] = wanted
        if wanted != before or not self.active:
            self.active = True
            self.on_change()

    def wanted(self) -> frozenset[Entry]:
        """Return the entries of all owners."""
        return frozenset[Entry]().union(*self._by_owner.values())

    def recheck(self) -> None:
        """Have the entries compared with the kernel now, which may have deleted some without an event."""
        if self._by_owner:
            self.on_change()
