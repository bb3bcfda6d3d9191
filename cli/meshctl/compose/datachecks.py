"""Refuses a plan that would start a service on empty, outdated or shared data. It changes nothing.

The cluster's records say where the data is (locations.py). Only for data without a record do the hosts'
containers, volumes and folders count.
"""

import os
import shlex
from collections.abc import Iterator

from meshctl import dockercli
from meshctl.compose import data, locations, networks, ties
from meshctl.compose.data import DataMount
from meshctl.compose.locations import empty_since_ms, modified_ms
from meshctl.compose.placement import format_names
from meshctl.compose.plan import Plan
from meshctl.compose.project import inspect
from meshctl.compose.survey import LIVE, UNREACHABLE
from meshctl.compose.ties import ColocationConstraint
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import warn

LABEL = "com.docker.compose"


def location_constraints(plan: Plan) -> Iterator[ColocationConstraint]:
    """Yield the ties between services and the hosts that have their data."""
    before = plan.before
    for store in plan.stores:
        holders = store.holders(before)
        placed = plan.hosts_of(store)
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
            yield ties.data_location_constraint(
                store, holders, set() if is_recorded else store.copies(before)
            )


def check_data(plan: Plan) -> None:
    """Raise Failed if the plan endangers data, although each service is on the right host."""
    _check_changed_mounts(plan)
    _check_renamed_services(plan)
    _check_unmanaged_copies(plan)
    new = []
    for store in plan.stores:
        recorded = store.recorded(plan.before)
        is_starting = not store.users.isdisjoint(plan.starting())
        if store.source in plan.confirmed:
            _check_confirmed_store(plan, store)
        elif plan.me in recorded:
            if is_starting:
                _check_recorded_data_exists(plan, store, recorded[plan.me])
        elif store.written_at:
            if is_starting and store.source in plan.before.hosts[plan.me]["data"]:  # noted by 0.2.1987
                _check_recorded_data_exists(plan, store, {"empty_since_ms": empty_since_ms(store)})
            _check_folder_left_behind(plan, store)
            is_here = (
                store.containers(plan.before, plan.me) or store.source in plan.before.hosts[plan.me]["data"]
            )
            if is_starting and not is_here and plan.hosts_of(store) == {plan.me}:
                new.append(store)
    if new:
        _check_unreachable_hosts(plan, new)
        _check_renamed_project(plan, new)


def _refusal(what: str, *hints: str) -> Failed:
    return Failed(f"{what}; nothing was changed", "\n".join(hints))


def _is_unmanaged(plan: Plan, host: str, container: Record) -> bool:
    """Return whether a container has run outside the cluster's networks, where meshd guards no name."""
    if container["state"] == "running":
        return not container["meshd"]
    spanning = {each.name for each in plan.networks.values()}.difference(plan.before.hosts[host]["bridges"])
    return container["state"] != "created" and spanning.isdisjoint(container["networks"])


def _previous_mounts(plan: Plan, service: str) -> Iterator[tuple[str, Record]]:
    """Yield the mounts that a service has written to, each after its host."""
    before = plan.before
    hosts = [host for host in before.hosts if before.started(host, service)]
    if record := before.data.get(service):
        hosts = [record["host"]]
        yield from ((record["host"], each) for each in record["mounts"])
    elif plan.me in hosts:
        hosts = [plan.me]
    elif not hosts:  # a removed service with data at the same path may be this one, under its former name
        targets = {target for store in plan.stores for user, target in store.mounted if user == service}
        for name in sorted(before.data.keys() - plan.project.services.keys()):
            former = before.data[name]
            yield from (
                (former["host"], each | {"renamed": name})
                for each in former["mounts"]
                if each["target"] in targets
            )
    for host in hosts:
        yield from ((host, mount) for each in before.started(host, service) for mount in each["mounts"])


def _check_changed_mounts(plan: Plan) -> None:
    """Raise Failed if a service would get another volume or folder in place of one with its data, or none."""
    declared = {place: store for store in data.declared_mounts(plan.project) for place in store.mounted}
    for service in plan.project.services:
        for host, old in _previous_mounts(plan, service):
            new = declared.get((service, old["target"]))
            if plan.me not in {host, *plan.placement.hosts(service)} or _is_harmless(
                plan, service, host, old, new
            ):
                continue
            place = f"{service}:{old['target']}"
            if (new.source if new else place) not in plan.confirmed:
                replacement = (new.path or new.source) if new else "no data"
                raise _refusal(
                    f"{old.get('renamed', service)} keeps {old['target']} in {old['path'] or old['source']} "
                    f"on {host}, but {service} would now get {replacement} there",
                    "correct the mount; sudo changes ~ and drops exported variables, so set those in .env",
                    data.confirmation_hint(
                        [new] if new else [DataMount(place, place, data.ANONYMOUS_VOLUME)]
                    ),
                )
            is_written = any(
                old in each["mounts"] and each["state"] in LIVE for each in plan.before.started(host, service)
            )
            if is_written and new and new.source in plan.copied:
                raise _still_in_use(old["source"], host, {service})


