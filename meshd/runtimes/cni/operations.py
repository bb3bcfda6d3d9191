"""Implements the CNI operations (SPEC.md 1.1.0) for the requests that the executable forwards.

ADD and DEL use the same attach and detach as meshctl. This host stores each endpoint's owner: the names of
the CNI configuration, the container and the interface. DEL and GC find an endpoint by its owner, so they need
neither the namespace nor prevResult. If the stored owner was lost, DEL and CHECK identify the endpoint by the
interface in the container's namespace (adopted.py).
"""

import contextlib
import ipaddress
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import structlog
import trio

from meshd.config import Settings
from meshd.core.plan.source_routing import Way
from meshd.core.state import labels, pods
from meshd.core.state.networks.kubernetes import is_kubernetes
from meshd.core.state.networks.lan import LAN_DRIVERS, shares_parents_mac
from meshd.errors import BadRequest, Conflict, KernelError, MeshdError, NotFound, StateError, Unavailable
from meshd.features.dns.server import Resolver
from meshd.features.endpoints import inherited, publish
from meshd.features.endpoints.attach import attach, delete_leftover_interface
from meshd.features.endpoints.detach import detach, detach_all_nowait, detach_nowait
from meshd.features.endpoints.kernel_errors import failures_of
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.features.endpoints.request import NETNS_PATH_MAX, AttachedEndpoint, Netns, check
from meshd.features.endpoints.views import EndpointView
from meshd.features.networks import networks
from meshd.model import Attachment, EndpointId, Network, text_id, text_ip, text_mac
from meshd.runtimes.cni import adopted, chain, pod, ports, records, routes
from meshd.runtimes.cni import config as parse
from meshd.runtimes.cni.config import NETAVARK, AddRequest, CniErrorCode, CniRefusal, Config
from meshd.runtimes.cni.context import CniContext
from meshd.runtimes.cni.keptlabels import SavedContainerLabels
from meshd.runtimes.cni.records import CniCall
from meshd.runtimes.cni.requester import identify_container
from meshd.runtimes.cni.result import ContainerNetworkConfig, Interface, parse_result, previous_result, result
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.tables import Tables
from meshd.system.http.exchange import Request, Response, audit
from meshd.system.kernel.devices import inside

_log = structlog.get_logger("meshd.cni")

BINARY = "application/octet-stream"
START_S = 30.0  # how long ADD waits for the daemon to start; half of the CNI executable's timeout
CODES: tuple[tuple[type[MeshdError], CniErrorCode], ...] = (
    (BadRequest, CniErrorCode.INVALID),
    (NotFound, CniErrorCode.INVALID),
    (Conflict, CniErrorCode.CONFLICT),
    (Unavailable, CniErrorCode.AGAIN),
    (KernelError, CniErrorCode.KERNEL),
)


