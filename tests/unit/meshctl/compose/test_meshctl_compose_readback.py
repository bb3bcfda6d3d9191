"""A deployment compares its containers with the project, and recreates or reports those that differ."""

import pytest

from meshctl.compose.files import inputmounts
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.project import Project
from tests.support import deployedshop, simulateddocker
from tests.support.deployedshop import COMPOSE
from tests.support.simulateddocker import Image

shop = deployedshop.shop

SITE = '      - {type: bind, source: "./site", target: /site, read_only: true}\n'


def container(shop, host):
    (found,) = shop.site.hosts[host].docker.containers
    return found


@pytest.fixture
def on_origin(shop):
    shop.write(
        "host1", {"compose.yaml": COMPOSE + SITE, "placement.toml": 'default = "host1"', "site": "good"}
    )
    shop.run("host1", "up --all")
    return shop


@pytest.mark.parametrize("line", [pytest.param("up", marks=pytest.mark.root), "up --all"])
@pytest.mark.parametrize(("edit", "is_kept"), [("good", True), ("discarded", False)])
def test_a_replaced_file_recreates_its_service_only_if_the_container_sees_other_content(
    on_origin, line, edit, is_kept
):
    before = container(on_origin, "host1")
    on_origin.write("host1", {"site": edit})
    on_origin.path("host1", "site").unlink()
    on_origin.write("host1", {"site": "good"})
    on_origin.run("host1", line)
    assert container(on_origin, "host1").inputs()["site"] == "good"
    assert (container(on_origin, "host1") is before) == is_kept


def test_a_service_that_has_restarted_with_a_discarded_edit_is_recreated(on_origin):
    on_origin.write("host1", {"certs/cert": "discarded"})
    on_origin.site.restart_containers(on_origin.site.hosts["host1"])
    on_origin.write("host1", {"certs/cert": "old"})
    on_origin.run("host1", "up --all")
    assert container(on_origin, "host1").started_with["certs/cert"] == "old"


def test_a_restart_alone_recreates_nothing(on_origin):
    before = container(on_origin, "host1")
    on_origin.site.restart_containers(on_origin.site.hosts["host1"])
    on_origin.run("host1", "up --all")
    assert container(on_origin, "host1") is before


FAULTS = {
    "another value of PASSWORD": lambda new: new.config.update(environment={"PASSWORD": "hunter2"}),
    "another image than web:1": lambda new: setattr(new, "image", Image.make("other")),
    "nothing at /certs": lambda new: new.config.update(volumes=[]),
    "another version of /certs/cert": lambda new: (new.folder / "certs/cert").write_text("other"),
}


@pytest.mark.parametrize("difference", FAULTS)
@pytest.mark.parametrize("line", ["up --all --recreate web", "rollback 1"])
def test_a_new_container_that_differs_fails_the_deployment(shop, monkeypatch, line, difference):
    def start_wrongly(new, start=simulateddocker.Container.start):
        FAULTS[difference](new)
        start(new)

    shop.deploy_password(2)
    monkeypatch.setattr(simulateddocker.Container, "start", start_wrongly)
    said = shop.run("host1", line, 1)
    assert f"host2: a container differs from the project: shop-web-1 has {difference}" in said
    assert "hunter2" not in said


def test_a_container_that_changes_after_its_turn_fails_the_deployment(shop, monkeypatch):
    def start_and_edit(new, start=simulateddocker.Container.start):
        start(new)
        if new.service == "late":
            (new.folder / "certs/cert").write_text("other")

    late = "  late: {image: 'web:1', depends_on: {web: {condition: service_started}}}\n"
    shop.write("host1", {"compose.yaml": COMPOSE + late})
    monkeypatch.setattr(simulateddocker.Container, "start", start_and_edit)
    assert "shop-web-1 has another version of /certs/cert" in shop.run("host1", "up --all", 1)


@pytest.mark.parametrize(
    ("options", "is_read_only", "placement", "classes"),
    [
        ("bind", True, {}, {"./conf": inputmounts.COPIED}),
        ("bind", True, {"per_host": ("site",)}, {"./conf": inputmounts.OWN}),
        ("bind", True, {"data": ("site",)}, {"./conf": inputmounts.DATA}),
        ("bind", False, {}, {"site": inputmounts.DATA}),
        ("noatime", True, {}, {"site": inputmounts.DATA}),
    ],
)
def test_only_a_read_only_volume_that_is_bound_to_a_folder_is_copied(
    tmp_path, options, is_read_only, placement, classes
):
    (tmp_path / "conf").mkdir()
    mount = {"type": "volume", "source": "site", "target": "/conf", "read_only": is_read_only}
    volume = {"name": "shop_site", "driver_opts": {"o": options, "device": str(tmp_path / "conf")}}
    project = Project("shop", tmp_path, {"web": {"volumes": [mount]}}, {}, {"site": volume}, frozenset())
    assert inputmounts.classify(project, Placement("host1", **placement)) == classes
