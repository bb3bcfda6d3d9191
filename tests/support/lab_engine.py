"""Plays dockerd's part against the plugin socket of a lab host."""

import http.client
import itertools
import json
import os
import socket
from typing import Any

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from tests.lab.labtools import Attached

_ids = itertools.count(1)


def new_id() -> str:
    """Make up an id as Docker does: 64 hex digits."""
    return f"{next(_ids):04x}{os.urandom(30).hex()}"


class Unix(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("", timeout=30)
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(30)
        self.sock.connect(self.path)


class Engine:
    """dockerd's side of the socket on one host, with one Docker network."""

    def __init__(self, lab: Lab, host: Host) -> None:
        self.lab = lab
        self.host = host
        self.network = new_id()
        self.pool = self.pool6 = ""

    def post(self, method: str, body: dict[str, Any] | None = None) -> Any:
        """Post as dockerd does: Host empty, no body for what has none."""
        connection = Unix(str(self.host.plugin))
        try:
            payload = b"" if body is None else json.dumps(body).encode()
            connection.putrequest("POST", f"/{method}", skip_host=True, skip_accept_encoding=True)
            connection.putheader("Host", "")
            connection.putheader("User-Agent", "Go-http-client/1.1")
            connection.putheader("Content-Length", str(len(payload)))
            connection.putheader("Accept", "application/vnd.docker.plugins.v1.2+json")
            connection.endheaders(payload)
            response = connection.getresponse()
            assert response.status == 200
            return json.loads(response.read())
        finally:
            connection.close()

    def well(self, method: str, body: dict[str, Any] | None = None) -> Any:
        answer = self.post(method, body)
        assert "Err" not in answer, answer
        return answer

    def create(self, network: str, *, ipv6: bool = False) -> None:
        """docker network create -d meshd --ipam-driver meshd --ipam-opt network=... -o network=... [--ipv6]"""
        assert self.well("Plugin.Activate")["Implements"] == ["NetworkDriver", "IpamDriver"]
        named = {"network": network}
        data: dict[bool, list[dict[str, str]]] = {False: [], True: []}
        for v6 in (False, True) if ipv6 else (False,):
            ask = {"AddressSpace": "meshd", "Options": named, "V6": v6}
            got = self.well("IpamDriver.RequestPool", ask)
            self.pool, self.pool6 = (self.pool, got["PoolID"]) if v6 else (got["PoolID"], "")
            gateway = got["Data"]["com.docker.network.gateway"]
            data[v6].append({"AddressSpace": "meshd", "Pool": got["Pool"], "Gateway": gateway})
        options = {"com.docker.network.generic": named, "com.docker.network.enable_ipv6": ipv6}
        body = {
            "NetworkID": self.network,
            "Options": options,
            "IPv4Data": data[False],
            "IPv6Data": data[True],
        }
        assert self.well("NetworkDriver.CreateNetwork", body) == {}

    def run(self, ports: tuple[dict[str, Any], ...] = (), ip: str = "", ip6: str = "") -> "Container":
        return Container(self, ports, ip, ip6)


class Container:
    """A container as dockerd makes it."""

    def __init__(self, engine: Engine, ports: tuple[dict[str, Any], ...], ip: str, ip6: str) -> None:
        self.engine = engine
        self.ns = engine.lab.container(f"d{next(_ids)}")
        self.ids = {"NetworkID": engine.network, "EndpointID": new_id()}
        labels = {"com.docker.network.portmap": list(ports), "com.docker.network.endpoint.exposedports": []}
        self.address, self.address6 = (
            engine.well("IpamDriver.RequestAddress", {"PoolID": pool, "Address": asked, "Options": None})[
                "Address"
            ]
            if pool
            else ""
            for pool, asked in ((engine.pool, ip), (engine.pool6, ip6))
        )
        interface = {"Address": self.address, "AddressIPv6": self.address6, "MacAddress": ""}
        body = {**self.ids, "Interface": interface, "Options": labels}
        made = engine.well("NetworkDriver.CreateEndpoint", body)["Interface"]
        joined = engine.well(
            "NetworkDriver.Join", {**self.ids, "SandboxKey": f"/run/netns/{self.ns}", "Options": {}}
        )
        self.link = joined["InterfaceName"]["SrcName"]
        self._plumb(made, joined)
        engine.well("NetworkDriver.ProgramExternalConnectivity", {**self.ids, "Options": labels})

    def _plumb(self, made: dict[str, str], joined: dict[str, Any]) -> None:
        host, inside = self.engine.host, ("ip", "-n", self.ns)
        commands = [
            ("ip", "link", "set", self.link, "netns", self.ns),
            (*inside, "link", "set", self.link, "name", "eth0"),
            (*inside, "link", "set", "eth0", "address", made["MacAddress"]),
            (*inside, "address", "add", self.address, "dev", "eth0"),
            *(
                [(*inside, "-6", "address", "add", v6, "dev", "eth0", "nodad")]
                if (v6 := self.address6 or made["AddressIPv6"])
                else []
            ),
            (*inside, "link", "set", "eth0", "up"),
            *([(*inside, "route", "add", "default", "via", way)] if (way := joined.get("Gateway")) else []),
        ]
        for command in commands:
            done = host.run(*command)
            assert done.returncode == 0, (command, done.stderr)

    @property
    def endpoint(self) -> dict[str, Any]:
        found = self.engine.host.get("endpoints")
        return next(each for each in found if each["name"] == self.ids["EndpointID"][:12])

    @property
    def attached(self) -> Attached:
        return Attached(self.engine.host, self.ns, self.endpoint)

    def stop(self) -> None:
        """What dockerd does for stop, kill and rm -f."""
        engine = self.engine
        engine.well("NetworkDriver.RevokeExternalConnectivity", self.ids)
        engine.well("NetworkDriver.Leave", self.ids)
        host_ns = f"/run/netns/{engine.host.ns}"
        back = ("ip", "-n", self.ns, "link", "set", "eth0", "down", "name", self.link, "netns", host_ns)
        assert engine.host.run(*back[:-2]).returncode == 0
        assert (
            engine.host.run("ip", "-n", self.ns, "link", "set", self.link, "netns", host_ns).returncode == 0
        )
        engine.well("NetworkDriver.DeleteEndpoint", self.ids)
        for pool, address in ((engine.pool, self.address), (engine.pool6, self.address6)):
            if pool:
                bare = address.partition("/")[0]
                engine.well("IpamDriver.ReleaseAddress", {"PoolID": pool, "Address": bare})