class Cni:
    """Answers the CNI executable. ``run_dir`` holds the DELs that were queued while the daemon was down."""

    def __init__(self, ctx: CniContext, run_dir: Path, *, log: Any = None) -> None:
        self._ctx = ctx
        self.cluster = ctx.cluster
        self.run_dir = run_dir
        self._catching_up = trio.Lock()
        self._adding: dict[RuntimeEndpointKey, trio.CancelScope] = {}
        self.log = log if log is not None else _log

    async def handle(self, request: Request) -> Response:
        """Answer one request. Raises MeshdError if it is not in the executable's format."""
        if (request.method, request.path) != ("POST", "/cni"):
            raise NotFound("no such path: this socket is for the CNI executable", "see /opt/cni/bin/meshd")
        call = msgspec.structs.replace(records.read(request.body), pid=request.peer.pid)
        await self.catch_up()
        started = trio.current_time()
        code, error, body = await self._run_request(call)
        said = call.environment
        command = said.get("CNI_COMMAND", "")[:8].lower()
        if error or command in ("add", "del", "gc"):
            what = f"{said.get('CNI_CONTAINERID', '')} {said.get('CNI_IFNAME', '')}".strip()[:200]
            audit(self.log, request.peer, f"cni-{command}", what, started, code or "ok", error)
        return Response(body=body, content_type=BINARY)

    async def catch_up(self) -> None:
        """Process the requests queued while the daemon was down, oldest first.

        This runs before every new request, so that a delayed DEL cannot remove the endpoint of a later ADD.
        """
        if not self._catching_up.locked() and not records.has_queued_deletes(self.run_dir):
            return
        async with self._catching_up:
            for path, body in records.queued(self.run_dir):
                try:
                    code, error, _ = await self._run_request(records.read(body))
                except MeshdError as refused:
                    code, error = cni_error_code(refused), refused.what
                again = code == CniErrorCode.AGAIN
                self.log.info(
                    "queued request done", file=path.name, result=code or "ok", error=error, seldom=again
                )
                if again:
                    return
                path.unlink(missing_ok=True)

    async def _run_request(self, call: CniCall) -> tuple[int, str, bytes]:
        """Run a request, and return its error code (0 for success), error message and response."""
        try:
            return 0, "", await self.answer(call)
        except MeshdError as refused:
            code = cni_error_code(refused)
            return code, refused.what, records.refused(code, refused.what, refused.hint)
        except Exception as fault:
            self.log.error("cni request failed", exc_info=fault)
            body = records.refused(
                CniErrorCode.FAULT, "internal error: this is a bug in meshd", "see meshd's log"
            )
            return int(CniErrorCode.FAULT), repr(fault), body

    async def answer(self, call: CniCall) -> bytes:
        """Run the requested operation. Raises MeshdError."""
        command = call.environment.get("CNI_COMMAND", "")
        if (operation := OPERATIONS.get(command)) is None:
            what = f"CNI_COMMAND: {command[:20]!r} is not one of {', '.join(OPERATIONS)}"
            raise CniRefusal(CniErrorCode.ENVIRONMENT, what)
        config = parse.read_config(call.config, command)
        if command == "ADD":
            await self._wait_for_start()
        if not self.cluster.ready and command in ("ADD", "CHECK"):
            raise CniRefusal(CniErrorCode.AGAIN, "meshd is starting", "try again in a second")
        if command not in ("ADD", "DEL"):
            return await operation(self._ctx, call, config)
        owner = owner_of(call, config)
        if command == "DEL" and owner in self._adding:
            # A DEL means that the runtime has abandoned its running ADD for this interface.
            self._adding[owner].cancel()
        async with self.cluster.locks.runtime_call_lock(str(owner)):
            if command == "DEL":
                return await operation(self._ctx, call, config)
            with trio.CancelScope() as self._adding[owner]:
                try:
                    return await operation(self._ctx, call, config)
                finally:
                    del self._adding[owner]
        what = "a DEL for the same interface arrived in the meantime; this attempt was rolled back"
        raise CniRefusal(CniErrorCode.AGAIN, what)

    async def _wait_for_start(self) -> None:
        """Wait up to START_S for the daemon to be ready, because podman does not retry a failed ADD."""
        with trio.move_on_after(START_S):
            while not self.cluster.ready:  # noqa: ASYNC110 - only during start-up
                await trio.sleep(0.05)


def cni_error_code(error: MeshdError) -> int:
    """Return CNI's code for an error."""
    if isinstance(error, CniRefusal):
        return int(error.number)
    return int(next((code for form, code in CODES if isinstance(error, form)), CniErrorCode.FAULT))


class RuntimeEndpointKey(NamedTuple):
    """The three names by which a container runtime identifies an endpoint.

    ``network`` is the name of the CNI configuration. No field is empty or contains "/".
    """

    network: str
    container: str
    ifname: str

    def __str__(self) -> str:
        return "/".join(("cni", *self))


