"""Digests each service's configs, secrets and mounted configuration.

The digest becomes a label, so that Compose recreates a container whose inputs have changed.
"""

import hashlib
import os
from collections.abc import Iterator, Mapping

import msgspec

from meshctl.compose.files import inputmounts, references, starttimes
from meshctl.compose.files.inputmounts import InputMount
from meshctl.compose.model import data
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose, Project

LABEL = "meshctl.compose.inputs"  # the daemon reports an unknown label that starts with "meshd."
FORMAT = "2:"  # starts the label's value. Up to 0.2.2314, it covered other mounts, and could be missing.


def by_service(command: Compose, plan: Plan) -> dict[str, str]:
    """Return the label's value for each service of this host that should have one. Raises Failed."""
    return for_texts(plan, {each: inline_texts(command, plan.project, each) for each in plan.local()})


def for_texts(plan: Plan, inline: Mapping[str, dict[str, str]]) -> dict[str, str]:
    """Return the labels' values for this host's files, and the given ``inline_texts`` of each service."""
    found = {}
    all_mounts = [each for each in inputmounts.find(plan.project, plan.placement) if not each.obstacle]
    is_takeover = any(each.outdated for each in plan.networks.values())
    for service in plan.local():
        mounts = [each for each in all_mounts if service in each.store.users]
        texts = inline[service]
        digest = _digest(f"{plan.project.name}/{service}", mounts, texts) if mounts or texts else ""
        found[service] = digest and FORMAT + digest
        for each in [] if is_takeover else plan.inspect_containers(service)[:1]:
            # A new label would recreate a container of an earlier version, even if its inputs are the same.
            old = each["Config"]["Labels"].get(LABEL, "")
            files = (path for mount in mounts for path in mount.contents)
            if old.startswith(FORMAT):
                continue
            if old == digest or not (texts or starttimes.has_changed(each, files)):
                found[service] = old
    return {service: label for service, label in found.items() if label}


def inline_texts(command: Compose, project: Project, service: str) -> dict[str, str]:
    """Return the configs and secrets that have no file, by their path in the container."""
    texts = {}
    variables = {}
    for target, definition in data.configs_and_secrets(project, service):
        if "environment" in definition:
            variables[target] = f"${{{definition['environment']}:- }}"  # as in the generated file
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
        if path.is_symlink():
            version = os.readlink(bytes(path))
        elif path.is_file():
            version = hashlib.sha256(path.read_bytes()).digest()
        else:
            continue
        yield mount.store.name, str(path.relative_to(mount.contents[0])), version
