"""Compares this host's containers with the project, by what Docker and the kernel report of them."""

import json
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from meshctl import dockercli
from meshctl.compose.files import inputmounts, mountdigests, starttimes
from meshctl.compose.files.mountdigests import Tree, Trees
from meshctl.compose.local import containerview
from meshctl.compose.model import data
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import image_digest, inspect
from meshctl.compose.model.revision import Digests
from meshctl.errors import Failed, os_error_text
from meshctl.listing import Record
from meshctl.table import abbreviate_names

# Compose adds these variables for the proxies in Docker's settings, and for use_api_socket.
ADDED_VARIABLE = re.compile(r"(https?|ftp|all|no)_proxy|docker_config", re.IGNORECASE)
RESTARTED = "its mounted files have changed since it restarted"


@dataclass
class Comparison:
    """What this host's containers must have. Without the origin's digests, this host's own copies count."""

    plan: Plan
    images: Digests = field(default_factory=dict)
    files: Mapping[str, Trees] = field(default_factory=dict)  # by service
    stale_volumes: set[str] = field(default_factory=set)  # those found to be bound to a replaced folder
    _inspected: dict[str, Record] = field(default_factory=dict)  # containers and images, by id

    def inspect(self, containers: list[Record], *, again: bool = False) -> list[tuple[str, Record]]:
        """Return the service and Docker's description of each surveyed container that still exists."""
        if ids := [each["id"] for each in containers if again or each["id"] not in self._inspected]:
            listed = json.loads(dockercli.run(["docker", "container", "inspect", *ids]).stdout or "[]")
            for wanted in ids:
                self._inspected[wanted] = next((each for each in listed if each["Id"].startswith(wanted)), {})
        return [(each["service"], found) for each in containers if (found := self._inspected[each["id"]])]

    def find_restarted(self) -> set[str]:
        """Return the services that have restarted, as at a boot, with mounted files that have changed since.

        If the change has undone an edit, the label and the files are right, but the program has the edit.
        """
        plan = self.plan
        containers = self.inspect(plan.before.containers(plan.me))
        restarted = [
            (name, each)
            for name, each in containers
            if each["State"]["Running"] and starttimes.has_stopped(each)
        ]
        return {
            name
            for mount in (inputmounts.find(plan.project, plan.placement) if restarted else ())
            for name, each in restarted
            if name in mount.store.users and starttimes.has_changed(each, mount.contents)
        }

    def differences(self, containers: list[Record], *, again: bool = False) -> Iterator[tuple[str, str]]:
        """Yield the service of each surveyed container that differs, with a sentence that says how."""
        inspected = self.inspect(containers, again=again)
        if again and len(inspected) < len(containers):
            raise Failed("Docker did not describe all of the project's containers", "repeat the command")
        for service, each in inspected:
            if found := [*self._image_and_variables(service, each), *self.attachments(service, each)]:
                yield service, f"{each['Name'].lstrip('/')} has {', and '.join(found)}"

    def attachments(self, service: str, container: Record) -> list[str]:
        """Describe how an inspected container's networks and mounts differ. Raises Failed."""
        found = [*self._networks(service, container), *self._volumes(service, container)]
        return found or [*self._contents(service, container)]

    def _image_and_variables(self, service: str, container: Record) -> Iterator[str]:
        project = self.plan.project
        name = project.image(service)
        image_id = container["Image"]
        image = self._inspected[image_id] = self._inspected.get(image_id) or inspect("image", image_id)
        digests = [*self.images.get(name, {}).values()]
        if not digests and (named := inspect("image", name)):
            digests = [image_digest(named)]
        if not image or image_digest(image) not in digests:
            yield f"another image than {name}"
        elif names := _differing_variables(project.services[service], container, image):
            yield f"another value of {abbreviate_names(names)}"  # the values may be passwords

    def _networks(self, service: str, container: Record) -> Iterator[str]:
        project = self.plan.project
        wanted = {project.networks[key]["name"] for key in project.services[service].get("networks", ())}
        attached = container["NetworkSettings"]["Networks"] or {}
        # An external network may be named by its id.
        present = {
            each["NetworkID"] if each["NetworkID"] in wanted else name for name, each in attached.items()
        }
        if wanted and present != wanted:  # with network_mode, none is wanted
            yield f"the network {', '.join(sorted(present)) or 'none'} instead of {', '.join(sorted(wanted))}"

    def _volumes(self, service: str, container: Record) -> Iterator[str]:
        mounts = {os.path.normpath(each["Destination"]): each for each in container["Mounts"]}
        for store in data.declared_mounts(self.plan.project):
            for target in sorted(target for user, target in store.mounted if user == service):
                mount = mounts.get(target, {})
                present = mount.get("Name") or mount.get("Source") or "nothing"
                if store.kind == "volume" and mount.get("Name"):
                    wanted = store.source.replace("$$", "$")
                else:  # Compose may mount a bound volume's folder directly
                    wanted = str(store.path or store.source)
                if present != wanted and os.path.realpath(present) != os.path.realpath(wanted):
                    yield f"{present} at {target} instead of {wanted}"
                elif mount["RW"] and target not in store.written_at:
                    yield f"write access to {target}"

    def _contents(self, service: str, container: Record) -> Iterator[str]:
        project = self.plan.project
        trees = self.files.get(service, {})
        sources = {
            target: mountdigests.source(project, store, service, target)
            for store in data.mounts_and_files(project)
            for user, target in store.mounted
            if user == service and (store.kind != "volume" or store.is_bound)
            if target in trees or not data.HOST_PATH.fullmatch(str(store.path))
        }
        if not (targets := sorted({*sources, *trees})):
            return
        with containerview.open_paths(container, {*targets, *map(os.path.dirname, targets)}) as opened:
            for target in targets if opened is not None else sorted(sources.keys() & trees.keys()):
                seen = (sources if opened is None else opened).get(target)  # each start mounts them again
                try:
                    if target not in sources:
                        yield from _inline_file(container, target, opened or {}, trees[target])
                    elif seen:
                        yield from self._mount(container, target, seen, sources[target], trees.get(target))
                    else:
                        yield f"no {target}"
                except OSError as error:
                    yield f"a {target} that cannot be read ({os_error_text(error)})"

    def _mount(
        self, container: Record, target: str, seen: Path, source: Path, wanted: Tree | None
    ) -> Iterator[str]:
        mounts = {os.path.normpath(each["Destination"]): each for each in container["Mounts"]}
        if os.path.exists(source) and not seen.samefile(source):
            if source.is_dir():
                self.stale_volumes.add(mounts.get(target, {}).get("Name", ""))
                yield f"a former {source} at {target}"
                return
            if _permissions(seen) != _permissions(source):
                yield f"a {target} with another mode or owner"
            wanted = wanted or (mountdigests.read(source) if source.is_file() else None)
        elif mounts.get(target, {}).get("RW"):
            return  # it sees this host's copy, and may have written to it
        if wanted is None:
            return
        covering = (*mounts, *map(os.path.normpath, container["HostConfig"].get("Tmpfs") or ()))
        skipped = {each.removeprefix(target) for each in covering if each.startswith(f"{target}/")}
        skipped |= mountdigests.own_paths(self.plan.project, self.plan.placement, source)
        hidden = tuple(f"{each}/" for each in skipped)
        visible = {name: digest for name, digest in wanted.items() if not f"{name}/".startswith(hidden)}
        yield from _differing_files(target, mountdigests.read(seen, skipped), visible)


