"""Routes of an operator's commands: what each passes on, answers and logs."""

import json
from unittest.mock import AsyncMock

import msgspec
import pytest

from meshd.api import report
from meshd.core.plan.objects import Finding
from meshd.core.wire.keys import RingKey
from meshd.errors import ConfigError, Conflict
from meshd.features.endpoints import routes as endpoint_routes
from meshd.features.endpoints.request import AttachRequest, Netns
from meshd.features.hosts import routes as host_routes
from meshd.model import Bridge, BridgePort, Kind, Rank
from meshd.system.http.credentials import PeerCredentials
from meshd.system.http.errors import error_response
from tests.support.api_site import BLUE, WEB, Site
from tests.support.cluster import BOOT
from tests.support.world import attach
from tests.unit.features.diagnose.asking import ranked


def bridge(name, *ports):
    return Bridge(name, bytes(6), ports=tuple(BridgePort(port, bytes(6), BOOT, 2) for port in ports))


@pytest.fixture
async def site():
    """web on host1, which is asked, and db on host2. host3 does not answer."""
    site = Site(3)
    one, two, three = site.world.hosts
    one.peers.streams.silent = {three.me}
    await site.ask("POST", "/v1/networks", BLUE)
    _, site.web = await site.ask("POST", "/v1/endpoints", WEB)
    site.db = await attach(two, AttachRequest("blue", Netns(7, BOOT), name="db"))
    return site


@pytest.mark.parametrize(
    ("query", "hosts"),
    [
        ("", {""}),
        ("?host=host3", {"host3"}),
        ("?host=host2&all=1", {"host2"}),
        ("?all=1", {"host1", "host2", "host3"}),
    ],
)
async def test_the_doctor_examines_this_host_another_or_all(site, query, hosts):
    assert {line["host"] for line in (await site.ask("GET", f"/v1/doctor{query}"))[1]} == hosts


async def test_a_report_has_each_hosts_own_part_or_why_it_has_none(site, monkeypatch):
    _, found = await site.ask("GET", "/v1/report?all=1")
    texts = found["host2"]
    assert texts.pop("firewall.txt") == "table inet meshd {}\n"
    assert "\nmeshd_ready 1.0\n" in texts.pop("metrics.txt")
    assert [each["name"] for each in json.loads(texts.pop("endpoints.json"))] == ["db"]
    same = ("status", "members", "networks", "diff", "events", "keys")
    assert texts.keys() == {f"{name}.json" for name in (*same, "doctor", "settings")}
    for name in same:
        assert json.loads(found["host1"][f"{name}.json"]) == (await site.ask("GET", f"/v1/{name}"))[1]
    assert found["host3"]["error.txt"].startswith("host host3 does not answer")
    monkeypatch.setattr(report, "TEXT_MAX_CHARS", 5)
    _, found = await site.ask("GET", "/v1/report")
    assert {host: texts["firewall.txt"] for host, texts in found.items()} == {"host1": "table"}


async def test_a_path_has_the_ends_that_were_asked_for(site):
    _, found = await site.ask("GET", "/v1/trace?from=web&to=db")
    assert (found["source"]["name"], found["target"]["name"]) == ("web", "db")
    _, found = await site.ask("POST", "/v1/trace", {"from": "web", "to": "10.1.0.99"})
    assert found["verdict"] == "no endpoint on blue has the address 10.1.0.99"


@pytest.mark.parametrize(
    ("asked", "body", "error"),
    [
        ("GET /v1/trace?from=web", None, "to: missing"),
        ("GET /v1/trace?from=&to=db", None, "from: missing"),
        ("POST /v1/trace", {"from": "a", "to": "b", "port": 65536}, "port: expected `int` <= 65535"),
        ("POST /v1/ping", {"to": "host1"}, "host1 is this host itself"),
        ("DELETE /v1/bridges/ports/eth0", None, "bridge: missing"),
        ("DELETE /v1/bridges/ports/eth0?bridge=", None, "bridge: missing"),
        ("POST /v1/bridges/confirm", {"now": 1}, "now: unknown field"),
        ("POST /v1/reload", {"now": 1}, "now: unknown field"),
        ("GET /v1/endpoints?host=nosuch", None, "no host 'nosuch'"),
        ("GET /v1/endpoints?netns_cookie=\u0667", None, "netns_cookie: not a decimal number"),
        ("GET /v1/endpoints?netns_cookie=" + "1" * 21, None, "netns_cookie: not a decimal number"),
    ],
)
async def test_what_is_wrong_with_a_request_is_named(asked, body, error):
    assert (await Site().ask(*asked.split(), body))[1]["error"] == error


