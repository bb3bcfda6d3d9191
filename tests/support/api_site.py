"""Calls the API's routes on hosts in memory."""

import json

from meshd.api.dispatch import ApiDispatcher
from meshd.errors import MeshdError
from meshd.system.http.credentials import AccessPolicy, PeerCredentials
from meshd.system.http.errors import error_response
from meshd.system.http.exchange import Request
from tests.support.cluster import BOOT
from tests.support.world import World

OWN, GROUP = 64747, 4711
ROOT = PeerCredentials(0, 0, 99)


class Log:
    def __init__(self):
        self.lines = []

    def info(self, event, **fields):
        assert event == "audit"
        self.lines.append(fields)


class Site:
    def __init__(self, hosts=2, world=None):
        self.world = world or World(hosts)
        self.cluster = self.world.hosts[0]
        self.log = Log()
        self.api = ApiDispatcher(
            self.cluster.api.served, AccessPolicy(OWN, GROUP), self.cluster.peers, log=self.log
        )

    async def ask(self, method, path, body=None, peer=ROOT):
        """Ask as the HTTP server does, errors turned into answers; returns (status, document)."""
        path, _, query = path.partition("?")
        fields = dict(pair.split("=") for pair in query.split("&")) if query else {}
        raw = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
        try:
            response = await self.api.handle(Request(peer, method, path, fields, raw))
        except MeshdError as error:
            response = error_response(error)
        if response.stream is not None:
            return response.status, response
        lines = response.body.splitlines()
        if response.content_type.startswith("text/plain"):
            return response.status, response.body.decode()
        if response.content_type == "application/json":
            assert len(lines) == 1
            return response.status, json.loads(lines[0])
        return response.status, [json.loads(line) for line in lines]


BLUE = {"name": "blue", "subnets": ["10.1.0.0/20"]}
WEB = {
    "network": "blue",
    "name": "web",
    "ifname": "eth0",
    "netns": {"cookie": 7, "boot_id": BOOT, "path": "/p"},
}
