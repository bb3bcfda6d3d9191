"""Reads a Compose project's containers and volumes from Docker. This runs in the helper unit.

Only the fields of ``ProjectInventory`` are passed on, because commands and labels may contain secrets.
"""

import contextlib
import hashlib
import re
from pathlib import PurePosixPath
from typing import Annotated, Any
from urllib.parse import quote

import msgspec
import trio

from meshd.core.state import compose
from meshd.runtimes.docker.helper import bindaddress, engine
from meshd.runtimes.docker.helper.folders import FolderDigest, describe_folders

WORKING_DIR = "com.docker.compose.project.working_dir"
INPUTS = "meshctl.compose.inputs"  # `meshctl compose` sets it to a digest of the mounted configs and secrets
# The settings that are compared between replicas. Others depend on the host, or on its version of Docker.
CONFIG_KEYS = ("Cmd", "Entrypoint", "Healthcheck", "StopSignal", "User", "WorkingDir")
HOST_CONFIG_KEYS = ("Memory", "NanoCpus", "Privileged", "ReadonlyRootfs", "Sysctls")
GENERATED_LABELS = ("com.docker.compose.", INPUTS, "meshd.label.compose.", "meshd.label.volumes")

ProjectName = Annotated[str, msgspec.Meta(pattern=r"^[a-z0-9][a-z0-9_-]*\Z", max_length=240)]
AbsolutePath = Annotated[str, msgspec.Meta(pattern=r"^/[^\x00]*\Z", max_length=4096)]
VolumeName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_.-]*\Z", max_length=255)]


class ProjectQuery(msgspec.Struct, frozen=True):
    """Asks for a project's containers, and which of ``volumes`` exist. Decoding validates the names."""

    project: ProjectName
    volumes: Annotated[list[VolumeName], msgspec.Meta(max_length=200)] = []  # so that it fits in a query
    networks: Annotated[list[str], msgspec.Meta(max_length=200)] = []  # asks which are Docker's own bridges
    folders: Annotated[list[AbsolutePath], msgspec.Meta(max_length=200)] = []  # asks which have files
    compare: bool = False  # asks for the containers' variants, and the names of their images


class ComposeMount(msgspec.Struct, frozen=True):
    """A writable mount, whose ``type`` is "volume" or "bind".

    ``source`` is a volume's name or a host path. A path in the project's folder is relative, as in "./data".
    ``path`` is a bind mount's absolute path.
    """

    type: str
    source: str
    target: str
    path: str = ""


class ComposeContainer(msgspec.Struct, frozen=True):
    """A container of a Compose project.

    ``state`` is Docker's, such as "running" or "exited". ``health`` is "starting", "healthy", "unhealthy" or
    empty. ``meshd`` is true if the container has a live meshd endpoint. On request, ``variants`` has a
    value for each known aspect: "image/ARCHITECTURE", "environment", "settings" and "files". Within one
    response, a service's containers have the same value if they agree in that aspect.
    """

    id: str
    name: str
    service: str
    state: str
    health: str
    exit_code: int
    image: str
    networks: list[str]
    meshd: bool
    mounts: list[ComposeMount]
    variants: dict[str, str] = {}


class ProjectInventory(msgspec.Struct, frozen=True):
    """The answer to a ``ProjectQuery``. The daemon sets each container's ``meshd`` from ``endpoints``."""

    containers: list[ComposeContainer] = []
    volumes: list[str] = []
    endpoints: dict[str, dict[str, str]] = {}  # by container id: the MAC for each of Docker's endpoint ids
    bridges: list[str] = []
    folders: dict[str, FolderDigest | None] = {}
    bind_address: str | None = None  # see bindaddress.py; None if it is unknown, or no network was asked for


class _ListedContainer(engine.ContainerSummary, frozen=True):
    Names: list[str] | None = None  # includes "/CLIENT/ALIAS" for each link to the container
    Image: str = ""
    Status: str = ""  # such as "Up 2 seconds (health: starting)" or "Exited (1) 3 days ago"
    NetworkSettings: engine.ContainerNetworkSettings | None = None
    Mounts: list[engine.Mount] | None = None


class _ContainerDetails(msgspec.Struct, frozen=True):
    Image: str
    Config: dict[str, Any]
    HostConfig: dict[str, Any] = {}
    Mounts: list[engine.Mount] | None = None


class _ImageDetails(msgspec.Struct, frozen=True):
    Architecture: str
    RootFS: dict[str, Any]
    Config: dict[str, Any] | None = None


class _Volume(msgspec.Struct, frozen=True):
    Name: str


class _Network(msgspec.Struct, frozen=True):
    Name: str
    Driver: str


class _VolumeListResponse(msgspec.Struct, frozen=True):
    Volumes: list[_Volume] | None = None


