"""Says which of this host's containers `up` would recreate or restart, and why."""

import copy
import json
import os
from collections.abc import Collection, Iterator, Mapping
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

from meshctl.compose.files import inputdigests, override
from meshctl.compose.local import readback
from meshctl.compose.model import balance, plan
from meshctl.compose.model.balance import BalancingChanges
from meshctl.compose.model.project import Compose, Project, inspect
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed
from meshctl.listing import Record

HASH = "com.docker.compose.config-hash"
NAMESPACES = ("network_mode", "ipc", "pid")  # the settings that may have the value service:NAME


class Reason(NamedTuple):
    """Why a service's containers would be replaced."""

    text: str
    is_uncertain: bool = False
    is_restart: bool = False  # whether they would only be restarted

    @property
    def verb(self) -> str:
        """The word for --dry-run."""
        return "restart" if self.is_restart else "recreate"

    def rank(self) -> tuple[bool, bool]:
        """Sort certain reasons first, and then those for a new container before restarts."""
        return self.is_uncertain, self.is_restart


Reasons = dict[tuple[str, str], Reason]  # by host and service


def find_changes(
    made: plan.Plan,
    balanced: Mapping[str, BalancingChanges],
    options: plan.UpOptions,
    texts: Mapping[str, dict[str, str]],
    known: Mapping[str, Reason],
) -> dict[str, Reason]:
    """Say why this host's services would be recreated, apart from their images and dependencies.

    ``texts`` has each service's inline configs and secrets, and ``known`` has further reasons.
    """
    containers = {name: made.inspect_containers(name) for name in made.local()}
    digests = inputdigests.for_texts(made, texts)
    comparison = readback.Comparison(made)
    restarted = comparison.find_restarted()
    hashes = _settings_hashes(made, override.part(made, balanced), containers)

    def reasons(name: str, container: Record) -> Iterator[Reason]:
        labels = container["Config"]["Labels"]
        if name in options.recreate:
            yield Reason("--recreate")
        if any(each.outdated for each in made.networks.values()):
            yield Reason("Docker's network is replaced")
        if name in known:
            yield known[name]
        if digests.get(name) != labels.get(inputdigests.LABEL):  # only root can read all files
            yield _have_changed("its configs, secrets or mounted files", is_uncertain=bool(os.geteuid()))
        if name in balanced and balanced[name].label != labels.get(balance.LABEL):
            yield Reason("its load balancing has changed")
        if hashes.get(name) != labels.get(HASH):
            # Compose 2.26 takes the container id in volumes_from for one more dependency, and 2.40 hashes the
            # id of an image volume instead of its name.
            has_ids = "volumes_from" in made.project.services[name] or made.project.mounted_images(name)
            is_uncertain = not hashes or bool(has_ids)
            yield _have_changed("its settings", is_uncertain=is_uncertain)
        if name in restarted:
            yield Reason(readback.RESTARTED)
        for each in comparison.attachments(name, container):
            yield Reason(f"it has {each}")

    found = {
        name: [why for each in containers[name] for why in reasons(name, each)] for name in made.starting()
    }
    return {name: min(found[name], key=Reason.rank) for name in found if found[name]}


def _have_changed(what: str, *, is_uncertain: bool) -> Reason:
    return Reason(f"{what} {'may have' if is_uncertain else 'have'} changed", is_uncertain)


def propagate(
    project: Project,
    before: Survey,
    starting: Mapping[str, list[str]],
    own: Mapping[str, Mapping[str, Reason]],
    moved: Collection[str] = (),
) -> Reasons:
    """Add the effects of dependencies to the reasons that each host has found for its ``own`` services."""
    found = {(host, name): reason for host in own for name, reason in own[host].items()}

    def effects(host: str, name: str) -> Iterator[Reason]:
        for other, how in project.dependencies(name).items():
            is_shared = other in _shared_services(project.services[name])
            restarts = how.get("restart") and name in before.running(host)
            if restarts and other in moved:
                yield Reason(f"{other} moves", is_restart=True)
            for where in (each for each in starting if (each, other) in found):
                cause = found[where, other]
                verb = "may be" if cause.is_uncertain else "is"
                event = f"{other} {verb} {'restarted' if cause.is_restart else 'recreated'}"
                if is_shared and where == host and not cause.is_restart:
                    yield Reason(event, cause.is_uncertain)
                elif restarts and other in before.running(where):
                    yield Reason(event, cause.is_uncertain, is_restart=True)

    for name in TopologicalSorter(
        {each: project.dependencies(each) for each in project.services}
    ).static_order():
        for host in (each for each in starting if name in starting[each] and before.containers(each, name)):
            if reasons := [*filter(None, [found.get((host, name))]), *effects(host, name)]:
                found[host, name] = min(reasons, key=Reason.rank)
    return found


