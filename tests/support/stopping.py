"""Compose containers that start and stop on the hosts of a World, with Docker's files for each."""

import json
import shutil
from types import SimpleNamespace

from msgspec.structs import replace

from meshd.core.state import compose
from meshd.core.state.labels import DOCKER_IFNAME
from meshd.features.endpoints import amend
from meshd.features.endpoints.detach import detach
from meshd.features.endpoints.request import RequestingContainer
from meshd.model import ContainerRef, text_ip
from meshd.runtimes.docker.helper.starts import StartingContainerFinder
from tests.support.attaching import ask
from tests.support.world import World, attach
from tests.unit.runtimes.docker.datadirs import DataDir, id_of
from tests.unit.runtimes.docker.dockerd import Engine, blue


async def docker_hosts(folder, count=3):
    """Return hosts whose Docker has the networks wiki and blog."""
    hosts = World(count).hosts
    for number, name in enumerate(("wiki", "blog"), 1):
        await blue(hosts[0], name, subnets=(f"10.{number}.0.0/16",))
    for host in hosts:
        ctx, host.docker_files = host.features.docker.load(), DataDir(folder / host.name)
        for name in ("wiki", "blog"):
            assert (
                await Engine(host).create(id_of(name), options={"network": name}, ipam={"network": name})
                == {}
            )
        ctx.requesters._installation = host.docker_files.installation
        ctx.dns_proxies.link = SimpleNamespace(ask=StartingContainerFinder("").answer)
    return hosts


class Container:
    def __init__(self, host, full_name, network="", *, one_off=False, runtime="docker"):
        project, self.service = full_name.split("/")
        self.host, self.name, self.network = host, f"{project}-{self.service}-1", network or project
        self.labels = {compose.PROJECT: project, compose.SERVICE: self.service, compose.ONE_OFF: str(one_off)}
        self.reference = ContainerRef(runtime, id_of(self.name), self.name, restartable=True)
        self.folder = host.docker_files.folder(self.name)

    async def start(self, **fields):
        cookie = int.from_bytes(self.host.entropy(4), "big") + 1
        request = ask(
            self.network, cookie=cookie, boot="", name=self.name, aliases=(self.service,), labels=self.labels
        )
        made = await attach(self.host, request, requester=RequestingContainer(self.reference))
        self.id, self.ip = made.id, text_ip(made.endpoint.ips[0])
        await amend.update_endpoint_record(
            self.host, self.id, lambda each: replace(each, ifname=DOCKER_IFNAME, **fields)
        )
        self.save(Running=True)
        return self

    def save(self, *, manually=False, **state):
        saved = {
            "Name": f"/{self.name}",
            "State": state,
            "HasBeenManuallyStopped": manually,
            "Config": {"Labels": self.labels},
            "NetworkSettings": {"Networks": {self.network: {"NetworkID": id_of(self.network)}}},
        }
        self.host.docker_files.write(self.folder / "config.v2.json", json.dumps(saved))

    async def stop(self, code=137, **state):
        await detach(self.host.features.endpoints.ctx, self.id)
        self.save(ExitCode=code, **state)

    def remove(self):
        shutil.rmtree(self.folder)
