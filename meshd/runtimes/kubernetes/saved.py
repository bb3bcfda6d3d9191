"""Keeps the rules in a file, so that a restarted daemon enforces them while the watcher is down.

The file is in the run directory, because no pod outlives a reboot. It is a log of JSON lines, so one pod's
change costs one short write. Once the log has doubled, it is replaced by a snapshot.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import msgspec
import structlog

from meshd.runtimes.kubernetes.protocol import Update
from meshd.runtimes.kubernetes.tables import PodInterface
from meshd.system.storage import files

log = structlog.get_logger("meshd.kubernetes")

FILE = "kubernetes-rules"
SLACK_BYTES = 64 << 10  # by how much the log may exceed twice its snapshot


class PortEntry(msgspec.Struct, frozen=True, tag="port"):
    """The pod on a bridge port, or None once the port is deleted."""

    port: str
    interface: PodInterface | None


class ConfirmationTime(msgspec.Struct, frozen=True, tag="confirmed"):
    """The Unix time at which the rules were last known to be current."""

    at: float


Entry = Update | PortEntry | ConfirmationTime


class SavedRules:
    """The file of rules. ``snapshot`` returns entries that stand for all that were appended so far."""

    def __init__(self, run_dir: Path, snapshot: Callable[[], Iterable[Entry]]) -> None:
        self.path = run_dir / FILE
        self._snapshot = snapshot
        self._room = 0  # how many bytes may be appended before the next snapshot

    def read(self) -> list[Entry]:
        """Return the saved entries, or none if the file is damaged. An unfinished last line is ignored."""
        try:
            decoder = msgspec.json.Decoder(Entry)
            return [decoder.decode(line) for line in self.path.read_bytes().split(b"\n")[:-1]]
        except FileNotFoundError:
            return []
        except (OSError, ValueError) as error:
            log.warning("cannot read the saved NetworkPolicy rules", file=str(self.path), error=str(error))
            return []

    def append(self, entry: Entry) -> None:
        """Save an entry that ``snapshot`` already reflects."""
        (line,) = _encode_json_lines([entry])
        self._room -= len(line)
        if self._room < 0 or not self.path.exists():
            self.compact_log()
            return
        with self._delete_on_write_error(), self.path.open("ab") as file:
            file.write(line)

    def compact_log(self) -> None:
        """Replace the log by a snapshot."""
        with self._delete_on_write_error():
            snapshot = b"".join(_encode_json_lines(self._snapshot()))
            files.replace(self.path, [snapshot])
            self._room = SLACK_BYTES + len(snapshot)

    @contextlib.contextmanager
    def _delete_on_write_error(self) -> Iterator[None]:
        """Delete the file if a write fails, because a later start must not bring back outdated rules."""
        try:
            yield
        except OSError as error:
            log.warning("cannot save the NetworkPolicy rules", error=str(error), seldom=True)
            self.delete()

    def delete(self) -> None:
        """Delete the file."""
        self._room = 0
        for path in (self.path, self.path.with_suffix(".tmp")):
            with contextlib.suppress(OSError):
                path.unlink()


def _encode_json_lines(entries: Iterable[Entry]) -> Iterator[bytes]:
    return (msgspec.json.encode(each) + b"\n" for each in entries)
