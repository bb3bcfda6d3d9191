"""Resolves the names in domain rules for a Docker container, so that policy can allow their addresses.

The replies of Docker's resolver are no basis for that: they travel inside the container, which can forge them
with Docker's default capabilities. So meshd asks the container's resolvers itself, from the host.
"""

import ipaddress
from collections.abc import Awaitable, Callable, Sequence

from meshd.core.plan.names import NAME_SERVERS
from meshd.features.dns import client, message
from meshd.features.dns.resolvconf import parse_server_addresses
from meshd.features.dns.server import Resolver
from meshd.features.dns.watch import LookupWatcher


class DomainRuleLookups:
    """The lookups of one container that a watch wants to see.

    ``forwarders`` returns where Docker would forward the query for a name (see
    sandboxes.read_upstream_resolvers), an empty list if that is unknown, or None if the query is not to leave
    the host.
    """

    def __init__(
        self,
        resolver: Resolver,
        watch: Callable[[], LookupWatcher | None],
        forwarders: Callable[[str], Awaitable[Sequence[str] | None]],
        addresses: Callable[[], Sequence[str]],
    ) -> None:
        self._resolver = resolver
        self._watch = watch
        self._forwarders = forwarders
        self._addresses = addresses

    def wants(self, request: bytes) -> bool:
        """Return whether a request must go through ``resolve``."""
        return (watch := self._watch()) is not None and watch.wants(request)

    async def resolve(self, request: bytes, ours: bytes | None, *, tcp: bool) -> bytes | None:
        """Return the admitted reply, or None if Docker must answer. ``ours`` is meshd's own reply, if any."""
        reply = ours
        question = message.read(request)
        if reply is None and question and (listed := await self._forwarders(question.name)) is not None:
            reply = await client.ask(self._upstream_servers(listed), request, tcp=tcp)
        if reply is not None and (watch := self._watch()):
            await watch.admit(reply)
        return reply

    def _upstream_servers(self, forwarders: Sequence[str]) -> list[str]:
        """Return the servers that the host must ask to get the answer that Docker would get."""
        resolver = self._resolver
        found = list[str]()
        for each in forwarders or NAME_SERVERS[:1]:
            if each.startswith("host("):
                found += parse_server_addresses([each.removeprefix("host(").removesuffix(")")])
            elif each in NAME_SERVERS:
                found += resolver.upstream_for(each)
            else:
                for server in filter(self._can_query_from_host, parse_server_addresses([each])):
                    found += resolver.upstream_for(server) if server in resolver.redirected else [server]
        return [*dict.fromkeys(found)]

    def _can_query_from_host(self, server: str) -> bool:
        """Return whether an address means the same to the host as to the container, which may reach it."""
        ip = ipaddress.ip_address(server.partition("%")[0])
        if ip.is_loopback or ip.is_unspecified or (ip.version == 6 and ip.is_link_local):
            return False
        return any(self._resolver.directory.may_reach(own, server) for own in self._addresses())