def cni_endpoints(tables: Tables) -> dict[RuntimeEndpointKey, EndpointId]:
    """Return this host's endpoints that CNI runtimes asked for."""
    named = ((id_, attachment.owner.split("/")) for id_, attachment in tables.attachments.items())
    return {
        RuntimeEndpointKey(*words[1:]): id_ for id_, words in named if words[0] == "cni" and len(words) == 4
    }


def find_endpoint(tables: Tables, owner: RuntimeEndpointKey) -> EndpointId | None:
    """Return the endpoint that the container runtime identifies by ``owner``, or None."""
    return next(iter(tables.attachments.by_runtime_owner(str(owner))), None)


def _sibling_endpoints(tables: Tables, owner: RuntimeEndpointKey, cookie: int) -> list[EndpointId]:
    """Return the container's other CNI endpoints in the network namespace with this ``cookie``."""
    return [
        id_
        for id_ in tables.attachments.in_namespace(tables.boot_id, cookie)
        if (name := tables.attachments[id_].owner) != str(owner)
        and name.split("/")[::2] == ["cni", owner.container]
    ]


def owner_of(call: CniCall, config: Config) -> RuntimeEndpointKey:
    """Return the configuration name, container id and interface name of a call. Raises CniRefusal."""
    return RuntimeEndpointKey(config.name, parse.container(call.environment), parse.ifname(call.environment))


def _netns_path(call: CniCall) -> str:
    path = call.environment.get("CNI_NETNS", "")
    return path[:NETNS_PATH_MAX] if path.startswith("/") else ""


async def _find_or_claim(cluster: Cluster, call: CniCall, config: Config) -> EndpointId | None:
    """Return the endpoint that a CNI call refers to, or None.

    If the endpoint's record was rebuilt after state loss, it lacks the container id. The endpoint is then
    recognised by the container's interface, and the id is stored again. Raises CniRefusal, Unavailable
    (disk).
    """
    owner = owner_of(call, config)
    if call.link and find_endpoint(cluster, owner) is None:
        await adopted.claim_adopted_endpoint(cluster, call, config, str(owner), _netns_path(call))
    return find_endpoint(cluster, owner)


