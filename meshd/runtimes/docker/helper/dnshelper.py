"""The helper unit's end of the link to the daemon (helperlink.py). It carries out these requests:

    intercept KEY   intercept the container's DNS queries now
    await KEY       the same, but if the namespace does not exist yet, do so as soon as it appears
    listeners KEY   pass the listening sockets and the table's owner, once the queries are intercepted
    udp KEY         pass a socket whose queries reach Docker's resolver; likewise tcp
    probe KEY       pass a socket whose queries are treated like the container's own
    route JSON      add source routing to a container (services/balancing/replyroutes.py)
    on-link JSON    add and delete a container's routes to its network's subnets (features/reroute)
    ports JSON      list the addresses and ports on which a container listens
    snapshot TEXT   add to the next snapshot for the standby (dns/standby.py); an empty text completes it
    release KEY     stop intercepting
    forwarders ID   list the resolvers to which Docker forwards a container's queries
    resolvers KEY   list the name servers in the container's resolv.conf
    installation    describe dockerd's data directory (starts.py)
    survey JSON     list the containers that an address request may be for
    locked IDS      list those of the containers that dockerd has locked
    hold JSON       make containers wait for their turn when they start (start_queue.py)
    stopped JSON    give the saved state of those of the containers that are stopped
    exits JSON      list the containers that may have crashed (runs.py)
    joining JSON    describe the starting container that has an endpoint (joining.py)
    member JSON     name that container
    network JSON    name the endpoint's network
    compose JSON    list a Compose project's containers and volumes (projects.py)
    bind-address PID  give that dockerd's default address for published ports (bindaddress.py)
    ping            list the keys whose namespace Docker has dropped

Docker 28 creates a container's namespace before it calls Join. Earlier versions create it afterwards, and
make no further call before they start the container. But they first set up their resolver and move the
interfaces, which takes several times as long as the helper needs.
"""

import contextlib
import math
import socket
from collections.abc import Callable, Sequence

import msgspec
import trio

from meshd.core.plan.source_routing import Way
from meshd.errors import KernelError
from meshd.features.dns.snapshot import NameSnapshot
from meshd.features.dns.standby import StandbyDnsServer
from meshd.runtimes.docker.helper import bindaddress, engine, helperlink, joining, projects, sandboxes, starts
from meshd.runtimes.docker.helper.helperlink import (
    Described,
    EngineSilence,
    EngineState,
    HelperError,
    Reply,
    Request,
)
from meshd.runtimes.docker.helper.intercept import (
    DnsInterception,
    listening_addresses_in_namespace,
    namespace_inode,
    open_netlink_in_namespace,
)
from meshd.system.kernel.devices.inside import add_source_routing, change_on_link_routes
from meshd.system.kernel.firewall import ownedtable

POLL_S = 0.002
APPEAR_S = 30.0  # how long "await" waits for a namespace
RETRY_S = 1.0
SILENT_S = 2.5  # the standby takes over from a daemon that is silent for this long, within intercept.ALIVE_S


