"""The parts of the daemon that a diagnosis reads."""

from collections.abc import Awaitable, Callable, Sequence
from types import NoneType
from typing import NamedTuple

from meshd.core.plan.service_devices import ServiceIndex
from meshd.core.state.rulings import Judge, PolicyVerdict
from meshd.features.dns.server import Resolver
from meshd.features.hosts.mtuwatch import MtuWatch
from meshd.features.monitor.local import LocalChecks
from meshd.features.monitor.prober import DataPathProber
from meshd.features.policy.explain.kubeservices import ServiceCall
from meshd.features.services.model.table import ServiceTable
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.query import Query

CLOCK = Query("clock", NoneType, int)  # the answer is Unix time in milliseconds


class DoctorContext(NamedTuple):
    """The parts of the daemon that the checks read."""

    cluster: Cluster
    mtu_watch: MtuWatch
    local_checks: LocalChecks
    resolver: Resolver


class TraceContext(NamedTuple):
    """The parts of the daemon that a trace or ping reads."""

    cluster: Cluster
    services: ServiceTable
    served: ServiceIndex
    resolver: Resolver
    prober: DataPathProber
    judges: Sequence[Judge]  # one for each feature that enforces a network policy
    judge_call: Callable[
        ["ServiceCall", str], Awaitable[PolicyVerdict]
    ]  # by all policies, for a Kubernetes Service
    accelerates: Callable[[], bool]  # whether acceleration is active on this host
    watched: list[tuple[str, str, int]]  # client, target and port of each trace that waits for a connection
