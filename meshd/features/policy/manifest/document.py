"""Parses the isolations, rules and tests of a network in the file that `meshctl apply` takes. No I/O."""

from typing import NamedTuple

from meshd.features.apply.lines import Place
from meshd.features.apply.tables import TomlTable
from meshd.features.policy.model.requests import (
    RULES_MAX,
    build_rule,
    check_policy_limits,
    check_source_selector,
)
from meshd.features.policy.model.selectors import (
    ALL_PORTS,
    INTERNET,
    ProtocolPortRange,
    Selector,
    SelectorKind,
    parse_operator_selector,
    parse_port,
    parse_ports,
    parse_selector,
    with_exceptions,
)
from meshd.features.services.manifest import Services
from meshd.model import Rule


class IsolateOptions(NamedTuple):
    """The options of one `meshctl policy isolate`."""

    place: Place
    select: str
    ingress: bool
    egress: bool
    audit: bool
    reject: bool


class FlowExpectation(NamedTuple):
    """A test in the file: a flow that the policy is expected to allow or to drop."""

    place: Place
    sources: tuple[Selector, ...]
    destinations: tuple[Selector, ...]
    ports: ProtocolPortRange
    allow: bool  # True if every matching flow must be allowed, False if every one must be dropped
    future: bool  # the selectors may stand for endpoints that are not running

    def ends(self) -> tuple[Selector, ...]:
        """Return the selectors of both ends, without duplicates."""
        return tuple(dict.fromkeys(self.sources + self.destinations))


class DeclaredPolicy(NamedTuple):
    """What the file says about one network's policy."""

    isolate: list[IsolateOptions]
    rules: list[Rule]  # the allow rules, without their network's id
    tests: list[FlowExpectation]
    selectors: dict[Selector, Place]  # where each selector of a service, isolation or rule first appears


def read(name: str, table: TomlTable, services: Services) -> DeclaredPolicy:
    """Parse the policy in a network's table, which also has ``services``. Raises BadRequest."""
    isolate = [*map(_parse_isolation, table.tables("isolate"))]
    selectors = {
        Selector(SelectorKind.LABELS, ",".join(sorted(each.selector))): (
            *table.place,
            "service",
            name,
            "select",
        )
        for name, each in services.items()
        if each.selector
    }
    for each in isolate:
        selectors.setdefault(parse_selector(each.select), (*each.place, "select"))
    rules: dict[Rule, None] = {}
    for entry in table.tables("allow"):
        rules |= dict.fromkeys(_parse_rules(entry, selectors))
        with table.source.at(*entry.place):  # check after each entry, because lists multiply
            check_policy_limits(name, len(rules), 0)
    return DeclaredPolicy(isolate, [*rules], [*map(_parse_test, table.tables("test"))], selectors)


def _parse_isolation(table: TomlTable) -> IsolateOptions:
    table.check_keys("select", "ingress", "egress", "audit", "reject")
    ingress = table.read_bool("ingress")
    egress = table.read_bool("egress")
    if "ingress" in table.values and not (ingress or egress):
        raise table.error("it isolates neither ingress nor egress", "set one to true, or delete the entry")
    select = str(_read_selector(table, "select")) if "select" in table.values else "*"
    return IsolateOptions(
        table.place, select, ingress, egress, table.read_bool("audit"), table.read_bool("reject")
    )


def _parse_rules(table: TomlTable, selectors: dict[Selector, Place]) -> list[Rule]:
    """Return a rule for each pair of ``from`` and ``to``, and add their places to ``selectors``."""
    table.check_keys("from", "to", "except", "ports", required=("from", "to"))
    (sources, destinations), ports = _parse_from_and_to(table), table.texts("ports")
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
        return [build_rule(b"", source, to, ports, exceptions) for source in sources for to in destinations]


def _parse_test(table: TomlTable) -> FlowExpectation:
    table.check_keys("from", "to", "port", "expect", "future", required=("from", "to", "expect"))
    port = table.text("port")
    expect = table.text("expect").lower()
    if expect not in ("allow", "deny"):
        raise table.error(f'expected "allow" or "deny", but found {expect[:80]!r}', "", "expect")
    with table.source.at(*table.place, "port"):
        ports = parse_port(port) if port else ALL_PORTS
    sources, destinations = (tuple(each.values()) for each in _parse_from_and_to(table))
    return FlowExpectation(
        table.place, sources, destinations, ports, expect == "allow", table.read_bool("future")
    )


def _parse_from_and_to(table: TomlTable) -> tuple[dict[str, Selector], dict[str, Selector]]:
    """Return the selectors under ``from`` and under ``to``, each by its text in the file."""
    found: tuple[dict[str, Selector], dict[str, Selector]] = {}, {}
    for key, ends in zip(("from", "to"), found, strict=True):
        is_list = isinstance(table.values[key], list)
        for index, text in enumerate(table.texts(key)):
            with table.source.at(*table.place, key, *([index] if is_list else [])):
                ends[text] = parse_operator_selector(text)
                if key == "from":
                    check_source_selector(ends[text])
        if not ends:
            raise table.error("the list is empty", 'list selectors, or write "*" for everything', key)
    if (pairs := len(found[0]) * len(found[1])) > RULES_MAX:
        hint = "give endpoints a common label, and select that"
        raise table.error(f"from and to make {pairs} pairs, and the limit is {RULES_MAX}", hint)
    return found


def _read_selector(table: TomlTable, key: str) -> Selector:
    text = table.text(key)
    with table.source.at(*table.place, key):
        return parse_selector(text)
