"""Makes the plan for `up`, and refuses one that would lose data or fail halfway. It changes nothing."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose import data, networks, survey, ties
from meshctl.compose.data import DataMount
from meshctl.compose.placement import Placement, format_names, require_known_names
from meshctl.compose.plan import Plan
from meshctl.compose.project import Project, inspect
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import warn
from meshctl.table import abbreviate_names


def make_plan(client: Client, me: str, project: Project, placement: Placement, copied: Sequence[str]) -> Plan:
    """Check a placement against the project and the hosts. Raises Failed."""
    require_known_names(
        "the placement", "service", [*placement.services, *placement.balance], project.services
    )
    dockercli.run_for_output(None, "version")  # fails with advice if Docker is down
    stores = data.declared_mounts(project)
    before = survey.query_hosts(
        client, project.name, volumes=(one.source for one in stores if one.kind == "volume")
    )
    require_known_names("the placement", "host", placement.all_hosts(), before.hosts)
    if why := before.silent().get(me):
        raise Failed(
            f"{why}; nothing was changed", "check the unit: systemctl status meshd-docker-names.socket"
        )
    stores += data.anonymous_volumes(project, before)
    per_host = data.select("per_host", placement.per_host, stores, project)
    moved = data.select("--copied", copied, stores, project)
    stores = [
        each for each in stores if each.source not in per_host and not data.is_host_independent(project, each)
    ]
    plan = Plan(me, project, placement, networks.plan(client, project, placement), stores, before)
    on_lan = [
        key for key, config in project.networks.items() if _network_driver(config) in networks.LAN_DRIVERS
    ]
    found = [
        *ties.shared_mount_constraints(stores),
        *ties.service_setting_constraints(project, [*plan.networks, *on_lan]),
    ]
    for store in stores:
        if store.source in moved:
            _check_copied_store(plan, store)
        elif holders := store.holders(before):
            found.append(ties.data_location_constraint(store, holders, store.copies(before)))
    ties.check_placement(project, placement, found)
    unmoved = [each for each in stores if each.source not in moved]
    _check_data_left_behind(plan, unmoved)
    _check_unreachable_hosts(plan, unmoved)
    _check_renamed_services(plan)
    _check_docker_accepts_plan(plan)
    warn(*_plan_warnings(plan))
    return plan


def _network_driver(network: Record) -> str | None:
    return (
        inspect("network", network["name"]).get("Driver")
        if network.get("external")
        else network.get("driver")
    )


def _has_files(folder: object) -> bool:
    try:
        return bool({*os.listdir(str(folder))} - {".gitkeep", ".gitignore"})
    except OSError as error:
        return isinstance(error, PermissionError)


def _check_data_left_behind(plan: Plan, stores: list[DataMount]) -> None:
    """Raise Failed if this host may have the data of another host's service, though no container shows it."""
    unused = (each for each in stores if each.kind == "folder" and each.users.isdisjoint(plan.local()))
    left = [
        each for each in unused if each.written_at and not each.holders(plan.before) and _has_files(each.path)
    ]
    if with_data := [each for each in left if any(map(data.DATA_PATH.fullmatch, each.written_at))]:
        users = {user for each in with_data for user in each.users}
        there = format_names(frozenset().union(*map(plan.placement.hosts, users)))
        raise Failed(
            f"this host has files in {format_names(each.name for each in with_data)}, but the placement has "
            f"{format_names(users)} on {there}; nothing was changed",
            f"if the current data is on {there}, run `up` there first, or add: {data.flags(with_data)}\n"
            f"otherwise copy it there before that, or place {format_names(users)} on {plan.me}",
        )
    if left:
        names = abbreviate_names([each.name for each in left])
        warn(f"the services that mount {names} will use their own hosts' files, not those here")


def _check_renamed_services(plan: Plan) -> None:
    """Raise Failed if a service was renamed, and its old container would share its data with the new one."""
    for store in plan.stores:
        for each in store.containers(plan.before, plan.me):
            if each["service"] not in plan.project.services and each["state"] in survey.LIVE:
                raise Failed(
                    f"the project no longer has the service {each['service']}, whose container still uses "
                    f"{store}; nothing was changed",
                    f"docker stop {each['name']} && docker rm {each['name']}",
                )


