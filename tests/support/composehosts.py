"""Hosts in memory with a simulated Docker, on which the real `meshctl compose` runs a project with one service, db.

meshctl blocks, so call the methods in a thread of trio's. Each host has a folder for its disk, and the symbolic link
``Fleet.root`` leads to that of the host on which a command runs.
"""

import itertools
import json
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import parse_qsl

import dns.message
import trio
from msgspec.structs import replace
from trio.from_thread import run as in_daemon

from meshctl import dockercli
from meshctl.client import Client, error_from_response
from meshctl.compose.checks import checks, mountchanges
from meshctl.compose.files import override
from meshctl.compose.local import locations, readback, rollout, takeover, teardown
from meshctl.compose.model import networks, plan
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.model.project import Compose, Project
from meshd.api.dispatch import ApiDispatcher
from meshd.core.state import compose
from meshd.errors import MeshdError
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.model import UNKNOWN_NETNS
from meshd.runtimes.docker.dns import dnsproxies
from meshd.runtimes.docker.helper import engine, projects
from meshd.runtimes.docker.helper.sandboxes import ContainerDnsInfo
from meshd.system.http.credentials import AccessPolicy
from meshd.system.http.errors import error_response
from meshd.system.http.exchange import Request
from tests.support.api_site import GROUP, OWN, ROOT, Log
from tests.support.cluster import BOOT
from tests.support.world import World, attach

NETWORK = "shop_default"
NETWORK_ID = "n" * 64


class MemoryClient(Client):
    def __init__(self, cluster):
        super().__init__("")
        self._api = ApiDispatcher(cluster.api.served, AccessPolicy(OWN, GROUP), log=Log())

    def for_all_hosts(self):
        return self

    def _exchange(self, method, path, body=None):
        path, _, query = path.partition("?")
        request = Request(
            ROOT, method, path, dict(parse_qsl(query)), json.dumps(body).encode() if body else b""
        )
        try:
            response = in_daemon(self._api.handle, request)
        except MeshdError as error:
            response = error_response(error)
            raise error_from_response(response.status, json.loads(response.body)) from None
        return response.status, response.body


@dataclass
class Container:
    source: str  # the name of its volume or folder, which is also a folder on the host's disk
    state: str = "created"
    endpoint: bytes | None = None


class Machine:
    """One host, with a caller that is always running."""

    def __init__(self, fleet, cluster):
        self.fleet = fleet
        self.cluster = cluster
        self.name = cluster.name
        self.client = MemoryClient(cluster)
        self.disk = fleet.root.with_name(self.name)
        self.disk.mkdir()
        self.placed = ("host1",)  # the hosts of db in this host's placement file
        self.on_meshd = False  # whether Docker has the project's cluster network
        self.db = None
        self._proxies = cluster.features.docker.ctx.container_names.proxies
        docker = replace(cluster.settings.docker, names=True, socket=self.name)
        cluster.settings = replace(cluster.settings, docker=docker)

    def up(self, *, sudo=False, copied=(), abandoned=()):
        project = self._enter(sudo)
        placement = Placement("host1", services={"db": self.placed})
        options = UpOptions(timeout=1, no_drain=True, copied=copied, abandon=abandoned)
        made = checks.make_plan(self.client, self.name, project, placement, options)
        rollout.Rollout(self.client, Compose(project.folder), made, options).run({})

    def down(self):
        project = self._enter()
        teardown.down(self.client, self.name, Compose(project.folder), project)
        self.on_meshd = False

    def plain(self, *words):
        """Run `docker compose -f compose.yaml WORDS`."""
        self._enter()
        self.docker(*words)

    def _enter(self, sudo=False):
        fleet = self.fleet
        fleet.current = self
        fleet.root.unlink(missing_ok=True)
        fleet.root.symlink_to(self.disk)
        self._source = "other" if sudo else "rows"
        mount = {"type": "volume", "source": "rows", "target": "/data"}
        if fleet.kind == "folder":
            mount |= {"type": "bind", "source": str(fleet.root / self._source)}
        db = {"networks": {"default": None}, "volumes": [] if fleet.kind == "anonymous" else [mount]}
        volumes = {"rows": {"name": self._source}}
        return Project(
            "shop", fleet.root, {"db": db}, {"default": {"name": NETWORK}}, volumes, frozenset(["db"])
        )

    def docker(self, verb, *words):
        """Run a command of Docker or Compose."""
        if verb in ("stop", "down", "rm") and self.db:
            if self.db.endpoint:
                in_daemon(self._disconnect, self.db.endpoint)
            self.db = Container(self.db.source, "exited") if verb == "stop" else None
        elif verb == "up":
            source = self._source
            if self.fleet.kind == "anonymous":
                source = self.db.source if self.db else f"{next(self.fleet.numbers):064x}"
            if not self.db or self.db.source != source:
                self.docker("rm")
                self.db = Container(source)
            (self.disk / source).mkdir(exist_ok=True)
            if "--no-start" not in words and self.db.state != "running":
                (self.disk / source / "table").touch()
                self.db.state = "running"
                self.db.endpoint = in_daemon(self.connect, "db") if self.on_meshd else None
        return ""

    def set_up_networks(self):
        if not self.on_meshd:
            self.docker("stop")
        self.on_meshd = True
        return set()

    async def connect(self, service):
        labels = {compose.PROJECT: "shop", compose.SERVICE: service}
        request = AttachRequest(
            NETWORK,
            Netns(UNKNOWN_NETNS, BOOT),
            "eth",
            name=f"shop-{service}-1",
            aliases=(service,),
            labels=labels,
        )
        made = await attach(self.cluster, request, f"docker/{NETWORK_ID}/{service}")
        self._proxies._containers[service] = dnsproxies._Container(service, self._proxies)
        self._proxies._containers[service].endpoints = frozenset([made.id])
        self._proxies.sandboxes.put(ContainerDnsInfo(service, service, {NETWORK_ID: [service]}))
        return made.id

    async def _disconnect(self, endpoint):
        self._proxies.sandboxes.put(ContainerDnsInfo("db", "db", {}))
        await detach(self.cluster.features.endpoints.ctx, endpoint)

    def inspect(self, kind, name):
        if kind == "volume" and (self.disk / name).exists():
            return {"Driver": "local", "Mountpoint": str(self.disk / name)}
        return {"Config": {"Volumes": {"/data": {}}}} if kind == "image" else {}

    def engine_answer(self, what):
        if what.startswith("/volumes"):
            return {"Volumes": [{"Name": each.name} for each in self.disk.iterdir()]}
        if not self.db:
            return []
        if what == "/networks":
            return [{"Name": NETWORK, "Driver": "meshd" if self.on_meshd else "bridge"}]
        kind = "bind" if self.fleet.kind == "folder" else "volume"
        mount = {"Type": kind, "Name": self.db.source, "Source": str(self.fleet.root / self.db.source)}
        return [
            {
                "Id": "db",
                "Names": ["/shop-db-1"],
                "State": self.db.state,
                "Labels": {compose.SERVICE: "db", projects.WORKING_DIR: str(self.fleet.root)},
                "NetworkSettings": {"Networks": {NETWORK: {"EndpointID": "db"}}},
                "Mounts": [mount | {"Destination": "/data", "RW": True}],
            }
        ]

    @property
    def address(self):
        """The address of this host's db on the cluster's network, or None."""
        return self.cluster.endpoints[self.db.endpoint].ips[0] if self.db and self.db.endpoint else None

    @property
    def table(self):
        """The file in which this host's db keeps its rows."""
        return self.disk / self.db.source / "table"

    async def is_disconnected(self):
        return bool((self.cluster.features.docker.second_copies.get()).ruleset.wanted())

    async def resolve(self, name):
        """Return the containers' addresses to which a name leads this host's caller."""
        features = self.cluster.features
        directory = features.dns.resolver.directory
        directory.publish([*directory._due])
        reply = await self._proxies._containers["app"].reply(
            dns.message.make_query(name, "A").to_wire(), tcp=False
        )
        if reply is None:  # Docker answers
            return {self.address} - {None} if name == "db" else set()
        found = {
            ip_address(each.address).packed for rows in dns.message.from_wire(reply).answer for each in rows
        }
        table = features.services.service_table
        for id_, service in table.items():
            if service.ips[0] in found:
                return {ip for each in table.backends(id_) for ip in each.ips}
        return found


