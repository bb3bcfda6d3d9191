"""The interface by which a feature takes part in `apply` and `export`. dns/manifest.py is a short example."""

import enum
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import ClassVar, Literal, TypeVar

import msgspec

from meshd.features.apply.output import TomlWriter
from meshd.features.apply.ownership import ObjectKey, Ownership
from meshd.features.apply.tables import SourceFile, TomlTable
from meshd.system.agent.rollout import Rollout

S = TypeVar("S", bound="Section")
Action = Literal["add", "change", "remove"]


class Difference(msgspec.Struct, frozen=True):
    """One difference between the file and the cluster."""

    action: Action
    kind: str  # the kind of object, such as "network" or "rule"
    name: str  # the object's name, as NETWORK/NAME within a network. For a nameless object, its network's
    detail: str = ""


class ApplyStage(enum.Enum):
    """The order of changes. Within a stage, the sections take turns.

    A flow that is allowed both before and after is never interrupted, and one that is denied in both never
    passes. So the ways in from outside are closed first and opened last.
    """

    DISCONNECT = enum.auto()  # remove clients
    REMOVE = enum.auto()  # free what new objects may take over, such as subnets
    UNPUBLISH = enum.auto()
    PROTECT = enum.auto()  # enforce an interim policy, which also covers a new network's first endpoint
    WRITE = enum.auto()  # create and change objects
    TIGHTEN = enum.auto()  # replace the interim policy by the file's
    PUBLISH = enum.auto()
    CONNECT = enum.auto()  # add clients


Steps = Mapping[ApplyStage, Callable[[], Awaitable[None]]]


class ManifestRunState:
    """The state that the sections share during one export, or one attempt to apply a file."""

    def __init__(self, rollout: Rollout, ownership: Ownership, *, prune: bool) -> None:
        self.rollout = rollout
        self.ownership = ownership  # decides about the objects that the file does not have, without ``prune``
        self.prune = prune  # all objects that the file does not have are to be removed
        self.sections: list[Section] = []
        self.warnings: list[str] = []
        self.tests_passed = 0
        self._differences: dict[str, list[Difference]] = {}

    def section(self, form: type[S]) -> S:
        """Return another feature's section, which must precede the caller's (meshd/assembly.py)."""
        return next(each for each in self.sections if isinstance(each, form))

    def concerns(self, key: ObjectKey) -> bool:
        """Return whether the file has, or had, a network or a DNS name, or removes any of its objects."""
        return self.prune or self.ownership.concerns(key)

    def keys_under(self, parent: str) -> list[str]:
        """Return the keys of all sections with this ``parent``."""
        return [key for each in self.sections if each.parent == parent for key in each.keys]

    def report(self, action: Action, kind: str, name: str, detail: str = "", *, group: str = "") -> None:
        """Note a difference. Those of one ``group``, such as a network, are listed together."""
        self._differences.setdefault(group, []).append(Difference(action, kind, name, detail))

    def differences(self) -> list[Difference]:
        """List the differences by group, and those without a group last."""
        groups = sorted(self._differences, key=lambda group: (not group, group))
        return [each for group in groups for each in self._differences[group]]


class Section(ABC):
    """One feature's part of the file, for one ``ManifestRunState``.

    `apply` calls the methods from ``read`` to ``confirm`` in order, each on all sections before the next.
    Only the steps may change anything. `export` calls ``fetch``, ``load`` and ``export``.
    """

    parent: ClassVar[str] = ""  # "network" if the keys are within [network.NAME]; "" for the top level
    keys: ClassVar[tuple[str, ...]]

    @abstractmethod
    def read(self, top: TomlTable) -> None:
        """Parse the section's keys. Runs in a thread, so it must not read the cluster's state."""

    async def fetch(self) -> None:  # noqa: B027 - it is optional
        """Ask other hosts for objects of which this host has no records."""

    @abstractmethod
    def load(self) -> None:
        """Take a snapshot of the objects that exist. All sections do so at the same instant."""

    @abstractmethod
    async def compare(self, source: SourceFile) -> None:
        """Work out the changes, and report them. Raise errors within ``source.at``."""

    async def check(self, source: SourceFile) -> None:  # noqa: B027 - it is optional
        """Raise an error unless the changes can be made, now that those of all sections are known."""

    @abstractmethod
    def steps(self) -> Steps:
        """Return the functions that make the changes. None runs if no section has reported a difference."""

    async def confirm(self) -> None:  # noqa: B027 - it is optional
        """Have the hosts confirm the file's restrictions, including those that an earlier run has written."""

    @abstractmethod
    def export(self, output: TomlWriter) -> None:
        """Write the snapshot, sorted so that the same state gives the same text. Runs in a thread."""

    def omissions(self) -> Iterable[str]:
        """Describe the objects that neither `apply` nor `export` covers."""
        return ()
