"""Makes the plan for `up`, and refuses one that would lose data or fail halfway. It changes nothing."""

import re
from collections.abc import Set

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose.checks import (
    datachecks,
    differences,
    firewalls,
    mountchanges,
    servicekeys,
    ties,
    unrecorded,
)
from meshctl.compose.local import retiring
from meshctl.compose.model import data, networks, survey
from meshctl.compose.model.paths import exists, has_files
from meshctl.compose.model.placement import Placement, format_names, require_known_names
from meshctl.compose.model.plan import Plan, UpOptions
from meshctl.compose.model.project import UNREADABLE_PROFILES, Project, inspect
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.report import warn

UNSET_VARIABLE = re.compile(r'The "?(\w+)"? variable is not set')


def check_options(project: Project, options: UpOptions) -> None:
    """Pass on Compose's warnings. Raises Failed if it cannot read a profile, or an option is wrong."""
    require_known_names("--recreate", "service", options.recreate, project.services)
    for each in project.warnings:
        if each.startswith(UNREADABLE_PROFILES):
            raise data.refusal(each, "correct that; an optional env_file needs `required: false`")
        if not UNSET_VARIABLE.search(each):
            warn(f"Compose says: {each}")


def make_plan(
    client: Client,
    me: str,
    project: Project,
    placement: Placement,
    options: UpOptions,
    incoming: Set[str] = frozenset(),
    prepared: Set[str] = frozenset(),
    dropped: Set[str] = frozenset(),
) -> Plan:
    """Check a placement against the project and the hosts. Raises Failed."""
    if (names := {*UNSET_VARIABLE.findall(" ".join(project.warnings))}) and not options.skip_jobs:
        raise data.refusal(
            f"the project uses the variable {format_names(names)}, which is not set",
            "export it, or set it in .env or the --env-file; if it should be empty, write NAME= there",
        )
    require_known_names(
        "the placement", "service", [*placement.services, *placement.balance], project.services
    )
    dockercli.run_for_output(None, "version")  # fails with advice if Docker is down
    stores = data.declared_mounts(project)
    before = survey.query_hosts(
        client,
        project.name,
        volumes=(one.source for one in stores if one.kind == "volume"),
        networks=(one["name"] for one in project.networks.values()),
    )
    require_known_names("the placement", "host", placement.all_hosts(), before.hosts)
    if why := before.silent().get(me):
        raise Failed(why, "check the unit: systemctl status meshd-docker-names.socket", unchanged=True)
    images = {
        name: inspect("image", project.image(name))
        for name in project.services
        if me in placement.hosts(name)
    }
    stores += data.anonymous_volumes(project, before, images)
    only_networks = project.networks.keys() - {each.name for each in stores}
    per_host = data.select(
        "per_host", (each for each in placement.per_host if each not in only_networks), stores, project
    )
    copies = data.select("copy", placement.copy, stores, project)
    declared = data.select("data", placement.data, stores, project)
    for each in stores:
        each.is_declared = each.source in declared
        if (each.source in per_host) + (each.source in copies) + each.is_declared > 1:
            raise data.refusal(f"the placement gives {each.name} two classes", "name it in only one list")
        if each.source in copies and each.kind != "folder" and (each.written_at or not each.is_bound):
            raise data.refusal(f"the {each} cannot be copied", "remove it from `copy` in the placement")
    plan = Plan(
        me,
        project,
        placement,
        networks.plan(client, project, placement),
        [each for each in data.tied_to_a_host(project, stores) if each.source not in per_host | copies],
        before,
        per_host,
        data.select("--copied", options.copied, stores, project),
        data.select("--abandon", options.abandon, stores, project),
        options.all_hosts,
        incoming,
        options.remove_orphans,
        prepared,
        is_rollback=options.skip_jobs,
        dropped=dropped,
        balanced={
            one["name"]: one["ports"] for one in client.get("services") if one["project"] == project.name
        },
    )
    if both := plan.copied & plan.abandoned:
        raise Failed(f"--copied and --abandon both name {format_names(both)}", "choose one", unchanged=True)
    networks.check_shared_bridges(client, project, placement, before)
    on_lan = [
        key for key, config in project.networks.items() if _network_driver(config) in networks.LAN_DRIVERS
    ]
    found = [
        *ties.shared_mount_constraints(plan.stores),
        *ties.service_setting_constraints(project, [*plan.networks, *on_lan], all_hosts=plan.all_hosts),
        *datachecks.location_constraints(plan),
    ]
    ties.check_placement(
        project, placement, found, before.hosts.keys() - (before.silent().keys() - placement.all_hosts())
    )
    retiring.check_orphans(plan)
    mountchanges.check_changed_mounts(plan)
    datachecks.check_data(plan)
    unrecorded.check_unrecorded_data(client, plan)
    servicekeys.check(plan)
    firewalls.check(plan)
    _check_docker_accepts_plan(plan)
    _check_secret_files(plan)
    _check_mounts(plan, declared | per_host)
    warn(*differences.plan_warnings(plan))
    return plan


