"""Refuses a plan that would start a service on empty, outdated or shared data. It changes nothing.

The cluster's records say where the data is (locations.py). mountchanges.py and unrecorded.py check the rest.
"""

from collections.abc import Iterator

from meshctl.compose.checks import ties
from meshctl.compose.checks.ties import ColocationConstraint
from meshctl.compose.local.locations import empty_since_ms
from meshctl.compose.model import data
from meshctl.compose.model.data import DataMount, refusal
from meshctl.compose.model.paths import exists
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.survey import LIVE
from meshctl.listing import Record
from meshctl.report import warn


def location_constraints(plan: Plan) -> Iterator[ColocationConstraint]:
    """Yield the ties between services and the hosts that have their data."""
    before = plan.before
    for store in plan.stores:
        holders = store.holders(before)
        placed = plan.hosts_of(store)
        is_copied = str(store.path) in plan.incoming and not store.written_at
        if is_copied and (holders <= placed or (store.is_bound and not store.recorded(before))):
            continue  # it has become configuration, and inputcopies.py compares it with the holders' copies
        is_recorded = bool(store.recorded(before))
        if store.is_per_service and len(placed) > 1:
            ran_alone = any(
                _is_unmanaged(plan, host, each) for host in holders for each in store.containers(before, host)
            )
            gets_new_volume = store.kind == data.ANONYMOUS_VOLUME and not placed <= holders
            if is_recorded or ran_alone or (gets_new_volume and store.is_at(data.DATA_PATH)):
                effect = "be split" if store.kind == data.ANONYMOUS_VOLUME else "get a second writer"
                yield ColocationConstraint(tuple(store.users), f"the {store} would {effect}", store=store)
            elif store.kind == data.NETWORK_VOLUME:
                continue
        if holders and store.source not in plan.confirmed:
            yield ties.data_location_constraint(store, before)


def check_data(plan: Plan) -> None:
    """Raise Failed if the plan endangers data, although each service is on the right host."""
    _check_unmanaged_copies(plan)
    for store in plan.stores:
        _check_scale(plan, store)
        recorded = store.recorded(plan.before).get(plan.me, {})
        is_here = recorded or store.source in plan.before.hosts[plan.me]["data"]  # as 0.2.1987 has noted
        if store.source in plan.confirmed:
            _check_confirmed_store(plan, store)
        elif is_here and store.written_at and not store.users.isdisjoint(plan.starting()):
            _check_recorded_data_exists(plan, store, recorded)


def _is_unmanaged(plan: Plan, host: str, container: Record) -> bool:
    """Return whether a container has run outside the cluster's networks, where meshd guards no name."""
    if container["state"] == "running":
        return not container["meshd"]
    spanning = {each.name for each in plan.networks.values()}.difference(plan.before.hosts[host]["bridges"])
    return container["state"] != "created" and spanning.isdisjoint(container["networks"])


def _check_scale(plan: Plan, store: DataMount) -> None:
    """Raise Failed if a database that has one container on this host would get more."""
    for service, target in sorted(store.mounted):
        is_database = target in store.written_at and data.DATABASE_PATH.fullmatch(target)
        if is_database and plan.project.scale(service) > len(plan.before.started(plan.me, service)) == 1:
            raise refusal(
                f"{service} would get {plan.project.scale(service)} containers that write to its {store}",
                f'only if the program is made for that, add "{store.name}" to per_host',
            )


def _check_unmanaged_copies(plan: Plan) -> None:
    """Raise Failed if plain Compose has run a service on another host, where callers could write to it."""
    before = plan.before
    unconfirmed = {user for each in plan.stores for user in each.users} - plan.confirmed_services()
    for service in sorted(before.data.keys() & unconfirmed):
        holder = before.data[service]["host"]
        for host in sorted(before.hosts.keys() - {holder}):
            for each in before.containers(host, service):
                is_superseded = each["state"] not in LIVE and service in before.running(holder)
                if _is_unmanaged(plan, host, each) and not is_superseded:
                    raise refusal(
                        f"the data of {service} is on {holder}, but plain Compose has also run it on {host}",
                        f"if the copy on {host} has writes that you need, copy them to {holder} first",
                        f"then, on {host}, run: docker stop {each['name']} && docker rm {each['name']}",
                    )


def _may_have(plan: Plan, host: str, store: DataMount) -> bool:
    if store.kind == "volume":
        return host in store.copies(plan.before)
    return host != plan.me or exists(store.path)  # the folder's path may differ on another host


def _check_confirmed_store(plan: Plan, store: DataMount) -> None:
    """Raise Failed if a store's old copy is still written to, or if a promised copy has not arrived."""
    before = plan.before
    hosts = plan.hosts_of(store)
    for host in sorted(before.hosts.keys() - hosts):
        writers = {each["service"] for each in store.containers(before, host) if each["state"] in LIVE}
        if store.written_at and not store.is_disposable:
            writers |= store.users & before.running(host)
        if writers:
            raise data.still_in_use(store, host, writers)
        if host in before.silent() and host in store.recorded(before):
            warn(f"{before.silent()[host]}; until it is back, it may go on writing to its {store}")
    if store.is_per_service:
        return
    is_copied = store.source in plan.copied
    for host in sorted(hosts - before.silent().keys()):
        exists = _may_have(plan, host, store)
        is_empty = host == plan.me and (not exists or empty_since_ms(store))
        if is_copied and (not exists or (is_empty and store.had_files(before))):
            label = f"--label com.docker.compose.project={plan.project.name}"
            create = (
                f", after: docker volume create {label} {store.source}"
                if store.kind == "volume" and not exists
                else ""
            )
            raise refusal(
                f"{store} is empty on {host}" if exists else f"{host} has no copy of {store}",
                f"copy the data to {host}{create}",
                f"to start without the data instead, use: {data.flags([store], '--abandon')}",
            )
        if is_empty:
            warn(f"{store} is empty on this host, so {format_names(store.users)} starts without data")
        elif host == plan.me and not is_copied:
            warn(f"{store} is not empty on this host, so {format_names(store.users)} uses the files in it")


def _check_recorded_data_exists(plan: Plan, store: DataMount, recorded: Record) -> None:
    """Raise Failed if a store that is recorded on this host was deleted or emptied."""
    before = plan.before
    users = format_names(store.users)
    if store.kind == data.ANONYMOUS_VOLUME:
        mounted = {one["source"] for each in before.containers(plan.me) for one in each["mounts"]}
        if recorded["source"] not in mounted:
            raise refusal(
                f"the container with the {store} was removed, and a new one does not get its data",
                f"to use the data again, mount this external volume at that path: {recorded['source']}",
                data.confirmation_hint([store]),
                f'for a cache, add "{store.name}" to per_host instead',
            )
    if store.is_per_service or store.is_disposable:
        return
    exists = _may_have(plan, plan.me, store)
    emptied_ms = empty_since_ms(store)
    # A database may have written its first file after the last `up`, which then changed the folder's time.
    was_used = store.is_at(data.DATA_PATH) and recorded.get("empty_since_ms", 0) not in (0, emptied_ms)
    if not exists or (emptied_ms and (recorded.get("had_files") or was_used)):
        raise refusal(
            f"{store} had the data of {users}, but is now {'empty' if exists else 'missing'} on this host",
            "restore it, or mount its disk",
            f"to start without the data, add: {data.flags([store], '--abandon')}",
        )
    if not store.containers(before, plan.me) and (others := store.copies(before) - {plan.me}):
        warn(f"{users} uses this host's {store}, as recorded, and not the copy on {format_names(others)}")
