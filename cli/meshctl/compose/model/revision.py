"""The numbered revisions of a project that `up --all` has deployed. No I/O."""

from collections.abc import Iterable

import msgspec

from meshctl.listing import Record

KEPT = 5  # the number of revisions that a host keeps, apart from the last good one

Digests = dict[str, dict[str, str]]  # of images, by name and then by architecture


class Content(msgspec.Struct):
    """What a revision deploys."""

    folder: str
    options: Record  # those that select the project
    settings: str  # a digest of the exported variables and the profiles
    files: dict[str, str]  # the digest of each path
    mounts: dict[str, str]  # the class of each mount
    services: dict[str, str]  # the name of each service's image
    images: Digests


class Revision(msgspec.Struct):
    """One deployment. Hosts store it, so a new field needs a default."""

    project: str
    number: int
    id: str  # random, because hosts that are cut off from each other may use the same number
    origin: str
    time_ms: int
    hosts: list[str]  # those of the placement
    content: Content
    is_complete: bool = False
    is_undone: bool = False  # whether a rollback has gone back past it
    jobs_since: set[str] = set()  # the jobs that later revisions have started

    @property
    def is_good(self) -> bool:
        """Whether a rollback may choose this revision."""
        return self.is_complete and not self.is_undone


History = list[Revision]  # oldest first


def newest(histories: Iterable[History]) -> History:
    """Return the history that ends with the latest revision."""
    return max(
        filter(None, histories),
        key=lambda each: (each[-1].number, each[-1].time_ms, each[-1].is_complete),
        default=[],
    )


def extend(history: History, revision: Revision) -> History:
    """Add a revision, and drop the oldest ones."""
    good = [each for each in history if each.is_good][-1:]
    return [*(each for each in history if each in good or each in history[1 - KEPT :]), revision]


def rollback_target(history: History) -> Revision | None:
    """Return the last good revision before the current one."""
    *earlier, current = history
    for each in reversed(earlier):
        if each.is_good and not (current.is_complete and each.content == current.content):
            return each
    return None
