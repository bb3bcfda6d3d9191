"""What `compose ps` says about differing replicas, images and revisions."""

import json
import time

import msgspec
import pytest

from meshctl.compose.files import inputdigests
from meshctl.compose.model.survey import Survey
from meshctl.compose.ps import describe_revision, differing_aspects
from meshd.runtimes.docker.helper import engine
from tests.support.api_site import Site


@pytest.fixture
def survey(monkeypatch):
    """Survey hosts that each have one replica. A replica is a container's Config, with its image's details."""

    async def ask(*replicas, query="compare=1"):
        async def fetch(socket, what):
            replica = replicas[int(socket)]
            if what.startswith("/containers/json"):
                return b'[{"Id": "a", "Image": "sha256:12ab"}]'
            if what.startswith("/containers/"):
                return json.dumps({"Image": socket, "Config": replica}).encode()
            if replica.get("gone"):
                raise engine.EngineResponseError
            image = {"Architecture": replica.get("cpu", "amd64"), "RootFS": {"Layers": replica.get("layers")}}
            return json.dumps(image | {"Config": replica.get("inherited")}).encode()

        monkeypatch.setattr(engine, "get_bytes", fetch)
        site = Site(len(replicas))
        for number, host in enumerate(site.world.hosts):
            docker = msgspec.structs.replace(host.settings.docker, names=True, socket=str(number))
            host.settings = msgspec.structs.replace(host.settings, docker=docker)
        _, found = await site.ask("GET", f"/v1/compose/shop?{query}")
        return Survey({each["host"]: each for each in found["hosts"]}, {})

    return ask


def marks(now):
    return [",".join(differing_aspects(now, now.containers(host)[0])) for host in now.hosts]


@pytest.mark.parametrize(
    ("first", "second", "mark"),
    [
        ({"Env": ["A=1"]}, {"Env": ["A=2"]}, "environment"),
        ({"Env": ["A=1", "B=2"]}, {"Env": ["B=2", "UNSET", "A=1"]}, ""),
        ({"Cmd": ["serve"]}, {}, "settings"),
        ({"Hostname": "a", "User": "", "Labels": {engine.COMPOSE_HASH: "1"}}, {}, ""),
        ({"layers": ["1"]}, {"layers": ["2"]}, "image"),
        ({"Env": ["A=1"], "inherited": {"Env": ["A=1"]}}, {}, "image"),
        ({"layers": ["1"]}, {"layers": ["2"], "cpu": "arm64"}, ""),
        ({"layers": ["1"]}, {"gone": True}, ""),
        ({"Labels": {inputdigests.LABEL: "1"}}, {"Labels": {inputdigests.LABEL: "2"}}, "files"),
        ({"Labels": {inputdigests.LABEL: "1"}}, {}, ""),
    ],
)
async def test_two_replicas_are_marked_only_for_a_known_difference(survey, first, second, mark):
    assert marks(await survey(first, second)) == [mark, mark]


async def test_a_majority_is_not_marked(survey):
    assert marks(await survey({}, {"User": "www"}, {})) == ["", "settings", ""]


async def test_replicas_are_compared_only_on_request(survey):
    assert marks(await survey({}, {"User": "www"}, query="")) == ["", ""]


async def test_the_response_does_not_depend_on_a_secret(survey):
    def replica(secret):
        return {"Env": [f"PASSWORD={secret}"], "Cmd": [secret], "Labels": {inputdigests.LABEL: secret}}

    assert await survey(replica("a"), replica("b")) == await survey(replica("c"), replica("d"))


@pytest.mark.parametrize("is_gone", [False, True])
async def test_an_image_keeps_its_name_after_the_tag_has_moved(survey, is_gone):
    now = await survey({"Image": "shop-api", "gone": is_gone})
    assert now.containers("host1")[0]["image"] == "shop-api"


def host_at(number, *, containers=True, **changes):
    noon = int(time.mktime((2027, 1, 3, 12, number, 0, 0, 0, -1))) * 1000
    revision = {"number": number, "id": f"id{number}", "origin": "host1", "time_ms": noon, "complete": True}
    return {"containers": [{"service": "api"}] if containers else [], "revision": revision | changes}


def notes(*hosts):
    return [*describe_revision(Survey({f"host{at}": each for at, each in enumerate(hosts, 1)}, {}))]


def test_hosts_without_a_revision_or_with_an_older_daemon_get_no_note():
    assert notes({"revision": None}, {}) == []


def test_a_host_that_is_behind_is_named_only_if_it_has_containers():
    assert notes(host_at(6), host_at(7), host_at(5, containers=False), host_at(7, id="x", time_ms=0)) == [
        "revision 7 was deployed from host1 at 2027-01-03 12:07",
        "host1 has the older revision 6",
        "host4 has another revision 7",
    ]


def test_a_revision_that_is_incomplete_on_one_host_names_both_ways_out():
    (said,) = notes(host_at(7), host_at(7, complete=False))
    assert all(
        each in said for each in ("incomplete", "meshctl compose up --all", "meshctl compose rollback")
    )
