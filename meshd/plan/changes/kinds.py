"""The kinds of kernel objects. Of each: where a Kernel keeps it, what people call it, and which device it is on.

A new kind begins here. It also needs its ops (ops.py), its place in the order (diff.py) and its messages
(kernel/rows/messages.py). Names are the words of ip(8), bridge(8) and nft(8)."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

from meshd.model import text_ip, text_mac
from meshd.plan import elements
from meshd.plan.names import BRIDGE, MARK
from meshd.plan.objects import FdbKey, FdbTarget, ForwardChain, Kernel, Route

Named = tuple[str, str]
"""``object`` and ``what`` of a Finding. The same for an object and for every op on it."""

NFT = "nft"
FOUGHT_OVER = "another program undoes it again and again, so it is left alone for now"


class Kind(NamedTuple):
    """``table``: the field of Kernel. ``word``, ``text``: the two halves of an object's name. ``device``: the
    device that a key is on, or "". ``says``: an object's value in words."""

    table: str
    word: str
    text: Callable[[Any], str]
    device: Callable[[Any], str] = attrgetter("dev")
    says: Callable[[Any, Any], str] = lambda _key, _value: ""

    def named(self, key: object) -> Named:
        """Name the object with that key."""
        return self.word, self.text(key)

    def of(self, kernel: Kernel) -> dict[Any, Any]:
        """Return the objects of this kind, key -> value."""
        found: dict[Any, Any] = getattr(kernel, self.table)
        return found


def _route(route: Route) -> str:
    to = f"/{route.prefix}" if route.prefix else ""
    table = f" table {route.table}" if route.table else ""
    if route.via:
        return f"{text_ip(route.ip)} via {text_ip(route.via)} dev {route.dev}"
    return f"{text_ip(route.ip)}{to} dev {route.dev}{table} src {text_ip(route.source)}"


def _fdb(key: FdbKey) -> str:
    to = f" dst {text_ip(key.to)}" if key.to else ""
    return f"{text_mac(key.mac)} dev {key.dev}{to} {key.where}"


def _leads(_: FdbKey, target: FdbTarget) -> str:
    if target.nhid is not None:
        return f"nhid {target.nhid}"
    if target.dst is not None:
        return f"dst {text_ip(target.dst)}"
    return "permanent" if target.local else "extern_learn"


def _element(key: elements.Element) -> str:
    where = f"{elements.SETS[key.set].family} {MARK} {elements.PREFIX}{key.set}"
    return f"element {where} {{ {elements.text(key)} }}"


def _nowhere(_: object) -> str:
    return ""


LINK = Kind("links", "link", lambda name: f"dev {name}", str)
ADDR = Kind("addrs", "addr", lambda addr: f"{text_ip(addr.ip)}/{addr.prefix} dev {addr.dev}")
ROUTE = Kind("routes", "route", _route)
NEXTHOP = Kind("nexthops", "nexthop", lambda number: f"id {number}", _nowhere)
FDB = Kind("fdb", "fdb", _fdb, says=_leads)
NEIGH = Kind(
    "neigh",
    "neigh",
    lambda key: f"{text_ip(key.ip)} dev {key.dev}",
    says=lambda _, mac: f"lladdr {text_mac(mac)}",
)
TABLES = Kind("firewall", NFT, lambda _: "tables inet meshd and bridge meshd", _nowhere)
ELEMENT = Kind("elements", NFT, _element, elements.device, elements.text)
FORWARD_CHAIN = Kind("forward_chains", NFT, lambda key: f"accepts for our bridges in chain {key}", _nowhere)

ON_DEVICES = (ADDR, ROUTE, FDB, NEIGH)
"""What the kernel drops with the device."""

FIREWALL = TABLES.named("")


def opened_by_hand(value: ForwardChain) -> str:
    """Say how our accepts get into a chain that meshd reads and does not write, iptables-legacy's; "" for others."""
    if not value.family.endswith("-legacy"):
        return ""
    rules = (f"{value.family} -I {value.chain} {way} {BRIDGE}+ -j ACCEPT" for way in ("-i", "-o"))
    return f"that chain drops what is forwarded for our networks, and meshd does not write such tables; run: {'; '.join(rules)}"


def in_table(named: Named, table: str) -> Named:
    """Name it in the tables called ``table``: names are kept as if the tables had their usual name."""
    word, what = named
    return word, what.replace(f" {MARK}", f" {table}") if word == NFT else what


def text(named: Named, table: str = MARK) -> str:
    """Say it as one phrase: ``fdb 02:.. dev mv01234567 self``. ``table``: names.table."""
    return " ".join(in_table(named, table))
