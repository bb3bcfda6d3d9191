"""Follows what Docker's embedded resolver knows: each running container's networks and names.

Docker calls a container's network namespace a sandbox, and the path at which it is mounted the sandbox's key.
Asking the resolver itself whether it knows a name is no option, because it forwards the query if it does not.
"""

import contextlib
import io
import os
import re
import stat
import tarfile
from collections.abc import Awaitable, Callable, Iterator
from ipaddress import ip_address
from urllib.parse import quote

import msgspec
import trio

from meshd.core.state.indexed import discard_nested
from meshd.runtimes.docker.helper import engine

FILTERS = '{"type":["network","container"],"event":["start","die","connect","disconnect","rename"]}'
RETRY_S = 2.0
RESOLV_CONF_MAX_BYTES = 1 << 16
DEFAULT_BRIDGE = "bridge"  # Docker resolves no names on this network
# Docker 26 and later list the resolvers to which they forward in a comment in the container's resolv.conf.
_FORWARDERS = re.compile(rb"^# ExtServers: \[(.{0,1000})\]$", re.MULTILINE)
_SEARCH = re.compile(rb"^search ([\w. -]{1,1000})", re.MULTILINE)
_NAME_SERVER = re.compile(rb"^nameserver[ \t]+([0-9a-fA-F:.]{2,45})", re.MULTILINE)


class ContainerDnsInfo(msgspec.Struct, frozen=True):
    """A container as Docker's resolver sees it. A container that has stopped has no key."""

    container: str  # Docker's id for the container
    key: str = ""
    names: dict[
        str, list[str]
    ] = {}  # by Docker's network id: the names that Docker resolves to the container
    links: list[str] = []  # the aliases from --link, which only this container can resolve
    resolvers: list[str] = []  # from --dns
    resolv_conf: str = ""  # the path of the container's /etc/resolv.conf on the host
    search: list[str] = []  # from that file, or else from --dns-search
    has_gateway: bool = True  # whether one of its networks gives it an IPv4 gateway


class ContainerNameIndex:
    """The running containers, indexed by the names that Docker resolves."""

    def __init__(self) -> None:
        self.by_key: dict[str, ContainerDnsInfo] = {}
        self._by_container: dict[str, ContainerDnsInfo] = {}
        self._names: dict[tuple[str, str], set[str]] = {}  # the containers, by network and name

    def put(self, sandbox: ContainerDnsInfo) -> None:
        """Add, replace or remove a container."""
        if (before := self._by_container.pop(sandbox.container, None)) is not None:
            self.by_key.pop(before.key, None)
            for name in _network_name_pairs(before):
                discard_nested(self._names, name, before.container)
        if sandbox.key:
            self.by_key[sandbox.key] = self._by_container[sandbox.container] = sandbox
            for name in _network_name_pairs(sandbox):
                self._names.setdefault(name, set()).add(sandbox.container)

    def holders(self, asker: ContainerDnsInfo, name: str) -> Iterator[tuple[str, ContainerDnsInfo]]:
        """Yield the shared network and the container for each of Docker's answers to ``asker``."""
        for network in asker.names:
            for container in self._names.get((network, name), ()):
                yield network, self._by_container[container]

    def knows(self, key: str, name: str) -> bool:
        """Return whether Docker itself resolves a name for the container with this key."""
        asker = self.by_key.get(key)
        return asker is not None and (name in asker.links or any(self.holders(asker, name)))


def _network_name_pairs(sandbox: ContainerDnsInfo) -> set[tuple[str, str]]:
    return {(network, name) for network, names in sandbox.names.items() for name in names}


async def watch_sandboxes(path: str, tell: Callable[[list[ContainerDnsInfo]], Awaitable[None]]) -> None:
    """Call ``tell`` with all running containers, and then with each that changes, until the events end.

    Raises engine.UNANSWERED or trio.TooSlowError, possibly in an exception group.
    """
    running: dict[str, trio.CancelScope] = {}  # with the scope of each container's retries

    async def retry(container: str, scope: trio.CancelScope) -> None:
        with scope:
            found = None
            while found is None:
                await trio.sleep(RETRY_S)
                found = await _inspect_container(path, container)
            await tell([found])

    async def describe(container: str) -> list[ContainerDnsInfo]:
        """Inspect a container. If Docker fails, the last description stays until a retry succeeds."""
        running.pop(container, trio.CancelScope()).cancel()
        running[container] = trio.CancelScope()
        if (found := await _inspect_container(path, container)) is None:
            nursery.start_soon(retry, container, running[container])
        return [] if found is None else [found]

    async with await engine.connect(path) as stream, trio.open_nursery() as nursery:
        events = engine.EngineRequest(stream)
        await events.ask(f"/events?filters={quote(FILTERS)}")
        listed = await engine.get(path, "/containers/json", list[engine.ContainerSummary])
        await tell([found for each in listed for found in await describe(each.Id)])
        async with contextlib.aclosing(events.lines()) as lines:
            async for line in lines:
                event = msgspec.json.decode(line, type=engine.Event)
                if event.Action == "die":
                    running.pop(event.container, trio.CancelScope()).cancel()
                    await tell([ContainerDnsInfo(event.container)])
                # A starting container's `connect` is skipped: Docker would answer only after the start.
                elif event.Action == "start" or event.container in running:
                    await tell(await describe(event.container))
        nursery.cancel_scope.cancel()


