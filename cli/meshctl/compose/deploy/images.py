"""Builds, pulls and transfers a project's images while the old containers still serve."""

import itertools
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from meshctl.compose.deploy import imagestore
from meshctl.compose.deploy.imageplan import UNCHANGED, Distribution, Need, Policy, Step, list_needs
from meshctl.compose.files import override
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose, inspect
from meshctl.compose.remote.connection import Connection, on_each
from meshctl.compose.remote.hosts import Group
from meshctl.errors import Failed
from meshctl.report import warn


def plan_images(group: Group, needs: Mapping[str, list[str]], *, build: bool, pull: str | None) -> list[Step]:
    """Return the steps that give each host the images of the services that it ``needs``. Raises Failed."""
    steps = []
    for found in _find_copies(group, list_needs(group.project, needs, build=build, pull=pull)):
        if planned := [*found.steps()]:
            steps += planned
        else:
            warn(*found.warnings())
    return steps


def provide_images(group: Group, steps: Sequence[Step]) -> None:
    """Carry out the steps. The transfers depend on the results of the builds and pulls. Raises Failed."""
    for need, of_image in itertools.groupby(steps, lambda step: step.need):
        fresh = _pull_and_build(group, need, {step.host: step.action for step in of_image})
        (found,) = _find_copies(group, [need])
        receivers: dict[str, list[Connection]] = {}
        for host in need.hosts:
            if source := found.source_for(host, fresh):
                receivers.setdefault(source, []).append(group.connections[host])
            elif host not in found.copies:
                raise found.refusal(host)
        warn(*found.warnings(fresh))
        for source, connections in receivers.items():
            _transfer(need.image, group.connections[source], connections)


def _find_copies(group: Group, needs: list[Need]) -> list[Distribution]:
    names = [each.image for each in needs]
    inventories = on_each(group.connections.values(), lambda each: each.call(imagestore.list_images, names))
    return [Distribution(need, group.origin.name, inventories) for need in needs]


def _pull_and_build(group: Group, need: Need, actions: Mapping[str, str]) -> set[str]:
    """Run the hosts' pulls and builds of an image. Return the hosts on which they succeeded."""

    def pull(connection: Connection) -> bool:
        connection.show(f"pulling image {need.image}")
        return connection.call(imagestore.pull_image, need.image, need.platform)

    origin = group.origin.name
    pulled = on_each((group.connections[host] for host in actions if "pull" in actions[host]), pull)
    fresh = {host for host in pulled if pulled[host]}
    (found,) = _find_copies(group, [need])
    for host in need.hosts:
        if found.lacks(host) and not found.is_like_origin(host):
            raise found.refusal(host)
    if "build" in actions.get(origin, "") and origin not in fresh:
        if not found.has_context:
            raise found.refusal(origin)
        group.origin.show(f"building image {need.image}")
        group.origin.call(imagestore.build_image, need.service)
        return fresh | {origin}
    if fresh or not (need.policy.must_pull or any(map(found.lacks, pulled))):
        return fresh
    if origin not in pulled and pull(group.origin):  # it may be the only host that can use the registry
        return {origin}
    if not need.policy.may_build and not any(each.is_local for each in found.copies.values()):
        hint = f"check its name and root's `docker login`, or build or load it on {origin}"
        raise Failed(f"{format_names(pulled)} cannot pull the image {need.image}; {UNCHANGED}", hint)
    warn(f"{need.image} cannot be pulled, so the existing image is used")
    return fresh


def _transfer(image: str, source: Connection, receivers: list[Connection]) -> None:
    def send(chunk: bytes) -> None:
        on_each(receivers, lambda each: each.call(imagestore.load_image, image, chunk))

    source.show(f"sending image {image} to {format_names(each.name for each in receivers)}")
    for chunk in source.stream(imagestore.save_image, image):
        send(chunk)
    send(b"")


def provide_local_images(command: Compose, plan: Plan, *, build: bool, pull: str | None) -> bool:
    """Build and pull only this host's images. Return whether any may have changed. Raises Failed."""
    changed = False
    project = plan.project
    with tempfile.TemporaryDirectory() as folder:
        part = Path(folder, "part.yaml")
        part.write_text(override.part(plan, {}), encoding="utf-8")
        draft = command.with_file(part)
        # Builds come first, because another service may use their image.
        for name in sorted(plan.starting(), key=lambda name: "build" not in project.services[name]):
            policy = Policy.of(project.services[name], build=build, pull=pull)
            is_missing = not inspect("image", project.image(name))
            if policy.must_pull or (is_missing and policy.may_pull and not policy.must_build):
                options = ["--ignore-pull-failures"] if policy.may_build else []
                draft.run("pull", "--policy=always", *options, name)
                changed = True
                is_missing = not inspect("image", project.image(name))
            if policy.must_build or (is_missing and policy.may_build):
                draft.run("build", name)
                changed = True
            elif is_missing:
                what = f"this host lacks the image {project.image(name)} of {name}; nothing was changed"
                raise Failed(what, "pull, load or build it here")
    return changed
