"""Reads a container's state from dockerd's data directory, which needs root. Nothing there is ever written.

Docker's API cannot show a start in progress: it lists the container as stopped, and at boot it answers only
after the containers have started. But a start leaves traces in the data directory, in this order:

    20.10 to 27   mounts the root file system; for each network, requests an address and adds it to `hosts`
    28            writes `hostname`; creates the process; rewrites `hosts`; then the same for each network

At the end of each start or stop, dockerd saves the container's state in `config.v2.json`. That file also
holds the container's secrets, so only the fields of ``SavedContainerConfig`` are read.
"""

import contextlib
import functools
import os
import re
import stat
import time
from datetime import datetime
from pathlib import Path
from typing import TypeVar, cast

import msgspec

from meshd.core.state import compose

T = TypeVar("T")

CONTAINER_ID = re.compile(r"[0-9a-f]{64}")
LOST_EXIT_CODE = 255  # after a power cut, dockerd saves this code with the time of its own start
TRACE_S = 120  # an older trace is a leftover, such as a mount that dockerd failed to remove


class DockerdInfo(msgspec.Struct, frozen=True):
    """The fields of GET /info that say where dockerd leaves which traces."""

    DockerRootDir: str
    Driver: str = ""  # the storage driver
    ServerVersion: str = ""

    def is_at_least(self, major: int) -> bool:
        """Compare dockerd's version. A development build counts as the newest."""
        digits = re.match(r"[0-9]{1,4}", self.ServerVersion)
        return digits is None or int(digits[0]) >= major

    @property
    def has_visible_starts(self) -> bool:
        """Whether every start can be seen in the data directory."""
        return self.is_at_least(28) or self.Driver in ("overlay2", "overlayfs")

    def with_verified_paths(self) -> "DockerdInfo":
        """Resolve symbolic links, and raise OSError unless only root can change the containers' files.

        The helper gets the path from the daemon, which must not be able to make it read other files.
        """
        root = Path(os.path.realpath(self.DockerRootDir.replace("\0", ""), strict=True))
        for found in (root.lstat(), (root / "containers").lstat()):
            if found.st_uid not in (0, os.geteuid()) or found.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
                raise PermissionError(f"users other than root can write to {root}")
        return msgspec.structs.replace(self, DockerRootDir=str(root))

    def started_at(self) -> float:
        """Return the Unix time of dockerd's start, when it recreates the folder `runtimes`. 0 if unknown."""
        return _file_ctime_ns(f"{self.DockerRootDir}/runtimes") / 10**9

    def containers(self) -> list["ContainerFiles"]:
        """List all containers. Raises OSError."""
        names = (each.name for each in Path(self.DockerRootDir, "containers").iterdir())
        return [ContainerFiles(self, name) for name in names if CONTAINER_ID.fullmatch(name)]


class _StaticIpConfig(msgspec.Struct, frozen=True):
    IPv4Address: str = ""


class _Network(msgspec.Struct, frozen=True):
    NetworkID: str = ""  # empty until the container's first start
    IPAMConfig: _StaticIpConfig | None = None


class _Networks(msgspec.Struct, frozen=True):
    Networks: dict[str, _Network] | None = None
    SandboxKey: str = ""  # the path of the container's network namespace


class _State(msgspec.Struct, frozen=True):
    Running: bool = False
    Restarting: bool = False  # waiting for the restart policy's delay; ``Running`` is true as well
    ExitCode: int = 0
    FinishedAt: str = ""
    StartedAt: str = ""
    OOMKilled: bool = False
    Error: str = ""  # why the last start failed


class _ComposeLabels(msgspec.Struct, frozen=True):
    project: str = msgspec.field(default="", name=compose.PROJECT)
    service: str = msgspec.field(default="", name=compose.SERVICE)
    one_off: str = msgspec.field(default="", name=compose.ONE_OFF)  # images built by Compose lack this one
    hook: str = msgspec.field(default="", name="com.docker.compose.hook")


class _Config(msgspec.Struct, frozen=True):
    Labels: _ComposeLabels | None = None
    AttachStdout: bool = False  # false after `docker run --detach`


class SavedContainerConfig(msgspec.Struct, frozen=True):
    """A container's config.v2.json."""

    Name: str = ""
    State: _State = _State()
    NetworkSettings: _Networks = _Networks()
    Config: _Config = _Config()
    HasBeenManuallyStopped: bool = False
    RestartCount: int = 0
    Created: str = ""


class _RestartPolicy(msgspec.Struct, frozen=True):
    Name: str = ""


class SavedHostConfig(msgspec.Struct, frozen=True):
    """A container's hostconfig.json."""

    NetworkMode: str = ""  # "container:ID" for a sidecar, which shares that container's network
    RestartPolicy: _RestartPolicy = _RestartPolicy()
    PortBindings: dict[str, object] | None = None
    AutoRemove: bool = False


