"""Digests each service's configs, secrets and mounted configuration.

The digest becomes a label, so that Compose recreates a container whose inputs have changed.
"""

import contextlib
import hashlib
import io
import os
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from datetime import datetime

import msgspec

from meshctl.compose.files import inputmounts, references
from meshctl.compose.files.inputmounts import InputMount
from meshctl.compose.model import data
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose, Project, inspect
from meshctl.listing import Record
from meshctl.report import warn

LABEL = "meshctl.compose.inputs"  # the daemon reports an unknown label that starts with "meshd."


def by_service(command: Compose, plan: Plan) -> dict[str, str]:
    """Return the label's value for each service of this host that should have one. Raises Failed."""
    return for_texts(plan, {each: inline_texts(command, plan.project, each) for each in plan.local()})


def for_texts(plan: Plan, inline: Mapping[str, dict[str, str]]) -> dict[str, str]:
    """Return the labels' values for this host's files, and the given ``inline_texts`` of each service."""
    found = {}
    all_mounts = _copied_mounts(plan)
    for service in plan.local():
        mounts = [each for each in all_mounts if service in each.store.users]
        texts = inline[service]
        if not mounts and not texts:
            continue
        containers = inspect_containers(plan, service)
        if containers:
            warn(*_rewritten_file_warnings(containers[0], service, mounts))
        # Adding the label would recreate a container that an earlier version of meshd has started.
        if not containers or any(
            LABEL in each["Config"]["Labels"] or _is_outdated(each, mounts, texts) for each in containers
        ):
            found[service] = _digest(f"{plan.project.name}/{service}", mounts, texts)
    return found


def replaced_folders(plan: Plan) -> set[str]:
    """Return this host's running services that still mount a folder which a new one has replaced."""
    return {
        service
        for mount in _copied_mounts(plan)
        if os.path.isdir(mount.path)
        for service in mount.store.users.intersection(plan.local())
        if any(
            each["State"]["Running"] and _is_replaced(each, mount)
            for each in inspect_containers(plan, service)
        )
    }


def inspect_containers(plan: Plan, service: str) -> list[Record]:
    """Return Docker's descriptions of a service's containers on this host."""
    inspected = (inspect("container", each["id"]) for each in plan.before.containers(plan.me, service))
    return [each for each in inspected if each]


def _copied_mounts(plan: Plan) -> list[InputMount]:
    return [each for each in inputmounts.find(plan.project, plan.placement) if not each.obstacle]


def inline_texts(command: Compose, project: Project, service: str) -> dict[str, str]:
    """Return the configs and secrets that have no file, by their path in the container."""
    texts = {}
    variables = {}
    for target, definition in data.configs_and_secrets(project, service):
        if "environment" in definition:
            variables[target] = f"${{{definition['environment']}}}"
        elif "content" in definition:
            texts[target] = definition["content"].replace("$$", "$")
    return texts | dict(zip(variables, references.interpolate(command, [*variables.values()]), strict=True))


def _digest(salt: str, mounts: list[InputMount], texts: dict[str, str]) -> str:
    files = sorted(each for mount in mounts for each in _versions(mount))
    content = msgspec.msgpack.encode([files, sorted(texts.items())])
    # All users can read the label, so it is hashed like a password. To change this recreates containers.
    return hashlib.scrypt(content, salt=salt.encode(), n=1 << 14, r=8, p=1, dklen=8).hex()


def _versions(mount: InputMount) -> Iterator[tuple[str, str, bytes]]:
    """Yield the mount's name, the path within it and the version of each file."""
    for path in mount.contents:
        if mount.is_rewritable:  # a container can rewrite a mounted file, but it cannot replace it
            version = b"%d" % path.stat().st_ino
        elif path.is_symlink():
            version = os.readlink(bytes(path))
        elif path.is_file():
            version = hashlib.sha256(path.read_bytes()).digest()
        else:
            continue
        yield mount.store.name, str(path.relative_to(mount.contents[0])), version


def _is_outdated(container: Record, mounts: list[InputMount], texts: dict[str, str]) -> bool:
    """Return whether an input has changed since a container without the label started."""
    for mount in mounts:
        if _is_replaced(container, mount) or (not mount.is_rewritable and _is_newer(container, mount)):
            return True
    return any(
        _read_in_container(container, path) not in (None, text.encode()) for path, text in texts.items()
    )


def _is_newer(container: Record, mount: InputMount) -> bool:
    for path in mount.contents:
        status = path.lstat()
        # A copied file may keep its old mtime. But the ctime also changes if the container runs chown.
        changed = status.st_mtime if mount.store.written_at else status.st_ctime
        if changed > _start_time(container):
            return True
    return False


def _is_replaced(container: Record, mount: InputMount) -> bool:
    """Return whether a mounted file was created after the container started. Python cannot read that time."""
    done = subprocess.run(["stat", "-Lc", "%.6W", mount.path], capture_output=True, text=True, check=False)
    with contextlib.suppress(ValueError):
        return float(done.stdout.replace(",", ".")) > _start_time(container)
    return False


def _start_time(container: Record) -> float:
    times = (container["Created"], container["State"]["StartedAt"])
    return max(map(datetime.fromisoformat, times)).timestamp()


def _read_in_container(container: Record, path: str) -> bytes | None:
    done = subprocess.run(
        ["docker", "cp", f"{container['Id']}:{path}", "-"], capture_output=True, check=False
    )
    if done.returncode:
        return None
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        member = archive.next()
        stream = archive.extractfile(member) if member and member.isfile() else None
        return stream.read() if stream else None


def _rewritten_file_warnings(container: Record, service: str, mounts: list[InputMount]) -> Iterator[str]:
    for mount in mounts:
        if mount.is_rewritable and _is_newer(container, mount) and not _is_replaced(container, mount):
            yield (
                f"{mount.store.name} has changed, but {service} may have written it, and is not recreated "
                f"for that; if the change is yours, mount the file :ro, or add: --recreate {service}"
            )
