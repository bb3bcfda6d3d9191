"""How a package declares what it adds to the daemon. assembly.py builds all features."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar

from meshd.model import NetworkId
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, RecordUpdate
from meshd.system.http.route import Route

F = TypeVar("F")
P = TypeVar("P", bound="Part")


class Metric(NamedTuple, Generic[F]):
    """One family of Prometheus metrics, read from a feature of class F."""

    name: str  # without the prefix `meshd_` and a counter's suffix `_total`
    description: str
    # Returns the metric's value or, if it has ``labels``, a mapping from label value to metric value. With
    # several labels, the keys are tuples.
    read: Callable[[F], float | Mapping[Any, float]]
    labels: tuple[str, ...] = ()
    counter: bool = False  # otherwise it is a gauge


class EditableRecordKind(NamedTuple):
    """Describes a kind of record that operators edit on any host, so that a lost edit can be reported.

    Each function takes a record's body.
    """

    subject: Callable[[Any, str], str]  # names the object, given its network's name
    settings: Callable[[Any], dict[str, object] | None] = lambda _: {}  # None if the object is being removed
    # For a network's contents: the id that the object has after a merge into the given network.
    id_on: Callable[[Any, NetworkId], bytes] = lambda _, network: network


class Feature:
    """The state, hooks, HTTP routes and metrics that one package adds to the daemon.

    The constructor takes everything that the feature uses, and creates its state without any I/O. Routes and
    metrics belong to the class, so that the manual can list them without a running daemon.
    """

    routes: ClassVar[Sequence[Route]] = ()
    """A handler's parameters before ``call`` receive the feature's attributes of the same names."""
    metrics: ClassVar[Sequence[Metric[Any]]] = ()
    editable: ClassVar[Mapping[int, EditableRecordKind]] = {}  # by record kind

    def hooks(self) -> Iterator[Hooks]:
        """Yield the functions that the daemon calls. A large feature yields one ``Hooks`` per job."""
        yield from ()


class Part(Protocol):
    """Some of a feature's objects, with their hooks."""

    def hooks(self) -> Iterator[Hooks]:
        """Yield the functions that the daemon calls."""


class LazyPart(Generic[P]):
    """A part of a feature that has no rules, tasks or periodic jobs until a record or a request needs it.

    ``build`` creates the part. ``needed_by`` maps record kinds to functions that say whether a record's body
    needs it. ``Cluster.add_hooks`` lists the limits on the part's hooks.
    """

    def __init__(
        self, cluster: Cluster, build: Callable[[], P], needed_by: Mapping[int, Callable[[Any], object]]
    ) -> None:
        self._cluster = cluster
        self._build = build
        self._needed_by = needed_by
        self._part: P | None = None

    def hooks(self) -> Iterator[Hooks]:
        """Yield the part's hooks if a stored record needs it. Otherwise watch for such a record."""
        store = self._cluster.store
        if any(needs(item.body) for kind, needs in self._needed_by.items() for item in store.live(kind)):
            self._part = self._build()
            yield from self._part.hooks()
        else:
            yield Hooks(on_record=dict.fromkeys(self._needed_by, self._add_if_record_needs_it))

    def get(self) -> P:
        """Return the part. The first call adds it to the running daemon."""
        if self._part is None:
            self._part = self._build()
            for hooks in self._part.hooks():
                self._cluster.add_hooks(hooks)
        return self._part

    def _add_if_record_needs_it(self, change: RecordUpdate) -> None:
        if self._part is None and change.body is not None and self._needed_by[change.key.kind](change.body):
            # Not at once: the store may have further changes that the lookup tables do not reflect yet.
            self._cluster.tasks.background(self._add)

    async def _add(self) -> None:
        self.get()
