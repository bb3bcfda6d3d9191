"""The check of `meshctl doctor` for cluster names that hide a machine in a search domain."""

import heapq
import secrets
from collections.abc import Sequence
from contextlib import suppress

import trio

from meshd.features.dns import answers, client, message
from meshd.features.dns.server import Resolver
from meshd.features.dns.zone import DOMAIN, QuerySender
from meshd.model import HOST_NETNS, NetworkId, text_first, text_ip
from meshd.system.agent.hooks import OK, WARN, Finding
from meshd.system.agent.tables import Tables

CHECK = "search domains"
QUERIES_MAX = 200  # the shortest names are checked first
PARALLEL_MAX = 8
WAIT_S = 3.0


async def find_hidden_machines(tables: Tables, resolver: Resolver) -> list[Finding]:
    """Look up the full names that meshd answers in place of the site's resolver, and report the real ones."""
    directory = resolver.directory
    callers = _affected_callers(tables, resolver)
    names = {name: network for network in callers for name in directory.names_on(network) if "." not in name}
    domains = sorted({each[1:] for _, sender in callers.values() for each in sender.search} - {DOMAIN})
    if not (names and domains):
        return []
    shortest = heapq.nsmallest(QUERIES_MAX // len(domains), names, key=len)
    unused = secrets.token_hex(8)  # only a wildcard record answers for this name
    asked = [f"{name}.{domain}" for name in (unused, *shortest) for domain in domains]
    outside = await _look_up(resolver.upstream_for(""), asked)
    clashes = []
    for full_name in filter(outside.get, asked):
        name, _, domain = full_name.partition(".")
        if outside[full_name] != outside.get(f"{unused}.{domain}"):
            caller, sender = callers[names[name]]
            if not outside[full_name].intersection(
                directory.addresses_of(sender, name)
            ):  # as after `dns add`
                clashes.append(f"{name} hides {full_name} ({text_ip(min(outside[full_name]))}) from {caller}")
    if not clashes:
        checked = sum(not each.startswith(unused) for each in outside)
        return [Finding(CHECK, OK, f"no clash in {checked} of {len(names) * len(domains)} names")]
    detail = (
        f"the cluster name {text_first(clashes)}. Rename the container or service, and pass "
        'its old name to the machine with `meshctl dns add NAME ADDRESS`. Or see "Hidden machines" in '
        "docs/internals/dns.md for how callers can reach both"
    )
    return [Finding(CHECK, WARN, detail)]


def _affected_callers(tables: Tables, resolver: Resolver) -> dict[NetworkId, tuple[str, QuerySender]]:
    """Return, for each network that has one, the local container that is answered in most search domains."""
    callers: dict[NetworkId, tuple[str, QuerySender]] = {}
    for id_, attachment in tables.attachments.items():
        endpoint = tables.endpoints.get(id_)
        if endpoint and endpoint.ips and attachment.netns_cookie != HOST_NETNS:
            sender = resolver.directory.client(text_ip(endpoint.ips[0]))
            _, other = callers.get(endpoint.network, ("", QuerySender(())))
            if sender and len(sender.search) > len(other.search) and not sender.internal:
                callers[endpoint.network] = endpoint.name, sender
    return callers


async def _look_up(servers: Sequence[str], names: Sequence[str]) -> dict[str, set[bytes]]:
    """Return the IPv4 addresses of those names for which a server replies within WAIT_S."""
    found = {}
    waiting = iter(names)

    async def work() -> None:
        for name in waiting:
            with suppress(ValueError):  # not a valid DNS name
                query = (
                    secrets.token_bytes(2) + b"\1\0\0\1" + bytes(6) + message.pack_name(name) + b"\0\1\0\1"
                )
                if reply := await client.ask(servers, query, tcp=False):
                    resolved = answers.read(reply)
                    found[name] = set(resolved.addresses if resolved else ())

    with trio.move_on_after(WAIT_S):
        async with trio.open_nursery() as nursery:
            for _ in range(PARALLEL_MAX):
                nursery.start_soon(work)
    return found