# --- ADD ------------------------------------------------------------------------------------------------
async def _add(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    cluster = ctx.cluster
    owner = owner_of(call, config)
    netns = Netns(call.cookie, path=_netns_path(call), pid=call.pid)
    args = parse.parse_cni_args(call.environment)
    asked = parse.parse_add(config, args, owner.ifname, netns, owner.container)
    previous_result(config)
    if asked.netavark is not None:
        asked = await _with_kept_labels(cluster.settings, owner, asked)
    seen = inside.parse_state(call.link, call.addresses, call.routes)
    await inherited.refresh_from_parent(cluster, [*cluster.attachments.by_runtime_owner(str(owner))])
    there = find_endpoint(cluster, owner)
    if there is not None and not await _is_in_namespace(cluster, there, seen, call.cookie):
        # The existing endpoint is unusable: the container has a new namespace, or an earlier ADD was
        # interrupted before it moved the interface into the container.
        await detach(ctx.endpoint_ctx, there)
        there = None
    if there is None and seen.ifindex:
        async with cluster.locks.interface_lock((call.cookie, owner.ifname)):  # wait for a detach in progress
            if call.pid:
                await delete_leftover_interface(cluster, call.pid, owner.ifname)
        if call.turn == 1:
            return records.recheck_response()
        what = f"CNI_IFNAME: the container has an interface {owner.ifname} already"
        raise CniRefusal(CniErrorCode.CONFLICT, what, "choose another name")
    network = networks.facts(networks.resolve(cluster, asked.request.network))
    _check_network(network, asked)
    wanted = await check(asked.request)
    warnings = [*asked.warnings]
    requested = wanted.published
    siblings = _sibling_endpoints(cluster, owner, call.cookie)
    if requested and (why := publish.unsupported_error(network)) is not None:
        # Warn instead of failing. podman asks each of a container's networks to publish the ports, so another
        # network may publish them.
        warnings.append(f"ports are not published on this network: {why.what}")
        requested = ()
    wanted = wanted._replace(
        published=ports.unpublished_ports(cluster, siblings, requested),
        owner=str(owner),
        caller=call.pid,
        own_sockets=call.sockets,
        requester=identify_container(
            cluster, ctx.endpoint_ctx.former_addresses, asked, args, owner.container
        ),
    )
    try:
        async with pod.admitted(ctx.enforcer, network, wanted, args) as admitted:
            found = await reclaim_and_retry(ctx.endpoint_ctx, lambda: attach(ctx.endpoint_ctx, admitted))
    except publish.PortsInUse as taken:
        if call.looks:
            return records.ask_socket_owner(taken.inodes)
        raise
    if pods.is_primary(found.endpoint) and not is_kubernetes(network):
        warnings.append(f"network {network.name} was created without --kubernetes: Services can fail on it")
    for warning in warnings:
        _log.warning(warning, container=owner.container)
    try:
        former_ways = EndpointView(cluster, ctx.resolver).attached(found).plumb.ways if siblings else []
        await ports.take_over_ports(cluster, found.id, siblings, requested)
        if asked.netavark is None:
            await chain.exempt_for_bandwidth(cluster, config.name, found.attachment.host_if)
        steps, given = _configuration_steps(cluster, ctx.resolver, call, found, seen, asked, former_ways)
        return records.success_response(
            result(config, given), steps, created=found.created, warnings=warnings
        )
    except BaseException:
        if found.created:
            with trio.CancelScope(shield=True):
                await detach(ctx.endpoint_ctx, found.id)
        raise


def _kept_labels(settings: Settings, owner: RuntimeEndpointKey) -> SavedContainerLabels:
    return SavedContainerLabels(settings.host.state_dir, owner.container, owner.network)


async def _with_kept_labels(settings: Settings, owner: RuntimeEndpointKey, asked: AddRequest) -> AddRequest:
    """Save a podman container's labels, or restore those that podman has dropped. Raises CniRefusal."""
    kept = _kept_labels(settings, owner)
    try:
        if asked.request.labels:
            await trio.to_thread.run_sync(kept.save, asked.request.labels)
            return asked
        found = await trio.to_thread.run_sync(kept.load_labels)
    except StateError as error:
        why = error.cause
        what = f"cannot keep the container's labels, on which its isolation may depend: {why}"
        raise CniRefusal(CniErrorCode.AGAIN, what, "repair the disk, or recreate the container") from None
    return msgspec.structs.replace(asked, request=msgspec.structs.replace(asked.request, labels=found))


def _check_network(network: Network, asked: AddRequest) -> None:
    """Raise CniRefusal if the network cannot provide a requested ingress limit or IPv6 address."""
    if asked.bandwidth.ingressrate and network.driver in LAN_DRIVERS:
        raise CniRefusal(
            CniErrorCode.UNSUPPORTED,
            f"runtimeConfig.bandwidth.ingressRate: {asked.bandwidth.ingressrate}: "
            "an endpoint directly on the LAN has no host-side interface to limit",
            "limit it at the switch, or use an overlay or bridge network",
        )
    if asked.needs_ipv6 and not any(":" in subnet.cidr for subnet in network.subnets):
        what = f"the task asks for an IPv6 address, but network {network.name} has no IPv6 subnet"
        raise CniRefusal(CniErrorCode.INVALID, what, "use a network that was created with --ipv6")


async def _is_in_namespace(
    cluster: Cluster, id_: EndpointId, seen: inside.ContainerState, cookie: int
) -> bool:
    """Return whether an endpoint's interface is in the namespace ``cookie``, or waits to be moved there."""
    endpoint = cluster.endpoints.get(id_)
    attachment = cluster.attachments[id_]
    if endpoint is None or (attachment.netns_cookie, attachment.boot_id) != (cookie, cluster.boot_id):
        return False
    if seen.ifindex:
        return seen.mac == endpoint.mac
    return bool(await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [attachment.peer_if]))


