"""Plans `meshctl apply`: reads the cluster's state, and validates the file before anything is changed."""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import msgspec
import trio

from meshd.core.plan import portranges
from meshd.core.state.internet import host_addresses
from meshd.core.state.networks.added_subnets import plan_addition
from meshd.core.state.networks.claims import Claims
from meshd.core.state.networks.request import BUILTIN_NAMES, KIND_OF_DRIVER, check_addable
from meshd.core.state.networks.subnets import parse_subnets
from meshd.errors import Conflict
from meshd.features.networks import adopted, networks, removal, update
from meshd.features.policy.apply import checks, clients, plan
from meshd.features.policy.apply.context import ApplyContext
from meshd.features.policy.apply.document import Document, Section
from meshd.features.policy.apply.plan import Difference, Present, Target
from meshd.features.policy.enforce import enforceable, newrules
from meshd.features.policy.explain import judging
from meshd.features.policy.model.order import State, missing
from meshd.features.services import lancheck, manage
from meshd.features.services.model import labelspec, spec
from meshd.features.services.model.table import ServiceTable
from meshd.model import Item, Network, NetworkId, Version
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables


class Plan(NamedTuple):
    """The changes that make the cluster match a file."""

    targets: list[Target]  # networks are created in this order
    dns_add: list[tuple[str, bytes]]
    dns_remove: list[tuple[str, bytes]]
    checked: checks.Checked  # the result of the file's tests, none of which has failed
    clients: clients.ClientChanges

    def differences(self) -> list[Difference]:
        """List the changes, network by network."""
        targets = sorted(self.targets, key=lambda target: target.present.network.name)
        found = [difference for target in targets for difference in target.differences()]
        return [*found, *self.clients.differences(), *plan.dns_differences(self.dns_add, self.dns_remove)]


def current_networks(apply_ctx: ApplyContext) -> Iterator[Present]:
    """Yield a snapshot of each network. If networks share a name, yield only the one that it resolves to."""
    cluster = apply_ctx.cluster
    for id_, network in cluster.networks.items():
        if cluster.networks.named(network.name) == id_:
            policy = apply_ctx.policy_ctx.policies.of(id_)
            services = apply_ctx.policy_ctx.service_table.on(id_)
            declared = [each for key, each in services.items() if apply_ctx.declarations.is_declared(key)]
            yield Present(
                id_,
                network,
                {each.name: spec.settings_of(each) for each in services.values()},
                State(dict(policy.isolations), dict(policy.rules), dict(policy.services)),
                [cluster.endpoints[each] for each in cluster.endpoints.on(id_)],
                declared={each.name for each in declared},
                following={each.name for each in declared if labelspec.follows_label(each)},
            )


async def make_plan(apply_ctx: ApplyContext, document: Document, *, prune: bool) -> Plan:
    """Work out and validate all changes, without making any. Raises BadRequest, Conflict, Unavailable."""
    cluster = apply_ctx.cluster
    client_changes = await clients.compare(await apply_ctx.clients.get(), document, prune=prune)
    source, there = document.source, {each.network.name: each for each in current_networks(apply_ctx)}
    for name in there.keys() & {each.network for each in client_changes.remove}:
        staying = [each for each in there[name].endpoints if not client_changes.removes(name, each)]
        there[name] = there[name]._replace(endpoints=staying)
    restored = _restore_names(cluster, document, there)
    with source.at():
        if prune and document.empty:
            raise Conflict(
                "the file is empty, so --prune would remove everything", "to do that, write: version = 1"
            )
        targets = {
            name: _target_of_unmentioned(cluster, there[name], client_changes, prune=prune)
            for name in there
            if name not in document.networks
        }
    leaving = {target.present.id for target in targets.values() if target.remove}
    claims = Claims((id_, network) for id_, network in cluster.claims.items() if id_ not in leaving)
    # Plan networks with explicit subnets first, so that automatic allocation cannot take those subnets.
    for name, section in sorted(document.networks.items(), key=lambda each: not each[1].request.subnets):
        with source.at(*section.place):
            start = there.get(name) or await _plan_new_network(cluster, section, claims)
        targets[name] = plan.target_of(source, section, start, new=name not in there, prune=prune)
        if name in restored:
            targets[name] = targets[name]._replace(restore=section.request)
        with source.at(*section.place, "subnets"):
            _claim_added(cluster, targets[name], claims)
    plan.check_published(document, targets.values())
    hosts = host_addresses(cluster.hosts.values())
    checked = await trio.to_thread.run_sync(
        checks.check, document, targets, judging.resolvers(apply_ctx.policy_ctx.resolver), hosts
    )
    await _check_hosts(cluster, apply_ctx.policy_ctx.service_table, document, targets)
    await clients.check(await apply_ctx.clients.get(), document, targets, client_changes)
    return Plan(
        [*targets.values()],
        *plan.dns_changes(document.dns, apply_ctx.static_names, prune=prune),
        checked,
        client_changes,
    )


