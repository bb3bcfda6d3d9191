"""Refuses the mounts that are not copied, where only the user knows whether they should be."""

import json
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from meshctl.client import Client
from meshctl.compose.files import inputmounts, starttimes
from meshctl.compose.model import data, survey
from meshctl.compose.model.data import DataMount
from meshctl.compose.model.paths import has_files, is_empty_file
from meshctl.compose.model.placement import FILE, Placement, format_names
from meshctl.compose.model.project import Project, inspect


def check(client: Client, me: str, project: Project, placement: Placement, *, all_hosts: bool) -> None:
    """Raise Failed if a service might miss an edit of this host's files, in a mount that has no class."""
    classes = inputmounts.classify(project, placement)
    obstacles = {each.store.name: each.obstacle for each in inputmounts.find(project, placement)}
    now = survey.query_hosts(client, project.name, hosts=[] if all_hosts else [me])

    def doubts(store: DataMount, path: Path) -> Iterator[str]:
        users = store.users & project.enabled
        present = {host for host in now.hosts if store.containers(now, host)}
        others = present.union(*map(placement.hosts, users)) - {me}
        if all_hosts and users and store.name in obstacles:
            yield f"is not copied, because {obstacles[store.name]}"
        if all_hosts and others:
            yield f"is writable, and is used on {format_names(others)}"
        # Its service may have written it, as to a database, or must be restarted to read it.
        for each in now.containers(me) if store.written_at and path.is_file() else ():
            found = each["service"] in store.users and each["state"] in survey.LIVE
            details = inspect("container", each["id"]) if found else {}
            if details and starttimes.has_changed(details, [path.resolve()]):
                yield f"is writable, and has changed since {each['service']} started"

    declared = inputmounts.named_paths(project, placement.data)
    found = {}
    for store in data.mounts_and_files(project):
        path = Path(store.path or "")
        is_data = store.kind != "volume" and classes[store.name] == inputmounts.DATA
        is_open = is_data and not inputmounts.is_within(path, declared)
        if is_open and has_files(path) and not is_empty_file(path) and (why := next(doubts(store, path), "")):
            found[store.name] = why
    if not found:
        return
    trial = inputmounts.find(project, replace(placement, copy=(*placement.copy, *found)))
    copyable = found.keys() - {each.store.name for each in trial if each.obstacle}
    first, *others = (f"{name} {why}" for name, why in found.items())
    hints = [f"also, {each}" for each in others]
    hints.append(f"name each mount in one of these lines, at the top of {FILE}:")
    for key, names, meaning in (
        ("copy", [each for each in found if each in copyable], "services only read it: deploy it"),
        ("data", [*found], "leave it on its service's host"),
        ("per_host", [*found], "each host has its own"),
    ):
        if names:
            hints.append(
                f"{key} = {json.dumps([*getattr(placement, key), *names], ensure_ascii=False)}  # {meaning}"
            )
    raise data.refusal(f"the mount {first}", *hints)