def _default_metric(found: AttachedEndpoint, asked: AddRequest) -> tuple[int | None, bool]:
    """Return the metric of an endpoint's default routes, and whether the container should prefer them."""
    podman = asked.netavark
    ifname = found.attachment.ifname
    if podman is not None and podman.metric is not None:
        # at least 1, because the kernel turns an IPv6 metric of 0 into 1024
        return max(podman.metric, 1), False
    # If this network cannot publish the requested ports, make its default route secondary. Replies must leave
    # through the network that publishes them.
    ports_elsewhere = asked.request.published and publish.unsupported_error(networks.facts(found.network))
    if ifname != routes.PRIMARY or ports_elsewhere:
        return routes.secondary_metric(ifname), False
    return None if podman is None else routes.PODMAN_PRIMARY_METRIC, True


def _configuration_steps(
    cluster: Cluster,
    resolver: Resolver,
    call: CniCall,
    found: AttachedEndpoint,
    seen: inside.ContainerState,
    asked: AddRequest,
    former: Sequence[Way],
) -> tuple[list[inside.Step], ContainerNetworkConfig]:
    """Return the steps that the CNI executable runs to configure the interface, and the outcome.

    ``former`` holds the routing tables and rules that the container needed before this endpoint took over any
    published ports from the container's other endpoints.
    """
    plumb = EndpointView(cluster, resolver).attached(found).plumb
    host_if = found.attachment.host_if
    addresses = [ipaddress.ip_interface(text) for text in plumb.addresses]
    metric, is_way_out = _default_metric(found, asked)
    ranked = routes.with_metric(
        [inside.parse_route(each.dst, each.via) for each in plumb.routes], metric, seen
    )
    static = [
        inside.parse_route(each.destination, each.gateway, metric if each.metric is None else each.metric)
        for each in (asked.netavark.routes if asked.netavark else ())
    ]
    ranked += static
    # With source routing, replies use a separate routing table for this interface. So copy podman's static
    # routes into that table.
    own_ways = [way for way in plumb.ways if way.ifname == plumb.ifname]
    copies = [route._replace(table=way.table) for way in own_ways[:1] for route in static]
    created_there = found.created and call.pid and host_if != plumb.link
    configured = [*addresses, *([ipaddress.ip_interface(plumb.link_local)] if plumb.link_local else [])]
    steps = inside.plumb(
        plumb.link, plumb.ifname, plumb.mtu, [(a.ip.packed, a.network.prefixlen) for a in configured],
        [*ranked, *copies],
        moved=bool(seen.ifindex or created_there),
    )  # fmt: skip
    steps += routes.delete_stale_rules(former, plumb.ways)
    # Always set up source routing if this interface does not have the preferred default route. Even if it is
    # the only interface now, another with a better default route may be added later.
    ways = inside.source_routing_steps(plumb.ifname, plumb.ways, ranked, seen, always=not is_way_out)
    # podman 4's bridge plugin adds a default route that beats ours at any metric, so force source routing.
    if not ways and asked.is_podman_4:
        ways = inside.source_routing_steps(
            plumb.ifname, routes.without_overriding_rules(own_ways), ranked, seen, always=True
        )
    steps += ways
    limits = asked.bandwidth
    into = (limits.ingressrate, limits.ingressburst)
    out = (limits.egressrate, limits.egressburst)
    steps += inside.rate_limit_steps(host_if, plumb.ifname, into, out)
    dns = asked.dns
    if plumb.name_server and not dns.nameservers:
        dns = msgspec.structs.replace(dns, nameservers=(plumb.name_server,))
    gateways = {ipaddress.ip_address(route.via).version: route.via for route in plumb.routes if route.via}
    host_end = [] if host_if == plumb.link else [Interface(host_if, mtu=plumb.mtu)]
    interfaces = [*host_end, Interface(plumb.ifname, plumb.mac, plumb.mtu, call.environment["CNI_NETNS"])]
    ips = [(str(address), gateways.get(address.version, "")) for address in addresses]
    return steps, ContainerNetworkConfig(interfaces, ips, ranked, dns)


