"""Parses and validates the file that `meshctl apply` takes (docs/guides/apply.md). No I/O."""

import base64
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from meshd import config
from meshd.core.state import labels
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import BadRequest
from meshd.features.clients.add import ClientRequest, parse_key
from meshd.features.dns.records import read_address, read_name
from meshd.features.endpoints.request import EndpointName
from meshd.features.policy.apply import tables
from meshd.features.policy.apply.lines import Place
from meshd.features.policy.apply.tables import Source, Table
from meshd.features.policy.model.requests import RULES_MAX, check_caller, check_counts, rule_of
from meshd.features.policy.model.selectors import (
    ALL_PORTS,
    INTERNET,
    Form,
    Ports,
    Selector,
    parse_end,
    parse_port,
    parse_ports,
    parse_selector,
    with_exceptions,
)
from meshd.features.services.model import spec
from meshd.model import Rule

FORMAT = 1
# Network options that are written as a separate TOML key, just as each has a separate command-line flag.
SWITCHES = ("encrypted", "kubernetes")
NETWORK_KEYS = (
    "driver", "subnets", "gateways", "ip_range", "exclude", "ipv6", "internal", "host_access", "broadcast",
    *SWITCHES, "mtu", "vni", "parent", "mode", "options", "labels",
)  # fmt: skip


class Isolate(NamedTuple):
    """The options of one `meshctl policy isolate`."""

    place: Place
    select: str
    ingress: bool
    egress: bool
    audit: bool
    reject: bool


class Expectation(NamedTuple):
    """A test in the file: a flow that the policy is expected to allow or to drop."""

    place: Place
    sources: tuple[Selector, ...]
    destinations: tuple[Selector, ...]
    ports: Ports
    allow: bool  # True if every matching flow must be allowed, False if every one must be dropped
    future: bool  # the selectors may stand for endpoints that are not running

    def ends(self) -> tuple[Selector, ...]:
        """Return the selectors of both ends, without duplicates."""
        return tuple(dict.fromkeys(self.sources + self.destinations))


class WantedClient(NamedTuple):
    """The options of one `meshctl client add`, and the name of the host on which it runs."""

    place: Place
    host: str
    request: ClientRequest


class Section(NamedTuple):
    """What the file says about one network."""

    place: Place
    request: NetworkRequest
    services: dict[str, spec.Settings]
    isolate: list[Isolate]
    rules: list[Rule]  # the allow rules; plan.py fills in their network id later
    tests: list[Expectation]
    selectors: dict[Selector, Place]  # where each selector of a service, isolation or rule first appears
    clients: dict[str, WantedClient]  # by name, in lower case


class Document(NamedTuple):
    """A whole file."""

    source: Source
    networks: dict[str, Section]
    dns: set[tuple[str, bytes]]  # the static DNS records, as (name, packed address) pairs
    empty: bool  # the file has only comments and blank lines


def parse(name: str, content: bytes) -> Document:
    """Parse a file. Raises BadRequest."""
    if len(content) > config.APPLY_FILE_MAX_BYTES:
        raise BadRequest(f"{name} is larger than {config.APPLY_FILE_MAX_BYTES >> 20} MiB{tables.UNCHANGED}")
    top = tables.read(name, content)
    if top.text("version", str(FORMAT)) != str(FORMAT):
        raise top.error(f"this version of meshd reads only version = {FORMAT}", "", "version")
    top.check_keys("version", "network", "dns")
    networks = top.table("network")
    sections = {each: _section(each, networks.table(each)) for each in networks.values}
    return Document(top.source, sections, set(_dns(top.table("dns"), "")), empty=not top.values)


def _section(name: str, table: Table) -> Section:
    table.check_keys(*NETWORK_KEYS, "service", "client", "isolate", "allow", "test")
    request = NetworkRequest(
        name=name,
        driver=table.text("driver", "bridge" if name == "bridge" else "overlay"),
        subnets=table.texts("subnets"),
        gateways=table.texts("gateways"),
        ip_range=table.texts("ip_range"),
        exclude=table.texts("exclude"),
        ipv6=table.flag("ipv6"),
        internal=table.flag("internal"),
        mtu=table.number("mtu", 65535),
        vni=table.number("vni", config.VNI_MAX),
        options=table.pairs("options") | {key: "yes" for key in SWITCHES if table.flag(key)},
        labels=table.pairs("labels"),
        host_access=table.flag("host_access"),
        broadcast=table.flag("broadcast"),
        parent=table.text("parent") or None,
        mode=table.text("mode") or None,
    )
    services, isolate = _services(table.table("service")), [*map(_isolate, table.tables("isolate"))]
    selectors = {
        Selector(Form.LABELS, ",".join(sorted(each.selector))): (*table.place, "service", name, "select")
        for name, each in services.items()
        if each.selector
    }
    for each in isolate:
        selectors.setdefault(parse_selector(each.select), (*each.place, "select"))
    rules: dict[Rule, None] = {}
    for entry in table.tables("allow"):
        rules |= dict.fromkeys(_rules(entry, selectors))
        with table.source.at(*entry.place):  # check after each entry, because lists multiply
            check_counts(name, len(rules), 0)
    tests = [*map(_test, table.tables("test"))]
    return Section(
        table.place,
        request,
        services,
        isolate,
        [*rules],
        tests,
        selectors,
        _clients(name, table.table("client")),
    )