def _is_harmless(plan: Plan, service: str, host: str, old: Record, new: DataMount | None) -> bool:
    """Return whether a service's mount ``old`` stays as it is, or has no data."""
    target = old["target"]
    if (
        data.SCRATCH_PATH.fullmatch(target)
        or data.CONFIG_FILE.fullmatch(target)
        or data.HOST_PATH.fullmatch(old["source"])
    ):
        return True
    if new is None:
        config = plan.project.services[service]
        if config.get("volumes_from"):  # the other service's mounts are checked
            return True
        if not data.ANONYMOUS.fullmatch(old["source"]) or "renamed" in old:
            return False
        image = inspect("image", plan.project.image(service))  # a missing one is checked after its pull
        return not image or target in data.anonymous_targets(config, image)
    if new.source in plan.per_host and not (host == plan.me and data.DATA_PATH.fullmatch(target)):
        return True
    if host == plan.me and old["path"] and new.path:
        return os.path.realpath(str(old["path"])) == os.path.realpath(new.path)
    return bool(old["source"] == new.source)


def _check_renamed_services(plan: Plan) -> None:
    """Raise Failed if a service was renamed, and its old container would share its data with the new one."""
    for store in plan.stores:
        for each in store.containers(plan.before, plan.me):
            if each["service"] not in plan.project.services and each["state"] in LIVE:
                raise _refusal(
                    f"the project no longer has the service {each['service']}, whose container "
                    f"still uses {store}",
                    f"docker stop {each['name']} && docker rm {each['name']}",
                )


def _check_unmanaged_copies(plan: Plan) -> None:
    """Raise Failed if plain Compose has run a service on another host, where callers could write to it."""
    before = plan.before
    confirmed = {user for store in plan.confirmed_stores() for user in store.users}
    for service in sorted(
        before.data.keys() & {user for each in plan.stores for user in each.users} - confirmed
    ):
        holder = before.data[service]["host"]
        for host in sorted(before.hosts.keys() - {holder}):
            for each in before.containers(host, service):
                is_superseded = each["state"] not in LIVE and service in before.running(holder)
                if _is_unmanaged(plan, host, each) and not is_superseded:
                    raise _refusal(
                        f"the data of {service} is on {holder}, but plain Compose has also run it on {host}",
                        f"if the copy on {host} has writes that you need, copy them to {holder} first",
                        f"then, on {host}, run: docker stop {each['name']} && docker rm {each['name']}",
                    )


def _still_in_use(what: object, host: str, services: set[str]) -> Failed:
    return _refusal(
        f"{what} is still in use on {host}, so a copy may be incomplete",
        f"on {host}, run: docker compose stop {' '.join(sorted(services))}",
        "then copy the data again, unless the service is already using its copy",
    )


def _may_have(plan: Plan, host: str, store: DataMount) -> bool:
    if store.kind == "volume":
        return host in store.copies(plan.before)
    return host != plan.me or locations.exists(store.path)  # the folder's path may differ on another host


def _check_confirmed_store(plan: Plan, store: DataMount) -> None:
    """Raise Failed if a store's old copy is still written to, or if a promised copy has not arrived."""
    before = plan.before
    hosts = plan.hosts_of(store)
    for host in sorted(before.hosts.keys() - hosts):
        writers = {each["service"] for each in store.containers(before, host) if each["state"] in LIVE}
        if store.written_at:
            writers |= store.users & before.running(host)
        if writers:
            raise _still_in_use(store, host, writers)
        if host in before.silent() and host in store.recorded(before):
            warn(f"{before.silent()[host]}; until it is back, it may go on writing to its {store}")
    if store.is_per_service:
        return
    is_copied = store.source in plan.copied
    for host in sorted(hosts - before.silent().keys()):
        exists = _may_have(plan, host, store)
        if is_copied and not exists:
            create = (
                f"docker volume create --label {LABEL}.project={plan.project.name}"
                if store.kind == "volume"
                else "mkdir -p"
            )
            raise _refusal(
                f"{host} has no copy of {store}",
                f"create it on {host}, and copy the data into it: {create} {shlex.quote(store.source)}",
                f"to start without the data instead, use: {data.flags([store], '--abandon')}",
            )
        if host == plan.me and (not exists or empty_since_ms(store)):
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
            raise _refusal(
                f"the container with the {store} was removed, and a new one does not get its data",
                f"to use the data again, mount this external volume at that path: {recorded['source']}",
                data.confirmation_hint([store]),
                f'for a cache, add "{store.name}" to per_host instead',
            )
    if store.is_per_service or store.is_scratch:
        return
    exists = _may_have(plan, plan.me, store)
    is_idle = store.users.isdisjoint(before.running(plan.me))
    if not exists or (
        is_idle
        and store.is_at(data.DATA_PATH)
        and empty_since_ms(store) not in (0, recorded["empty_since_ms"])
    ):
        raise _refusal(
            f"{store} had the data of {users}, but is now {'empty' if exists else 'missing'} on this host",
            "restore it, or mount its disk",
            f"to start without the data, add: {data.flags([store], '--abandon')}",
        )
    if not store.containers(before, plan.me) and (others := store.copies(before) - {plan.me}):
        warn(f"{users} uses this host's {store}, as recorded, and not the copy on {format_names(others)}")