def _restore_names(cluster: Cluster, document: Document, there: dict[str, Present]) -> set[str]:
    """In ``there``, rename the adopted networks whose subnets the file has. Return their new names."""
    restored = set()
    for name, section in document.networks.items():
        with document.source.at(*section.place):
            item = None if name in there else adopted.find_nameless(cluster, section.request)
            if item and (former := networks.facts(item).name) in there.keys() - document.networks.keys():
                fields = adopted.lost_fields(cluster, item, section.request)
                network = msgspec.structs.replace(networks.facts(item), **fields)
                there[name] = there.pop(former)._replace(network=network)
                restored.add(name)
    return restored


def _target_of_unmentioned(
    tables: Tables, network: Present, client_changes: clients.ClientChanges, *, prune: bool
) -> Target:
    """Return the desired state of a network that the file does not mention."""
    if not prune or network.network.removing:
        return Target(network, network.services, network.policy)
    if network.network.name in BUILTIN_NAMES:
        meanings = {name: each for name, each in network.policy.services.items() if name in network.declared}
        return Target(
            network, {name: network.services[name] for name in network.declared}, State(services=meanings)
        )
    users = removal.blocking_endpoints(
        tables, networks.by_id(tables, network.id), tables.endpoints.on(network.id)
    )
    endpoints = (tables.endpoints[id_] for id_ in users)
    plan.check_unused(
        network,
        sorted(each.name for each in endpoints if not client_changes.removes(network.network.name, each)),
    )
    return Target(network, {}, State(), remove=True)


async def _plan_new_network(cluster: Cluster, section: Section, claims: Claims) -> Present:
    """Validate and describe a network that is to be created.

    The network is added to ``claims``, so that networks planned later cannot take its subnets.
    """
    id_ = networks.fresh_id(cluster, cluster.entropy)
    claims[id_] = network = await networks.plan_settings(cluster, section.request, id_, claims)
    return Present(id_, network)


def _claim_added(tables: Tables, target: Target, claims: Claims) -> None:
    """Validate the subnets to be added to an existing network, and reserve them in ``claims``."""
    id_ = target.present.id
    for each in target.updates:
        if prefixes := parse_subnets(each.add_subnets, "subnet"):
            if claims[id_].driver != "bridge":
                update.reachable_subnet_adder(tables, networks.by_id(tables, id_))
            check_addable(claims[id_], prefixes, claims, tables.hosts, tables.me)
            opened = plan_addition(id_, claims[id_], prefixes, each.gateways)
            claims[id_] = msgspec.structs.replace(claims[id_], subnets=claims[id_].subnets + opened)


async def _check_hosts(
    cluster: Cluster, service_table: ServiceTable, document: Document, targets: dict[str, Target]
) -> None:
    """Raise an error unless the hosts can carry out the changes.

    The hosts must support the changes and be able to enforce new isolations. Ports that are to be published
    must be free on them, and new LAN addresses on their LAN.
    """
    published = {port for target in targets.values() for port in _published(target.present.services)}
    with document.source.at():
        if sum(len(target.services) for target in targets.values()) > spec.SERVICES_MAX:
            raise Conflict(f"there would be more than {spec.SERVICES_MAX} services, which is the limit")
        wanted = (each for target in targets.values() for each in target.services.values())
        lancheck.check_count({text for each in wanted for text in each.lan_addresses})
    for name, section in document.networks.items():
        target = targets[name]
        id_, network = target.present.id, target.present.network
        if missing(target.policy.isolations, target.present.policy.isolations):
            with document.source.at(*section.place, "isolate"):
                await enforceable.check_isolation(cluster, id_, network)
        with document.source.at(*section.place, "allow"):
            added = target.policy.rules.keys() - target.present.policy.rules.keys()
            newrules.check(cluster, network, (target.policy.rules[each] for each in added))
        for service, settings in section.services.items():
            with document.source.at(*section.place, "service", service):
                before = target.present.services.get(service)
                manage.check_supported(cluster, _item(id_, network), service, settings, before)
                await manage.check_published(cluster, service_table, _item(id_, network), settings, published)
                await lancheck.check(cluster, service_table.values(), settings.lan_addresses)


def _published(services: Mapping[str, spec.Settings]) -> Iterator[portranges.PortRange]:
    return (ports for each in services.values() for ports in portranges.parse_known(each.published))


def _item(id_: NetworkId, network: Network) -> Item:
    return Item(KIND_OF_DRIVER[network.driver], id_, Version(0, 0, b""), network)
