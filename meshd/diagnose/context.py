"""The parts of the daemon that a diagnosis reads. The diagnosis itself is loaded on demand."""

from collections.abc import Awaitable, Callable, Sequence
from types import NoneType
from typing import TYPE_CHECKING, NamedTuple

from meshd.dns.server import Resolver
from meshd.hosts.mtuwatch import MtuWatch
from meshd.monitor.local import LocalChecks
from meshd.monitor.prober import Prober
from meshd.plan.served import Served
from meshd.runtime.cluster import Cluster
from meshd.runtime.query import Query
from meshd.services.table import ServiceTable
from meshd.state.rulings import Judge, Ruling

if TYPE_CHECKING:
    from meshd.policy.kubeservices import Call

# The answer is Unix time in milliseconds. Loading its handler on demand would distort the measurement.
CLOCK = Query("clock", NoneType, int)


class Doctor(NamedTuple):
    """The parts of the daemon that the checks read."""

    cluster: Cluster
    mtu_watch: MtuWatch
    local_checks: LocalChecks


class Context(NamedTuple):
    """The parts of the daemon that a trace or ping reads."""

    cluster: Cluster
    services: ServiceTable
    served: Served
    resolver: Resolver
    prober: Prober
    judges: Sequence[Judge]  # one for each feature that enforces a network policy
    judge_call: Callable[["Call", str], Awaitable[Ruling]]  # by all policies, for a Kubernetes Service
