"""Follows the names, labels and health of Docker's containers, which Docker does not pass to a driver.

Docker 29 passes the container's name to the IPAM driver (ipam.py), but neither aliases nor later renames.

Access to Docker's socket is equivalent to root, so the network-facing daemon does not have it. A separate
program reads the names (namesender.py). When the first Docker endpoint appears, the daemon connects to that
program's socket, and systemd starts it. If the setting [docker] names is on, the daemon reads the names
itself. A driver call never waits for the names, because Docker is blocked until the driver answers.
"""

import contextlib
import errno
from collections.abc import AsyncGenerator
from pathlib import Path

import msgspec
import structlog
import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.config import API_READ_BYTES
from meshd.docker import engine
from meshd.docker.describe import Describer, may_be_dockers
from meshd.docker.dnswarning import DnsWarning
from meshd.docker.engine import ContainerFacts
from meshd.docker.labelstore import LabelStore
from meshd.runtime import wakeups
from meshd.runtime.cluster import Cluster

log = structlog.get_logger("meshd.docker")

SOCKET = "docker-names.sock"
RETRY_S = 5.0
LINE_MAX_BYTES = 1 << 20
ALARM = AlarmKind("docker-names", check="names")


class ContainerNames:
    """Keeps endpoints' names up to date with Docker's.

    ``run`` waits for the event ``wanted``, which is set once this host has a Docker endpoint.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.wanted = trio.Event()
        self.describer = Describer(cluster)
        self._labels = LabelStore(cluster.settings.host.state_dir)
        self.dns_warning = DnsWarning(cluster)

    async def run(self) -> None:
        """Follow the container names for ever, reconnecting if the engine is down."""
        if any(map(may_be_dockers, self._cluster.attachments.values())):
            self.wanted.set()
        await self.wanted.wait()
        while True:
            try:
                await self._follow()
            except engine.UNANSWERED as error:
                self._trouble(error)
            except trio.TooSlowError:
                self._trouble(engine.Refused(f"no answer within {engine.ANSWER_S:g} s"))
            except Exception as error:  # a bug here must not stop the daemon: nothing else depends on names
                log.error("reading container names failed", exc_info=error)
            await trio.sleep_until(wakeups.after(RETRY_S))

    def _trouble(self, error: Exception) -> None:
        """Raise an alarm if access to Docker's socket is denied. Other errors are temporary: log them."""
        settings = self._cluster.settings.docker
        if settings.names and isinstance(error, OSError) and error.errno in (errno.EACCES, errno.EPERM):
            turn_off = shell.command("sed", "-i", r"s/\bnames *= *true/names = false/", self._cluster.source)
            self._cluster.alarms.report(
                ALARM(
                    f"cannot read container names: {settings.socket}: {error.strerror}",
                    "add the daemon's user to the socket's group, which amounts to root, and restart meshd; "
                    "under systemd, turn off [docker] names instead",
                    remedy=f"{turn_off} && systemctl restart meshd",
                )
            )
        else:
            log.info("cannot read container names for now", error=str(error), seldom=True)

    async def _follow(self) -> None:
        """Copy containers' names, labels and health to their endpoints, until the connection ends.

        The connection is either to Docker itself or to the helper program namesender.py.
        """
        docker, sender = self._cluster.settings.docker, Path(self._cluster.settings.host.run_dir, SOCKET)
        source = engine.follow(docker.socket) if docker.names else _heard(sender)
        async with contextlib.aclosing(source):
            async for endpoints in source:
                self._cluster.alarms.clear(ALARM)
                await self._describe(endpoints)

    async def _describe(self, container: list[ContainerFacts]) -> None:
        await self.describer.apply([await self._labels.complete(each) for each in container if each.endpoint])
        await self._labels.update(container)
        if container and container[0].docker:
            self.dns_warning.docker_is(container[0].docker)
            self.dns_warning.review()


async def _heard(path: Path) -> AsyncGenerator[list[ContainerFacts], None]:
    """Yield the container descriptions from the helper program namesender.py, until it disconnects.

    Raises OSError, trio.BrokenResourceError, msgspec.DecodeError.
    """
    async with await trio.open_unix_socket(str(path)) as stream:
        rest = b""
        while len(rest) <= LINE_MAX_BYTES and (some := await stream.receive_some(API_READ_BYTES)):
            *lines, rest = (rest + bytes(some)).split(b"\n")
            for line in lines:
                yield msgspec.json.decode(line, type=list[ContainerFacts])
