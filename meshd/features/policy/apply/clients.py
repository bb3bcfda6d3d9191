"""Compares a file's WireGuard clients with the cluster's, and adds and removes them.

Any host can remove a client, but only the client's own host can add it. A client is never changed, because
that would need a new WireGuard file on the laptop.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from meshd import shell
from meshd.core.state.attachments import CLIENT_IFNAME
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.clients import add, listing, removal
from meshd.features.clients.add import ClientRequest
from meshd.features.clients.context import ClientContext
from meshd.features.clients.listing import ClientShape
from meshd.features.policy.apply.document import Document, WantedClient
from meshd.features.policy.apply.plan import Difference, Target
from meshd.model import Endpoint


class ClientChanges(NamedTuple):
    """The clients to add on this host, and those to remove from any host."""

    add: list[ClientRequest]
    remove: list[ClientShape]
    warnings: list[str]

    def differences(self) -> Iterator[Difference]:
        """List the changes."""
        for each in self.add:
            yield Difference("add", "client", f"{each.network}/{each.name}")
        for shape in self.remove:
            yield Difference("remove", "client", f"{shape.network}/{shape.name}", f"on {shape.host}")

    def removes(self, network: str, endpoint: Endpoint) -> bool:
        """Return whether an endpoint of the named network is that of a client to be removed."""
        return endpoint.ifname == CLIENT_IFNAME and any(
            (each.network, each.name) == (network, endpoint.name) for each in self.remove
        )


async def compare(ctx: ClientContext, document: Document, *, prune: bool) -> ClientChanges:
    """Work out the changes to clients. Raises BadRequest, Conflict, Unavailable."""
    cluster, changes = ctx.cluster, ClientChanges([], [], [])
    wanted = {
        (network, name): each
        for network, section in document.networks.items()
        for name, each in section.clients.items()
    }
    listed = await listing.list_all(ctx) if wanted or prune else []
    for shape in listed:
        if (client := wanted.get((shape.network, shape.name.lower()))) is not None:
            with document.source.at(*client.place):
                changes.warnings.extend(_check_same(client, shape))
        elif prune and shape.state == "unknown":
            with document.source.at():
                what = f"--prune cannot remove client {shape.network}/{shape.name}: {shape.problem}"
                hint = f"try again when meshd answers on {shape.host}; if that host is permanently off"
                raise Unavailable(what, f"{hint}: {shell.forget(shape.host)}")
        elif prune:
            changes.remove.append(shape)
    hosts = {cluster.host_name(host) for host in cluster.members.keys() - cluster.gone()}
    for key in sorted(wanted.keys() - {(each.network, each.name.lower()) for each in listed}):
        place, host, request = wanted[key]
        if host == cluster.host_name(cluster.me):
            changes.add.append(request)
        else:
            advice = (
                f"apply the file on {host}" if host in hosts else f"the cluster has no host {host[:80]!r}"
            )
            where = document.source.where(place)
            changes.warnings.append(f"{where}: only a client's own host can add it; {advice}")
    return changes


def _check_same(client: WantedClient, shape: ClientShape) -> list[str]:
    """Raise Conflict unless a client has the file's settings. Return a warning if they are not known."""
    request = client.request
    same = {"host": client.host == shape.host, "labels": request.labels == shape.labels}
    if shape.state != "unknown":
        same |= {
            "public_key": request.public_key == shape.public_key,
            "port": request.port in (None, shape.port),
        }
    if differing := [key for key in same if not same[key]]:
        raise Conflict(
            f"client {shape.name} exists with other settings: {', '.join(differing)}",
            "copy them from meshctl export, or first run: "
            + shell.meshctl("client", "rm", shape.network, shape.name),
        )
    unknown = f"the key and port of client {shape.network}/{shape.name} were not compared: {shape.problem}"
    return [unknown] if shape.state == "unknown" else []


async def check(
    ctx: ClientContext, document: Document, targets: Mapping[str, Target], changes: ClientChanges
) -> None:
    """Raise BadRequest or Conflict unless the new clients' networks, names and ports are usable."""
    here = ctx.cluster.host_name(ctx.cluster.me)
    freed, taken = {each.port for each in changes.remove if each.host == here}, set[int]()
    for request in changes.add:
        present = targets[request.network].present
        with document.source.at("network", request.network, "client", request.name):
            add.check_network(present.network)
            add.check_name(ctx.cluster, request.network, request.name, present.endpoints)
            if request.port is None:
                continue
            if request.port in taken:
                raise BadRequest(f"two clients of {here} have the port {request.port}")
            taken.add(request.port)
            if request.port not in freed:
                await add.choose_port(ctx, request.port)


async def remove_all(ctx: ClientContext, clients: Sequence[ClientShape]) -> None:
    """Remove clients. Raises as `meshctl client rm` does."""
    for network, name in dict.fromkeys((each.network, each.name.lower()) for each in clients):
        await removal.remove(ctx, network, name)


async def add_all(ctx: ClientContext, requests: Sequence[ClientRequest]) -> list[str]:
    """Add clients on this host, and return their warnings and the commands that print their files."""
    notes = []
    for each in sorted(requests, key=lambda each: each.port is None):  # fixed ports first
        settings, _ = await add.add(ctx, each)
        notes += settings.warnings
        command = shell.meshctl("client", "add", each.network, each.name, "--public-key", each.public_key)
        notes.append(f"client {each.name} needs a new WireGuard file; to print it, run: {command}")
    return notes
