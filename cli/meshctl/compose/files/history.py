"""Stores a project's revisions on this host. Only root can read more than the current one's number."""

import json
from pathlib import Path

import msgspec

from meshctl import dockercli
from meshctl.compose.files import inputfiles, override
from meshctl.compose.model.revision import History
from meshctl.setup.files import replace_atomically

REPOSITORY = "meshd-revision"  # its tags keep each revision's images from being replaced or pruned


def read(project: str) -> History:
    """Return the revisions that this host knows. Raises Failed."""
    return inputfiles.read_state(project, "revisions", msgspec.json.Decoder(History).decode) or []


def write(project: str, history: History) -> None:
    """Replace the revisions, and tell the daemon of the current one."""
    replace_atomically(inputfiles.private_folder(project) / "revisions", msgspec.json.encode(history), 0o600)
    current = history[-1]
    summary = {key: getattr(current, key) for key in ("number", "id", "origin", "time_ms")}
    override.write_state_file(_summary_path(project), json.dumps(summary | {"complete": current.is_complete}))


def image_tag(project: str, digest: str) -> str:
    """Return the name under which a project's image is kept."""
    return f"{REPOSITORY}:{project[:100]}-{digest[:20]}"


def prune(project: str, kept: History) -> None:
    """Delete the snapshots and image tags that only other revisions need."""
    if not (override.inputs_folder(project) / "revisions").exists():  # this host may not even have Docker
        return
    for path in override.inputs_folder(project).glob("*.snapshot"):
        if all(path.stem != each.id for each in kept):
            path.unlink()
    listed = dockercli.run(["docker", "image", "ls", "--format={{.Tag}}", REPOSITORY]).stdout.split()
    unused = {f"{REPOSITORY}:{tag}" for tag in listed if tag.rpartition("-")[0] == project[:100]}
    for each in kept:
        for digests in each.content.images.values():
            unused -= {image_tag(project, digest) for digest in digests.values()}
    if unused:  # Docker keeps an image that has a container or another tag
        dockercli.run(["docker", "rmi", *sorted(unused)])


def remove(project: str) -> None:
    """Forget a finished project's revisions. The backups of this host's edits stay."""
    prune(project, [])
    _summary_path(project).unlink(missing_ok=True)
    for name in ("revisions", "manifest"):
        (override.inputs_folder(project) / name).unlink(missing_ok=True)


def _summary_path(project: str) -> Path:
    return override.STATE / f"{project}.revision.json"
