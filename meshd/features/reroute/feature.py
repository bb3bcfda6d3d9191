"""Has outdated routes in running containers changed, and reports those that remain."""

import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress

import trio

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.state.networks.retired import all_subnets
from meshd.core.state.store import Change
from meshd.errors import Unavailable
from meshd.features.base import Feature
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import find_endpoint_by_hex_id
from meshd.features.networks import networks
from meshd.features.networks.retire import UNROUTED
from meshd.features.reroute.outdated import RouteChanges, recorded_routes, route_changes
from meshd.model import EndpointId, Kind, NetworkId, text_first
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks
from meshd.system.http.route import RequestContext, Route

OUTDATED = AlarmKind("container-routes", check="networks")
RETRY_S = (0.5, 30.0)  # the delay doubles from the first value to the second

Installer = Callable[[str, RouteChanges], Awaitable[bool]]
"""Changes the routes in the namespace with an ``Attachment.netns_path``, and returns whether it could."""


async def _list_changes(cluster: Cluster, call: RequestContext) -> list[RouteChanges]:
    """List the routes that this host's running containers on a network lack, or no longer need."""
    network = networks.find_by_name_or_id(cluster, call.path_value)
    here = cluster.endpoints.at(network.id, cluster.me)
    found = (route_changes(cluster, id_, thorough=True) for id_ in here)
    return sorted(filter(None, found), key=lambda each: each.name)


async def _confirm_changes(cluster: Cluster, call: RequestContext, body: RouteChanges) -> RouteChanges:
    """Record that the caller has changed a container's routes. This is for `meshctl network reroute`."""
    await _record(cluster, find_endpoint_by_hex_id(cluster, body.id), body)
    return body


async def _record(cluster: Cluster, id_: EndpointId, done: RouteChanges) -> None:
    if (due := route_changes(cluster, id_, thorough=True)) is not None:
        added = {*due.add, *due.unless_routed} & {*done.add}
        routes = added.union(recorded_routes(cluster, id_)).difference(done.delete)
        await amend.update_attachment(cluster, id_, on_link=tuple(sorted(routes)))


class RerouteFeature(Feature):
    """Follows the local endpoints whose network has gained or lost a subnet."""

    routes = (
        Route("GET", "/v1/container-routes/{network}", _list_changes),
        Route("POST", "/v1/container-routes", _confirm_changes, "container-routes-confirm"),
    )

    def __init__(self, cluster: Cluster, install: Installer) -> None:
        self.cluster = cluster
        self._install = install
        self._doubtful: set[EndpointId] = set()  # the endpoints whose routes may be outdated
        self._changed = trio.Event()
        self._lock = trio.Lock()

    def hooks(self) -> Iterator[Hooks]:
        """Review an endpoint's routes when it or its network changes."""
        cluster = self.cluster

        def network_changed(change: Change) -> None:
            self._note(cluster.endpoints.at(change.key.id, cluster.me))

        yield Hooks(
            on_record={
                Kind.ATTACHMENT: lambda change: self._note([change.key.id]),
                **dict.fromkeys(networks.KINDS, network_changed),
            },
            tasks=[self._run],
            queries=[UNROUTED.make_handler(self._unrouted)],
        )

    def _note(self, ids: Iterable[EndpointId]) -> None:
        for id_ in ids:
            if id_ in self._doubtful or route_changes(self.cluster, id_) is not None:
                self._doubtful.add(id_)
                self._changed.set()

    async def _run(self) -> None:
        """Review the routes after each change, and ever more rarely while some stay outdated."""
        self._note(self.cluster.attachments)
        retry_s = RETRY_S[0]
        while True:
            with trio.move_on_after(retry_s if self._doubtful else math.inf) as waiting:
                await self._changed.wait()
            retry_s = min(2 * retry_s, RETRY_S[1]) if waiting.cancelled_caught else RETRY_S[0]
            self._changed = trio.Event()
            with suppress(Unavailable):  # a full disk has its own alarm
                await self._review()

    async def _review(self) -> None:
        """Let the installer change the routes, and update the alarm. Raises Unavailable (disk)."""
        cluster = self.cluster
        async with self._lock:
            for id_ in [*self._doubtful]:
                due = route_changes(cluster, id_)
                if due is not None and await self._install(cluster.attachments[id_].netns_path, due):
                    await _record(cluster, id_, due)
            outdated = {id_: due for id_ in self._doubtful if (due := route_changes(cluster, id_))}
            self._doubtful = {*outdated}
        # A subnet that was only added has no endpoints until the others are full.
        moving = [id_ for id_ in outdated if cluster.networks[cluster.endpoints[id_].network].retired]
        if not moving:
            cluster.alarms.clear(OUTDATED)
            return
        network = min(cluster.endpoints[id_].network for id_ in moving)
        names = sorted(outdated[id_].name for id_ in moving if cluster.endpoints[id_].network == network)
        shown = cluster.network_name(network)
        what = f"network {shown} has moved, but containers have outdated routes: {text_first(names)}"
        cluster.alarms.report(OUTDATED(what, remedy=shell.meshctl("network", "reroute", shown)))

    async def _unrouted(self, request: tuple[NetworkId, list[str]]) -> list[str]:
        """Name the local containers that lack a route to one of these subnets. Raises Unavailable."""
        cluster = self.cluster
        network, cidrs = request
        known = all_subnets(cluster.networks[network]) if network in cluster.networks else ()
        if not {each.cidr for each in known}.issuperset(cidrs):
            raise Unavailable(f"{cluster.host_name(cluster.me)} has not heard of the new subnet")
        await self._review()
        found = (route_changes(cluster, id_) for id_ in cluster.endpoints.at(network, cluster.me))
        return [each.name for each in found if each is not None and not {*each.add}.isdisjoint(cidrs)]
