"""By whichever socket somebody asks for what a container had that is gone: it is given at once."""

import json

import pytest

from meshd.api.dispatch import ApiDispatcher
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.system.http.credentials import AccessPolicy, PeerCredentials
from meshd.system.http.exchange import Request
from tests.support.cluster import BOOT
from tests.support.world import attach
from tests.unit.runtimes.cni.cni_calls import Runtime
from tests.unit.runtimes.docker.dockerd import Engine, site


async def by_http(engine: Engine, _tmp_path) -> None:
    asked = {
        "network": "blue", "netns": {"cookie": 9, "boot_id": BOOT}, "ips": ["10.1.0.9"], "published": ["8080:80"],
    }  # fmt: skip
    api = ApiDispatcher(engine.cluster.api.served, AccessPolicy(0, None))
    answer = await api.handle(
        Request(PeerCredentials(0, 0, 1), "POST", "/v1/endpoints", {}, json.dumps(asked).encode())
    )
    assert answer.status == 201


async def by_cni(engine: Engine, tmp_path) -> None:
    (tmp_path / "cni-del").mkdir()
    runtime = Runtime(engine.cluster, tmp_path)
    runtime.cookie = 9
    ports = [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}]
    wanted = {"ips": ["10.1.0.9/20"], "portMappings": ports}
    await runtime.call("ADD", {"capabilities": dict.fromkeys(wanted, True), "runtimeConfig": wanted})


async def by_docker(engine: Engine, _tmp_path) -> None:
    assert "Err" not in await engine.run(ip="10.1.0.9", ports=[{}])


@pytest.mark.parametrize("ask", [by_http, by_cni, by_docker])
async def test_what_a_container_had_that_is_gone_is_given_at_once(ask, tmp_path):
    engine = await site()
    host = engine.cluster
    before = AttachRequest("blue", Netns(7, BOOT, "/ns"), ips=("10.1.0.9",), published=("8080:80",))
    found = await attach(host, before)
    host.kernel.links.pop(found.attachment.host_if)
    await ask(engine, tmp_path)
    (endpoint,) = host.endpoints.values()
    assert endpoint.published == ("8080:80/tcp",)
    assert endpoint.created_ms >= found.endpoint.created_ms
    assert host.attachments.keys() == host.endpoints.keys()
