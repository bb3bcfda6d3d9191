"""Writes and shows the records that say which host has each Compose service's data.

Of two concurrent versions, the later decision of an operator wins: a confirmed move, or a removal. Without
one, the earlier first deployment wins. So a routine `up` on a host that is cut off never undoes a move.
"""

import hashlib
from typing import Annotated

import msgspec

from meshd.core.state.edits import TIME_MAX_MS
from meshd.errors import BadRequest, Conflict
from meshd.model import ID_BYTES, DataLocation, Item, Kind, RecordedMount, Short, Version
from meshd.runtimes.docker.helper.projects import ProjectName
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.http.body import convert_to_type
from meshd.system.http.route import QueryParameter, RemovedShape, RequestContext, Route

UPDATE_BITS = 20  # the low bits of ``Version.counter``, which count routine updates
MOUNTS_MAX_BYTES = 16_000
SERVICE = QueryParameter("service", "The Compose service.", required=True)


class ComposeDataRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where a service's data is. Only a ``confirmed`` request may name another host than the record does."""

    service: Short
    host: Short
    mounts: Annotated[tuple[RecordedMount, ...], msgspec.Meta(min_length=1, max_length=256)]
    confirmed: bool = False
    folder: Annotated[str, msgspec.Meta(max_length=4096)] = ""


class ComposeData(msgspec.Struct, frozen=True):
    """Where a service's data is. ``gone`` is true if that host has left the cluster or was forgotten."""

    project: str
    service: str
    host: str
    gone: bool
    mounts: tuple[RecordedMount, ...]
    folder: str


def list_locations(tables: Tables, project: str) -> list[ComposeData]:
    """Describe a project's records."""
    found = tables.data_locations
    return [describe_location(tables, found[key]) for key in sorted(found) if key[0] == project]


def describe_location(tables: Tables, location: DataLocation) -> ComposeData:
    """Describe a record, with the name that its machine has in the cluster now."""
    members = tables.members.keys() - tables.gone()
    names = {tables.host_name(host) for host in members if tables.data_locations.is_on(location, host)}
    name = location.host_name if location.host_name in names or not names else min(names)
    return ComposeData(location.project, location.service, name, not names, location.mounts, location.folder)


async def _list_compose_data(cluster: Cluster, call: RequestContext) -> list[ComposeData]:
    """List which host has the data of each Compose service."""
    return [describe_location(cluster, cluster.data_locations[key]) for key in sorted(cluster.data_locations)]


async def _record_compose_data(
    cluster: Cluster, call: RequestContext, body: ComposeDataRequest
) -> ComposeData:
    """Record which host has a Compose service's data. Its containers on other hosts then get no calls."""
    project = convert_to_type(call.path_value, ProjectName, "project")
    host = next((each for each in cluster.hosts if cluster.host_name(each) == body.host), None)
    if host is None:
        raise BadRequest(
            f"there is no host {body.host!r}; nothing was recorded", "meshctl members lists them"
        )
    if len(msgspec.msgpack.encode(body.mounts)) > MOUNTS_MAX_BYTES:
        raise BadRequest(f"{body.service} has too many mounts to record", "mount a parent folder instead")
    facts = cluster.hosts[host]
    wanted = DataLocation(project, body.service, host, facts.name, facts.hardware, body.mounts, body.folder)
    current = cluster.data_locations.get((project, body.service))
    id_ = _record_id(project, body.service)
    before = cluster.store.get(Kind.DATA_LOCATION, id_)
    decision, counter, _ = before.version if before else (0, 0, b"")
    if current and cluster.data_locations.is_on(current, host):
        wanted = msgspec.structs.replace(wanted, folder=body.folder or current.folder)
        version = Version(decision, counter + 1, cluster.me)
    elif body.confirmed:
        version = _decision_version(cluster, decision)
    elif current:
        raise Conflict(
            f"the data of {body.service} is on {current.host_name}; the record was not changed",
            "meshctl compose up --dry-run says how to confirm a move",
        )
    else:
        seniority = max(TIME_MAX_MS - cluster.clock.wall_ms(), 1)
        version = Version(decision, seniority << UPDATE_BITS, cluster.me)
    if current is None or wanted != msgspec.structs.replace(current, proof=b""):
        await cluster.writer.commit([Item(Kind.DATA_LOCATION, id_, version, wanted)])
    return describe_location(cluster, wanted)


async def _forget_compose_data(cluster: Cluster, call: RequestContext) -> RemovedShape:
    """Forget which host has a Compose service's data. No data is deleted."""
    item = cluster.store.get(Kind.DATA_LOCATION, _record_id(call.path_value, call.request.query["service"]))
    if item is None or item.dead or not isinstance(item.body, DataLocation):
        return RemovedShape(removed=False)
    version = _decision_version(cluster, item.version.incarnation)
    body = msgspec.structs.replace(item.body, mounts=(), proof=b"")
    await cluster.writer.commit([Item(Kind.DATA_LOCATION, item.id, version, body, dead=True)])
    return RemovedShape(removed=True)


def _decision_version(cluster: Cluster, previous: int) -> Version:
    return Version(max(previous + 1, min(cluster.clock.wall_ms(), TIME_MAX_MS)), 0, cluster.me)


def _record_id(project: str, service: str) -> bytes:
    return hashlib.blake2b(
        f"{project}/{service}".encode(), digest_size=ID_BYTES, person=b"meshd data"
    ).digest()


ROUTES = (
    Route("GET", "/v1/compose", _list_compose_data),
    Route("POST", "/v1/compose/{project}", _record_compose_data, "compose-record"),
    Route("DELETE", "/v1/compose/{project}", _forget_compose_data, "compose-forget", (SERVICE,)),
)