# --- DEL, GC --------------------------------------------------------------------------------------------
async def _delete(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    cluster = ctx.cluster
    owner = owner_of(call, config)
    id_ = await _find_or_claim(cluster, call, config)
    if NETAVARK in config.raw and id_ and (endpoint := cluster.endpoints.get(id_)) and endpoint.labels:
        # An earlier version may have attached the container, or the file may have been displaced since.
        kept = _kept_labels(cluster.settings, owner)
        with contextlib.suppress(StateError):
            await trio.to_thread.run_sync(kept.refresh, labels.to_mapping(endpoint.labels))
        id_ = find_endpoint(cluster, owner)
    if id_ is not None:
        # podman's published ports belong to the container, so move them to another of its endpoints.
        if NETAVARK in config.raw:
            cookie = cluster.attachments[id_].netns_cookie
            await ports.transfer_ports_to_siblings(cluster, id_, _sibling_endpoints(cluster, owner, cookie))
        await detach_nowait(ctx.endpoint_ctx, id_)
    elif call.turn == 1 and adopted.unclaimed_endpoints(cluster, config):
        return records.recheck_response()
    return records.success_response()


def _endpoints_of_config(tables: Tables, config: Config) -> dict[tuple[str, str], EndpointId]:
    """Return the endpoints attached through this CNI configuration, by container id and interface name."""
    return {
        (of.container, of.ifname): id_
        for of, id_ in cni_endpoints(tables).items()
        if of.network == config.name
    }


async def _garbage_collect(ctx: CniContext, _call: CniCall, config: Config) -> bytes:
    # Parse in a thread, because the request may list 10,000 containers.
    cluster = ctx.cluster
    kept = await trio.to_thread.run_sync(parse.valid_attachments, config)
    # If the runtime lists containers that this host has no record of, the records may have been restored from
    # a backup. An endpoint that looks stale may then serve a newer container.
    unknown = kept - _endpoints_of_config(cluster, config).keys()
    spared = await adopted.in_use_since_start(ctx.endpoint_ctx) if unknown else set()
    # Call _endpoints_of_config again, because endpoints may have changed while the kernel was being queried.
    stale = [
        id_
        for of, id_ in _endpoints_of_config(cluster, config).items()
        if of not in kept and id_ not in spared
    ]
    try:
        await detach_all_nowait(ctx.endpoint_ctx, stale)
    except MeshdError as error:
        left = sum(id_ in cluster.attachments for id_ in stale)
        raise CniRefusal(
            CniErrorCode.AGAIN, f"{left} of {len(stale)} stale endpoints were not freed: {error.what}"
        ) from None
    return records.success_response()


# --- CHECK, STATUS --------------------------------------------------------------------------------------
async def _check(ctx: CniContext, call: CniCall, config: Config) -> bytes:
    cluster = ctx.cluster
    owner = owner_of(call, config)
    await cluster.reconciler.settled()
    id_ = await _find_or_claim(cluster, call, config)
    if id_ is None or id_ not in cluster.endpoints:
        place = owner.container, owner.ifname
        other = next(
            (one.network for one in cni_endpoints(cluster) if (one.container, one.ifname) == place), None
        )
        what = f"container {owner.container} has no endpoint {owner.ifname}"
        hint = f"it is attached through {other}" if other else "meshctl endpoint ls lists all endpoints"
        raise CniRefusal(CniErrorCode.UNKNOWN_CONTAINER, what, hint)
    if not previous_result(config):
        raise CniRefusal(CniErrorCode.INVALID, "prevResult: missing; CHECK needs the result of ADD")
    attachment = cluster.attachments[id_]
    wrong = _endpoint_mismatches(cluster, ctx.resolver, call, config, id_)
    if attachment.host_if != attachment.peer_if:
        exists = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, [attachment.host_if])
        wrong += [] if exists else [f"the host-side interface {attachment.host_if} is gone"]
    network = networks.resolve(cluster, text_id(cluster.endpoints[id_].network))
    wrong += [error.what for _, error in failures_of(cluster.reconciler, network, attachment)]
    if wrong:
        raise CniRefusal(CniErrorCode.DIFFERENT, "; ".join(wrong), "reattach the container")
    return records.success_response()


