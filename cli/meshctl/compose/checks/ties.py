"""Refuses a placement that separates services from each other or from their data. No I/O."""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from meshctl.compose.model.data import ANONYMOUS_VOLUME, COPY_HINT, DATA_PATH, DataMount, confirmation_hint
from meshctl.compose.model.placement import Placement, format_names, services_table_lines
from meshctl.compose.model.project import COMPLETED, Project
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.table import abbreviate_names

Hosts = Mapping[str, frozenset[str]]  # by service
REASONS_MAX = 5  # limit on the reasons that a refusal lists


class ColocationConstraint(NamedTuple):
    """A reason why services must run on the same hosts."""

    services: tuple[str, ...]
    why: str
    # If true, all of them need one single host. Otherwise, the second is needed on each host of the first.
    single: bool = True
    store: DataMount | None = None
    holders: frozenset[str] = frozenset()  # the hosts that have the store's data, and must keep the services

    def holds(self, hosts: Hosts) -> bool:
        """Return whether a placement respects the tie."""
        used = frozenset().union(*(hosts[each] for each in self.services))
        if not (self.holders and self.store):
            return len(used) == 1 if self.single else used == hosts[self.services[1]]
        if self.store.kind == ANONYMOUS_VOLUME:  # replicas never shared it, so one of them may go
            return bool(self.holders & used)
        return self.holders <= used if self.store.written_at else used <= self.holders


def shared_mount_constraints(stores: Sequence[DataMount]) -> Iterator[ColocationConstraint]:
    """Yield a tie for each store that a service may write to."""
    for store in stores:
        if store.written_at and not store.is_per_service:
            users = {user for other in stores if store.overlaps(other) for user in other.users}
            yield ColocationConstraint(
                tuple(sorted(users)), f"the writable {store} would be split", store=store
            )


def data_location_constraint(store: DataMount, survey: Survey) -> ColocationConstraint:
    """Return the tie between a store's users and the hosts that have its data."""
    holders = store.holders(survey)
    both = holders | store.copies(survey)
    why = f"the data of {store} is on {format_names(holders)}"
    if holders <= survey.silent().keys():
        why += ", which cannot be asked"
    if store.recorded(survey):
        why += f", and the copy on {format_names(both - holders)} may be outdated" if both != holders else ""
    elif len(both) > 1:
        why += f", but check which of the copies on {format_names(both)} is current before you overwrite one"
    return ColocationConstraint(tuple(sorted(store.users)), why, store=store, holders=frozenset(holders))


def service_setting_constraints(
    project: Project, reaching: Collection[str], *, all_hosts: bool
) -> Iterator[ColocationConstraint]:
    """Yield the ties in the services' settings. ``reaching`` are the keys of the networks that span hosts."""
    named = {f"container:{each.get('container_name')}": name for name, each in project.services.items()}
    named |= {f"container:{project.name}-{name}-1": name for name in project.services}
    named |= {f"service:{name}": name for name in project.services}
    for name, config in project.services.items():
        for key, value in _container_references(config):
            if other := named.get(value):
                yield ColocationConstraint(
                    (name, other), f"{name} needs {other} on its host for {key}", single=False
                )
        for other in sorted(project.built().intersection(project.mounted_images(name))):
            why = f"{name} needs {other} on its host, because an image volume names that service"
            yield ColocationConstraint((name, other), why, single=False)
        for other, how in project.dependencies(name).items():
            shared = _service_networks(config) & _service_networks(project.services[other])
            if how["condition"] == COMPLETED:
                why = (
                    f"{name} waits for the job {other}, which must run on the same host unless you add --all"
                )
                if not all_hosts:
                    yield ColocationConstraint((name, other), why, single=False)
            elif shared and shared.isdisjoint(reaching):
                why = (
                    f"{name} reaches {other} only over the network {format_names(shared)}, "
                    "which ends at its host"
                )
                yield ColocationConstraint((name, other), why, single=False)
        for attachment in (config, *(config.get("networks", {}).get(key) or {} for key in reaching)):
            for key in sorted({"ipv4_address", "ipv6_address", "mac_address"} & attachment.keys()):
                yield ColocationConstraint((name,), f"replicas cannot share the {key} {attachment[key]}")


