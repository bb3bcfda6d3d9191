"""A stand-in for dockerd that calls the plugin of a cluster in memory."""

import itertools
import json
import os
from ipaddress import ip_network

import trio.testing

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.networks import networks
from meshd.model import text_ip
from meshd.runtimes.docker.binding import network_of
from meshd.runtimes.docker.cnm.plugin import CnmApi
from meshd.system.http.credentials import AccessPolicy, PeerCredentials
from meshd.system.http.exchange import Request
from tests.support.api_site import Log
from tests.support.lan import FakeLan
from tests.support.world import World

OWN = 64747
ROOT = PeerCredentials(0, 0, os.getpid())
NET, NET2 = "a1b2c3d4e5f6" + "0" * 52, "b1b2c3d4e5f6" + "0" * 52
EP, EP2, EP3 = "e" * 64, "f" * 64, "d" * 64
GENERIC = "com.docker.network.generic"
GATEWAY = {"RequestAddressType": "com.docker.network.gateway"}


class Engine:
    """A dockerd's side of the socket of one host."""

    def __init__(self, cluster):
        self.cluster = cluster
        cluster.kernel.lan = FakeLan(cluster)
        cluster.tasks.background = trio.lowlevel.spawn_system_task
        self.log = Log()
        self.api = CnmApi(cluster.features.docker.ctx, AccessPolicy(OWN, None), log=self.log)
        self.status = 0
        self.names = {}  # the names of Docker's networks, by id
        cluster.features.docker.ctx.requesters.network_name = self._network_name

    async def _network_name(self, docker_id):
        return self.names.get(docker_id, "")

    async def post(self, method, body=None, peer=ROOT):
        raw = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        response = await self.api.handle(Request(peer, "POST", f"/{method}", {}, raw))
        self.status = response.status
        assert response.content_type == "application/vnd.docker.plugins.v1.2+json"
        return json.loads(response.body)

    async def well(self, method, body=None):
        answer = await self.post(method, body)
        assert "Err" not in answer, answer
        assert self.status == 200
        return answer

    async def refused(self, method, body=None):
        answer = await self.post(method, body)
        assert set(answer) == {"Err", "Error"}  # a network driver's key, an IPAM driver's
        assert answer["Err"] == answer["Error"]
        assert self.status == 200  # else dockerd puts the method's name before it
        assert "\n" not in answer["Err"]
        return answer["Err"]

    # --- what `docker` commands come to -----------------------------------------------------------------------
    async def create(
        self,
        docker_id=NET,
        options=None,
        ipam=None,
        pool="",
        gateway="",
        v6=None,
        aux=None,
        ip_range="",
        **labels,
    ):
        """docker network create --ipam-driver meshd; ``ipam`` None: with Docker's own IPAM."""
        data = []
        for family6, given in ((False, pool), (True, v6)):
            if given is None:
                continue
            if ipam is None:
                data.append(
                    {"AddressSpace": "LocalDefault", "Pool": given, "Gateway": gateway, "AuxAddresses": aux}
                )
                continue
            part = ip_range if (":" in ip_range) == family6 else ""
            got = await self.well(
                "IpamDriver.RequestPool",
                {"AddressSpace": "meshd", "Pool": given, "SubPool": part, "Options": ipam, "V6": family6},
            )
            told = got["Data"].get("com.docker.network.gateway")
            if told is None or gateway:
                asked = {"PoolID": got["PoolID"], "Address": gateway, "Options": GATEWAY}
                told = (await self.well("IpamDriver.RequestAddress", asked))["Address"]
            length = got["Pool"].partition("/")[2]
            mine = {name: address for name, address in (aux or {}).items() if (":" in address) == family6}
            for address in mine.values():
                await self.well("IpamDriver.RequestAddress", {"PoolID": got["PoolID"], "Address": address})
            told_aux = {name: f"{address}/{length}" for name, address in mine.items()}
            data.append(
                {"AddressSpace": "meshd", "Pool": got["Pool"], "Gateway": told, "AuxAddresses": told_aux}
            )
            self.pools = {**getattr(self, "pools", {}), (docker_id, 6 if family6 else 4): got["PoolID"]}
        body = {
            "NetworkID": docker_id,
            "Options": {"com.docker.network.enable_ipv6": v6 is not None, GENERIC: options or {}, **labels},
            "IPv4Data": [each for each in data if ":" not in each["Pool"]],
            "IPv6Data": [each for each in data if ":" in each["Pool"]] or None,
        }
        return await self.post("NetworkDriver.CreateNetwork", body)

    async def run(
        self, endpoint=EP, docker_id=NET, ip="", ip6="", mac="", ports=(), families=(4,), **options
    ):
        """docker run, as far as the driver sees it; the answer to CreateEndpoint."""
        interface = {"Address": "", "AddressIPv6": "", "MacAddress": mac}
        for family, field, asked in ((4, "Address", ip), (6, "AddressIPv6", ip6)):
            if family in families:
                body = {"PoolID": self.pools[docker_id, family], "Address": asked, "Options": None}
                interface[field] = (await self.well("IpamDriver.RequestAddress", body))["Address"]
        self.given = dict(interface)
        ids = {"NetworkID": docker_id, "EndpointID": endpoint}
        portmap = [{"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080, **p}
                   for p in ports]  # fmt: skip
        labels = {"com.docker.network.endpoint.exposedports": [], "com.docker.network.portmap": portmap}
        made = await self.post(
            "NetworkDriver.CreateEndpoint", {**ids, "Interface": interface, "Options": {**labels, **options}}
        )
        if "Err" not in made:
            joined = await self.well("NetworkDriver.Join", {**ids, "SandboxKey": "/var/run/docker/netns/1"})
            programmed = await self.post(
                "NetworkDriver.ProgramExternalConnectivity", {**ids, "Options": labels}
            )
            made = {**made, **joined, **programmed}
        return made

    async def stop(self, endpoint=EP, docker_id=NET, release=True):
        ids = {"NetworkID": docker_id, "EndpointID": endpoint}
        for method in ("RevokeExternalConnectivity", "Leave", "DeleteEndpoint"):
            assert await self.well(f"NetworkDriver.{method}", ids) == {}
        if release:
            body = {"PoolID": self.pools[docker_id, 4], "Address": self.given["Address"].partition("/")[0]}
            assert await self.well("IpamDriver.ReleaseAddress", body) == {}

    def endpoints(self):
        return sorted(
            (endpoint.name, [text_ip(ip) for ip in endpoint.ips])
            for endpoint in self.cluster.endpoints.values()
        )


class DockerProject:
    """A Compose project with `driver: meshd` and one container."""

    ids = (f"{number:012}" + "a" * 52 for number in itertools.count(1))

    def __init__(self, name, **options):
        self.name, self.options = name, options

    async def up(self, engine, subnet, ipam=None):
        """Return the network of the container, or the error that keeps it from starting."""
        self.engine, self.id, self.subnet = engine, next(self.ids), subnet
        gateway = f"{ip_network(subnet)[1]}/16" if ipam is None else ""
        assert await engine.create(self.id, pool=subnet, gateway=gateway, ipam=ipam, **self.options) == {}
        engine.names[self.id] = self.name
        if ipam is None:
            address = {"Address": f"{ip_network(subnet)[2]}/16"}
        else:
            address = await engine.well("IpamDriver.RequestAddress", {"PoolID": engine.pools[self.id, 4]})
        body = {"NetworkID": self.id, "EndpointID": self.id, "Interface": {"Address": address["Address"]}}
        answer = await engine.post("NetworkDriver.CreateEndpoint", body)
        return answer.get("Err") or network_of(engine.cluster, self.id).id

    async def down(self):
        await self.engine.well("NetworkDriver.DeleteNetwork", {"NetworkID": self.id})


async def blue(cluster, name="blue", driver="overlay", subnets=("10.1.0.0/20",), **more):
    if driver == "macvlan":
        more.setdefault("ip_range", subnets)
    return await networks.create_network(cluster, NetworkRequest(name, driver, subnets, **more))


async def site(hosts=1, **network):
    """Hosts with a network blue, and an engine on the first one that has joined it."""
    world = World(hosts)
    await blue(world.hosts[0], **network)
    engine = Engine(world.hosts[0])
    v6 = "" if any(":" in subnet for subnet in network.get("subnets", ())) else None
    assert await engine.create(options={"network": "blue"}, ipam={"network": "blue"}, v6=v6) == {}
    return engine
