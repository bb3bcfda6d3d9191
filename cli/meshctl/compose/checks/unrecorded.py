"""Looks for data that the cluster has no record of, before a service starts on a new volume or folder."""

import os

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose.model import data, networks, survey
from meshctl.compose.model.data import DataMount, refusal
from meshctl.compose.model.paths import exists, has_files, is_empty_file, modified_ms
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.survey import LIVE, UNREACHABLE
from meshctl.errors import Failed
from meshctl.report import warn

LABEL = "com.docker.compose"
KEEP_NAME = "if the project's name has changed by mistake, add: -p {}"


def check_unrecorded_data(client: Client, plan: Plan) -> None:
    """Raise Failed if a folder, an unreachable host, or a project of another name may have the data."""
    before = plan.before
    _find_folders(client, plan)
    new = []
    for store in plan.stores:
        if not store.written_at or store.source in plan.confirmed or plan.me in store.recorded(before):
            continue
        if store.kind == "folder" and str(store.path) not in plan.incoming:
            _check_folder_left_behind(plan, store)
        is_here = store.containers(before, plan.me) or store.source in before.hosts[plan.me]["data"]
        is_starting = plan.hosts_of(store) == {plan.me} and not store.users.isdisjoint(plan.starting())
        if is_starting and not is_here and not store.is_disposable:
            new.append(store)
    if new:
        _check_unreachable_hosts(plan, new)
        _check_other_projects_containers(plan, new)
        _check_other_projects_records(client, plan, new)


def _find_folders(client: Client, plan: Plan) -> None:
    """Add to the plan's survey which hosts have files in the project's writable folders."""
    hosts = plan.before.hosts
    folders = [each for each in plan.stores if each.kind == "folder" and each.written_at]
    if unknown := [str(each.path) for each in folders if not each.holders(plan.before)]:
        try:
            found = survey.query_hosts(client, plan.project.name, folders=unknown).hosts
        except Failed as error:
            warn(f"the other hosts' folders were not checked: {error.what}")
        else:
            for host in hosts.keys() & found.keys():
                hosts[host]["folders"] = found[host]["folders"]
    for each in folders:
        # This command can read more than the daemon's helper.
        if has_files(each.path) and not is_empty_file(each.path):
            hosts[plan.me]["folders"].setdefault(str(each.path), None)


def _check_folder_left_behind(plan: Plan, store: DataMount) -> None:
    """Raise Failed if a host has files of another host's service, although no container shows it."""
    before = plan.before
    path = str(store.path)
    (host,) = plan.hosts_of(store)
    digests = {name: each["folders"][path] for name, each in before.hosts.items() if path in each["folders"]}
    own = digests.get(host)
    left = {name for name, digest in digests.items() if name != host and (not own or digest != own)}
    is_missing = host == plan.me and host not in digests
    if store.holders(before):
        # The service's host could not see this folder if the project has another path here.
        created_ms = max((each["created_ms"] for each in store.recorded(before).values()), default=0)
        left &= {plan.me} if 0 < modified_ms(path) < created_ms else set()
    elif store.is_disposable:
        if not (is_missing and store.is_at(data.CONFIG_FILE)):
            return
    elif not is_missing and not store.is_at(data.DATA_PATH):
        # Separate checkouts of code or configuration differ only in their files' times.
        sizes = {name: each["sizes"] for name, each in digests.items() if each}
        left = {name for name in left if name not in sizes or sizes[name] != sizes.get(host)}
    if left:
        users = format_names(store.users)
        raise refusal(
            f"{min(left)} has files in {store.name} that {host} may lack, "
            f"and the placement has {users} on {host}",
            f"copy them to {host}, or place {users} on {min(left)}",
            data.COPY_HINT,
            data.confirmation_hint([store]),
        )


def _check_unreachable_hosts(plan: Plan, new: list[DataMount]) -> None:
    """Raise Failed if a host that cannot be asked may have data for which this host knows no record."""
    before = plan.before
    silent = before.silent()
    former = {host for each in plan.networks.values() for host in networks.former_hosts(each.existing)}
    silent |= {host: f"{host} is no longer a member" for host in former - before.hosts.keys()}
    involved = plan.placement.all_hosts() | former
    users = {user for each in new for user in each.users}
    involved |= {host for host, answer in before.hosts.items() if users.intersection(answer["last_services"])}
    unreachable = {host for host, answer in before.hosts.items() if answer["error"] == UNREACHABLE}
    if 2 * len(unreachable) > len(before.hosts):  # this host is cut off, and may have missed the record
        involved |= unreachable
    what = f"it may have the data of {format_names(map(str, new))}"
    if blocking := involved & silent.keys():
        host = min(blocking)
        raise refusal(f"{silent[host]}, and {what}", f"repair {host} if you can", data.confirmation_hint(new))
    warn(*(f"{why}, and {what}" for why in silent.values()))


def _check_other_projects_containers(plan: Plan, new: list[DataMount]) -> None:
    """Raise Failed if a service that seems new has a container on this host under another project name."""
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
        # A project whose folder is gone may have been moved here.
        is_from_here = os.path.realpath(folder) == os.path.realpath(plan.project.folder) or not exists(folder)
        if state in LIVE and any(is_from_here or each.is_at(data.DATABASE_PATH) for each in shared):
            raise refusal(
                f"{name} of the project {project} also uses {format_names(map(str, shared))}",
                KEEP_NAME.format(project),
                f"otherwise stop it, or if both may write there, add: {data.flags(shared)}",
            )
        if replaced and mounts and is_from_here:
            raise _renamed_project_error(plan, project, folder, replaced)


def _check_other_projects_records(client: Client, plan: Plan, new: list[DataMount]) -> None:
    """Raise Failed if a service that seems new has run from this folder under another project name."""
    for other in client.get("compose"):
        replaced = [
            each
            for each in new
            if other["service"] in each.users
            and not any(one["source"] == each.source for one in other["mounts"])
        ]
        if other["project"] == plan.project.name or not replaced or not other["folder"]:
            continue
        if other["folder"] == os.path.realpath(plan.project.folder):
            raise _renamed_project_error(plan, other["project"], other["folder"], replaced)
        if other["host"] == plan.me and not exists(other["folder"]):
            warn(
                f"{other['service']} does not get the data of the project {other['project']}, whose folder "
                f"is gone; {KEEP_NAME.format(other['project'])}"
            )


def _renamed_project_error(plan: Plan, former: str, folder: str, stores: list[DataMount]) -> Failed:
    return refusal(
        f"{format_names(stores[0].users)} has run from {folder} as the project {former}, "
        f"and would not get that data in the project {plan.project.name}",
        KEEP_NAME.format(former),
        data.confirmation_hint(stores),
    )
