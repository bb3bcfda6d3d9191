"""Remembers the labels of podman's containers, which `podman network connect` has no option for.

podman deletes a container's options for a network when the container is disconnected from it. Without its
labels, a container that is connected again would leave its isolation. podman does not tell a plugin when a
container is removed, so the oldest files are deleted once there are too many.
"""

import hashlib
from pathlib import Path

import msgspec

from meshd.errors import StateError
from meshd.system.storage import files

FOLDER = "podman-labels"  # in state_dir, with one JSON file for each container and network
FILES_MAX = 4096  # for each of the two suffixes
# podman still passes the labels in a GIVEN file. A NEEDED file is their only copy, so short-lived containers
# must not displace it.
GIVEN, NEEDED = ".given", ".needed"


class SavedContainerLabels:
    """The labels of one container on one network. Methods block, and raise StateError."""

    def __init__(self, state_dir: str, container: str, network: str) -> None:
        self._folder = Path(state_dir, FOLDER)
        name = hashlib.blake2b(f"{container}/{network}".encode(), digest_size=16).hexdigest()
        self._given, self._needed = (self._folder / f"{name}{suffix}" for suffix in (GIVEN, NEEDED))

    def save(self, labels: dict[str, str]) -> None:
        """Save the labels that podman has passed."""
        text = msgspec.json.encode(labels, order="sorted")
        with files.as_state_errors(self._folder):
            self._needed.unlink(missing_ok=True)
            if files.read(self._given) == text:
                self._given.touch()
                return
            self._folder.mkdir(mode=0o700, exist_ok=True)
            files.write(self._given, text.decode())
            self._prune(GIVEN)

    def refresh(self, labels: dict[str, str]) -> None:
        """Save the labels of a container that is being disconnected, unless they are the recalled ones."""
        with files.as_state_errors(self._folder):
            if not self._needed.exists():
                self.save(labels)

    def load_labels(self) -> dict[str, str]:
        """Return the saved labels, or {} if the container never had any."""
        with files.as_state_errors(self._folder):
            if self._given.exists():
                self._given.replace(self._needed)
                files.sync_dir(self._folder)
                self._needed.touch()
                self._prune(NEEDED)
            if (text := files.read(self._needed)) is None:
                return {}
            self._needed.touch()
        try:
            return msgspec.json.decode(text, type=dict[str, str])
        except (msgspec.DecodeError, ValueError) as error:
            raise StateError(f"{self._needed} is damaged: {error}") from None

    def _prune(self, suffix: str) -> None:
        paths = [path for path in self._folder.iterdir() if path.suffix == suffix]
        if len(paths) > FILES_MAX:  # delete an eighth, so that this is rare
            for path in sorted(paths, key=lambda each: each.stat().st_mtime_ns)[: -FILES_MAX * 7 // 8]:
                path.unlink()