class DnsHelper:
    """Serves one daemon. ``engine_socket`` is the path of Docker's socket."""

    _nursery: trio.Nursery

    def __init__(self, channel: trio.socket.SocketType, engine_socket: str) -> None:
        self._channel = channel
        self._engine = engine_socket
        self._sending = trio.StrictFIFOLock()
        self._open: dict[str, DnsInterception] = {}
        self._errors: dict[str, str] = {}  # why a key is not in ``_open``
        # The namespaces that have yet to appear, each with a deadline and an event for the end of the wait.
        self._awaited: dict[str, tuple[float, trio.Event]] = {}
        self._sandboxes = sandboxes.ContainerNameIndex()
        self._fetched: dict[str, bytes] = {}  # by key: each resolv.conf that only Docker could read
        self._poll = trio.Event()
        self._starts = starts.StartingContainerFinder(engine_socket, lambda: self._is_connected)
        self._is_connected = False  # whether Docker's events are being followed
        self._snapshot, self._parts = "{}", list[str]()  # the last complete snapshot, and the next

    async def run(self) -> None:
        """Serve the daemon, and then stand in for it. Raises OSError, msgspec.DecodeError."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._describe)
                nursery.start_soon(self._watch)
                nursery.start_soon(engine.watch_for_hang, self._engine, self._report_silence)
                async with trio.open_nursery() as serving:  # without a daemon, no start waits for a turn
                    self._starts.nursery = serving
                    with contextlib.suppress(ConnectionError):
                        while data := await self._receive():
                            await serving.start(self._handle_request, msgspec.json.decode(data, type=Request))
                    serving.cancel_scope.cancel()
                await self._serve_standby_dns(self._release_interception)
                nursery.cancel_scope.cancel()
        finally:
            for interception in self._open.values():
                interception.close()

    async def _receive(self) -> bytes:
        """Return the daemon's next message, and stand in for the daemon while it hangs."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve_standby_dns, lambda _: None, SILENT_S)
            await trio.lowlevel.wait_readable(self._channel)
            nursery.cancel_scope.cancel()
        return (await helperlink.receive(self._channel))[0]

    async def _serve_standby_dns(self, finished: Callable[[str], None], after_s: float = 0) -> None:
        async def serve(key: str, interception: DnsInterception) -> None:
            if key in snapshot.views:
                await StandbyDnsServer(
                    key, interception, snapshot, lambda n: self._sandboxes.knows(key, n)
                ).run()
            finished(key)

        await trio.sleep(after_s)
        snapshot = msgspec.json.decode(self._snapshot, type=NameSnapshot)
        async with trio.open_nursery() as nursery:
            for each in self._open.items():
                nursery.start_soon(serve, *each)

    async def _handle_request(self, request: Request, task_status: trio.TaskStatus[None]) -> None:
        # Trio resumes ``run`` only once this task waits, so requests take effect in order.
        task_status.started()
        with contextlib.ExitStack() as stack:
            sockets: list[socket.socket] = []
            try:
                words = await self._execute(request, sockets)
                reply = Reply(request.id, words=words)
            except (*engine.UNANSWERED, trio.TooSlowError, HelperError, KernelError) as error:
                reply = Reply(request.id, engine.describe_error(error))
            await self._send(reply, [stack.enter_context(each) for each in sockets])

    async def _execute(self, request: Request, sockets: list[socket.socket]) -> list[str] | None:
        """Return the words of the reply, and add its sockets to ``sockets``."""
        verb = request.verb
        key = request.subject
        if verb == "ping":
            stale = [each for each, interception in self._open.items() if interception.is_stale()]
            for each in stale:
                self._release_interception(each)
            return stale
        if verb == "forwarders":
            return await sandboxes.read_upstream_resolvers(self._engine, request.subject)
        if verb == "resolvers":
            return await self._resolvers(key)
        if verb == "ports":
            key, protocol = msgspec.json.decode(request.subject, type=tuple[str, int])
            return [f"{address} {port}" for address, port in listening_addresses_in_namespace(key, protocol)]
        if verb == "bind-address":
            return [await trio.to_thread.run_sync(bindaddress.of_process, int(request.subject))]
        if verb in starts.VERBS:
            return await self._starts.answer(verb, request.subject)
        if verb in joining.VERBS:
            return await joining.answer_container_query(
                self._engine, verb, request.subject, is_up=self._is_connected
            )
        if verb == "snapshot":
            self._parts.append(request.subject)
            if not request.subject:
                self._snapshot = "".join(self._parts)
                self._parts = []
        elif verb == "compose":
            await self._send_compose_project(request)
        elif verb == "release":
            self._release_interception(key)
        elif verb == "route":
            key, ways = msgspec.json.decode(request.subject, type=tuple[str, list[Way]])
            with contextlib.closing(open_netlink_in_namespace(key)) as link:
                await trio.to_thread.run_sync(add_source_routing, link, ways)
        elif verb == "on-link":
            key, ip, add, delete = msgspec.json.decode(key, type=tuple[str, str, list[str], list[str]])
            with contextlib.closing(open_netlink_in_namespace(key)) as link:
                await trio.to_thread.run_sync(change_on_link_routes, link, ip, add, delete)
        elif verb in ("intercept", "await"):
            self._release_interception(key)
            self._awaited[key] = (
                trio.current_time() + APPEAR_S if verb == "await" else -math.inf,
                trio.Event(),
            )
            self._try_intercept(key)
            self._poll.set()
        else:
            if key in self._awaited:
                await self._awaited[key][1].wait()
            if (found := self._open.get(key)) is None:
                raise HelperError(self._errors.get(key, "the container has stopped"))
            if verb == "listeners":
                sockets += [each.dup() for each in (*found.listeners, found.table)]
            else:
                sockets.append(found.client(verb))
        return None

    async def _send_compose_project(self, request: Request) -> None:
        question = msgspec.json.decode(request.subject, type=projects.ProjectQuery)
        text = msgspec.json.encode(await projects.read_project_inventory(self._engine, question)).decode()
        for start in range(0, len(text), helperlink.PART_CHARS):
            await self._send(helperlink.Part(request.id, text[start : start + helperlink.PART_CHARS]))

    async def _resolvers(self, key: str) -> list[str] | None:
        if (sandbox := self._sandboxes.by_key.get(key)) is None:
            return None
        text = sandboxes.read_resolv_conf(sandbox)
        if text is None and (text := self._fetched.get(key)) is None:  # for example, a file below /home
            self._fetched[key] = b""  # do not try again if Docker fails
            text = self._fetched[key] = await sandboxes.fetch_resolv_conf(self._engine, sandbox.container)
        return sandboxes.name_servers(text)

    async def _watch(self) -> None:
        while True:
            await self._poll.wait()
            while self._awaited:
                for key in [*self._awaited]:
                    self._try_intercept(key)
                await trio.sleep(POLL_S)
            self._poll = trio.Event()

    def _try_intercept(self, key: str) -> None:
        if namespace_inode(key) is not None:
            try:
                self._open[key] = DnsInterception(key)
            except OSError as error:
                self._errors[key] = f"{key}: {engine.describe_error(error)}"
        elif trio.current_time() < self._awaited[key][0]:
            return
        else:
            self._errors[key] = f"the unit cannot see the network namespace {key}"
        self._awaited.pop(key)[1].set()

    def _release_interception(self, key: str) -> None:
        self._errors.pop(key, None)
        self._fetched.pop(key, None)
        if key in self._awaited:
            self._awaited.pop(key)[1].set()
        if key in self._open:
            self._nursery.start_soon(ownedtable.close_table_socket, self._open.pop(key).close)

    async def _describe(self) -> None:
        async def tell(some: list[sandboxes.ContainerDnsInfo]) -> None:
            if not self._is_connected:
                self._is_connected, self._sandboxes = True, sandboxes.ContainerNameIndex()
                await self._send(EngineState())
            for each in some:
                self._sandboxes.put(each)
                await self._send(Described(each))

        while True:
            trouble = "Docker closed the connection"
            try:
                await sandboxes.watch_sandboxes(self._engine, tell)
            except* (*engine.UNANSWERED, trio.TooSlowError) as errors:
                trouble = engine.describe_error(errors.exceptions[0])
            self._is_connected = False
            await self._send(EngineState(f"{self._engine}: {trouble}"))
            await trio.sleep(RETRY_S)

    async def _report_silence(self, seconds: float) -> None:
        await self._send(EngineSilence(seconds))

    async def _send(self, message: msgspec.Struct, sockets: Sequence[socket.socket] = ()) -> None:
        data = msgspec.json.encode(message)
        if len(data) <= helperlink.MESSAGE_MAX_BYTES:  # only a container with a thousand aliases exceeds it
            with contextlib.suppress(OSError):  # the daemon has gone, so ``run`` is about to return
                async with self._sending:
                    await helperlink.send(self._channel, data, sockets)
