"""Finds the containers that dockerd is starting. Runs in the helper unit, because it needs root.

Before version 29, dockerd asks for an address without naming the container, and sends no event beforehand.
Its API is no substitute: it lists a starting container as stopped, and at boot it answers only after the
containers have started. But a start leaves traces in dockerd's data directory, in this order:

    20.10 to 27   mounts the root file system; for each network, requests an address and adds it to `hosts`
    28            writes `hostname`; creates the process; rewrites `hosts`; then the same for each network

At the end of each start or stop, dockerd saves the container's state in `config.v2.json`. That file also
holds the container's secrets, so only the fields of ``Starting`` are passed on. Nothing here is ever written.
"""

import contextlib
import functools
import os
import re
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import msgspec
import trio

from meshd.docker import engine

CONTAINER_ID = re.compile(r"[0-9a-f]{64}")
TRACE_S = 120  # an older trace is a leftover, such as a mount that dockerd failed to remove
HOSTS_MAX_BYTES = 1 << 20
QUIET_S = 0.05  # how long dockerd must have answered nothing in a round of ``locked``
QUIET_ROUNDS = 2
PING_S, BOOTING_PING_S = 2.0, 0.25


class Installation(msgspec.Struct, frozen=True):
    """The fields of GET /info that say where dockerd leaves which traces."""

    DockerRootDir: str
    Driver: str = ""  # the storage driver
    ServerVersion: str = ""

    @property
    def creates_process_first(self) -> bool:
        """Whether dockerd requests addresses after it has created the container's process."""
        major = self.ServerVersion.partition(".")[0]
        return not major.isdecimal() or int(major) >= 28

    @property
    def leaves_traces(self) -> bool:
        """Whether every start can be seen in the data directory."""
        return self.creates_process_first or self.Driver in ("overlay2", "overlayfs")


class Starting(msgspec.Struct, frozen=True):
    """A container that is about to request addresses, or has just done so."""

    id: str
    name: str
    networks: tuple[str, ...]  # Docker's ids of the networks on which it has no fixed address
    addresses: tuple[str, ...] = ()  # the addresses that it has got so far
    saved_ns: int = 0  # when dockerd last saved its state, which tells one start from the next
    traced_ns: int = 0  # the time of its latest trace


class Question(msgspec.Struct, frozen=True):
    """The daemon's request for a survey."""

    installation: Installation
    stopped: tuple[str, ...] = ()  # the ids of containers that may have been removed


class Survey(msgspec.Struct, frozen=True):
    """The answer to a Question."""

    starting: tuple[Starting, ...] = ()
    removed: tuple[str, ...] = ()


class _Fixed(msgspec.Struct, frozen=True):
    IPv4Address: str = ""


class _Network(msgspec.Struct, frozen=True):
    NetworkID: str = ""  # empty until the container's first start
    IPAMConfig: _Fixed | None = None


class _Networks(msgspec.Struct, frozen=True):
    Networks: dict[str, _Network] | None = None


class _State(msgspec.Struct, frozen=True):
    Running: bool = False
    Restarting: bool = False


class _Config(msgspec.Struct, frozen=True):
    Hostname: str = ""


class _Saved(msgspec.Struct, frozen=True):
    """A container's config.v2.json."""

    Name: str
    State: _State
    Config: _Config = _Config()
    NetworkSettings: _Networks = _Networks()


class _Container(NamedTuple):
    saved_ns: int
    id: str
    saved: _Saved


def survey(question: Question) -> Survey:
    """List the containers that are starting, and those that were removed. Blocks. Raises OSError."""
    folder = Path(question.installation.DockerRootDir, "containers")
    ids = {each.name for each in folder.iterdir() if CONTAINER_ID.fullmatch(each.name)}
    containers = sorted(_read_all(folder, ids))
    network_ids = {
        name: network.NetworkID
        for each in containers
        for name, network in (each.saved.NetworkSettings.Networks or {}).items()
        if network.NetworkID
    }
    starting = []
    for each in containers:
        if each.saved.State.Running and not each.saved.State.Restarting:
            continue
        hosts = folder / each.id / "hosts"
        traced_ns = _traced_ns(question.installation, each, hosts)
        if time.time_ns() - traced_ns > TRACE_S * 10**9:
            continue
        networks = tuple(
            network.NetworkID or network_ids.get(name, name)
            for name, network in (each.saved.NetworkSettings.Networks or {}).items()
            if not (network.IPAMConfig and network.IPAMConfig.IPv4Address)
        )
        addresses = (
            _addresses(hosts, each.saved.Config.Hostname) if _changed_ns(hosts) > each.saved_ns else ()
        )
        name = each.saved.Name.removeprefix("/")
        starting.append(Starting(each.id, name, networks, addresses, each.saved_ns, traced_ns))
    return Survey(tuple(starting), tuple(id_ for id_ in question.stopped if id_ not in ids))