def _endpoint_mismatches(
    cluster: Cluster, resolver: Resolver, call: CniCall, config: Config, id_: EndpointId
) -> list[str]:
    """List the differences between an endpoint's record, its namespace and the result of ADD."""
    endpoint = cluster.endpoints[id_]
    shown = EndpointView(cluster, resolver).show(id_, endpoint)
    seen = inside.parse_state(call.link, call.addresses, call.routes)
    ifname = call.environment["CNI_IFNAME"]
    mac, ips, defaults = parse_result(previous_result(config), call.environment.get("CNI_NETNS", ""), ifname)
    network = cluster.networks.get(endpoint.network)
    # A MAC shared with the parent interface is not checked, because it may change at any time.
    own_mac = network is None or not shares_parents_mac(network)
    wrong: list[str] = []
    if cluster.attachments[id_].netns_cookie != call.cookie:
        wrong.append("it is attached in another namespace")
    if not seen.ifindex:
        wrong.append(f"there is no interface {ifname}")
    elif own_mac and seen.mac != endpoint.mac:
        has = f"{ifname} has MAC {text_mac(seen.mac)}, not {shown.mac}"
        wrong.append(f"{has}, and the firewall drops what it sends")
    elif not seen.up:
        wrong.append(f"{ifname} is down")
    if own_mac and mac and mac != shown.mac:
        wrong.append(f"prevResult says MAC {mac}, not {shown.mac}")
    for text in shown.ips:
        address = ipaddress.ip_interface(text)
        if text not in ips:
            wrong.append(f"prevResult does not list {text}")
        if seen.ifindex and (address.ip.packed, address.network.prefixlen) not in seen.addresses:
            wrong.append(f"{ifname} does not have {text}")
    there = {(text_ip(default.via) if default.via else "") for default in seen.defaults}
    return wrong + [f"the default route via {via} is missing" for _, via in defaults if via not in there]


ANY_ENDPOINT = Attachment("", 0, "", "", host_if="", peer_if="")
"""A dummy attachment without devices, with which STATUS finds kernel errors that affect a whole network."""


async def _status(ctx: CniContext, _call: CniCall, config: Config) -> bytes:
    """Report whether the network works on this host.

    On any error, kubelet marks the whole node as not ready, and its pods are evicted after five minutes. So
    conditions that only block new containers (a draining host, a full network) are left for ADD to report.
    """
    cluster = ctx.cluster
    if not cluster.ready:
        raise CniRefusal(CniErrorCode.UNAVAILABLE, "meshd is starting", "try again in a second")
    try:
        network = networks.resolve(cluster, config.network)
    except MeshdError as error:
        raise CniRefusal(CniErrorCode.UNAVAILABLE, error.what, error.hint) from None
    if cluster.reconciler.failures():
        await cluster.reconciler.settled()
    for _, refused in failures_of(cluster.reconciler, network, ANY_ENDPOINT):
        what = f"the kernel refused a change: {refused.what}"
        raise CniRefusal(CniErrorCode.LIMITED, what, "meshctl diff lists what is missing")
    return records.success_response()


OPERATIONS = {"ADD": _add, "DEL": _delete, "CHECK": _check, "GC": _garbage_collect, "STATUS": _status}
