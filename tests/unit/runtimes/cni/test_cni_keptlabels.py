"""podman's containers keep their labels when they are connected to a network again."""

import os
import shutil

import pytest
from msgspec.structs import replace

from meshd.core.state.networks.request import NetworkRequest
from meshd.features.networks import networks
from meshd.runtimes.cni import keptlabels
from meshd.runtimes.cni.config import NETAVARK, CniErrorCode
from meshd.runtimes.cni.keptlabels import FOLDER, SavedContainerLabels
from tests.support.world import World
from tests.unit.runtimes.cni.cni_calls import Runtime

DB = ("app=db",)


class Podman(Runtime):
    async def connect(self, container="c1", network="blue", **labels):
        """Connect a container and disconnect it again. Return the labels that it had in between."""
        config = {"name": network, NETAVARK: {"labels": labels}}
        await self.call("ADD", config, container=container)
        (endpoint,) = self.cni.cluster.endpoints.values()
        await self.call("DEL", {"name": network, NETAVARK: {}}, container=container)
        return endpoint.labels


@pytest.fixture
async def podman(nursery, tmp_path):
    world = World()
    world.nursery = nursery
    (host,) = world.hosts
    host.settings = replace(host.settings, host=replace(host.settings.host, state_dir=str(tmp_path)))
    for name in ("blue", "green"):
        await networks.create_network(host, NetworkRequest(name))
    return Podman(host, tmp_path)


async def test_dropped_labels_return_only_to_the_same_container_and_network(podman):
    assert await podman.connect(app="db") == DB
    assert await podman.connect() == DB
    assert await podman.connect() == DB
    assert await podman.connect("c2") == ()
    assert await podman.connect(network="green") == ()
    assert await podman.connect(tier="back") == ("tier=back",)
    assert await podman.connect() == ("tier=back",)


async def test_labels_that_an_earlier_version_did_not_save_are_saved_at_the_disconnect(podman, tmp_path):
    await podman.call("ADD", {NETAVARK: {"labels": {"app": "db"}}})
    shutil.rmtree(tmp_path / FOLDER)
    await podman.call("DEL", {NETAVARK: {}})
    assert await podman.connect() == DB


@pytest.mark.parametrize("content", [b"", b"[]", b'{"app": 1}', b"\xff"])
async def test_a_container_whose_saved_labels_are_damaged_is_refused(podman, tmp_path, content):
    await podman.connect(app="db")
    (path,) = (tmp_path / FOLDER).iterdir()
    path.write_bytes(content)
    code, message = await podman.code("ADD", {NETAVARK: {}})
    assert code == CniErrorCode.AGAIN
    assert "is damaged" in message
    assert not podman.cni.cluster.endpoints


def test_short_lived_containers_do_not_displace_labels_that_podman_has_dropped(tmp_path, monkeypatch):
    monkeypatch.setattr(keptlabels, "FILES_MAX", 8)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    reconnected = SavedContainerLabels(str(tmp_path), "db", "blue")
    reconnected.save({"app": "db"})
    reconnected.load_labels()
    for number in range(30):
        SavedContainerLabels(str(tmp_path), f"job{number}", "blue").save({"app": "job"})
    assert len([*(tmp_path / FOLDER).iterdir()]) <= 9
    assert reconnected.load_labels() == {"app": "db"}