class Fleet:
    """Four hosts. db keeps its data in a ``kind`` of mount: "volume", "folder" or "anonymous"."""

    def __init__(self, kind, folder, monkeypatch):
        self.kind = kind
        self.root = folder / "shop"
        self.numbers = itertools.count()
        self.world = trio.from_thread.run_sync(World, 4)
        self.machines = [Machine(self, each) for each in self.world.hosts]
        self.current = self.machines[0]
        self._replace_docker(folder, monkeypatch)
        self.current.client.post("networks", body={"name": NETWORK})
        for each in self.machines:
            trio.from_thread.run_sync(each.cluster.features.docker.second_copies.get)
            in_daemon(each.connect, "app")

    def _replace_docker(self, folder, monkeypatch):
        by_name = {each.name: each for each in self.machines}
        read_inventory = projects.read_project_inventory

        async def ask_engine(socket, what):
            return json.dumps(by_name[socket].engine_answer(what)).encode()

        async def read_own_disk(socket, question):
            paths = {str(by_name[socket].disk / Path(each).name): each for each in question.folders}
            found = await read_inventory(socket, replace(question, folders=[*paths]))
            return replace(found, folders={paths[path]: digest for path, digest in found.folders.items()})

        monkeypatch.setattr(engine, "get_bytes", ask_engine)
        monkeypatch.setattr(projects, "read_project_inventory", read_own_disk)
        for module in (checks, mountchanges, locations, networks, plan):
            monkeypatch.setattr(module, "inspect", lambda *words: self.current.inspect(*words))
        monkeypatch.setattr(dockercli, "run_for_output", lambda _, *words: self.current.docker(*words))
        monkeypatch.setattr(Compose, "run", lambda _, *words: self.current.docker(*words))
        monkeypatch.setattr(Compose, "output", lambda *_, **__: '{"x-files": ["", ":"]}')
        for method in ("find_restarted", "differences"):  # these containers have no settings or files
            monkeypatch.setattr(readback.Comparison, method, lambda *_, **__: set())
        monkeypatch.setattr(takeover, "set_up_networks", lambda *_: self.current.set_up_networks())
        monkeypatch.setattr(override, "STATE", folder)
        monkeypatch.setattr(override, "write_override_files", lambda *_: None)
        monkeypatch.setattr(teardown, "GOSSIP_S", 0)
