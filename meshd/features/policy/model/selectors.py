"""Parses the selectors and ports of rules, and finds the selectors that match one end of a flow. No I/O.

A host ignores a rule whose selectors or ports it cannot parse. So the recorded text of a new kind of selector
must be an error for all earlier versions, which is why ``internet`` is recorded as ``internet:all``: the bare
word is an endpoint's name to them, and remains one in records.
"""

import enum
import functools
import ipaddress
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, TypeVar

from meshd.core.plan import portadvice
from meshd.core.plan.elements import PROTOCOL_NAMES, PROTOCOLS
from meshd.core.state import compose, labels
from meshd.errors import BadRequest
from meshd.features.policy.model.peers import FlowPeer, PeerRole

K = TypeVar("K")

SELECTOR_MAX_CHARS = 255
PORTS_MAX = 64  # limit on the ports and port ranges of one rule
NAME_PREFIX = "name:"
DOMAIN_PREFIX = "domain:"
INTERNAL_DOMAIN_PREFIX = "internal-domain:"
WILDCARD = "*."
INTERNET_WORD = "internet"
SERVICE_INTERNET = "service:internet"  # how to name a service that is called internet
FORMS = (
    "a selector is a name, a service, PROJECT/SERVICE, labels (app=web,tier=front), a CIDR, domain:NAME, "
    "internal-domain:NAME, host, outside, internet or *"
)

_NAME = re.compile(r"[a-z0-9_][a-z0-9_.-]{0,62}")
# PROJECT/SERVICE. A number on either side is a mistyped CIDR or a port.
_COMPOSE_SERVICE = re.compile(r"(?!\d+/)([\w-]+)/(?!\d+$)([\w.-]+)", re.ASCII)
_KIND_AND_NAME = re.compile(r"(?:service|svc|container|pod|cidr|ip)[:/](\S+)")  # as other programs write it
_NUMERIC = re.compile(r"[0-9]+(\.[0-9]*)+")  # a mistyped address must not pass as a name
_ADDRESS_RANGE = re.compile(r"([0-9]{1,3}\.){3}([0-9]{1,3}-[0-9.]+|[xX])")
_PORTS = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp|sctp))?")
_PROTOCOL = re.compile(r"([0-9]{1,5})/ip")
_DNS_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_Prefix = ipaddress.IPv4Network | ipaddress.IPv6Network


class SelectorKind(enum.IntEnum):
    """What a selector matches."""

    ANY = enum.auto()  # every address
    HOST = enum.auto()  # the network's gateways, and the hosts' --host-access endpoints
    OUTSIDE = enum.auto()  # addresses that are not in the network's subnets
    PREFIX = enum.auto()  # the addresses of a CIDR
    LABELS = enum.auto()  # endpoints that have all of the selector's labels
    NAME = enum.auto()  # endpoints with the given name or alias; written name:NAME
    NAME_OR_SERVICE = enum.auto()  # endpoints with the given name, and backends of the service so named
    INTERNET = enum.auto()  # public outside addresses; written internet:all, then -CIDR for each exception
    DOMAIN = enum.auto()  # the public addresses to which the caller resolved a DNS name; written domain:NAME
    INTERNAL_DOMAIN = enum.auto()  # the same, with internal addresses too; written internal-domain:NAME


class Selector(NamedTuple):
    """One end of a rule. ``str()`` gives the canonical text, which records hold."""

    form: SelectorKind
    value: str

    def __str__(self) -> str:
        return _PREFIXES.get(self.form, "") + self.value


DOMAIN_KINDS = {SelectorKind.DOMAIN: DOMAIN_PREFIX, SelectorKind.INTERNAL_DOMAIN: INTERNAL_DOMAIN_PREFIX}
_PREFIXES = {SelectorKind.NAME: NAME_PREFIX, **DOMAIN_KINDS}

ANY, HOST, OUTSIDE = (
    Selector(SelectorKind.ANY, "*"),
    Selector(SelectorKind.HOST, "host"),
    Selector(SelectorKind.OUTSIDE, "outside"),
)
KEYWORDS = {selector.value: selector for selector in (ANY, HOST, OUTSIDE)}
INTERNET = Selector(SelectorKind.INTERNET, "internet:all")


def parse_operator_selector(text: str) -> Selector:
    """Parse one end of a rule or a test, as an operator writes it. Raises BadRequest."""
    if text.lower() == SERVICE_INTERNET:
        return Selector(SelectorKind.NAME_OR_SERVICE, INTERNET_WORD)
    if _ADDRESS_RANGE.fullmatch(text):  # it would pass as a name
        raise BadRequest(f"{text[:80]!r} is not a selector", "write addresses as a CIDR, such as 10.0.0.0/24")
    return INTERNET if text.lower() == INTERNET_WORD else parse_selector(text)