async def test_endpoints_are_found_by_boot_and_by_a_host_that_is_no_member(site):
    host = site.db.endpoint.host
    del site.cluster.members[host]
    for query, names in (
        (f"host={host.hex()}", ["db"]), (f"boot_id={BOOT}", ["web"]), ("boot_id=other&netns_cookie=7", []), (f"netns_cookie={2**64 - 1}", []),
    ):  # fmt: skip
        assert [each["name"] for each in (await site.ask("GET", f"/v1/endpoints?{query}"))[1]] == names


async def test_a_failed_host_of_the_network_is_away(site):
    ranked(site.cluster, site.world.hosts[1], Rank.FAILED)
    assert (await site.ask("GET", f"/v1/endpoints/reached/{site.web['id']}"))[1] == {
        "silent": [],
        "away": ["host2"],
    }
    assert (await site.ask("POST", "/v1/drain"))[1] == {"draining": True, "endpoints": 1}


@pytest.mark.parametrize(("pid", "caller"), [(0, 0), (5, 99)])
async def test_only_a_caller_that_waits_in_the_namespace_is_watched(monkeypatch, pid, caller):
    monkeypatch.setattr(endpoint_routes, "attach", attached := AsyncMock(side_effect=Conflict("no")))
    await Site().ask("POST", "/v1/endpoints", WEB | {"netns": {"cookie": 7, "pid": pid}})
    assert attached.call_args.args[1].caller == caller


async def test_a_network_is_removed_although_a_container_that_is_gone_was_on_it():
    site = Site()
    await site.ask("POST", "/v1/networks", BLUE)
    await site.ask("POST", "/v1/endpoints", WEB)
    site.cluster.kernel.links.clear()
    assert await site.ask("DELETE", "/v1/networks/blue") == (200, {"removed": True})


async def test_a_name_is_given_to_addresses_and_taken_from_one():
    site = Site()
    for last, status in ((8, 201), (9, 201), (9, 200)):
        told, shown = await site.ask("POST", "/v1/dns", {"name": "DB", "address": f"192.0.2.{last}"})
        assert (told, shown["name"]) == (status, "db")
    assert await site.ask("DELETE", "/v1/dns/db?address=192.0.2.8") == (200, {"removed": True})
    assert [item.body.ip[-1] for item in site.cluster.store.live(Kind.RECORD)] == [9]
    names = site.cluster.features.dns.static_names
    names.clear()
    names.update(b=[bytes((192, 0, 2, 9)), bytes((192, 0, 2, 8))], a=[bytes(16)])
    assert (await site.ask("GET", "/v1/dns"))[1] == [
        {"name": "a", "addresses": ["::"]},
        {"name": "b", "addresses": ["192.0.2.8", "192.0.2.9"]},
    ]


@pytest.mark.parametrize(
    ("kind", "ports", "in_sync"),
    [
        ("foreign", (), True),
        ("stale", (), False),
        ("foreign", ("eth0",), False),
        ("missing", ("eth0", "eth1"), False),
    ],
)
async def test_the_diff_has_the_ports_of_bridges_too_also_in_a_report(kind, ports, in_sync):
    site = Site(1)
    site.cluster.reconciler.found[kind] = [Finding("addr", "x", "odd")]
    site.cluster.bridges[b"b" * 16] = bridge("br0", *ports)
    diff = {"in_sync": in_sync, "missing": [], "stale": [], "foreign": []}
    diff[kind] = [{"object": "addr", "what": "x", "why": "odd"}]
    for name in ports:
        why = f"{name}, a port of bridge br0, does not exist on this host"
        diff["missing"].append({"object": "port", "what": f"dev {name} master br0", "why": why})
    assert await site.ask("GET", "/v1/diff") == (200, diff)
    assert json.loads((await site.ask("GET", "/v1/report"))[1]["host1"]["diff.json"]) == diff


@pytest.mark.parametrize(("body", "leave_out"), [(None, False), ({"leave_out": True}, True)])
async def test_a_new_key_needs_no_body(monkeypatch, body, leave_out):
    monkeypatch.setattr(
        host_routes.ringkeys, "rotate", AsyncMock(side_effect=lambda _cluster, _ring_file, wanted: wanted)
    )
    assert await Site().ask("POST", "/v1/keys/rotate", body) == (200, {"leave_out": leave_out})


@pytest.mark.parametrize(
    ("module", "verb", "more"),
    [(host_routes.forget, "forget", {}), (host_routes.expel, "expel", {"number": 1, "signature": "0" * 128})],
)
async def test_a_host_that_is_put_out_is_answered_with_id_name_and_blocks(monkeypatch, module, verb, more):
    site = Site()
    member = site.cluster.members[site.world.hosts[1].me]
    monkeypatch.setattr(module, verb, AsyncMock(return_value=(member, ["a block"])))
    answer = {"id": member.id.hex(), "name": "host2", "blocks": ["a block"], "waiting_for": []}
    if verb == "expel":
        old = module.Staying("host3", "", "", "alive", None, "", "", upgraded=False)
        monkeypatch.setattr(module, "staying", lambda *_: [old])
        answer |= {
            "staying": [msgspec.to_builtins(old)],
            "not_upgraded": ["host3"],
            "left_out": [],
            "unconfirmed": [],
        }
    assert await site.ask("POST", f"/v1/{verb}", {"host": "host2", **more}) == (200, answer)