def _inline_file(container: Record, target: str, opened: Mapping[str, Path], wanted: Tree) -> Iterator[str]:
    """Compose copies an inline config or secret into the container, whose program may edit or delete it."""
    seen = opened.get(target)
    written = seen or opened.get(os.path.dirname(target))
    if starttimes.has_stopped(container) or (
        written and starttimes.has_changed(container, [written], follow=True)
    ):
        return
    yield from _differing_files(target, mountdigests.read(seen), wanted) if seen else [f"no {target}"]


def _permissions(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_mode, status.st_uid, status.st_gid


def _differing_files(target: str, seen: Tree, wanted: Tree) -> Iterator[str]:
    if names := {target + name for name, _ in seen.items() ^ wanted.items()}:
        yield f"another version of {abbreviate_names(sorted(names))}"


def _differing_variables(config: Record, container: Record, image: Record) -> list[str]:
    present = _variables(container)
    inherited = _variables(image)
    given = config.get("environment", {})
    names = []
    for name in sorted({*present, *inherited, *given}):
        if given.get(name) is not None:
            is_right = present.get(name) == given[name].replace("$$", "$")
        elif name in given:  # it has no value, and so may hide the image's
            is_right = present.get(name) in (None, inherited.get(name))
        else:
            is_added = ADDED_VARIABLE.fullmatch(name) or "models" in config
            is_right = bool(is_added) or present.get(name) == inherited.get(name)
        if not is_right:
            names.append(name)
    return names


def _variables(details: Record) -> dict[str, str]:
    pairs = (each.partition("=") for each in (details.get("Config") or {}).get("Env") or ())
    return {name: value for name, sign, value in pairs if sign}
