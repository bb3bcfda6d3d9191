"""How a package declares what it adds to the daemon. features.py builds all features."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from meshd.http.route import Route
from meshd.ondemand import Deferred
from meshd.runtime.hooks import Hooks

F = TypeVar("F")


class Metric(NamedTuple, Generic[F]):
    """One family of Prometheus metrics, read from a feature of class F."""

    name: str  # without the prefix `meshd_` and a counter's suffix `_total`
    description: str
    # Returns the metric's value or, if it has ``labels``, a mapping from label value to metric value. With
    # several labels, the keys are tuples.
    read: Callable[[F], float | Mapping[Any, float]]
    labels: tuple[str, ...] = ()
    counter: bool = False  # otherwise it is a gauge


class Feature:
    """The state, hooks, HTTP routes and metrics that one package adds to the daemon.

    The constructor takes everything that the feature uses, and creates its state without any I/O. Routes and
    metrics belong to the class, so that the manual can list them without a running daemon.
    """

    routes: ClassVar[Sequence[Route | Deferred[Route]]] = ()
    """A handler's parameters before ``call`` receive the feature's attributes of the same names."""
    metrics: ClassVar[Sequence[Metric[Any]]] = ()

    def hooks(self) -> Iterator[Hooks]:
        """Yield the functions that the daemon calls. A large feature yields one ``Hooks`` per job."""
        yield from ()


async def load_routes(entries: Iterable[Route | Deferred[Route]]) -> list[Route]:
    """Return the routes that entries of ``Feature.routes`` stand for."""
    routes: list[Route] = []
    for each in entries:
        routes += await each.load() if isinstance(each, Deferred) else [each]
    return routes
