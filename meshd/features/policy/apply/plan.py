"""Compares a file with the cluster's state, and validates the differences. No I/O."""

import ipaddress
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Literal, NamedTuple

import msgspec

from meshd.core.plan import portranges, recovered
from meshd.core.plan.portranges import PortRange
from meshd.core.plan.publish import PortIndex
from meshd.core.state.addresses.layout import parse_address
from meshd.core.state.networks.matching import differences
from meshd.core.state.networks.request import NetworkRequest, check_labels
from meshd.core.state.networks.subnets import choose_gateways, parse_prefix
from meshd.errors import BadRequest, Conflict
from meshd.features.networks.update import NetworkUpdate
from meshd.features.policy.apply.document import Document, Section
from meshd.features.policy.apply.tables import Source
from meshd.features.policy.model import records, requests, spelling
from meshd.features.policy.model.order import State, missing, to_write
from meshd.features.policy.model.servicepeers import served
from meshd.features.services.model import spec
from meshd.model import Endpoint, Isolation, Network, NetworkId, Rule, Subnet, text_first, text_ip

# The TOML keys of the service settings that the file names differently.
SETTING_KEYS = {"selector": "select", "published": "publish"}


class Difference(msgspec.Struct, frozen=True):
    """One difference between the file and the cluster."""

    action: Literal["add", "change", "remove"]
    kind: Literal["network", "service", "client", "dns", "isolation", "rule"]
    name: str  # the name of the network, the service or client (NETWORK/NAME), or the DNS record
    detail: str = ""


class Present(NamedTuple):
    """A network as it is now or, if it does not exist yet, as it will be right after its creation."""

    id: NetworkId
    network: Network
    services: Mapping[str, spec.Settings] = {}
    policy: State = State()
    endpoints: Sequence[Endpoint] = ()
    declared: Set[str] = frozenset()  # the services that containers declare in a label, which --prune spares
    following: Set[str] = frozenset()  # those of them whose settings are the label's


class Target(NamedTuple):
    """The desired state of one network, and the requests that create, update or remove it."""

    present: Present
    services: Mapping[str, spec.Settings]
    policy: State
    create: NetworkRequest | None = None
    updates: Sequence[NetworkUpdate] = ()
    remove: bool = False
    restore: NetworkRequest | None = None  # gives an adopted network its name back; ``present`` has that name

    def differences(self) -> Iterator[Difference]:
        """List the differences between the network's present and desired states."""
        network, old, new = self.present.network, self.present.policy, self.policy
        name = network.name
        if self.create is not None:
            yield Difference("add", "network", name, " ".join((network.driver, *self.create.subnets)))
        if self.restore is not None:
            yield Difference("change", "network", name, f"name (was {recovered.name(self.present.id)})")
        for update in self.updates:
            words = [f"add subnet {subnet}" for subnet in update.add_subnets]
            words += (f"label {key}={value}" for key, value in update.labels.items())
            words += (f"remove label {key}" for key in update.remove_labels)
            yield Difference("change", "network", name, "; ".join(words))
        for service in sorted(self.services.keys() | self.present.services.keys()):
            before, after = self.present.services.get(service), self.services.get(service)
            if after is None:
                yield Difference("remove", "service", f"{name}/{service}")
            elif before != after:
                action: Literal["add", "change"] = "add" if before is None else "change"
                yield Difference(action, "service", f"{name}/{service}", _settings_text(before, after))
        for entry in to_write(new.isolations, old.isolations) + missing(new.rules, old.rules):
            action = "change" if records.id_of(entry) in old.isolations else "add"
            yield Difference(action, _kind(entry), name, requests.describe_entry(entry))
        for entry in missing(old.isolations, new.isolations) + missing(old.rules, new.rules):
            yield Difference("remove", _kind(entry), name, requests.describe_entry(entry))
        if self.remove:
            yield Difference("remove", "network", name)


def _kind(entry: records.Entry) -> Literal["isolation", "rule"]:
    return "rule" if isinstance(entry, Rule) else "isolation"


def _settings_text(before: spec.Settings | None, after: spec.Settings) -> str:
    def text(value: object) -> str:
        return (
            " ".join(value)
            if isinstance(value, tuple)
            else str(value).replace("True", "yes")
            if value
            else ""
        ) or "none"

    parts = []
    for field, value in after._asdict().items():
        key = SETTING_KEYS.get(field, field)
        if before is None and value:
            parts.append(f"{key} {text(value)}")
        elif before is not None and (old := getattr(before, field)) != value:
            parts.append(f"{key} {text(value)} (was {text(old)})")
    return "; ".join(parts)


def dns_differences(
    add: Iterable[tuple[str, bytes]], remove: Iterable[tuple[str, bytes]]
) -> list[Difference]:
    """List the changes to DNS records."""
    return [
        *(Difference("add", "dns", name, text_ip(ip)) for name, ip in add),
        *(Difference("remove", "dns", name, text_ip(ip)) for name, ip in remove),
    ]


def dns_changes(
    wanted: set[tuple[str, bytes]], there: Mapping[str, Iterable[bytes]], *, prune: bool
) -> tuple[list[tuple[str, bytes]], list[tuple[str, bytes]]]:
    """Return the static DNS records to add and to remove, so that each name has the file's addresses.

    Names that are not in the file (``wanted``) are removed only with ``prune``.
    """
    names, present = {name for name, _ in wanted}, {(name, ip) for name in there for ip in there[name]}
    return sorted(wanted - present), sorted(each for each in present - wanted if prune or each[0] in names)