def parse_selector(text: str) -> Selector:
    """Parse a selector as records hold it, where ``internet`` is a name. Raises BadRequest."""
    if (found := _COMPOSE_SERVICE.fullmatch(text)) and not _KIND_AND_NAME.fullmatch(text):
        # Only a shorthand: records hold the labels, which all versions enforce.
        text = f"{compose.PROJECT}={found[1].lower()},{compose.SERVICE}={found[2]}"
    if len(text) > SELECTOR_MAX_CHARS:
        raise BadRequest(f"a selector has {len(text)} characters; the limit is {SELECTOR_MAX_CHARS}")
    if "=" in text:
        return Selector(SelectorKind.LABELS, ",".join(labels.parse_selector([text])))
    lower = text.lower()
    if lower in KEYWORDS:
        return KEYWORDS[lower]
    for kind, prefix in DOMAIN_KINDS.items():
        if lower.startswith(prefix):
            return Selector(kind, _parse_domain(text[len(prefix) :], prefix))
    if lower.partition("-")[0] == INTERNET.value:
        return with_exceptions(INTERNET, lower.split("-")[1:])
    name = lower.removeprefix(NAME_PREFIX)
    if name == lower and (":" in text or "/" in text or _NUMERIC.fullmatch(text)):
        return Selector(SelectorKind.PREFIX, _parse_prefix(text, _selector_syntax_hint(text)))
    if not _NAME.fullmatch(name):
        raise BadRequest(f"{text[:80]!r} is not a selector", _selector_syntax_hint(text))
    return Selector(SelectorKind.NAME_OR_SERVICE if name == lower else SelectorKind.NAME, name)


def _selector_syntax_hint(text: str) -> str:
    """Say how to write a selector, in case it is refused."""
    if found := _KIND_AND_NAME.fullmatch(text):
        return f"write {found[1]}"
    if found := re.fullmatch(r"(?:https?://|dns:|fqdn:|(?=\*\.))([\w*.-]+[a-z])/?", text):
        return f"for a DNS name, write {DOMAIN_PREFIX}{found[1]}"
    if re.fullmatch(r"[\w.-]+:[0-9]+", text):
        return f"give the port separately; {FORMS}"
    return labels.selector_syntax_hint(text) or FORMS


def is_valid_endpoint_name(text: str) -> bool:
    """Return whether a selector can hold this name of an endpoint."""
    return bool(_NAME.fullmatch(text))


def _parse_domain(text: str, prefix: str) -> str:
    name = text.lower().removesuffix(".")
    parts = name.removeprefix(WILDCARD).split(".")
    if not text.isascii():
        hint = "write an international name in its ASCII form, which starts with xn--"
    elif "*" in parts[0] and not parts[1:]:
        hint = "to allow every public address, use the selector internet"
    elif parts[-1].isdecimal():
        hint = f"write an address without {prefix}"
    elif not all(map(_DNS_LABEL.fullmatch, parts)):
        hint = (
            f"write {prefix}api.example.com, or {prefix}*.example.com for all names below; "
            "give ports separately"
        )
    else:
        return name
    raise BadRequest(f"{text[:80]!r} is not a domain name", hint)


def is_domain_name(name: str) -> bool:
    """Return whether a domain rule can have this name, and would match no other."""
    return all(map(_DNS_LABEL.fullmatch, name.split("."))) and not name.rpartition(".")[2].isdecimal()


def matching_domain_selectors(name: str, *, internal: bool = False) -> Iterator[Selector]:
    """Yield every selector that matches a DNS name: the name, and a wildcard for each parent.

    With ``internal``, yield only those that match the name at an internal address.
    """
    kinds = [SelectorKind.INTERNAL_DOMAIN] if internal else [*DOMAIN_KINDS]
    yield from (Selector(kind, name) for kind in kinds)
    while name := name.partition(".")[2]:
        yield from (Selector(kind, WILDCARD + name) for kind in kinds)


def with_exceptions(selector: Selector, texts: Sequence[str]) -> Selector:
    """Return an INTERNET selector with further addresses or CIDRs left out. Raises BadRequest."""
    added = (_parse_prefix(each, "an exception is an address or a CIDR") for each in texts)
    prefixes = {*excluded_cidrs(selector), *map(ipaddress.ip_network, added)}
    ordered = sorted(prefixes, key=lambda each: (each.version, each))
    value = "-".join([INTERNET.value, *(str(each) for each in ordered)])
    if len(value) > SELECTOR_MAX_CHARS:
        room = SELECTOR_MAX_CHARS - len(INTERNET.value) - 1
        raise BadRequest(
            f"the {len(ordered)} exceptions are too long: a rule has room for {room} characters of them",
            "combine them into wider ranges",
        )
    return Selector(SelectorKind.INTERNET, value)


