"""Diagnosis: doctor, trace and ping with their queries to other hosts."""

from collections.abc import Iterator
from functools import partial

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.store import Change
from meshd.features.base import Feature
from meshd.features.diagnose import fdb, stopped
from meshd.features.diagnose.context import CLOCK, DoctorContext, TraceContext
from meshd.features.diagnose.doctor import doctor
from meshd.features.diagnose.evidence import evidence, sites
from meshd.features.diagnose.routes import ROUTES
from meshd.features.diagnose.trace import relay
from meshd.features.hosts import modulewatch
from meshd.model import Endpoint, HostId, Kind
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.singleflight import SingleFlightByKey
from meshd.system.agent.tables import Tables


class DiagnoseFeature(Feature):
    """Examines this host and the paths to other hosts."""

    routes = (*ROUTES, *stopped.ROUTES, *fdb.ROUTES)

    def __init__(self, examiner: DoctorContext, context: TraceContext) -> None:
        self.cluster = context.cluster
        self.examiner = examiner
        self.context = context
        self.tables: Tables = self.cluster
        self.reconciler, self.kernel = self.cluster.reconciler, self.cluster.kernel
        self.removals: dict[HostId, float] = {}  # when each host last removed a Docker container's endpoint
        self.started_at: float = self.cluster.clock.now()
        self.fdb_listings = SingleFlightByKey(partial(fdb.encode_entries, self.cluster))

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' queries, and check the host's kernel modules."""
        yield Hooks(
            on_record={Kind.ENDPOINT: self._note_docker_detach_time},
            jobs=[
                PeriodicJob(modulewatch.KernelModuleWatch(self.reconciler).check, every_s=modulewatch.CHECK_S)
            ],
            queries=[
                CLOCK.make_handler(self._clock),
                doctor.EXAMINE.make_handler(lambda _: doctor.run_local_checks(self.examiner)),
                *evidence.path_query_handlers(self.cluster, self.context.accelerates),
                relay.RELAY.make_handler(partial(relay.answer, self.cluster)),
                sites.relay_status_handler(self.cluster),
            ],
        )

    def _note_docker_detach_time(self, change: Change) -> None:
        if (
            change.body is None
            and isinstance(gone := change.former, Endpoint)
            and kind_of(gone) is EndpointKind.DOCKER
        ):
            self.removals[gone.host] = self.cluster.clock.now()

    async def _clock(self, _: None) -> int:
        return self.cluster.clock.wall_ms()