def target_of(source: Source, section: Section, present: Present, *, new: bool, prune: bool) -> Target:
    """Return the desired state of a network that the file describes. Raises BadRequest, Conflict."""
    network, kept = present.network, State() if prune else present.policy
    with source.at(*section.place):
        updates = [] if new else _updates(network, section.request, prune=prune)
    services = {
        name: each for name, each in present.services.items() if not prune or name in present.declared
    }
    for name, settings in section.services.items():
        with source.at(*section.place, "service", name):
            spec.check_network(network, settings)
        before = present.services.get(name)
        services[name] = before if before is not None and _sorted(before) == _sorted(settings) else settings
    known = present.policy.services
    meanings = {
        name: served(name, services[name], known[name].ips if name in known else ()) for name in services
    }
    meanings |= {name: meanings[name]._replace(owner=known[name].owner) for name in meanings if name in known}
    isolations: dict[bytes, Isolation] = {}
    for place, select, ingress, egress, audit, reject in section.isolate:
        with source.at(*place):
            requests.check_enforceable(network)
            for each in requests.isolations_of(
                present.id, select, meanings, ingress=ingress, egress=egress, audit=audit, reject=reject
            ):
                if isolations.setdefault(records.id_of(each), each) != each:
                    what = f"{each.selector} is isolated twice, with and without reject"
                    raise BadRequest(what, "delete one of the two entries")
    isolations |= {
        id_: each
        for id_, each in kept.isolations.items()
        if id_ not in isolations and records.id_of(requests.other_mode(each)) not in isolations
    }
    asked = (msgspec.structs.replace(rule, network=present.id) for rule in section.rules)
    rules = [spelling.existing(rule, present.policy.rules, services) for rule in asked]
    policy = State(isolations, {**kept.rules, **{records.id_of(rule): rule for rule in rules}}, meanings)
    with source.at(*section.place, "allow"):
        if rules:
            requests.check_enforceable(network)
        requests.check_counts(network.name, len(policy.rules), len(isolations))
    return Target(present, services, policy, section.request if new else None, updates)


def _sorted(settings: spec.Settings) -> spec.Settings:
    """Return a service's settings with the published ports sorted, so that settings can be compared.

    The service's other ports keep their order, because health checks use the first TCP port by default.
    """
    return settings._replace(published=tuple(sorted(settings.published)))


def _updates(network: Network, request: NetworkRequest, *, prune: bool) -> list[NetworkUpdate]:
    """Return the updates that make a network match ``request``. Raises Conflict if no update can do so."""
    if network.removing:
        raise Conflict(f"network {network.name} is being removed", "wait until its last endpoint is detached")
    there = {ipaddress.ip_network(subnet.cidr) for subnet in network.subnets}
    asked = [*dict.fromkeys(parse_prefix(text, "subnet") for text in request.subnets)]
    added = [prefix for prefix in asked if prefix not in there]
    unlisted = {prefix.version for prefix in there.difference(asked)}
    if any(prefix.version in unlisted for prefix in added):
        added = []  # the file replaces a subnet, which is not allowed: Conflict is raised below
    gateways = {text: parse_address(text, "gateway ") for text in request.gateways}
    of_added = [text for text, ip in gateways.items() if any(ip in prefix for prefix in added)]
    chosen = choose_gateways(added, of_added)
    # The function ``differences`` ignores subnets that were added after a network's creation. So pass it a
    # copy of the network in which every subnet, including those to be added now, looks like an original one.
    subnets = [*network.subnets, *(Subnet(str(prefix), str(chosen[prefix])) for prefix in added)]
    initial = tuple(Subnet(subnet.cidr, subnet.gateway) for subnet in subnets)
    if differing := differences(
        msgspec.structs.replace(network, subnets=initial, labels=request.labels), request
    ):
        raise Conflict(
            f"network {network.name} exists with other settings: {'; '.join(differing)}",
            "only labels and added subnets can change: copy the settings from meshctl export",
        )
    updates = []
    while added:  # an update takes one subnet of each family
        some = [*{prefix.version: prefix for prefix in reversed(added)}.values()]
        updates.append(NetworkUpdate(tuple(map(str, some)), tuple(str(chosen[prefix]) for prefix in some)))
        added = [prefix for prefix in added if prefix not in some]
    labels = {key: value for key, value in request.labels.items() if network.labels.get(key) != value}
    dropped = tuple(sorted(network.labels.keys() - request.labels.keys())) if prune else ()
    check_labels(request.labels if prune else network.labels | request.labels)
    if labels or dropped:
        updates.append(NetworkUpdate(labels=labels, remove_labels=dropped))
    return updates


def check_published(document: Document, targets: Iterable[Target]) -> None:
    """Raise BadRequest if two services would publish the same port. ``targets`` must cover all networks."""
    owners: PortIndex[tuple[tuple[str, str], PortRange]] = PortIndex()
    for target in targets:
        for name, settings in target.services.items():
            for ports in portranges.parse_known(settings.published):
                own = target.present.network.name, name
                section = document.networks.get(own[0])
                for (other, theirs), _ in owners.clashing(ports.on_all_addresses()):
                    network, service = own if section is not None and name in section.services else other
                    if (shared := ports.shared(theirs)) and network in document.networks:
                        with document.source.at("network", network, "service", service, "publish"):
                            both = f"both {'/'.join(other)} and {'/'.join(own)}"
                            what = f"{both} would publish {shared[0]}/{ports.protocol}"
                            raise BadRequest(what, "choose another host port or address")
                owners.add((own, ports), ports.on_all_addresses())


def check_unused(present: Present, users: Sequence[str]) -> None:
    """Raise Conflict if a network that --prune would remove has endpoints."""
    if users:
        raise Conflict(
            f"--prune would remove network {present.network.name}, which has endpoints: "
            f"{text_first(users, 3)}",
            "add the network to the file (see meshctl export), or detach its endpoints",
        )
