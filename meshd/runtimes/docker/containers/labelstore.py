"""Keeps each Docker container's verified labels on disk, for as long as the container exists.

A container's own labels can be told from its image's only while Docker has the image. With the containerd
image store, a rebuild or `docker rmi --force` deletes the image even if containers use it. A container's
labels and image never change, so the first result stays valid.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

import msgspec
import structlog
import trio

from meshd.errors import StateError
from meshd.runtimes.docker.helper.datadir import CONTAINER_ID
from meshd.runtimes.docker.helper.engine import ContainerFacts
from meshd.system.storage import files

log = structlog.get_logger("meshd.docker")

FOLDER = "docker-labels"  # in state_dir, with one JSON file per container


class LabelStore:
    """The labels of containers by their ids. Disk errors are logged, and otherwise ignored."""

    def __init__(self, state_dir: str) -> None:
        self._folder = Path(state_dir, FOLDER)

    async def complete(self, facts: ContainerFacts) -> ContainerFacts:
        """Return ``facts`` with the saved labels, if the container's labels could not be verified now."""
        if facts.labels is not None or not CONTAINER_ID.fullmatch(facts.container):
            return facts
        saved = await trio.to_thread.run_sync(self._read, facts.container)
        return msgspec.structs.replace(facts, labels=saved)

    async def update(self, described: Sequence[ContainerFacts]) -> None:
        """Save a container's verified labels, or delete the labels of removed containers."""
        for facts in described[:1]:  # all endpoints of a container have the same labels
            if facts.existing is not None or CONTAINER_ID.fullmatch(facts.container):
                try:
                    await trio.to_thread.run_sync(self._update, facts)
                except StateError as error:
                    why = error.what
                    log.warning("cannot update the saved labels of containers", error=why, seldom=True)

    def _update(self, facts: ContainerFacts) -> None:
        with files.as_state_errors(self._folder):
            if facts.existing is not None:
                self._keep_only(set(facts.existing))
            elif facts.removed:
                (self._folder / facts.container).unlink(missing_ok=True)
            elif facts.labels is not None and facts.labels != self._read(facts.container):
                self._folder.mkdir(mode=0o700, exist_ok=True)
                files.write(self._folder / facts.container, msgspec.json.encode(facts.labels).decode())

    def _keep_only(self, containers: Collection[str]) -> None:
        for path in self._folder.glob("*"):
            if path.name not in containers:
                path.unlink()

    def _read(self, container: str) -> dict[str, str] | None:
        path = self._folder / container
        try:
            return msgspec.json.decode(path.read_bytes(), type=dict[str, str])
        except FileNotFoundError:
            return None
        except (OSError, msgspec.DecodeError, ValueError) as error:
            log.warning(
                "cannot read a container's saved labels", file=str(path), error=str(error), seldom=True
            )
            return None
