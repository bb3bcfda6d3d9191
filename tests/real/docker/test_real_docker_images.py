"""A container keeps its own labels, and never gains its image's, after Docker has dropped the image."""

import json

import pytest

from meshctl.lab.host import SETTLE_S, wait_for
from meshd.runtimes.docker.containers.labelstore import FOLDER
from tests.real.rigs.realdocker import IMAGE, Engine

pytestmark = pytest.mark.long


@pytest.fixture
def engine(lab, tmp_path):
    """Docker 28 with the containerd image store, which is the default from Docker 29 on."""
    host = lab.hosts[0]
    made = Engine(host, tmp_path / "engine", 28)
    settings = json.dumps({"features": {"containerd-snapshotter": True}})
    host.run("sh", "-c", 'mkdir -p /etc/docker; echo "$1" >/etc/docker/daemon.json', "sh", settings)
    try:
        made.up()
        host.json("network", "create", "blue")
        made.join("blue")
        yield made
    finally:
        made.down()


def build(engine, folder, version):
    (folder / "Dockerfile").write_text(f"FROM {IMAGE}\nLABEL meshd.label.role=admin version={version}\n")
    return engine.well("build", "--quiet", "--tag", "shop", str(folder))


def labels_of(engine, name):
    def described():
        return [each for each in engine.endpoints() if each["name"] == name and not each["labels_pending"]]

    wait_for(f"{name} has its labels", 3 * SETTLE_S, described)
    return described()[0]["labels"]


def wait_saved(engine, *containers):
    def saved():
        return {each.name for each in (engine.host.dir / "state" / FOLDER).glob("*")} == set(containers)

    wait_for(f"the labels of {len(containers)} containers are saved", 3 * SETTLE_S, saved)


def test_labels_outlive_the_image_and_are_forgotten_with_the_container(engine, tmp_path):
    context = tmp_path / "context"
    context.mkdir()
    first = build(engine, context, 1)

    def create(name):
        flags = (
            "--name",
            name,
            "--network",
            "blue",
            "--label",
            f"meshd.label.app={name}",
            "--stop-timeout=0",
        )
        return engine.well("create", *flags, "shop")

    web, early = create("web"), create("early")  # before meshd follows Docker
    with engine.names_are_read():
        engine.well("start", "web")
        assert labels_of(engine, "web") == {"app": "web"}
        late = create("late")
        wait_saved(engine, web, early, late)
        engine.well("stop", "web")
        build(engine, context, 2)
        engine.docker("rmi", "--force", first)  # unless the rebuild has dropped it
        assert "no such image" in engine.refused("image", "inspect", first).lower()
        engine.well("start", "web", "early", "late")
        for name in ("web", "early", "late"):
            assert labels_of(engine, name) == {"app": name}
        engine.well("rm", "--force", "late")
        wait_saved(engine, web, early)

    # All programs restart, as at a reboot, and a container is removed while meshd does not follow Docker.
    engine.stop()
    engine.host.kill()
    engine.host.start()
    engine.start()
    engine.well("rm", "early")
    with engine.names_are_read():
        engine.well("start", "web")
        assert labels_of(engine, "web") == {"app": "web"}
        wait_saved(engine, web)
        assert "its labels are ignored" not in json.dumps(engine.host.status())
