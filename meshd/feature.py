"""How a package declares what it adds to the daemon. features.py lists the declarations."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from meshd.http.route import Route
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks


class Metric(NamedTuple):
    """One family of Prometheus metrics."""

    name: str  # without the prefix `meshd_` and a counter's suffix `_total`
    description: str
    # Returns the metric's value or, if it has ``labels``, a mapping from label value to metric value. With
    # several labels, the keys are tuples.
    read: Callable[[Cluster], float | Mapping[Any, float]]
    labels: tuple[str, ...] = ()
    counter: bool = False  # otherwise it is a gauge


class Feature(NamedTuple):
    """The hooks, HTTP routes and metrics that one package adds to the daemon.

    Routes and metrics are static, so that the manual can list them without a running daemon.
    """

    hooks: Callable[[Cluster], Hooks]  # creates the feature's state for one daemon, without any I/O
    routes: Sequence[Route] = ()
    metrics: Sequence[Metric] = ()