def _check_copied_store(plan: Plan, store: DataMount) -> None:
    """Raise Failed if a store that the user says was copied is still written to, or has not arrived."""
    hosts = frozenset().union(*map(plan.placement.hosts, store.users))
    for host in sorted(plan.before.hosts.keys() - hosts):
        if store.is_in_use(plan.before, host):
            writers = sorted({each["service"] for each in store.containers(plan.before, host)})
            raise Failed(
                f"{store} is still in use on {host}, so a copy may be incomplete; nothing was changed",
                f"on {host}, run: docker compose stop {' '.join(writers)}\n"
                "then copy the data again, unless the new host is already using its copy",
            )
    for host in sorted(hosts - plan.before.silent().keys()):
        lacks_folder = host == plan.me and store.kind == "folder" and not os.path.exists(str(store.path))
        if lacks_folder or (store.kind == "volume" and host not in store.copies(plan.before)):
            label = f"--label com.docker.compose.project={plan.project.name}"
            create = f"{'mkdir -p' if lacks_folder else f'docker volume create {label}'} {store.source}"
            raise Failed(
                f"{host} has no copy of {store}; nothing was changed",
                f"create it on {host}, and copy the data into it: {create}",
            )
    if plan.me in hosts:
        folder = store.path or inspect("volume", store.source).get("Mountpoint")
        if not _has_files(folder) and not os.path.isfile(str(folder)):
            warn(f"{store} is empty on this host, so {format_names(store.users)} starts without data")


def _check_unreachable_hosts(plan: Plan, stores: list[DataMount]) -> None:
    """Raise Failed if a service would start without data that a host which cannot be asked may have."""
    silent = plan.before.silent()
    before = plan.before
    new = [
        each
        for each in stores
        if each.written_at and each.kind != "anonymous volume" and not each.users.isdisjoint(plan.starting())
        if not each.containers(before, plan.me) and each.source not in before.hosts[plan.me]["data"]
    ]
    former = (networks.hosts_ever_placed_on(each.existing) for each in plan.networks.values())
    involved = plan.placement.all_hosts().union(*former)
    for host in sorted(silent) if new else ():
        what = f"{silent[host]}, and it may have the data of {format_names(map(str, new))}"
        if host in involved:
            flags = data.flags(new)
            hint = (
                f"repair {host}; or, if you have restored the data here or want to start empty, add: {flags}"
            )
            raise Failed(f"{what}; nothing was changed", hint)
        warn(what)


def _check_docker_accepts_plan(plan: Plan) -> None:
    """Raise Failed if Docker would refuse a step after the old containers have been stopped."""
    project = plan.project
    starting = [plan.project.services[name] for name in plan.starting()]
    own = {each["name"] for each in plan.before.containers(plan.me) if each["service"] in project.services}
    elsewhere = [host for host in plan.before.hosts if host != plan.me and plan.before.containers(host)]
    for network in plan.networks.values():
        if (
            elsewhere
            and network.outdated.get("Driver") == "meshd"
            and network.is_subnet_still_taken()
            and not network.existing
        ):
            raise Failed(
                f"Docker's network {network.name} must be replaced, "
                f"but {format_names(elsewhere)} may still use "
                "its subnet; nothing was changed",
                "run docker compose down there, which keeps named volumes, and repeat this command",
            )
        if network.outdated and (others := {*dockercli.containers_on_network(network.outdated, None)} - own):
            raise Failed(
                f"Docker's network {network.name} must be replaced, but {format_names(others)} is on it too; "
                "nothing was changed",
                f"remove each such container, or run: docker network disconnect {network.name} CONTAINER",
            )
    used = {
        "network": [
            project.networks[key] for one in starting for key in {*one.get("networks", ())} - {*plan.networks}
        ],
        "volume": [
            project.volumes.get(mount.get("source"), {})
            for one in starting
            for mount in one.get("volumes", ())
        ],
    }
    for kind, configs in used.items():
        for name in (each["name"] for each in configs if each.get("external")):
            if not inspect(kind, name):
                create = f"{'meshctl' if kind == 'network' else 'docker'} {kind} create {name}"
                raise Failed(f"this host lacks the external {kind} {name}; nothing was changed", create)


def _plan_warnings(plan: Plan) -> Iterator[str]:
    """Yield the differences from a single host that are no reason to refuse."""
    project = plan.project
    hosts = plan.placement.hosts
    for key in sorted(project.networks.keys() - plan.networks.keys()):
        users = [name for name, config in project.services.items() if key in config.get("networks", ())]
        if len(frozenset().union(*map(hosts, users))) > 1:
            yield f"network {key} is not a cluster network, so each host has a separate one"
    for store in data.declared_mounts(project):
        if store.name.endswith("/docker.sock") and (users := [*store.users.intersection(plan.starting())]):
            yield f"through Docker's socket, {format_names(users)} can see only this host's containers"
    for store in plan.stores:
        is_input = store.kind == "folder" and not store.written_at
        if is_input and not store.users.isdisjoint(plan.starting()) and not Path(str(store.path)).exists():
            yield f"{store.name} is missing on this host, so {format_names(store.users)} gets an empty folder"
    for name in plan.starting():
        if project.services[name].get("network_mode") == "host":
            yield f"{name} uses the host's network, so it reaches remote containers only by published ports"
        for other, how in project.dependencies(name).items():
            if how.get("restart") and plan.me not in hosts(other):
                yield f"{name} is not restarted when {other} is updated, because that runs on another host"