def _clients(network: str, clients: Table) -> dict[str, WantedClient]:
    found = {}
    for name in clients.values:
        table = clients.table(name)
        table.check_keys("host", "public_key", "port", "labels", required=("host", "public_key"))
        text, pairs, port = table.text("public_key"), table.pairs("labels"), table.number("port", 65535)
        with table.source.at(*table.place):
            key = base64.b64encode(parse_key(text)).decode()
            labels.from_mapping(pairs)
        try:
            checked = msgspec.convert(name, EndpointName)
        except msgspec.ValidationError:
            hint = "use up to 63 letters, digits, '_', '.' and '-', starting with a letter or digit"
            raise table.error("invalid name", hint) from None
        if name.lower() in found:
            raise table.error(f"client {name} appears twice, because case does not matter in its name")
        request = ClientRequest(network, checked, key, port, pairs)
        found[name.lower()] = WantedClient(table.place, table.text("host"), request)
    return found


def _services(services: Table) -> dict[str, spec.Settings]:
    found = {}
    for key in services.values:
        table = services.table(key)
        table.check_keys(
            "select",
            "ports",
            "publish",
            "check",
            "affinity",
            "spread",
            "https",
            "lan_addresses",
            required=("ports",),
        )
        given = spec.Settings(
            ports=table.texts("ports"),
            selector=table.texts("select"),
            published=table.texts("publish"),
            check=table.text("check"),
            affinity=table.flag("affinity"),
            https=table.texts("https"),
            spread=table.flag("spread"),
            lan_addresses=table.texts("lan_addresses"),
        )
        with table.source.at(*table.place):
            name, settings = spec.parse_name(key), spec.parse_settings(given)
        if name in found:
            raise table.error(f"service {name} appears twice, because case does not matter in its name")
        found[name] = settings
    return found


def _isolate(table: Table) -> Isolate:
    table.check_keys("select", "ingress", "egress", "audit", "reject")
    ingress, egress = table.flag("ingress"), table.flag("egress")
    if "ingress" in table.values and not (ingress or egress):
        raise table.error("it isolates neither ingress nor egress", "set one to true, or delete the entry")
    select = str(_selector(table, "select")) if "select" in table.values else "*"
    return Isolate(table.place, select, ingress, egress, table.flag("audit"), table.flag("reject"))


def _rules(table: Table, selectors: dict[Selector, Place]) -> list[Rule]:
    """Return a rule for each pair of ``from`` and ``to``, and add their places to ``selectors``."""
    table.check_keys("from", "to", "except", "ports", required=("from", "to"))
    (sources, destinations), ports = _ends(table), table.texts("ports")
    if "ports" in table.values and not ports:
        raise table.error("the list is empty", "list ports, or delete the key to allow all traffic", "ports")
    with table.source.at(*table.place, "ports"):
        parse_ports(ports)
    exceptions = table.texts("except")
    with table.source.at(*table.place, "except"):
        with_exceptions(INTERNET, exceptions)
    for key, ends in (("from", sources), ("to", destinations)):
        for each in ends.values():
            selectors.setdefault(each, (*table.place, key))
    with table.source.at(*table.place):
        return [rule_of(b"", source, to, ports, exceptions) for source in sources for to in destinations]


def _test(table: Table) -> Expectation:
    table.check_keys("from", "to", "port", "expect", "future", required=("from", "to", "expect"))
    port, expect = table.text("port"), table.text("expect").lower()
    if expect not in ("allow", "deny"):
        raise table.error(f'expected "allow" or "deny", but found {expect[:80]!r}', "", "expect")
    with table.source.at(*table.place, "port"):
        ports = parse_port(port) if port else ALL_PORTS
    sources, destinations = (tuple(each.values()) for each in _ends(table))
    return Expectation(table.place, sources, destinations, ports, expect == "allow", table.flag("future"))


def _ends(table: Table) -> tuple[dict[str, Selector], dict[str, Selector]]:
    """Return the selectors under ``from`` and under ``to``, each by its text in the file."""
    found: tuple[dict[str, Selector], dict[str, Selector]] = {}, {}
    for key, ends in zip(("from", "to"), found, strict=True):
        is_list = isinstance(table.values[key], list)
        for index, text in enumerate(table.texts(key)):
            with table.source.at(*table.place, key, *([index] if is_list else [])):
                ends[text] = parse_end(text)
                if key == "from":
                    check_caller(ends[text])
        if not ends:
            raise table.error("the list is empty", 'list selectors, or write "*" for everything', key)
    if (pairs := len(found[0]) * len(found[1])) > RULES_MAX:
        hint = "give endpoints a common label, and select that"
        raise table.error(f"from and to make {pairs} pairs, and the limit is {RULES_MAX}", hint)
    return found


def _selector(table: Table, key: str) -> Selector:
    text = table.text(key)
    with table.source.at(*table.place, key):
        return parse_selector(text)


def _dns(table: Table, prefix: str) -> Iterator[tuple[str, bytes]]:
    for key, value in table.values.items():
        if isinstance(value, dict) and value:  # TOML reads printer.lan without quotes as nested tables
            yield from _dns(table.table(key), f"{prefix}{key}.")
            continue
        addresses = table.texts(key)
        if not addresses:
            raise table.error("the name has no address", "add one, or delete the name", key)
        with table.source.at(*table.place, key):
            found = [(read_name(prefix + key), read_address(address)) for address in addresses]
        yield from found
