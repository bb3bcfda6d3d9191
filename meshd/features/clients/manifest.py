"""WireGuard clients in `apply` and `export`.

Any host can remove a client, but only the client's own host can add it. A client is never changed, because
that would need a new WireGuard file on the laptop.
"""

import base64
from typing import NamedTuple

import msgspec

from meshd import shell
from meshd.core.plan.endpoint_kinds import EndpointKind, kind_of
from meshd.core.state import labels
from meshd.errors import BadRequest, Conflict, Unavailable
from meshd.features.apply.lines import Place
from meshd.features.apply.output import TomlWriter
from meshd.features.apply.ownership import ObjectKey
from meshd.features.apply.section import ApplyStage, ManifestRunState, Section, Steps
from meshd.features.apply.tables import SourceFile, TomlTable
from meshd.features.clients import add, listing, removal
from meshd.features.clients.add import ClientRequest
from meshd.features.clients.context import ClientContext
from meshd.features.clients.listing import ClientShape
from meshd.features.endpoints.request import EndpointName
from meshd.features.networks.manifest import NetworkSection


class WantedClient(NamedTuple):
    """The options of one `meshctl client add`, and the name of the host on which it runs."""

    place: Place
    host: str
    request: ClientRequest


class ClientSection(Section):
    """The tables [network.NAME.client.NAME]."""

    parent = "network"
    keys = ("client",)

    def __init__(self, run: ManifestRunState, ctx: ClientContext) -> None:
        self._run = run
        self._ctx = ctx
        self._networks = run.section(NetworkSection)
        self._wanted: dict[tuple[str, str], WantedClient] = {}  # by network and lower-case name
        self._needs_list = True  # listing the clients takes a query to each of their hosts
        self._present: list[ClientShape] = []
        self._silent: dict[str, str] = {}  # the errors of the hosts that have not listed their clients
        self._add: list[WantedClient] = []
        self._remove: list[ClientShape] = []

    def read(self, top: TomlTable) -> None:
        for network, parent in top.named("network"):
            for name, table in parent.named("client"):
                client = _parse_client_table(network, name, table)
                if self._wanted.setdefault((network, name.lower()), client) is not client:
                    raise table.error(
                        f"client {name} appears twice, because case does not matter in its name"
                    )
                self._run.ownership.listed.add(_object_key(network, name, client.host))
        self._needs_list = bool(self._wanted) or self._run.prune

    async def fetch(self) -> None:
        if self._needs_list or self._run.ownership.may_remove("client"):
            self._present, self._silent = await listing.list_with_errors(self._ctx)

    def load(self) -> None:
        self._targets = dict(self._networks.targets)  # by their present names, which the file may restore

    async def compare(self, source: SourceFile) -> None:
        cluster = self._ctx.cluster
        run = self._run
        for shape in self._present:
            if client := self._wanted.get(_network_and_name(shape)):
                with source.at(*client.place):
                    run.warnings += _check_settings_match(client, shape)
            elif run.prune or run.ownership.removes(
                _object_key(shape.network, shape.name, shape.host),
                f"client {shape.network}/{shape.name}: on {shape.host}",
            ):
                self._remove.append(shape)
        self._check_hosts_answer(source)
        hosts = {cluster.host_name(host) for host in cluster.members.keys() - cluster.gone()}
        for key in sorted(self._wanted.keys() - map(_network_and_name, self._present)):
            place, host, request = client = self._wanted[key]
            if host == cluster.host_name(cluster.me):
                self._add.append(client)
                run.report("add", "client", f"{request.network}/{request.name}")
            else:
                advice = (
                    f"apply the file on {host}" if host in hosts else f"the cluster has no host {host[:80]!r}"
                )
                run.warnings.append(f"{source.where(place)}: only a client's own host can add it; {advice}")
        for shape in self._remove:
            run.report("remove", "client", f"{shape.network}/{shape.name}", f"on {shape.host}")
            if target := self._targets.get(shape.network):
                for id_, endpoint in target.endpoints.items():
                    if kind_of(endpoint) is EndpointKind.CLIENT and endpoint.name == shape.name:
                        target.departing.add(id_)

    def _check_hosts_answer(self, source: SourceFile) -> None:
        """Raise Unavailable if a client is to be removed from a silent host that is not known to be off."""
        offline = {self._ctx.cluster.host_name(host) for host in self._run.rollout.offline}
        ending = {_object_key(each.network, each.name, each.host) for each in self._remove}
        # A silent host's client may have no endpoint, and then only the file's earlier version shows it.
        present = {_object_key(each.network, each.name, each.host) for each in self._present}
        ending.update(
            key for key in self._run.ownership.deleted() if key.kind == "client" and key not in present
        )
        for key in sorted(ending):
            name, _, host = key.name.partition("@")
            if host in self._silent and host in offline:
                self._remove = [each for each in self._remove if each.host != host]
                self._run.ownership.postponed.add(key)
                self._run.warnings.append(
                    f"client {key.network}/{name} is not removed; apply the file again when {host} is back"
                )
            elif host in self._silent:
                with source.at():
                    what = f"client {key.network}/{name} cannot be removed: {self._silent[host]}"
                    raise Unavailable(
                        what,
                        f"try again when meshd answers on {host}; if it is known to be off, add --offline "
                        f"{host}; if it is permanently off: {shell.forget_host_command(host)}",
                    )

    async def check(self, source: SourceFile) -> None:
        """The new clients' networks, names and ports must be usable."""
        cluster = self._ctx.cluster
        here = cluster.host_name(cluster.me)
        freed = {each.port for each in self._remove if each.host == here}
        taken = set[int]()
        for place, _, request in self._add:
            target = self._networks.targets[request.network]
            with source.at(*place):
                add.check_supports_clients(target.network)
                add.check_hosts_can_refuse(cluster, target.remaining_endpoints())
                add.check_name_unused(cluster, request.network, request.name, target.remaining_endpoints())
                if request.port is None:
                    continue
                if request.port in taken:
                    raise BadRequest(f"two clients of {here} have the port {request.port}")
                taken.add(request.port)
                if request.port not in freed:
                    await add.choose_port(self._ctx, request.port)

    def steps(self) -> Steps:
        return {ApplyStage.DISCONNECT: self._remove_clients, ApplyStage.CONNECT: self._connect}

    async def _remove_clients(self) -> None:
        for network, name in dict.fromkeys(map(_network_and_name, self._remove)):
            await removal.remove(self._ctx, network, name)

    async def _connect(self) -> None:
        for _, _, each in sorted(self._add, key=lambda each: each.request.port is None):  # fixed ports first
            settings, _ = await add.add(self._ctx, each)
            command = shell.meshctl("client", "add", each.network, each.name, "--public-key", each.public_key)
            note = f"client {each.name} needs a new WireGuard file; to print it, run: {command}"
            self._run.warnings += [*settings.warnings, note]

    def export(self, output: TomlWriter) -> None:
        networks = self._networks.networks_to_export()
        for each in self._present:
            if each.state == "unknown":
                self._run.warnings.append(f"the file lacks client {each.network}/{each.name}: {each.problem}")
            elif each.network in networks:
                pairs = dict(sorted(each.labels.items()))
                output.assign(
                    ("network", each.network, "client", each.name),
                    {"host": each.host, "public_key": each.public_key, "port": each.port, "labels": pairs},
                )


def _object_key(network: str, name: str, host: str) -> ObjectKey:
    return ObjectKey(network, "client", f"{name.lower()}@{host[:80]}")


def _network_and_name(shape: ClientShape) -> tuple[str, str]:
    return shape.network, shape.name.lower()


def _parse_client_table(network: str, name: str, table: TomlTable) -> WantedClient:
    table.check_keys("host", "public_key", "port", "labels", required=("host", "public_key"))
    text = table.text("public_key")
    pairs = table.pairs("labels")
    port = table.number("port", 65535)
    with table.source.at(*table.place):
        key = base64.b64encode(add.parse_key(text)).decode()
        labels.from_mapping(pairs)
    try:
        checked = msgspec.convert(name, EndpointName)
    except msgspec.ValidationError:
        hint = "use up to 63 letters, digits, '_', '.' and '-', starting with a letter or digit"
        raise table.error("invalid name", hint) from None
    return WantedClient(table.place, table.text("host"), ClientRequest(network, checked, key, port, pairs))


def _check_settings_match(client: WantedClient, shape: ClientShape) -> list[str]:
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