@functools.lru_cache(4096)
def excluded_cidrs(selector: Selector) -> tuple[_Prefix, ...]:
    """Return the CIDRs that an INTERNET selector leaves out. Other selectors have none."""
    texts = selector.value.split("-")[1:] if selector.form is SelectorKind.INTERNET else []
    return tuple(map(ipaddress.ip_network, texts))


def _parse_prefix(text: str, forms: str) -> str:
    try:
        given = ipaddress.ip_interface(text)
    except ValueError:
        raise BadRequest(f"{text[:80]!r} is neither an address nor a CIDR", forms) from None
    if "%" in text:
        raise BadRequest(f"{text[:80]!r} has a zone, which a selector cannot have", forms)
    if given.ip != given.network.network_address:
        hint = f"write {given.network} for the whole range, or {given.ip} for that address"
        raise BadRequest(f"{text} has address bits beyond its prefix length", hint)
    return str(given.network)


@functools.lru_cache(4096)
def prefix_of(selector: Selector) -> _Prefix:
    """Return the CIDR of a PREFIX selector."""
    return ipaddress.ip_network(selector.value)


def matches(selector: Selector, peer: FlowPeer) -> bool:
    """Return whether a selector matches one end of a flow. Service names are not resolved to backends."""
    match selector.form:
        case SelectorKind.ANY:
            return True
        case SelectorKind.HOST:
            return peer.role is PeerRole.HOST
        case SelectorKind.OUTSIDE:
            return peer.role is PeerRole.OUTSIDE
        case SelectorKind.PREFIX:
            return bool(peer.ip) and ipaddress.ip_address(peer.ip) in prefix_of(selector)
        case SelectorKind.LABELS:
            return labels.matches_selector(peer.labels, selector.value.split(","))
        case SelectorKind.INTERNET:
            left_out = excluded_cidrs(selector) if peer.ip else ()
            return peer.internet and not any(ipaddress.ip_address(peer.ip) in each for each in left_out)
        case SelectorKind.DOMAIN | SelectorKind.INTERNAL_DOMAIN:
            return any(
                selector in matching_domain_selectors(name, internal=peer.internal) for name in peer.domains
            )
        case _:
            return selector.value in peer.names


class SelectorIndex:
    """A multiset of selectors. It finds the selectors that match one end of a flow without trying each."""

    def __init__(self) -> None:
        self._uses: Counter[Selector] = Counter()
        # Counts the label selectors by each prefix of their labels. The selector "a=1,b=2" is counted under
        # both "a=1" and "a=1,b=2".
        self._label_paths: Counter[str] = Counter()
        # Counts the CIDR selectors by (IP version, prefix length).
        self._lengths: Counter[tuple[int, int]] = Counter()
        self.internet: Counter[Selector] = Counter()  # the INTERNET selectors, which differ in exceptions
        self.domains: Counter[Selector] = Counter()  # the selectors of both DOMAIN_KINDS
        self.multicast: Counter[Selector] = Counter()  # the selectors of single multicast addresses

    def __iter__(self) -> Iterator[Selector]:
        return iter(self._uses)

    def __contains__(self, selector: Selector) -> bool:
        return selector in self._uses

    def count(self, selector: Selector, change: int) -> None:
        """Add (1) or remove (-1) one use of a selector."""
        _adjust_count(self._uses, selector, change)
        if selector.form is SelectorKind.PREFIX:
            prefix = prefix_of(selector)
            _adjust_count(self._lengths, (prefix.version, prefix.prefixlen), change)
            if prefix.is_multicast and prefix.num_addresses == 1:
                _adjust_count(self.multicast, selector, change)
        elif selector.form is SelectorKind.INTERNET:
            _adjust_count(self.internet, selector, change)
        elif selector.form in DOMAIN_KINDS:
            _adjust_count(self.domains, selector, change)
        elif selector.form is SelectorKind.LABELS:
            parts = selector.value.split(",")
            for end in range(1, len(parts) + 1):
                _adjust_count(self._label_paths, ",".join(parts[:end]), change)

    def matching(self, peer: FlowPeer) -> frozenset[Selector]:
        """Return the selectors that match one end of a flow. They alone determine which rules apply to it."""
        found = [keyword for keyword in KEYWORDS.values() if matches(keyword, peer)]
        found += (Selector(SelectorKind.NAME, name) for name in peer.names)
        found += (Selector(SelectorKind.LABELS, path) for path in self._matching_label_paths("", peer.labels))
        if peer.role is PeerRole.OUTSIDE:
            found += (each for each in self.internet if matches(each, peer))
            found += (
                each
                for name in peer.domains
                for each in matching_domain_selectors(name, internal=peer.internal)
            )
        if peer.ip and self._lengths:
            ip = ipaddress.ip_address(peer.ip)
            found += (
                Selector(SelectorKind.PREFIX, str(ipaddress.ip_network((ip, length), strict=False)))
                for version, length in self._lengths
                if version == ip.version
            )
        return frozenset(selector for selector in found if selector in self._uses)

    def _matching_label_paths(self, start: str, remaining: tuple[str, ...]) -> Iterator[str]:
        for at, label in enumerate(remaining):
            if (path := start + label) in self._label_paths:
                yield path
                yield from self._matching_label_paths(f"{path},", remaining[at + 1 :])