def _read_all(folder: Path, ids: set[str]) -> Iterator[_Container]:
    """Yield each container's saved state, skipping those that are just being created or removed."""
    for id_ in ids:
        path = f"{folder}/{id_}/config.v2.json"
        with contextlib.suppress(OSError, ValueError, RecursionError):
            saved_ns = os.stat(path).st_ctime_ns
            yield _Container(saved_ns, id_, _read(path, saved_ns))


@functools.lru_cache(4096)
def _read(path: str, _saved_ns: int) -> _Saved:
    return msgspec.json.decode(Path(path).read_bytes(), type=_Saved)


def _traced_ns(installation: Installation, container: _Container, hosts: Path) -> int:
    """Return the time of a stopped container's latest trace of a start, or 0 if it is not asking yet."""
    hosts_ns = _changed_ns(hosts)
    if installation.creates_process_first:
        return hosts_ns if hosts_ns > _changed_ns(hosts.with_name("hostname")) >= container.saved_ns else 0
    root = Path(installation.DockerRootDir)
    mount, mounted_ns = root / "rootfs/overlayfs" / container.id, 0
    with contextlib.suppress(OSError, ValueError):
        layer = (root / "image/overlay2/layerdb/mounts" / container.id / "mount-id").read_text()
        mount = root / "overlay2" / layer / "merged"
        mounted_ns = _changed_ns(root / "overlay2" / layer / "work/work")  # which each mount recreates
    # `docker restart` keeps the file system mounted, and starts the container once it has saved its state.
    return max(mounted_ns, container.saved_ns, hosts_ns) if _changed_ns(mount) else 0


def _changed_ns(path: Path) -> int:
    try:
        return path.stat().st_ctime_ns
    except (OSError, ValueError):
        return 0


def _addresses(hosts: Path, hostname: str) -> tuple[str, ...]:
    """Return the addresses that a hosts file lists for the container itself."""
    try:
        with hosts.open(errors="replace") as file:
            lines = [line.split() for line in file.read(HOSTS_MAX_BYTES).splitlines()]
    except OSError:
        return ()
    return tuple(words[0][:64] for words in lines if hostname in words[1:])[: engine.ALIASES_MAX]


async def locked(path: str, containers: Sequence[str], patience_s: float) -> list[str]:
    """Return those of ``containers`` that dockerd has locked, as it does while it starts or connects them.

    A locked container is one that dockerd does not describe, although it keeps answering other requests.
    Raises engine.UNANSWERED, or trio.TooSlowError if a ping takes longer than ``patience_s``.
    """
    waiting = dict.fromkeys(containers)

    async def ping() -> None:
        with trio.fail_after(patience_s):
            await engine.fetch(path, "/_ping")

    async def inspect(container: str) -> None:
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
            await engine.fetch(path, f"/containers/{quote(container, safe='')}/json")
        del waiting[container]
        if not waiting:
            nursery.cancel_scope.cancel()

    await ping()
    async with trio.open_nursery() as nursery:
        for container in [*waiting]:
            nursery.start_soon(inspect, container)
        quiet = 0
        with contextlib.suppress(*engine.UNANSWERED, trio.TooSlowError):
            # Wait longer if several are left, because some of those may only be slow.
            while waiting and quiet < QUIET_ROUNDS * min(len(waiting), 2):
                before = len(waiting)
                await trio.sleep(QUIET_S)
                await ping()
                quiet = quiet + 1 if len(waiting) == before else 0
        nursery.cancel_scope.cancel()
    return [*waiting]


async def answer(path: str, verb: str, subject: str, *, is_up: bool) -> list[str]:
    """Answer one of the daemon's requests (dnshelper.py). Raises engine.UNANSWERED, trio.TooSlowError.

    ``is_up`` is false if dockerd may still be booting, when it leaves all requests unanswered.
    """
    if verb == "locked":
        return await locked(path, subject.split(), PING_S if is_up else BOOTING_PING_S)
    if verb == "installation":
        return [msgspec.json.encode(await engine.get(path, "/info", Installation)).decode()]
    found = await trio.to_thread.run_sync(survey, msgspec.json.decode(subject, type=Question))
    return [msgspec.json.encode(found).decode()]