async def _inspect_container(path: str, container: str) -> ContainerDnsInfo | None:
    """Describe a container, or return None if Docker does not. One that is gone also has a `die` event."""
    try:
        found = await engine.get(path, f"/containers/{quote(container, safe='')}/json", engine.Container)
    except (engine.EngineResponseError, trio.TooSlowError):
        return None
    joined = {name: each for name, each in (found.NetworkSettings.Networks or {}).items() if each.EndpointID}
    search = _SEARCH.search(read_resolv_conf(ContainerDnsInfo("", resolv_conf=found.ResolvConfPath)) or b"")
    domains = search[1].decode().split() if search else found.HostConfig.DnsSearch
    return ContainerDnsInfo(
        container,
        found.NetworkSettings.SandboxKey,
        {each.NetworkID: _resolvable_names(found.Name, network, each) for network, each in joined.items()},
        [re.split("[:/]", link)[-1].lower() for each in joined.values() for link in each.Links or ()],
        found.HostConfig.Dns or [],
        found.ResolvConfPath,
        [each.strip(".").lower() for each in domains or ()],
        any(each.Gateway for each in joined.values()),
    )


def _resolvable_names(container: str, network: str, plugged: engine.NetworkAttachment) -> list[str]:
    if network == DEFAULT_BRIDGE:
        return []
    short = {container.removeprefix("/"), *(plugged.Aliases or ()), *(plugged.DNSNames or ())}
    reverse = [ip_address(ip).reverse_pointer for ip in (plugged.IPAddress, plugged.GlobalIPv6Address) if ip]
    return sorted({each.lower() for name in short for each in (name, f"{name}.{network}")}) + reverse


async def read_upstream_resolvers(path: str, container: str) -> list[str] | None:
    """Return the resolvers to which Docker forwards a container's queries, or None if Docker does not say.

    A resolver that Docker queries from the host's namespace is written as ``host(ADDRESS)``. Raises
    engine.UNANSWERED, trio.TooSlowError.
    """
    if (found := await _inspect_container(path, container)) is None:
        raise engine.EngineResponseError(f"Docker does not describe the container {container[:12]}")
    text = read_resolv_conf(found) or await fetch_resolv_conf(path, container)
    if listed := _FORWARDERS.search(text):
        return listed[1].decode(errors="replace").split()
    # Some builds before version 26, such as Debian 12's, forward nothing for a container without a gateway.
    return found.resolvers if found.resolvers and found.has_gateway else None


def name_servers(resolv_conf: bytes) -> list[str]:
    """Return the name servers in the text of a resolv.conf, as far as libc uses them."""
    return [each.decode() for each in _NAME_SERVER.findall(resolv_conf)[:3]]


def read_resolv_conf(sandbox: ContainerDnsInfo) -> bytes | None:
    """Read a container's resolv.conf from the host's file system. Returns None if this process cannot."""
    with contextlib.suppress(OSError, ValueError):
        if stat.S_ISREG(os.stat(sandbox.resolv_conf).st_mode):
            with open(os.open(sandbox.resolv_conf, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                return file.read(RESOLV_CONF_MAX_BYTES) or b""
    return None


async def fetch_resolv_conf(path: str, container: str) -> bytes:
    """Have Docker read a container's resolv.conf. Raises engine.UNANSWERED, trio.TooSlowError.

    Docker mounts all of the container's volumes for this, so it must not be done regularly.
    """
    archive = await engine.get_bytes(
        path, f"/containers/{quote(container, safe='')}/archive?path=/etc/resolv.conf"
    )
    with contextlib.suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        member = tar.next()
        if member is not None and member.isfile() and (file := tar.extractfile(member)) is not None:
            return file.read(RESOLV_CONF_MAX_BYTES)
    return b""
