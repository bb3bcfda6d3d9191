"""Refuses to start a second project only because its folder or its `name` has changed."""

import contextlib
import os
from collections.abc import Iterator

from meshctl.compose.checks.unrecorded import KEEP_NAME
from meshctl.compose.files import history, inputfiles, manifest, override
from meshctl.compose.model.data import refusal
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.model.project import Compose, Project
from meshctl.report import warn


def check(command: Compose, project: Project, options: UpOptions, given_name: str | None) -> None:
    """Raise Failed if a project that is new on this host has been deployed from here under another name."""
    is_deliberate = given_name or os.environ.get("COMPOSE_PROJECT_NAME") or options.copied or options.abandon
    if is_deliberate or override.host_override_path(project.name).exists():
        return
    with contextlib.suppress(PermissionError):  # a dry run needs no root
        for former, is_same_folder in _former_names(command, project):
            what = f"these files have been deployed as the project {former}"
            if is_same_folder:
                raise refusal(
                    f"{what}, whose containers and data do not belong to {project.name}",
                    KEEP_NAME.format(former),
                    f"if you mean a separate project, add: -p {project.name}",
                )
            warn(f"{what} from another folder; {project.name} is a second project, with its own data")


def _former_names(command: Compose, project: Project) -> Iterator[tuple[str, bool]]:
    """Yield each project that has had these files, and whether that was in this very folder."""
    folder = project.folder
    known = manifest.read_all()
    if project.name in known and known[project.name].folder == str(folder):
        return
    main = folder / command.files[0]
    named = override.deployed_project(folder)
    for name in sorted(known.keys() - {project.name}):
        last = known[name]
        is_copy = os.path.exists(last.folder) and not folder.samefile(last.folder)
        services = [each.content.services.keys() for each in history.read(name)]
        is_alike = project.services.keys() in services or (
            last.moved_to(str(folder)).digests.get(str(main)) == inputfiles.read_digest(main, folder)
        )
        if name == named:
            yield name, not is_copy
        elif is_alike:  # `down` has removed the loader, or this is another checkout
            yield name, last.folder == str(folder) or last.inode == folder.stat().st_ino
