"""Hosts in memory with a network, and the calls that `meshctl policy`, `apply` and `export` make."""

import base64
from unittest import mock

from msgspec.structs import replace

from meshd.errors import Unavailable
from meshd.features.policy.explain import judging
from meshd.model import Rank
from tests.support.api_site import Site
from tests.support.attaching import ask, made
from tests.support.lan import FakeLan
from tests.support.world import attach


class PolicySite(Site):
    def __init__(self, hosts=2, world=None):
        super().__init__(hosts, world)
        for host in self.world.hosts:
            host.kernel.lan = FakeLan(host)
            host.kernel.forget_udp_flows = lambda *_: None

    async def ok(self, method, path, body=None):
        status, answer = await self.ask(method, f"/v1/{path}", body)
        assert status < 300, answer
        return answer

    async def refused(self, method, path, body=None):
        """Return the error of a request that must fail without writing anything."""
        written = len(self.cluster.disk.batches)
        status, answer = await self.ask(method, f"/v1/{path}", body)
        assert status in (400, 404, 409), answer
        assert len(self.cluster.disk.batches) == written
        return {**answer, "what": answer["error"]}

    async def shop(self, **network):
        """Create the network blue, with web and cache on host1 and db on the last host."""
        await made(self.cluster, **network)
        await self.run("web", app="web")
        await self.run("cache")
        await self.run("db", host=0 if network.get("driver") == "bridge" else -1, app="db")
        return self

    async def run(self, name, host=0, network="blue", allow=(), **labels):
        cluster = self.world.hosts[host]
        request = ask(network, 100 + len(cluster.attachments), name=name, labels=labels, allow=allow)
        return await attach(cluster, request)

    async def isolate(self, offline="", **body):
        return await self.ok("POST", f"policy/isolations?offline={offline}", {"network": "blue", **body})

    async def allow(self, source, to, *ports):
        return await self.ok(
            "POST", "policy/rules", {"network": "blue", "from": source, "to": to, "ports": ports}
        )

    async def judge(self, source, to, port="", **flags):
        return judging.run_policy_test(
            self.world.hosts[-1].features.policy.policy_ctx, source, to, port, "", **flags
        )

    async def apply(self, text, **flags):
        return await self.ok("POST", "apply", file(text, **flags))

    async def apply_until_the_disk_fails(self, text, writes, **flags):
        """Apply a file on a disk that is full after ``writes`` writes. Return the status and the answer."""
        disk, commit = self.cluster.disk, self.cluster.disk.commit
        limit = len(disk.batches) + writes

        async def failing(*args):
            if len(disk.batches) >= limit:
                raise Unavailable("the disk is full", unchanged=True)
            await commit(*args)

        with mock.patch.object(disk, "commit", failing):
            return await self.ask("POST", "/v1/apply", file(text, **flags))

    async def export(self):
        return (await self.ok("GET", "export"))["toml"]

    def roll_back(self, host):
        """Make host1 see another host run a version without optional features."""
        other = self.world.hosts[host].me
        self.cluster.knows(other, Rank.ALIVE, replace(self.cluster.members[other].facts, features=()))


def file(content, **flags):
    raw = content if isinstance(content, bytes) else content.encode()
    return {"content": base64.b64encode(raw).decode(), "path": "/srv/mesh.toml", **flags}