def _check_folder_left_behind(plan: Plan, store: DataMount) -> None:
    """Raise Failed if a host has files of another host's service, although no container shows it."""
    if store.kind != "folder":
        return
    before = plan.before
    placed = plan.hosts_of(store)
    having = {host for host, answer in before.hosts.items() if str(store.path) in answer["folders"]}
    if store.holders(before):
        # The service's host could not see this folder if the project has another path here.
        created_ms = max((each["created_ms"] for each in store.recorded(before).values()), default=0)
        having &= {plan.me}
        if not 0 < modified_ms(store.path) < created_ms:
            return
    if not (left := having - placed):
        return
    users = format_names(store.users)
    would_be_empty = plan.me in placed - having or bool(store.holders(before))
    if not store.is_scratch and (would_be_empty or store.is_at(data.DATA_PATH)):
        raise _refusal(
            f"{format_names(left)} has files in {store.name}, but the placement has {users} "
            f"on {format_names(placed)}",
            f"copy them to {format_names(placed)}, or place {users} on {min(left)}",
            data.confirmation_hint([store]),
        )
    if plan.me in left and not store.holders(before):
        warn(f"{users} will use its own host's {store.name}, not the files here")


def _check_unreachable_hosts(plan: Plan, new: list[DataMount]) -> None:
    """Raise Failed if a host that cannot be asked may have data for which this host knows no record."""
    before = plan.before
    silent = before.silent()
    former = {host for each in plan.networks.values() for host in networks.former_hosts(each.existing)}
    silent |= {host: f"{host} is no longer a member" for host in former - before.hosts.keys()}
    involved = plan.placement.all_hosts() | former
    unreachable = {host for host, answer in before.hosts.items() if answer["error"] == UNREACHABLE}
    if 2 * len(unreachable) > len(before.hosts):  # this host is cut off, and may have missed the record
        involved |= unreachable
    what = f"it may have the data of {format_names(map(str, new))}"
    if blocking := involved & silent.keys():
        host = min(blocking)
        raise _refusal(
            f"{silent[host]}, and {what}", f"repair {host} if you can", data.confirmation_hint(new)
        )
    warn(*(f"{why}, and {what}" for why in silent.values()))


def _check_renamed_project(plan: Plan, new: list[DataMount]) -> None:
    """Raise Failed if a service that seems new has run on this host under another project name."""
    labels = (f'{{{{.Label "{LABEL}.{key}"}}}}' for key in ("project", "service", "project.working_dir"))
    form = "\t".join([*labels, "{{.Names}}", "{{.State}}", "{{.Mounts}}"])
    listed = dockercli.run_for_output(
        None, "ps", "--all", "--no-trunc", f"--filter=label={LABEL}.oneoff=False", f"--format={form}"
    )
    for line in listed.splitlines():
        project, service, folder, name, state, mounts = line.split("\t", 5)
        stores = [each for each in new if service in each.users and project != plan.project.name]
        shared = [each for each in stores if {each.source, str(each.path)} & {*mounts.split(",")}]
        replaced = [each for each in stores if each not in shared]
        is_from_here = os.path.realpath(folder) == os.path.realpath(plan.project.folder)
        keep_name = f"if the project's name has changed by mistake, as sudo can cause, add: -p {project}"
        if state in LIVE and any(is_from_here or each.is_at(data.DATABASE_PATH) for each in shared):
            raise _refusal(
                f"{name} of the project {project} also uses {format_names(map(str, shared))}",
                keep_name,
                f"otherwise stop it, or if both may write there, add: {data.flags(shared)}",
            )
        if replaced and mounts and is_from_here:
            raise _refusal(
                f"{service} has run from this folder as the project {project}, and would not get that data "
                f"in the project {plan.project.name}",
                keep_name,
                data.confirmation_hint(replaced),
            )