def check_placement(
    project: Project, placement: Placement, ties: Sequence[ColocationConstraint], members: Collection[str]
) -> None:
    """Raise Failed if the placement breaks a tie. The hint has a placement that breaks none."""
    hosts = {name: placement.hosts(name) for name in project.services}
    broken = [tie for tie in ties if not tie.holds(hosts)]
    if not broken:
        return
    first, *others = (_describe_violation(tie, hosts) for tie in broken)
    hints = [f"also, {each}" for each in others[: REASONS_MAX - 1]]
    if len(broken) > REASONS_MAX:
        hints.append(f"{len(broken) - REASONS_MAX} more reasons are not shown")
    repaired = _suggest_valid_placement(hosts, ties, placement.default)
    if repaired and all(each.issubset(members) for each in repaired.values()):
        table = services_table_lines(placement.default, repaired)
        alone = f"an empty [services] works, which keeps all services on {placement.default}"
        hints += ["this placement works:", *table] if table[1:] else [alone]
    if moved := [tie.store for tie in broken if tie.store and tie.holders]:
        hints += [
            "to keep your placement, stop the service if you can, and copy or restore its data",
            confirmation_hint(moved),
        ]
    if stores := [
        tie.store.name for tie in broken if tie.store and not (tie.holders and tie.store.is_at(DATA_PATH))
    ]:
        if any(tie.store and tie.store.kind == "folder" and not tie.store.is_at(DATA_PATH) for tie in broken):
            hints.append(COPY_HINT)
        names = json.dumps([*dict.fromkeys([*placement.per_host, *stores])], ensure_ascii=False)
        hints.append(
            "only for code, configuration, a cache or storage that the hosts share, never for a database, "
            f"you can set: per_host = {names}"
        )
    raise Failed(first, "\n".join(hints), unchanged=True)


def _describe_violation(tie: ColocationConstraint, hosts: Hosts) -> str:
    by_hosts: dict[str, list[str]] = {}
    for name in tie.services:
        by_hosts.setdefault(format_names(hosts[name]), []).append(name)
    placed = "; ".join(f"{abbreviate_names(names)} on {on}" for on, names in by_hosts.items())
    return f"{tie.why} (the placement has {placed})"


def _suggest_valid_placement(
    placed: Hosts, ties: Sequence[ColocationConstraint], default: str
) -> Hosts | None:
    """Gather the services around each broken tie on one host. Return None if their data is on several."""
    groups = {name: {name} for name in placed}
    for tie in ties:
        merged = set().union(*(groups[name] for name in tie.services))
        groups.update(dict.fromkeys(merged, merged))
    hosts = dict(placed)
    for tie in ties:
        if tie.holds(hosts):
            continue
        if not tie.single:  # running the second service on more hosts may be enough, and keeps the replicas
            wider = hosts | {tie.services[1]: hosts[tie.services[0]] | placed[tie.services[1]]}
            is_replicated = len(hosts[tie.services[0]]) > 1
            if is_replicated and all(each.holds(wider) for each in ties if each.holds(hosts)):
                hosts = wider
                continue
        group = groups[tie.services[0]]
        holders = [host for each in ties if each.services[0] in group for host in each.holders]
        votes = holders or [host for name in group for host in placed[name]]
        best = max([default, *sorted(votes)], key=votes.count)
        hosts.update(dict.fromkeys(group, frozenset([best])))
    return hosts if all(tie.holds(hosts) for tie in ties) else None


def _container_references(config: Record) -> Iterator[tuple[str, str]]:
    """Yield the settings that may refer to another container, as service:NAME or container:NAME."""
    for key in ("network_mode", "ipc", "pid"):
        yield key, config.get(key, "")
    for value in config.get("volumes_from", ()):
        name = value.removesuffix(":ro").removesuffix(":rw")
        yield "volumes_from", name if ":" in name else f"service:{name}"
    for value in config.get("build", {}).get("additional_contexts", {}).values():
        yield "additional_contexts", value


def _service_networks(config: Record) -> set[str]:
    mode = config.get("network_mode")
    return {mode} if mode in ("host", "bridge") else {*config.get("networks", ())}
