"""Tells the project apart from another application of the same name on another host."""

from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from meshctl import dockercli
from meshctl.compose.files import history, inputfiles, manifest, override
from meshctl.compose.model.data import refusal
from meshctl.compose.remote.connection import on_each
from meshctl.compose.remote.hosts import Group
from meshctl.compose.remote.session import Session, operation
from meshctl.report import warn

LABEL = "com.docker.compose.project"


class Presence(NamedTuple):
    """What a host has under the project's name."""

    is_deployed: bool  # whether `up` has run here, and `down` has not since
    has_manifest: bool
    folders: set[str]  # those from which its containers were started
    digest: str | None  # of the main Compose file


@operation
def find_presence(session: Session) -> Presence:
    """Describe what this host has under the project's name."""
    name = session.project.name
    folder = session.command.folder
    history.read(name)  # a damaged one must stop `down` before any host removes a container
    form = f'--format={{{{.Label "{LABEL}.working_dir"}}}}'
    # The container of a hook has no folder.
    filters = (f"--filter=label={LABEL}={name}", f"--filter=label={LABEL}.working_dir")
    listed = dockercli.run_for_output(None, "ps", "--all", *filters, form)
    return Presence(
        override.host_override_path(name).exists(),
        bool(manifest.read(name).deployment),
        {*listed.splitlines()},
        inputfiles.read_digest(folder / session.command.files[0], Path(folder)),
    )


def release_foreign_hosts(
    group: Group, *, overwrite: Collection[str] = (), is_removal: bool = False
) -> set[str]:
    """Drop the hosts that only have another application of the same name, and return them. Raises Failed."""
    found = on_each(group.connections.values(), lambda each: each.call(find_presence))
    own = found.pop(group.origin.name)
    name = group.project.name
    is_member = own.is_deployed or own.has_manifest or "." in overwrite
    foreign = set()
    for host, each in found.items():
        # Hosts often run one Compose file, each on its own. So it counts only on a host of the project.
        is_joining = not (is_removal or group.is_leaving(host))
        is_same = each.digest == own.digest and (each.is_deployed or is_joining)
        if is_same or (is_member if each.is_deployed else not each.folders):
            continue
        rename = "if that is another application, give yours another folder and name"
        if each.is_deployed:
            hints = [f"if it is this project, get its files first: meshctl compose fetch {host}", rename]
            hints += [] if is_removal else ["to replace it with this folder's files, add: --overwrite ."]
            raise refusal(
                f"{host} has a project {name} with other files, which this host has never had", *hints
            )
        what = f"plain Compose runs a project {name} on {host}, from {min(each.folders)}"
        if is_removal or group.is_leaving(host):
            warn(f"{what}; it is left alone")
            foreign.add(host)
            del group.connections[host]
        elif each.folders != {str(group.project.folder)}:  # otherwise its files count as edits
            raise refusal(what, rename, "otherwise, remove it there: docker compose down")
    return foreign