def _adjust_count(counter: Counter[K], key: K, change: int) -> None:
    counter[key] += change
    if not counter[key]:
        del counter[key]


TCP, UDP, SCTP, ICMP = "tcp", "udp", "sctp", "icmp"
_PROTOCOL_NAMES = {**PROTOCOL_NAMES, 1: ICMP, 58: ICMP}


def protocol_name(number: int) -> str:
    """Return an IP protocol as ``ProtocolPortRange`` holds it."""
    return _PROTOCOL_NAMES.get(number, str(number))


class ProtocolPortRange(NamedTuple):
    """A protocol and a range of destination ports. ``str()`` gives the canonical text."""

    # TCP, UDP, SCTP, ICMP (echo requests, in both families), another IP protocol's number, or "" for all.
    protocol: str
    first: int = 0  # the first port; 0 if the protocol has no ports
    last: int = 0

    def __str__(self) -> str:
        if not self.first:
            return f"{self.protocol}/ip" if self.protocol.isdecimal() else self.protocol or "all"
        return f"{self.first}{f'-{self.last}' if self.last != self.first else ''}/{self.protocol}"

    def protocol_number(self, version: int) -> int:
        """Return the protocol's number in the header of an IP version."""
        if self.protocol == ICMP:
            return 1 if version == 4 else 58
        return PROTOCOLS.get(self.protocol) or int(self.protocol)

    def covers(self, protocol: str, port: int) -> bool:
        """Return whether this range includes a protocol and destination port. ``port`` is 0 for ICMP."""
        return not self.protocol or (protocol == self.protocol and self.first <= port <= self.last)


ALL_PORTS = ProtocolPortRange("")


def parse_port(text: str) -> ProtocolPortRange:
    """Parse PORT[-PORT][/tcp|/udp|/sctp], icmp or PROTOCOL/ip. Raises BadRequest."""
    if text.lower() == ICMP:
        return ProtocolPortRange(ICMP)
    if found := _PROTOCOL.fullmatch(text.lower()):
        if int(found[1]) > 255:
            raise BadRequest(
                f"{text} is not an IP protocol", "its number is at most 255, as in 47/ip for GRE"
            )
        if not (name := protocol_name(int(found[1]))).isdecimal():
            example = ICMP if name == ICMP else f"1-65535/{name}"
            raise BadRequest(f"{text} is {name.upper()}, which is written by name", f"write {example}")
        return ProtocolPortRange(name)
    if found := _PORTS.fullmatch(text.lower()):
        first = int(found[1])
        last = int(found[2] or found[1])
        if 1 <= first <= last <= 65535:
            return ProtocolPortRange(found[3] or TCP, first, last)
    hint = "write it as 5432, 53/udp, 3868/sctp, 8000-8100 or icmp, with numbers from 1 to 65535"
    if text.lower() in (TCP, UDP, SCTP):
        hint = f"for all of its ports, write 1-65535/{text.lower()}"
    elif text.lower() in ("*", "all", "any"):
        hint = "for all traffic, give no port"
    raise BadRequest(
        f"{text[:80]!r} is not a port or a range of ports",
        portadvice.port_syntax_hint(text, mapping=False) or hint,
    )


def parse_ports(texts: Iterable[str]) -> tuple[ProtocolPortRange, ...]:
    """Parse a rule's ports, and return them sorted and without duplicates. Raises BadRequest."""
    found = sorted(set(map(parse_port, texts)))
    if len(found) > PORTS_MAX:
        raise BadRequest(f"a rule has {len(found)} ports; the limit is {PORTS_MAX}", "use ranges")
    return tuple(found)
