"""Finds a project's volumes and folders, and the hosts that have their data. No I/O."""

import posixpath
import re
import shlex
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import PurePath

from meshctl.compose.placement import require_known_names
from meshctl.compose.project import Project
from meshctl.compose.survey import LIVE, Survey
from meshctl.listing import Record

# Paths that describe the host itself. A service that mounts one wants that of the host on which it runs.
HOST_PATH = re.compile(
    r"/|/dev|/(var/)?run|/var/log|/var/lib/docker(/containers)?|/etc/(localtime|timezone|machine-id|hosts)"
    r"|/(proc|sys|dev/(?!shm)[^/]+|(usr/)?lib/modules|(var/)?run/(dbus|udev)|etc/ssl/certs)(/.*)?"
    r"|.*/(docker|containerd)\.sock"
)
# Paths in a container at which a folder usually holds data, rather than code or configuration.
DATA_PATH = re.compile(r"(/var/lib|/var/opt|/bitnami|.*/(data|pgdata|db|media|uploads?))(/[^.]*)?")
NETWORK_FILE_SYSTEMS = ("nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs")
ANONYMOUS = re.compile(r"[0-9a-f]{64}")


@dataclass
class DataMount:
    """A volume or a bind mount."""

    name: str  # as the user knows it: "db", "./media", or SERVICE:PATH for an anonymous volume
    source: str  # as a survey shows it: "shop_db" or "./media"
    kind: str  # "volume", "folder" or "anonymous volume"
    path: PurePath | None = None  # the host's folder, also for a volume that is bound to one
    users: set[str] = field(default_factory=set)  # the services that mount it
    written_at: set[str] = field(default_factory=set)  # its paths in the containers that may write to it

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"

    def overlaps(self, other: "DataMount") -> bool:
        """Return whether a file can be in both stores."""
        if self.path and other.path:
            return self.path.is_relative_to(other.path) or other.path.is_relative_to(self.path)
        return self is other

    def containers(self, survey: Survey, host: str) -> list[Record]:
        """Return a host's containers that may have written to the store."""
        started = (each for each in survey.containers(host) if each["state"] != "created")
        return [each for each in started if self.source in _mount_sources(each)]

    def is_in_use(self, survey: Survey, host: str) -> bool:
        """Return whether a container on the host may be writing to the store."""
        return any(each["state"] in LIVE for each in self.containers(survey, host))

    def copies(self, survey: Survey) -> set[str]:
        """Return the hosts that have the volume, or have noted that they have the folder."""
        key = "volumes" if self.kind == "volume" else "data"
        return {host for host, answer in survey.hosts.items() if self.source in answer[key]}

    def holders(self, survey: Survey) -> set[str]:
        """Return the hosts that may have the current data. Only a container tells it from an old copy."""
        return {host for host in survey.hosts if self.containers(survey, host)} or self.copies(survey)


def declared_mounts(project: Project) -> list[DataMount]:
    """Return the named volumes and bind mounts of a project's services."""
    found: dict[str, DataMount] = {}
    for service, config in project.services.items():
        for mount in config.get("volumes", ()):
            if mount["type"] in ("bind", "volume") and mount.get("source"):
                store = _parse_mount(project, mount)
                store = found.setdefault(store.source, store)
                store.users.add(service)
                if not mount.get("read_only"):
                    store.written_at.add(mount["target"])
    return [*found.values()]


def anonymous_volumes(project: Project, survey: Survey) -> list[DataMount]:
    """Return the anonymous volumes of the existing containers. Most come from an image's VOLUME."""
    sources = {
        source for host in survey.hosts for one in survey.containers(host) for source in _mount_sources(one)
    }
    parts = {source: source.partition(":") for source in sorted(sources)}
    return [
        DataMount(source, source, "anonymous volume", users={service}, written_at={target})
        for source, (service, _, target) in parts.items()
        if target and service in project.services
    ]


def is_host_independent(project: Project, store: DataMount) -> bool:
    """Return whether a store is as good on one host as on another."""
    options = project.volumes.get(store.name, {}).get("driver_opts", {})
    return options.get("type") in NETWORK_FILE_SYSTEMS or bool(HOST_PATH.fullmatch(str(store.path)))


def select(where: str, names: Iterable[str], stores: Collection[DataMount], project: Project) -> set[str]:
    """Return the sources of the stores that the user names. Raises Failed."""
    found = set()
    for name in names:
        path = PurePath(posixpath.normpath(project.folder / name))
        matching = [each.source for each in stores if name in (each.name, each.source)]
        matching = matching or [each.source for each in stores if each.path == path]
        service, _, target = name.partition(":")
        if not matching and not (target.startswith("/") and service in project.services):
            require_known_names(where, "volume or folder", [name], [each.name for each in stores])
        found.update(matching)
    return found


def flags(stores: Iterable[DataMount]) -> str:
    """Return the options that confirm a copy of the stores."""
    return " ".join(f"--copied {shlex.quote(each.name)}" for each in stores)


def _parse_mount(project: Project, mount: Record) -> DataMount:
    source = mount["source"].replace("$$", "$")
    if mount["type"] == "volume":
        volume = project.volumes.get(source, {})
        device = volume.get("driver_opts", {}).get("device", "")
        return DataMount(
            source, volume.get("name", source), "volume", PurePath(device) if "/" in device else None
        )
    path = PurePath(posixpath.normpath(source))
    name = str(path)
    if path.is_relative_to(project.folder):
        name = "/".join((".", *path.relative_to(project.folder).parts))
    return DataMount(name, name, "folder", path)


def _mount_sources(container: Record) -> Iterator[str]:
    for mount in container["mounts"]:
        is_anonymous = ANONYMOUS.fullmatch(mount["source"])
        yield f"{container['service']}:{mount['target']}" if is_anonymous else mount["source"]
