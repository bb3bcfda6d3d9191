"""Dispatches and authorises the methods of Docker's plugin protocol.

An error is returned as one sentence with HTTP status 200. With any other status, dockerd would put the
method's name in front of the message.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import msgspec
import structlog
import trio

from meshd import shell
from meshd.errors import Conflict, Forbidden, MeshdError
from meshd.features.endpoints.reclaim import reclaim_and_retry
from meshd.runtimes.docker import binding
from meshd.runtimes.docker.cnm import driver, ipam, ports
from meshd.runtimes.docker.cnm import protocol as cnm
from meshd.runtimes.docker.cnm.responses import build_plugin_response, error_text_response, response_for_error
from meshd.runtimes.docker.context import DockerContext
from meshd.system.http.body import decode
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.exchange import Request, Response, write_audit_entry

NO_METHOD = "404 page not found"
"""dockerd takes this text to mean that a plugin does not implement a method."""


class PluginMethod(NamedTuple):
    """One method of the protocol."""

    form: type[msgspec.Struct]  # the request type; if it is cnm.Empty, the body is not read
    call: Callable[[DockerContext, Any], Awaitable[object]]  # returns the response, or None for an empty one
    verb: str = ""  # the call's name in the audit log; "" if successful calls are not logged


def _constant_method(answer: dict[str, Any]) -> PluginMethod:
    async def call(_ctx: DockerContext, _ask: cnm.EmptyBody) -> dict[str, Any]:
        return answer

    return PluginMethod(cnm.EmptyBody, call)


METHODS: dict[str, PluginMethod] = {
    "/Plugin.Activate": PluginMethod(cnm.EmptyBody, driver.activate),
    # With Scope "global", Swarm would manage the networks, and Swarm does not accept this kind of driver.
    "/NetworkDriver.GetCapabilities": _constant_method({"Scope": "local", "ConnectivityScope": "global"}),
    "/NetworkDriver.CreateNetwork": PluginMethod(
        cnm.CreateNetwork, driver.create_network, "docker-network-create"
    ),
    "/NetworkDriver.DeleteNetwork": PluginMethod(
        cnm.NetworkIdRequest, driver.delete_network, "docker-network-remove"
    ),
    "/NetworkDriver.CreateEndpoint": PluginMethod(
        cnm.CreateEndpoint, driver.create_endpoint, "docker-attach"
    ),
    "/NetworkDriver.EndpointOperInfo": PluginMethod(cnm.EndpointIdRequest, driver.endpoint_oper_info),
    "/NetworkDriver.DeleteEndpoint": PluginMethod(
        cnm.EndpointIdRequest, driver.delete_endpoint, "docker-detach"
    ),
    "/NetworkDriver.Join": PluginMethod(cnm.Join, driver.join),
    "/NetworkDriver.Leave": PluginMethod(cnm.EndpointIdRequest, driver.leave),
    "/NetworkDriver.ProgramExternalConnectivity": PluginMethod(
        cnm.ExternalConnectivityRequest, ports.publish_container_ports, "docker-publish"
    ),
    "/NetworkDriver.RevokeExternalConnectivity": PluginMethod(
        cnm.EndpointIdRequest, ports.unpublish_ports, "docker-unpublish"
    ),
    "/NetworkDriver.DiscoverNew": _constant_method({}),  # hosts are discovered by gossip
    "/NetworkDriver.DiscoverDelete": _constant_method({}),
    "/NetworkDriver.AllocateNetwork": PluginMethod(cnm.EmptyBody, driver.refuse_swarm_call),
    "/NetworkDriver.FreeNetwork": PluginMethod(cnm.EmptyBody, driver.refuse_swarm_call),
    "/IpamDriver.GetCapabilities": _constant_method(
        {"RequiresMACAddress": False, "RequiresRequestReplay": False}
    ),
    "/IpamDriver.GetDefaultAddressSpaces": _constant_method(
        {"LocalDefaultAddressSpace": driver.ADDRESS_SPACE, "GlobalDefaultAddressSpace": driver.ADDRESS_SPACE}
    ),
    "/IpamDriver.RequestPool": PluginMethod(cnm.RequestPool, ipam.request_pool),
    "/IpamDriver.ReleasePool": _constant_method({}),  # pools are not stored
    "/IpamDriver.RequestAddress": PluginMethod(cnm.RequestAddress, ipam.request_address, "docker-address"),
    "/IpamDriver.ReleaseAddress": PluginMethod(cnm.ReleaseAddress, ipam.release_address),
}

POOL_ASKED_MAX = 3
PATH_MAX_CHARS = 80
AUDITED = ("NetworkID", "EndpointID", "PoolID", "Address")  # the request fields that go into the audit log


class PoolRequestLoopDetector:
    """Detects Docker requesting the same pool in an endless loop.

    Without --subnet, Docker repeats the request until it gets a pool that overlaps none of the host's routes
    or name servers. If --ipam-opt names a network, meshd always answers with that network's subnet. So if the
    subnet overlaps a route or name server, the loop never ends.
    """

    def __init__(self) -> None:
        self._last: tuple[object, object] | None = None
        self._times = 0

    def answered(self, ask: object, answer: object) -> None:
        """Record a call and its answer. Raises Conflict when the same pool is requested too often."""
        self._times = self._times + 1 if self._last == (ask, answer) else 1
        self._last = (ask, answer)
        if not isinstance(ask, cnm.RequestPool) or ask.Pool or self._times < POOL_ASKED_MAX:
            return
        self._last = None
        pool = answer.Pool if isinstance(answer, cnm.RequestPoolResponse) else ""
        network = (ask.Options or {}).get("network")
        create = f"use {shell.meshctl('docker', 'create', network)}, or " if network else ""
        raise Conflict(
            f"subnet {pool} overlaps a route or name server of this host (possibly the network's own), "
            "and Docker accepts such a subnet only if it is specified explicitly",
            f"{create}add --subnet {pool}",
        )


class CnmApi:
    """Answers dockerd. ``handle`` is the request handler for http.Server."""

    def __init__(self, ctx: DockerContext, access: AccessPolicy, *, log: Any = None) -> None:
        self._ctx = ctx
        self.access = access
        self._pools = PoolRequestLoopDetector()
        self.log = log if log is not None else structlog.get_logger("meshd.cnm")

    async def handle(self, request: Request) -> Response:
        """Answer one call. Errors are returned as responses."""
        started = trio.current_time()
        method = METHODS.get(request.path)
        if method is None:
            return error_text_response(f"{NO_METHOD}: {request.path[:PATH_MAX_CHARS]}", 404)

        subject, names = _audited_object(self._ctx, request.body)  # now, because a detach deletes the names

        def record(result: str, error: str = "") -> None:
            verb = method.verb or request.path[1:]
            write_audit_entry(self.log, request.peer, verb, subject, started, result, error, **names)

        try:
            if not self.access.may_change(request.peer):
                what = f"uid {request.peer.uid} may not use this socket"
                raise Forbidden(what, "only dockerd, running as root, may use it")
            self._ctx.default_address.dockerd_pid = request.peer.pid
            ask = cnm.EmptyBody() if method.form is cnm.EmptyBody else decode(request.body, method.form)
            attempt = partial(reclaim_and_retry, self._ctx.endpoint_ctx, lambda: method.call(self._ctx, ask))
            answer = await self._ctx.cluster.peers.retry_if_behind(attempt)
            self._pools.answered(ask, answer)
        except MeshdError as error:
            record(error.code, error.what)
            return response_for_error(error)
        if method.verb and answer is not cnm.UNCHANGED:
            record("ok")
        return build_plugin_response({} if answer is None else answer)


def _audited_object(ctx: DockerContext, body: bytes) -> tuple[str, dict[str, str]]:
    """Return Docker's ids in a request, and the known names of its endpoint and network."""
    try:
        said = decode(body, dict[str, Any])
    except MeshdError:
        return "", {}
    ids = {key: word[:64] for key in AUDITED if isinstance(word := said.get(key), str) and word}
    names = {}
    if network := binding.binding_of(ctx.cluster, ids.get("NetworkID", "")):
        names["network"] = network.name
        id_ = binding.endpoint_of(ctx.cluster, network.docker_id, ids.get("EndpointID", ""))
        if id_ is not None and id_ in ctx.cluster.endpoints:
            names["name"] = ctx.cluster.endpoints[id_].name
    return " ".join(ids.values()), names
