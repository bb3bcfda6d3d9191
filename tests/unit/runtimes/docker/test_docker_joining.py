"""What the helper finds out about a container that Docker is starting."""

import json

import msgspec
import pytest
import trio

from meshd.model import Network
from meshd.runtimes.docker.containers import containerlabels
from meshd.runtimes.docker.helper import engine, joining
from meshd.runtimes.docker.helper.engine import ContainerFacts

CONTAINER, NETWORK = "c" * 64, "a" * 64


class Dockerd:
    def __init__(self, root):
        self.root, self.file = root, root / "containers" / CONTAINER / "config.v2.json"
        self.file.parent.mkdir(parents=True)
        self.answers = {
            f"/networks/{NETWORK}": {
                "Name": "blue",
                "Containers": {"x": {"Name": "web", "EndpointID": "e1"}},
            },
            "/containers/json": [{"Id": CONTAINER}],
            "/images/sha256:1/json": {"Config": {"Labels": {"meshd.label.tier": "admin"}}},
            "/info": {"DockerRootDir": str(root)},
        }
        self.save({"blue": {"Aliases": ["front"]}, "red": {"Aliases": ["back"]}})

    def save(self, networks):
        config = {"Hostname": "www", "Labels": {"meshd.label.app": "web", "meshd.label.tier": "admin"}}
        saved = {
            "Name": "/web",
            "Image": "sha256:1",
            "Config": config,
            "NetworkSettings": {"Networks": networks},
        }
        self.file.write_text(json.dumps(saved))

    async def fetch(self, _path, what):
        if (answer := self.answers.get(what.partition("?")[0])) is None:
            await trio.sleep_forever()
        return json.dumps(answer).encode()

    async def describe(self):
        question = msgspec.json.encode(joining.ContainerQuery("", NETWORK, "e1")).decode()
        return [
            msgspec.json.decode(each, type=ContainerFacts)
            for each in await joining.answer_container_query("", "joining", question, is_up=True)
        ]


@pytest.fixture
def dockerd(tmp_path, monkeypatch):
    made = Dockerd(tmp_path)
    monkeypatch.setattr(engine, "get_bytes", made.fetch)
    return made


@pytest.mark.parametrize("key", ["blue", NETWORK, NETWORK[:12]])
async def test_a_starting_container_has_its_own_labels_and_its_names_on_that_network(dockerd, key):
    dockerd.save({key: {"Aliases": ["front"]}, "red": {"Aliases": ["back"]}})
    (facts,) = await dockerd.describe()
    assert (facts.name, facts.aliases) == ("web", ("front", CONTAINER[:12], "www"))
    assert (facts.labels, facts.health) == ({"meshd.label.app": "web"}, "starting")


async def test_a_container_whose_aliases_are_not_saved_yet_is_not_described(dockerd):
    dockerd.save({"red": {}})
    assert await dockerd.describe() == []


@pytest.mark.parametrize("listed", [[], [{"Id": CONTAINER}] * 2])
async def test_nothing_is_guessed_unless_one_container_has_the_name(dockerd, listed):
    dockerd.answers["/containers/json"] = listed
    assert await dockerd.describe() == []


@pytest.mark.parametrize("content", ["", "[]", '{"Config": 1}'])
async def test_a_file_of_another_format_is_an_error_that_callers_expect(dockerd, content):
    dockerd.file.write_text(content)
    with pytest.raises(engine.UNANSWERED):
        await dockerd.describe()


async def test_a_dockerd_that_does_not_answer_is_given_up(autojump_clock, dockerd):
    dockerd.answers.clear()
    with pytest.raises(trio.TooSlowError):
        await dockerd.describe()


def test_a_starting_containers_service_is_only_an_alias():
    facts = ContainerFacts("e1", labels={"meshd.service": "shop 80 publish=80:80", "meshd.label.app": "web"})
    reduced = containerlabels.demote_service_to_alias(facts, Network("blue", "overlay", ()))
    assert (reduced.aliases, reduced.labels) == (("shop",), {"meshd.label.app": "web"})