async def read_project_inventory(path: str, question: ProjectQuery) -> ProjectInventory:
    """Ask the engine whose socket is at ``path``. Raises engine.UNANSWERED, trio.TooSlowError."""
    # The second label also excludes a `docker run` that inherits the first from an image built by Compose.
    labels = _filters_parameter(
        "label", [f"{compose.PROJECT}={question.project}", f"{compose.ONE_OFF}=False"]
    )
    found = ProjectInventory()
    for listed in await engine.get(path, f"/containers/json?all=true&{labels}", list[_ListedContainer]):
        networks = (listed.NetworkSettings or engine.ContainerNetworkSettings()).Networks or {}
        found.containers.append(container := _to_compose_container(listed, sorted(networks)))
        found.endpoints[container.id] = {
            n.EndpointID: n.MacAddress for n in networks.values() if n.EndpointID
        }
    if question.volumes:  # Docker's filter also matches parts of names
        similar = await engine.get(
            path, f"/volumes?{_filters_parameter('name', question.volumes)}", _VolumeListResponse
        )
        found.volumes.extend(sorted({each.Name for each in similar.Volumes or ()} & {*question.volumes}))
    if question.networks:
        present = await engine.get(path, "/networks", list[_Network])
        found.bridges.extend(name for name in question.networks if _Network(name, "bridge") in present)
        with contextlib.suppress(OSError):
            found = msgspec.structs.replace(found, bind_address=await bindaddress.of_engine(path))
    found.folders.update(await describe_folders(question.folders))
    if question.compare:
        with trio.move_on_after(engine.ANSWER_S / 2):  # Docker does not describe a container that is stuck
            for index, container in enumerate(found.containers):
                with contextlib.suppress(engine.EngineResponseError):  # the container or its image is gone
                    details = await engine.get(path, f"/containers/{container.id}/json", _ContainerDetails)
                    # Docker lists an image's id once the name leads to another image.
                    name = details.Config.get("Image") or container.image
                    found.containers[index] = msgspec.structs.replace(container, image=name)
                    found.containers[index].variants.update(await _digest_container(path, details))
    return found


async def _digest_container(path: str, container: _ContainerDetails) -> dict[str, str]:
    """Return digests that, unlike Compose's hash and an image's id, are equal for equal replicas."""
    image = await engine.get(path, f"/images/{container.Image}/json", _ImageDetails)
    inherited = _comparable_settings(image.Config or {})
    own = {
        key: value
        for key, value in _comparable_settings(container.Config).items()
        if value != inherited.get(key)
    }
    published = container.HostConfig.get("PortBindings") or {}
    aspects: dict[str, object] = {
        f"image/{image.Architecture}": [image.RootFS.get("Layers"), inherited],
        "environment": {key: own[key] for key in own if key.startswith("Env ")},
        "settings": [
            {key: own[key] for key in own if not key.startswith("Env ")},
            [container.HostConfig.get(key) or None for key in HOST_CONFIG_KEYS],
            container.HostConfig.get("RestartPolicy", {}).get("Name") or "no",
            {port: sorted(each["HostPort"] for each in published[port] or ()) for port in published},
            sorted((each.Destination, each.RW) for each in container.Mounts or () if each.Type == "bind"),
        ],
    }
    if inputs := (container.Config.get("Labels") or {}).get(INPUTS):
        aspects["files"] = inputs
    return {
        name: hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:16]
        for name, value in aspects.items()
    }


def _comparable_settings(config: dict[str, Any]) -> dict[str, object]:
    """Flatten a container's or image's configuration, with an entry for each variable and label."""
    found = {key: config[key] for key in CONFIG_KEYS if config.get(key)}
    for variable in config.get("Env") or ():
        name, has_value, value = variable.partition("=")
        if has_value:
            found[f"Env {name}"] = value
    for name, value in (config.get("Labels") or {}).items():
        if not name.startswith(GENERATED_LABELS):
            found[f"Label {name}"] = value
    return found


def _filters_parameter(key: str, values: list[str]) -> str:
    return f"filters={quote(msgspec.json.encode({key: values}))}"


def _to_compose_container(listed: _ListedContainer, networks: list[str]) -> ComposeContainer:
    labels = listed.Labels or {}
    health = re.search(r"(starting|healthy|unhealthy)\)", listed.Status)
    exit_code = re.search(r"\((-?[0-9]+)\)", listed.Status)
    return ComposeContainer(
        id=listed.Id[:12],
        name=next((each[1:] for each in listed.Names or () if each.count("/") == 1), ""),
        service=labels.get(compose.SERVICE, ""),
        state=listed.State,
        health=health[1] if health else "",
        exit_code=int(exit_code[1]) if exit_code else 0,
        image=listed.Image,
        networks=networks,
        meshd=False,
        mounts=[
            ComposeMount(
                each.Type,
                _mount_source(each, labels.get(WORKING_DIR, "")),
                each.Destination,
                each.Source if each.Type == "bind" else "",
            )
            for each in sorted(listed.Mounts or (), key=lambda each: each.Destination)
            if each.RW and each.Type in ("volume", "bind")
        ],
    )


def _mount_source(mount: engine.Mount, folder: str) -> str:
    if mount.Type == "volume":
        return mount.Name
    path = PurePosixPath(mount.Source)
    return "/".join((".", *path.relative_to(folder).parts)) if path.is_relative_to(folder) else str(path)
