"""Finds the containers that still mount a file or folder which a new one has replaced.

Their label may be right again after a rollback, but a bind mount keeps showing the old inode.
"""

import contextlib
import os
from pathlib import Path

from meshctl.compose.files import inputfiles, override, starttimes
from meshctl.compose.model import data
from meshctl.compose.model.plan import Plan


def mark(plan: Plan, services: set[str]) -> None:
    """Remember the containers of services whose files are about to be replaced."""
    stale = services | _marked(plan)
    ids = (each["id"] for each in plan.before.containers(plan.me) if each["service"] in stale)
    (inputfiles.private_folder(plan.project.name) / "stale").write_text(" ".join(ids))


def find(plan: Plan) -> set[str]:
    """Return this host's services that must be recreated."""
    return _marked(plan) | {
        service
        for store in data.declared_mounts(plan.project)
        if os.path.isdir(path := str(store.path or "")) and not data.HOST_PATH.fullmatch(path)
        for service in store.users.intersection(plan.local())
        for each in plan.inspect_containers(service)
        if each["State"]["Running"] and starttimes.is_replaced(each, Path(path))
    }


def _marked(plan: Plan) -> set[str]:
    with contextlib.suppress(OSError):
        ids = (override.inputs_folder(plan.project.name) / "stale").read_text().split()
        return {each["service"] for each in plan.before.containers(plan.me) if each["id"] in ids}
    return set()
