"""Follows what Docker's embedded resolver knows: each running container's networks and names.

Docker calls a container's network namespace a sandbox, and the path at which it is mounted the sandbox's key.
Asking the resolver itself whether it knows a name is no option, because it forwards the query if it does not.
"""

import contextlib
import io
import re
import tarfile
from collections import Counter
from collections.abc import AsyncGenerator
from ipaddress import ip_address
from urllib.parse import quote

import msgspec
import trio

from meshd.docker import engine

FILTERS = '{"type":["network","container"],"event":["start","die","connect","disconnect","rename"]}'
DEFAULT_BRIDGE = "bridge"  # Docker resolves no names on this network
# Docker 26 and later list the resolvers to which they forward in a comment in the container's resolv.conf.
_FORWARDERS = re.compile(rb"^# ExtServers: \[(.{0,1000})\]$", re.MULTILINE)


class Sandbox(msgspec.Struct, frozen=True):
    """A container as Docker's resolver sees it. A container that has stopped has no key."""

    container: str  # Docker's id for the container
    key: str = ""
    names: dict[
        str, list[str]
    ] = {}  # by Docker's network id: the names that Docker resolves to the container
    links: list[str] = []  # the aliases from --link, which only this container can resolve
    resolvers: list[str] = []  # from --dns


class Sandboxes:
    """The running containers, indexed by the names that Docker resolves."""

    def __init__(self) -> None:
        self.by_key: dict[str, Sandbox] = {}
        self._by_container: dict[str, Sandbox] = {}
        self._names: Counter[tuple[str, str]] = Counter()  # how many containers have each name, by network

    def put(self, sandbox: Sandbox) -> None:
        """Add, replace or remove a container."""
        if (before := self._by_container.pop(sandbox.container, None)) is not None:
            self.by_key.pop(before.key, None)
            for name in _named(before):
                self._names[name] -= 1
                if not self._names[name]:
                    del self._names[name]
        if sandbox.key:
            self.by_key[sandbox.key] = self._by_container[sandbox.container] = sandbox
            self._names.update(_named(sandbox))

    def resolves(self, asker: Sandbox, name: str) -> bool:
        """Return whether Docker itself answers when the container ``asker`` looks up a name."""
        return name in asker.links or any((network, name) in self._names for network in asker.names)


def _named(sandbox: Sandbox) -> list[tuple[str, str]]:
    return [(network, name) for network, names in sandbox.names.items() for name in names]


async def follow(path: str) -> AsyncGenerator[list[Sandbox], None]:
    """Yield all running containers, and then each container that changes, until the event stream ends.

    Raises engine.UNANSWERED, trio.TooSlowError.
    """
    async with await trio.open_unix_socket(path) as stream:
        events = engine.Exchange(stream)
        await events.ask(f"/events?filters={quote(FILTERS)}")
        running = {each.Id for each in await engine.get(path, "/containers/json", list[engine.Listed])}
        yield [await _inspect(path, each) for each in running]
        async with contextlib.aclosing(events.lines()) as lines:
            async for line in lines:
                event = msgspec.json.decode(line, type=engine.Event)
                if event.Action == "die":
                    running.discard(event.container)
                    yield [Sandbox(event.container)]
                # A starting container's `connect` is skipped: Docker would answer only after the start.
                elif event.Action == "start" or event.container in running:
                    running.add(event.container)
                    yield [await _inspect(path, event.container)]


async def _inspect(path: str, container: str) -> Sandbox:
    try:
        found = await engine.get(path, f"/containers/{quote(container, safe='')}/json", engine.Container)
    except (engine.Refused, trio.TooSlowError):  # the container is gone, or dockerd is stuck with it
        return Sandbox(container)
    joined = {name: each for name, each in (found.NetworkSettings.Networks or {}).items() if each.EndpointID}
    return Sandbox(
        container,
        found.NetworkSettings.SandboxKey,
        {each.NetworkID: _names(found.Name, network, each) for network, each in joined.items()},
        [re.split("[:/]", link)[-1].lower() for each in joined.values() for link in each.Links or ()],
        found.HostConfig.Dns or [],
    )


def _names(container: str, network: str, plugged: engine.Plugged) -> list[str]:
    if network == DEFAULT_BRIDGE:
        return []
    short = {container.removeprefix("/"), *(plugged.Aliases or ()), *(plugged.DNSNames or ())}
    reverse = [ip_address(ip).reverse_pointer for ip in (plugged.IPAddress, plugged.GlobalIPv6Address) if ip]
    return sorted({each.lower() for name in short for each in (name, f"{name}.{network}")}) + reverse


async def forwarders(path: str, container: str) -> list[str] | None:
    """Return the resolvers to which Docker forwards a container's queries, or None if Docker does not say.

    A resolver that Docker queries from the host's namespace is written as ``host(ADDRESS)``. Raises
    engine.UNANSWERED, trio.TooSlowError.
    """
    archive = await engine.fetch(
        path, f"/containers/{quote(container, safe='')}/archive?path=/etc/resolv.conf"
    )
    with contextlib.suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive), mode="r:") as tar:
        member = tar.next()
        file = tar.extractfile(member) if member is not None and member.isfile() else None
        if file is not None and (listed := _FORWARDERS.search(file.read())):
            return listed[1].decode(errors="replace").split()
    return (await _inspect(path, container)).resolvers or None