def unix_time(text: str) -> float:
    """Parse one of Docker's timestamps. Return 0 if it is unset or invalid."""
    try:
        return max(datetime.fromisoformat(text).timestamp(), 0)
    except ValueError:
        return 0


class ContainerFiles:
    """One container's files. If they are missing or unreadable, the container counts as not starting."""

    def __init__(self, installation: DockerdInfo, id_: str) -> None:
        self.id = id_
        self._installation = installation
        # Paths are strings, because pathlib is too slow for a survey of a thousand containers.
        self.folder = f"{installation.DockerRootDir}/containers/{id_}"

    def state_saved_at_ns(self) -> int:
        """Return when dockerd last saved the container's state, or 0 if the container was removed."""
        return self._file_mtime_ns("config.v2.json")

    def saved(self) -> SavedContainerConfig:
        """Return the container's state as of its last start or stop."""
        return _read_json(f"{self.folder}/config.v2.json", SavedContainerConfig)

    def host_config(self) -> SavedHostConfig:
        """Return the options of `docker run` that concern the host."""
        return _read_json(f"{self.folder}/hostconfig.json", SavedHostConfig)

    def name(self) -> str:
        """Return the container's name."""
        return self.saved().Name.removeprefix("/")

    def networks(self) -> dict[str, str]:
        """Map the name of each network on which the container has no fixed address to its id, or to ""."""
        return {
            name: network.NetworkID
            for name, network in (self.saved().NetworkSettings.Networks or {}).items()
            if not (network.IPAMConfig and network.IPAMConfig.IPv4Address)
        }

    def is_running(self) -> bool:
        """Return whether the container has finished starting, and has not finished stopping."""
        state = self.saved().State
        return state.Running and not state.Restarting

    def last_file_before_ipam(self) -> Path:
        """Return the last file that a start opens before it requests an address. Raises OSError if none."""
        return Path(
            f"{self.folder}/hosts"
            if self._installation.is_at_least(28)
            else f"{self._overlay_layer_path()}/lower"
        )

    def may_request_address_next(self) -> bool:
        """Return whether a request may follow if dockerd is opening ``last_file_before_ipam`` now."""
        return not self.is_running() and (
            not self._installation.is_at_least(28) or self._has_fresh_hostname_file()
        )

    def is_starting(self) -> bool:
        """Return whether the traces show a start that may be requesting addresses."""
        if not self.may_request_address_next():
            return False
        hosts_ns = self._file_mtime_ns("hosts")
        if self._installation.is_at_least(28):
            traced_ns = hosts_ns if hosts_ns > self._file_mtime_ns("hostname") else 0
        else:
            # `docker restart` keeps the file system mounted, and starts once it has saved the stopped state.
            traced_ns = (
                max(mounted_ns, self.state_saved_at_ns(), hosts_ns)
                if (mounted_ns := self._rootfs_mounted_at_ns())
                else 0
            )
        return time.time_ns() - traced_ns < TRACE_S * 10**9

    def _file_mtime_ns(self, name: str) -> int:
        with contextlib.suppress(OSError):  # unlike ctime, mtime survives a restore or a move of the files
            return os.stat(f"{self.folder}/{name}").st_mtime_ns
        return 0

    def _has_fresh_hostname_file(self) -> bool:
        return self._file_mtime_ns("hostname") >= self.state_saved_at_ns() > 0

    def _rootfs_mounted_at_ns(self) -> int:
        """Return about when the root file system was mounted, or 0 if it is not mounted."""
        root = self._installation.DockerRootDir
        try:
            layer = self._overlay_layer_path()
        except OSError:  # the containerd image store, or a storage driver that leaves no trace
            return _file_ctime_ns(f"{root}/rootfs/overlayfs/{self.id}")
        mount_point_ns = _file_ctime_ns(f"{layer}/merged")
        return mount_point_ns and (_file_ctime_ns(f"{layer}/work/work") or mount_point_ns)

    def _overlay_layer_path(self) -> str:
        root = self._installation.DockerRootDir
        name = Path(f"{root}/image/overlay2/layerdb/mounts/{self.id}/mount-id").read_bytes()
        return f"{root}/overlay2/{name[:64].decode(errors='replace')}"


def _read_json(path: str, form: type[T]) -> T:
    """Decode a file, or return the defaults of ``form`` if the file is missing or unreadable."""
    with contextlib.suppress(OSError, ValueError, RecursionError):
        found = os.stat(path)
        version = (found.st_ctime_ns, found.st_ino, found.st_size)
        return cast("T", _decode_file(path, cast("type", form), version))
    return form()


@functools.lru_cache(8192)
def _decode_file(path: str, form: type, _version: tuple[int, ...]) -> object:
    return msgspec.json.decode(Path(path).read_bytes(), type=form)


def _file_ctime_ns(path: str) -> int:
    try:
        return os.stat(path).st_ctime_ns
    except (OSError, ValueError):
        return 0
