"""A bridge's life as the local socket has it."""

import json

from meshd.api.dispatch import ApiDispatcher
from meshd.system.http.credentials import AccessPolicy, PeerCredentials
from meshd.system.http.exchange import Request
from tests.support.bridges import boottime, no_managers, site

__all__ = ["boottime", "no_managers", "site"]


async def test_a_bridge_and_its_port_are_made_confirmed_and_taken_away(site, autojump_clock):
    api = ApiDispatcher(site.cluster.api.served, AccessPolicy(0, None))

    async def ask(method, path, body=None, **query):
        raw = b"" if body is None else json.dumps(body).encode()
        response = await api.handle(
            Request(PeerCredentials(0, 0, 1), method, f"/v1/bridges{path}", query, raw)
        )
        return response.status, json.loads(response.body)

    port = {"bridge": "br0", "interface": "eth0"}
    for status in (201, 200):
        told, made = await ask("POST", "/ports", port)
        assert (told, [(each["name"], each["state"]) for each in made["ports"]]) == (
            status,
            [("eth0", "unconfirmed")],
        )
    assert (await ask("POST", "/confirm"))[1]["ports"][0]["state"] == "up"
    (listed,) = (await ask("GET", ""))[1]
    assert (listed["name"], listed["ports"][0]["name"]) == ("br0", "eth0")
    assert await ask("DELETE", "/ports/eth0", bridge="br0") == (200, {"removed": True})
    assert site.ports == []
    assert (await ask("POST", "", {"name": "br0"}))[0] == 200, "it is there"
    assert await ask("DELETE", "/br0") == (200, {"removed": True})
    assert await ask("GET", "") == (200, [])
    del site.kernel.nics["br0"]
    assert (await ask("POST", "", {"name": "br0"}))[0] == 201
