"""Connects services to the daemon: their lookup table, data plane, API routes and periodic jobs."""

import functools
from typing import cast

from meshd.feature import Feature
from meshd.model import Endpoint, HostId, Kind, Rank, Service
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.services import hostports, manage, pins, records
from meshd.services.dataplane import DataPlane
from meshd.services.routes import ROUTES
from meshd.services.table import ServiceTable
from meshd.state.store import Change

RECHECK_S = 10.0


def _hooks(cluster: Cluster) -> Hooks:
    table = ServiceTable(cluster.networks, cluster.endpoints)
    plane = DataPlane(cluster, table)
    exchange = pins.PinExchange(cluster, table, plane.balancer.rules)
    failed: set[HostId] = set()

    def index_service(change: Change) -> None:
        service = change.body if isinstance(change.body, Service) else None
        known = service or change.former
        if isinstance(known, Service):
            manage.index_address(cluster, change)
            table.service_changed(known.network, change.key.id, service)

    def index_endpoint(change: Change) -> None:
        if not (table or cluster.served.services or plane.balancer.gone):
            return  # most hosts have no services, and this runs for every endpoint of the cluster
        id_, before = change.key.id, cast("Endpoint | None", change.former)
        table.endpoint_changed(id_, before, cluster.endpoints.get(id_))
        plane.balancer.endpoint_changed(id_, before)

    def index_network(change: Change) -> None:
        table.network_changed(change.key.id)

    def release_address(change: Change) -> None:
        if (ended := records.ended(change.before, change.item)) is not None:
            cluster.background(manage.release_address, cluster, ended)

    def index_member(change: Change) -> None:
        host, item = change.key.id, change.item
        down = item is not None and item.version.counter != Rank.ALIVE and host != cluster.me
        if down != (host in failed):
            failed.symmetric_difference_update({host})
            table.set_failed(failed)

    def index_host(_: Change) -> None:
        plane.follow_hosts()

    return Hooks(
        parts=[table, plane],
        index={
            Kind.SERVICE: index_service,
            Kind.LOCAL_SERVICE: index_service,
            Kind.ENDPOINT: index_endpoint,
            Kind.LOCAL_ENDPOINT: index_endpoint,
            Kind.MEMBER: index_member,
            Kind.HOST: index_host,
            Kind.FORGOTTEN: index_host,
            Kind.NETWORK: index_network,
            Kind.LOCAL_NETWORK: index_network,
        },
        on_record={Kind.SERVICE: release_address},
        tasks=[plane.follow, plane.do_chores, exchange.run],
        on_leave=[plane.withdraw],
        jobs=[
            Job(plane.recheck, every_s=RECHECK_S),
            Job(functools.partial(manage.tidy_local, cluster), every_s=RECHECK_S),
        ],
        rulesets=plane.balancer.rulesets,
        queries=[
            hostports.QUERY.answered_by(functools.partial(hostports.taken_here, cluster)),
            pins.QUERY.answered_by(exchange.receive),
        ],
    )


FEATURE = Feature(_hooks, ROUTES)
