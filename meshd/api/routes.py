"""The API's routes that span all features: health, metrics, status, events and reports."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Annotated, Any

import msgspec
import trio

from meshd import __version__
from meshd.api import openapi, report
from meshd.api.metrics import MetricsPage
from meshd.api.status import StatusShape
from meshd.assembly import FEATURES
from meshd.features.services.ports import closed
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.events import Event, EventBus
from meshd.system.http.exchange import NDJSON, Response
from meshd.system.http.route import (
    ALL_HOSTS,
    SWITCH,
    QueryParameter,
    RequestContext,
    ResponseContent,
    Route,
    json_response,
)

FOLLOW = QueryParameter("follow", "1 keeps the response open and streams new events.", SWITCH)


class VersionShape(msgspec.Struct, frozen=True):
    """The daemon's version."""

    version: str


class ReadyShape(msgspec.Struct, frozen=True):
    """Whether the daemon has started: it has adopted the kernel's state, and the API and gossip run."""

    ready: bool


class EventShape(msgspec.Struct, frozen=True):
    """An event. ``time`` is in Unix seconds. Each ``kind`` has more fields (docs/reference/events.md)."""

    time: float
    kind: str


async def _get_health(
    cluster: Cluster, call: RequestContext
) -> Annotated[Response, ResponseContent(ReadyShape, statuses=(200, 503))]:
    """Check whether the daemon has finished starting."""
    ready = cluster.ready
    return json_response(ReadyShape(ready), 200 if ready else 503)


async def _get_metrics(
    metrics_page: MetricsPage, call: RequestContext
) -> Annotated[Response, ResponseContent(str, "text/plain")]:
    """Get this host's metrics in Prometheus' text format."""
    return await metrics_page.response()


async def _get_openapi(call: RequestContext) -> dict[str, Any]:
    """Get the OpenAPI description of this API."""
    return await trio.to_thread.run_sync(openapi.build_openapi_document, ALL_ROUTES)


async def _get_version(call: RequestContext) -> VersionShape:
    """Get the daemon's version."""
    return VersionShape(__version__)


async def _get_status(status: Callable[[], StatusShape], call: RequestContext) -> StatusShape:
    """Get a summary of this host, the cluster and current problems."""
    return status()


async def _list_events(
    events: EventBus, call: RequestContext
) -> Annotated[Response, ResponseContent(EventShape, NDJSON)]:
    """List recent events, one JSON object per line."""
    if not call.switch("follow"):
        return Response(body=b"".join(map(_event_line, events.recent())), content_type=NDJSON)
    return Response(stream=_stream_event_lines(events), content_type=NDJSON)


def _event_line(event: Event) -> bytes:
    return msgspec.json.encode(event) + b"\n"


async def _stream_event_lines(bus: EventBus) -> AsyncGenerator[bytes, None]:
    async with aclosing(bus.follow()) as events:
        async for event in events:
            yield _event_line(event)


async def _get_report(cluster: Cluster, call: RequestContext) -> dict[str, dict[str, str]]:
    """Collect diagnostic files, by host name and file name. They contain no keys."""
    hosts = cluster.alive() if call.switch("all") else [cluster.me]
    return await report.collect_files_from_hosts(cluster, hosts)


OWN_ROUTES = (
    Route("GET", "/healthz", _get_health),
    Route("GET", "/metrics", _get_metrics),
    Route("GET", "/v1/openapi.json", _get_openapi),
    Route("GET", "/v1/version", _get_version),
    Route("GET", "/v1/status", _get_status),
    Route("GET", "/v1/closed-ports", closed.list_closed_ports, query=closed.FILTERS),
    Route("GET", "/v1/events", _list_events, query=(FOLLOW,)),
    Route("GET", "/v1/report", _get_report, query=(ALL_HOSTS,)),
)
ALL_ROUTES = (*OWN_ROUTES, *(route for feature in FEATURES for route in feature.routes))