async def test_an_invitation_has_its_own_key_and_names_this_host_alone(monkeypatch):
    monkeypatch.setattr(host_routes.invitations, "create_token", AsyncMock(return_value=RingKey(2, b"key")))
    token = {"seeds": ["192.0.2.1:7947"], "key": "0002:a2V5", "v6": [], "operator": "", "secret": "73" * 32}
    assert await Site().ask("POST", "/v1/invitations", {}) == (201, token | {"former": [], "names": []})


async def test_a_reload_that_fails_says_that_nothing_was_changed(monkeypatch):
    async def broken(*_):
        raise ConfigError("wrong", "mend it")

    monkeypatch.setattr(host_routes, "reload", broken)
    assert (await Site().ask("POST", "/v1/reload"))[1] == {
        "error": "wrong",
        "unchanged": True,
        "hint": "mend it",
        "code": "config",
    }


def test_an_error_brings_the_commands_that_its_hint_speaks_of():
    assert json.loads(error_response(Conflict("no", "run:", lines=["a\nb", "c"])).body)["lines"] == [
        "a b",
        "c",
    ]


@pytest.mark.parametrize(
    ("asked", "body", "verb", "about"),
    [
        ("GET /v1/status", None, "get", "/v1/status"),
        ("PATCH /v1/networks/blue", None, "network-update", "blue"),
        ("DELETE /v1/endpoints/" + "a" * 201, None, "detach", "a" * 200),
        ("POST /v1/bridges", {"name": "a" * 201}, "bridge-create", "a" * 200),
        ("DELETE /v1/bridges/br0", None, "bridge-remove", "br0"),
        ("POST /v1/bridges/ports", {"bridge": "br0", "interface": "eth0"}, "bridge-port-add", "br0 eth0"),
        ("DELETE /v1/bridges/ports/eth0", None, "bridge-port-remove", "eth0"),
        ("POST /v1/dns", {"name": 7, "netns": 7}, "name-add", ""),
        ("DELETE /v1/dns/db", None, "name-remove", "db"),
        *((f"POST /v1/{verb}", {"host": "host2"}, verb, "host2") for verb in ("forget", "expel")),
        *((f"POST /v1/{verb}", None, verb, "") for verb in ("drain", "undrain", "reload")),
    ],
    ids=lambda value: str(value)[:30],
)
async def test_a_refusal_is_logged_with_what_was_asked_for(asked, body, verb, about):
    site = Site()
    await site.ask(*asked.split(), body, PeerCredentials(7, 7, 1))
    (line,) = site.log.lines
    assert (line["verb"], line["object"], line["error"]) == (verb, about, "uid 7 may not use this socket")


async def test_a_look_that_fails_is_no_line_of_the_audit_log():
    site = Site()
    site.cluster.reconciler.diff = AsyncMock(side_effect=ZeroDivisionError)
    await site.ask("GET", "/v1/networks/nosuch")
    with pytest.raises(ZeroDivisionError):
        await site.ask("GET", "/v1/diff")
    assert site.log.lines == []


async def test_every_bridge_is_listed_with_every_port():
    site = Site(1)
    site.cluster.bridges |= {b"a" * 16: bridge("br1", "eth0", "eth1"), b"b" * 16: bridge("br0")}
    _, listed = await site.ask("GET", "/v1/bridges")
    assert [(each["name"], [port["name"] for port in each["ports"]]) for each in listed] == [
        ("br0", []),
        ("br1", ["eth0", "eth1"]),
    ]


async def test_a_failed_host_is_not_among_all_that_are_asked_and_a_report_still_lists_one_that_left(site):
    for host, rank in zip(site.world.hosts[1:], (Rank.FAILED, Rank.LEFT), strict=True):
        ranked(site.cluster, host, rank)
    assert {line["host"] for line in (await site.ask("GET", "/v1/doctor?all=1"))[1]} == {"host1"}
    (texts,) = (await site.ask("GET", "/v1/report?all=1"))[1].values()
    assert [each["state"] for each in json.loads(texts["members.json"])] == ["alive", "failed", "left"]


async def test_network_and_host_narrow_a_list_together(site):
    await site.ask("POST", "/v1/networks", {"name": "red"})
    for network, host, names in (("blue", "host2", ["db"]), ("red", "host2", []), ("blue", "host3", [])):
        _, listed = await site.ask("GET", f"/v1/endpoints?network={network}&host={host}")
        assert [each["name"] for each in listed] == names