def _shared_services(config: Record) -> set[str]:
    """Return the services whose namespaces or volumes a service uses."""
    modes = (config.get(key, "") for key in NAMESPACES)
    names = {each.removeprefix("service:") for each in modes if each.startswith("service:")}
    return names | {each.partition(":")[0] for each in config.get("volumes_from", ())}


def find_outdated(
    made: plan.Plan, part: str, services: set[str], present: list[tuple[str, Record]]
) -> set[str]:
    """Return the services of which Compose will replace or remove one of the ``present`` containers."""
    project = made.project
    containers = {name: [each for service, each in present if service == name] for name in made.local()}
    hashes = _settings_hashes(made, part, containers)

    def is_outdated(name: str) -> bool:
        wanted = (hashes.get(name), inspect("image", project.image(name)).get("Id"))
        found = [(each["Config"]["Labels"].get(HASH), each["Image"]) for each in containers[name]]
        return len(found) > project.scale(name) or any(each != wanted for each in found)

    return {*filter(is_outdated, services)}


def _settings_hashes(made: plan.Plan, part: str, containers: Mapping[str, list[Record]]) -> dict[str, str]:
    """Have this host's Compose hash the resolved services, without reading files. Return {} if it fails."""
    project = made.project
    services = copy.deepcopy(project.services)
    ids = {name: found[0]["Id"] for name, found in containers.items() if found}
    modes = {f"service:{name}": f"container:{ids[name]}" for name in ids}
    for config in services.values():
        if config.get("memswap_limit") == "-1":  # Compose cannot read this part of its own output
            config["memswap_limit"] = -1
    for name in ids:
        config = services[name]
        if digest := containers[name][0]["Config"]["Labels"].get(inputdigests.LABEL):
            config.setdefault("labels", {})[inputdigests.LABEL] = digest  # unless the part has one
        # `up` replaces the names of services with the ids of their containers before it takes the hash.
        config |= {key: modes[config[key]] for key in NAMESPACES if config.get(key) in modes}
        if sources := config.get("volumes_from"):
            config["volumes_from"] = [ids.get(each.partition(":")[0], each) for each in sources]
        for each in (*config.get("secrets", ()), *config.get("configs", ())):
            if isinstance(each.get("mode"), str):  # Compose 2.26 would read 2.40's "0440" as a decimal number
                each["mode"] = int(each["mode"], 8)
    model = {key: getattr(project, key) for key in override.SECTIONS} | {"services": services}
    text = f"{json.dumps(model, ensure_ascii=False)}\n---\n{part}"
    command = Compose(Path("/"), ("-",), project.name, ("/dev/null",), ("*",))
    try:
        return dict(
            map(str.split, command.output("config", "--no-consistency", "--hash=*", text=text).splitlines())
        )
    except Failed:
        return {}


def image_changes(made: plan.Plan, options: plan.UpOptions) -> Iterator[tuple[str, Reason]]:
    """Yield each service that `up` on this host alone gives another image, with the reason."""
    for name in made.starting():
        config = made.project.services[name]
        image = inspect("image", made.project.image(name))
        policy = options.pull or config.get("pull_policy", "missing")
        is_kept = policy in ("missing", "if_not_present", "never") and not (
            options.build and "build" in config
        )
        differs = any(each["Image"] != image.get("Id") for each in made.inspect_containers(name))
        # The containerd store, whose images have a Descriptor, gives even an unchanged rebuild a new id.
        if differs and image and is_kept and "Descriptor" not in image:
            yield name, Reason("its image has changed")
        elif differs or not is_kept:
            yield name, Reason("its image may change", is_uncertain=True)
