"""The API's routes for static DNS records."""

import msgspec

from meshd.errors import NotFound
from meshd.features.dns import records
from meshd.features.dns.records import StaticNames
from meshd.model import text_ip
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.rollout import Rollout
from meshd.system.http.route import (
    OFFLINE,
    CreateResult,
    QueryParameter,
    RequestContext,
    Route,
    offline_hosts,
)

ADDRESS = QueryParameter("address", "Remove only this address.")


class RecordShape(msgspec.Struct, frozen=True):
    """A static DNS record."""

    name: str
    addresses: list[str]


class RecordRemoved(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of removing a static DNS record. ``removed`` is false if it was removed before."""

    removed: bool
    warnings: list[str] = []


def _describe_record(static_names: StaticNames, name: str) -> RecordShape:
    return RecordShape(name, sorted(map(text_ip, static_names.get(name, ()))))


async def _list_dns_records(static_names: StaticNames, call: RequestContext) -> list[RecordShape]:
    """List the static DNS records."""
    return [_describe_record(static_names, name) for name in sorted(static_names)]


async def _add_dns_record(
    cluster: Cluster, static_names: StaticNames, call: RequestContext, body: records.RecordRequest
) -> CreateResult[RecordShape]:
    """Add an address to a static DNS record."""
    name, new = await records.add(cluster, body)
    return CreateResult(_describe_record(static_names, name), new)


async def _remove_dns_record(cluster: Cluster, call: RequestContext) -> RecordRemoved:
    """Remove a static DNS record, or one of its addresses."""
    name = call.path_value
    address = call.request.query.get("address")
    rollout = Rollout(cluster, offline_hosts(cluster, call))
    missing = None
    try:
        await records.remove(cluster, name, address)
    except NotFound as error:
        missing = error
    await rollout.confirm(records.find_tombstones(cluster, name, address))
    warnings = rollout.finish(
        f"the static name {name} is removed" if address is None else f"{address} is removed"
    )
    if missing and not warnings:
        raise missing
    return RecordRemoved(missing is None, warnings)


ROUTES = (
    Route("GET", "/v1/dns", _list_dns_records),
    Route("POST", "/v1/dns", _add_dns_record, "name-add"),
    Route("DELETE", "/v1/dns/{name}", _remove_dns_record, "name-remove", (ADDRESS, OFFLINE)),
)
