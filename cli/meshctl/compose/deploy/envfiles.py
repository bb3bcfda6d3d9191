"""Keeps a rollback from losing a secret in an environment file, or from changing another project's file."""

import re
import stat
import tempfile
from collections.abc import Collection
from pathlib import Path

import msgspec

from meshctl.compose.deploy import conflicts
from meshctl.compose.files import inputfiles
from meshctl.compose.files.inputs import Inputs
from meshctl.compose.model import networks
from meshctl.compose.model.data import refusal
from meshctl.compose.model.project import Project
from meshctl.compose.remote import hosts, session

# A quoted value may have several lines, none of which must be taken for a key.
SETTING = re.compile(rb"""(?ms)^\s*(?:export\s+)?([\w.-]+)[ \t]*[=:][ \t]*("(?:\\.|.)*?"|'.*?'|[^\n]*)""")


def find(target: Inputs, deployed: Inputs) -> set[str]:
    """Return the environment files that a rollback may replace or delete, and the outside Compose files."""
    named = deployed.compose_reads & deployed.secrets | {str(Path(target.folder, ".env"))}
    own = {each for each in target.compose_reads - target.secrets if Path(each).is_relative_to(target.folder)}
    return target.compose_reads - own | named & {*target.files, *target.forbidden, *target.mirrored}


def protect(target: Inputs, deployed: Inputs, keep: Collection[str], overwrite: Collection[str]) -> bool:
    """Take today's version of the files in --keep, and return whether one differs. Raises Failed."""
    kept = {}
    for path in sorted(find(target, deployed)):
        old = target.files[path].content if path in target.files else b""
        here = inputfiles.read(Path(path), Path(target.folder))
        if here and here.content != old and not conflicts.unconfirmed([path], target.folder, keep):
            kept[path] = here
        elif names := conflicts.unconfirmed([path], target.folder, overwrite):
            keeping = f"to leave it as it is, add: {conflicts.flags(names, '--keep')}"
            copying = "only the other hosts have that version; to keep it, first copy it here"
            for entry, hint in ((here, keeping), (deployed.files.get(path), copying)):
                if entry and entry.content != old and (what := _describe_change(names[0], old, entry)):
                    overwriting = f"to roll it back too, add: {conflicts.flags(names)}"
                    raise refusal(f"{what} since that revision", hint, overwriting)
    target.files |= kept
    target.compose_reads.update(kept)
    target.secrets.update(kept)
    target.forbidden.difference_update(kept)
    return bool(kept)


def _describe_change(name: str, old: bytes, new: inputfiles.Entry) -> str:
    """Say why a change must not be undone unasked, or return ""."""
    if Path(name).is_absolute():
        return f"{name} is outside the project's folder, and has changed"
    before, after = (dict(SETTING.findall(each)) for each in (old, new.content))
    if not new.mode & stat.S_IROTH:
        changed = b", ".join(sorted({key for key, _ in before.items() ^ after.items()}))
        return f"{name} is private, and {changed.decode() or 'its text'} has changed"
    added = b", ".join(sorted(after.keys() - before.keys()))
    return f"{name} has gained the key {added.decode()}" if added else ""


def resolve(source: hosts.Source, inputs: Inputs) -> hosts.Source:
    """Have Compose read a private copy of the inputs, and return that project. Raises Failed."""
    with tempfile.TemporaryDirectory() as root:
        for path, entry in inputs.files.items():
            if path in inputs.compose_reads or stat.S_ISLNK(entry.mode):
                Path(root + path).parent.mkdir(parents=True, exist_ok=True)
                inputfiles.write(Path(root + path), entry, None)
        copied = networks.read_project(source.command._replace(folder=Path(root + inputs.folder)))
    text = msgspec.json.encode(source._replace(project=copied), enc_hook=str).replace(root.encode(), b"")
    new: hosts.Source = session.convert(msgspec.json.decode(text), hosts.Source)
    if _outline(new.project) != _outline(source.project):
        what = "the kept files would leave a variable unset, or change the revision's name, images or mounts"
        raise refusal(what, "give those variables the revision's values, and repeat the command")
    return new


def _outline(project: Project) -> object:
    services = {name: (project.image(name), each.get("volumes")) for name, each in project.services.items()}
    return project.name, project.warnings, services