def _network_driver(network: Record) -> str | None:
    return (
        inspect("network", network["name"]).get("Driver")
        if network.get("external")
        else network.get("driver")
    )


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
                "its subnet",
                "run docker compose down there, which keeps named volumes, and repeat this command",
                unchanged=True,
            )
        if network.outdated and (others := {*dockercli.containers_on_network(network.outdated, None)} - own):
            raise Failed(
                f"Docker's network {network.name} must be replaced, but {format_names(others)} is on it too",
                f"remove each such container, or run: docker network disconnect {network.name} CONTAINER",
                unchanged=True,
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
                raise Failed(f"this host lacks the external {kind} {name}", create, unchanged=True)


def _check_secret_files(plan: Plan) -> None:
    """Raise Failed if this host lacks the file of a secret or config, which Docker would refuse."""
    for name in plan.starting():
        for kind, declared in (("secrets", plan.project.secrets), ("configs", plan.project.configs)):
            for each in plan.project.services[name].get(kind, ()):
                path = declared.get(each["source"], {}).get("file", "").replace("$$", "$")
                if path and path not in plan.incoming and not exists(path):
                    raise Failed(f"this host lacks the file {path} of {name}", "copy it here", unchanged=True)


def _check_mounts(plan: Plan, declared: Set[str]) -> None:
    """Raise Failed if a service would get an empty folder for its files, or a volume with former options."""
    for store in data.declared_mounts(plan.project):
        path = str(store.path)
        if not (users := format_names(store.users.intersection(plan.starting()))):
            continue
        if store.kind == "volume":
            _check_volume_options(store, plan.project.volumes.get(store.name, {}))
        elif not (store.source in declared or data.HOST_PATH.fullmatch(path) or has_files(path)):
            needs_file = store.is_at(data.CONFIG_FILE) if store.written_at else store.seems_to_be_a_file
            is_lacking = needs_file or not (store.written_at or exists(path))
            if is_lacking and path not in plan.incoming | plan.prepared:
                raise data.refusal(
                    f"this host lacks the files of {store.name}, so {users} would get an empty folder",
                    f'provide them, or if it may be empty, add "{store.name}" to per_host in the placement',
                )


def _check_volume_options(store: data.DataMount, config: Record) -> None:
    if config.get("external") or not (found := inspect("volume", store.source)):
        return
    wanted = {key: str(value).replace("$$", "$") for key, value in config.get("driver_opts", {}).items()}
    wanted["driver"] = config.get("driver", "local").removesuffix(":latest")
    present = (found.get("Options") or {}) | {"driver": found["Driver"].removesuffix(":latest")}
    if keys := {key for key, _ in wanted.items() ^ present.items()}:  # the values may have passwords
        raise data.refusal(
            f"the {store} exists with another value of {format_names(keys)}, and Docker cannot change that",
            "to use it as it is, restore its former settings, or declare it as external",
            "to replace it, save any data that it stores on this host, and remove its containers",
            f"then run docker volume rm {store.source}, and add: {data.flags([store], '--abandon')}",
        )
