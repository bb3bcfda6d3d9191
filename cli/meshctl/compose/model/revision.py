"""The numbered revisions of a project that `up --all` has deployed. No I/O."""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from meshctl.listing import Record

KEPT = 5  # the number of revisions that a host keeps, apart from the last good one

Digests = dict[str, dict[str, str]]  # of images, by name and then by architecture


class Tag(NamedTuple):
    """Where an image's name led on a host, when a deployment last looked at it."""

    digest: str
    is_declined: bool = False  # whether the user has chosen another image instead


Tags = dict[str, dict[str, Tag]]  # by host, and then by name


class Content(msgspec.Struct):
    """What a revision deploys."""

    folder: str
    options: Record  # those that select the project
    settings: str  # a digest of the exported variables, the profiles and the files' modes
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
    restores: int = 0  # for a rollback, the number of its target
    jobs_since: set[str] = set()  # the jobs that later revisions have started
    fetched_since: set[str] = set()  # the files that later revisions have taken over from other hosts
    tags: Tags = {}
    builders: set[str] | None = None  # the hosts whose source code its images may have; 0.2.2587 has None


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
    good = [each for each in history if each.is_complete][-1:]
    return [*(each for each in history if each in good or each in history[1 - KEPT :]), revision]


def since_complete(history: History) -> History:
    """Return the revisions whose containers may still run: the last complete one, and all later ones."""
    return history[max((index for index, each in enumerate(history) if each.is_complete), default=0) :]


def builders(history: History, built: list[str]) -> set[str]:
    """Return the hosts whose source code the ``built`` services may run."""
    if history and history[-1].builders is not None:
        return history[-1].builders
    # 0.2.2587 recorded only origins, and its last build may be older than the revisions that are kept.
    contents = (each.content for each in history)
    versions = {str([one.images.get(one.services.get(name, "")) for name in built]) for one in contents}
    is_older = len(versions) == 1 and history[0].number > 1
    return {"another host"} if is_older else {each.origin for each in history}


def rollback_target(history: History) -> Revision | None:
    """Return the revision that a failed deployment was to replace, unless that is in doubt."""
    good = since_complete(history)[0]
    latest = history[-1]
    return (
        good if good.is_complete and not latest.is_complete and latest.restores in (0, good.number) else None
    )
