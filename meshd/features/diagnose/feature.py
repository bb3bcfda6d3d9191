"""Diagnosis: doctor, trace and ping with their queries to other hosts."""

from collections.abc import Iterator, Sequence
from functools import partial

from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state.store import Change
from meshd.features.base import Feature
from meshd.features.diagnose.context import CLOCK, DoctorContext, TraceContext
from meshd.features.hosts import modulewatch
from meshd.model import Endpoint, HostId, Kind, NetworkId
from meshd.system.agent.hooks import Hooks, PeriodicJob
from meshd.system.agent.query import Handler
from meshd.system.agent.singleflight import SingleFlightByKey
from meshd.system.agent.tables import Tables
from meshd.system.http.route import Route
from meshd.system.process.ondemand import DeferredHandlers, on_demand

PATH_QUERIES = ("path-begin", "path-look", "path-end", "path-examine", "path-relay", "relay-obstacles")


@on_demand
async def _load_routes() -> Sequence[Route]:
    from meshd.features.diagnose.routes import ROUTES

    return ROUTES


@on_demand
async def _stopped_container_routes() -> Sequence[Route]:
    from meshd.features.diagnose.stopped import ROUTES

    return ROUTES


@on_demand
async def _fdb_routes() -> Sequence[Route]:
    from meshd.features.diagnose.fdb import ROUTES

    return ROUTES


class DiagnoseFeature(Feature):
    """Examines this host and the paths to other hosts."""

    routes = (
        DeferredHandlers(("/v1/diff", "/v1/doctor", "/v1/paths", "/v1/trace", "/v1/ping"), _load_routes),
        DeferredHandlers(("/v1/stopped",), _stopped_container_routes),
        DeferredHandlers(("/v1/fdb",), _fdb_routes),
    )

    def __init__(self, examiner: DoctorContext, context: TraceContext) -> None:
        self.cluster = context.cluster
        self.examiner = examiner
        self.context = context
        self.tables: Tables = self.cluster
        self.reconciler, self.kernel = self.cluster.reconciler, self.cluster.kernel
        self.removals: dict[HostId, float] = {}  # when each host last removed a Docker container's endpoint
        self.started_at: float = self.cluster.clock.now()
        self.fdb_listings = SingleFlightByKey(self._encode_fdb_entries)

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' queries, and check the host's kernel modules."""
        yield Hooks(
            on_record={Kind.ENDPOINT: self._note_docker_detach_time},
            jobs=[
                PeriodicJob(modulewatch.KernelModuleWatch(self.reconciler).check, every_s=modulewatch.CHECK_S)
            ],
            queries=[
                CLOCK.make_handler(self._clock),
                DeferredHandlers(("doctor",), self._doctor_handlers),
                DeferredHandlers(PATH_QUERIES, self._path_handlers),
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

    @on_demand
    async def _encode_fdb_entries(self, network: NetworkId) -> bytes:
        from meshd.features.diagnose.fdb import encode_entries

        return await encode_entries(self.cluster, network)

    @on_demand
    async def _doctor_handlers(self) -> list[Handler]:
        from meshd.features.diagnose.doctor import doctor

        return [doctor.EXAMINE.make_handler(lambda _: doctor.run_local_checks(self.examiner))]

    @on_demand
    async def _path_handlers(self) -> list[Handler]:
        from meshd.features.diagnose.evidence import evidence, sites
        from meshd.features.diagnose.trace import relay

        relaying = relay.RELAY.make_handler(partial(relay.answer, self.cluster))
        return [
            *evidence.path_query_handlers(self.cluster, self.context.accelerates),
            relaying,
            sites.relay_status_handler(self.cluster),
        ]
