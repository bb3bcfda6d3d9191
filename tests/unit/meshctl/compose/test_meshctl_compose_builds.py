"""Which host may build a project's images, on simulated hosts."""

import json
import shutil

import pytest

from meshctl.compose.model.revision import KEPT
from tests.support import deployedshop

shop = deployedshop.shop

COMPOSE = deployedshop.COMPOSE.replace("image: web:1", 'build: {context: "./src", target: slim}')


@pytest.fixture
def built(shop):
    """The shop after host1 has built revision 2. host2 has an outdated checkout."""
    shop.write("host1", {"compose.yaml": COMPOSE, "src/Dockerfile": "new"})
    shop.write("host2", {"src/Dockerfile": "old"})
    shop.run("host1", "up --all")
    return shop


def code(shop):
    (container,) = shop.site.hosts["host2"].docker.containers
    return container.image.content.removeprefix("slim ")


def forget_builders(shop):
    """Leave only what 0.2.2587 records."""
    for host in ("host1", "host2"):
        path = shop.site.hosts[host].disk / "state/shop.inputs/revisions"
        kept = json.loads(path.read_text())
        for each in kept:
            del each["builders"]
        path.write_text(json.dumps(kept))


def test_a_build_on_another_host_needs_its_own_option(built):
    for options in ("", "--build", "--overwrite .", "--dry-run"):
        assert "built on host1" in built.run("host2", f"up --all {options}", 1)
    assert not built.site.hosts["host2"].docker.build_cache
    built.run("host2", "up --all --build-here")
    built.run("host2", "up --all")
    assert code(built) == "old"
    assert "built on host2" in built.run("host1", "up --all", 1)


def test_a_stale_second_checkout_on_the_same_host_needs_that_option_too(built):
    shutil.copytree(built.path("host1", ""), built.path("host1", "../copy/shop"))
    built.write("host1", {"src/Dockerfile": "newer"})
    built.run("host1", "up --all")
    host = built.site.hosts["host1"]
    assert "built on host1 in /shop" in built.site.meshctl(host, "copy/shop", "up", "--all").output
    assert code(built) == "newer"
    assert built.site.meshctl(host, "copy/shop", "up", "--all", "--build-here").status == 0
    assert code(built) == "new"


def test_the_builder_outlasts_rollbacks_and_deployments_without_a_build(built):
    for number in range(KEPT):
        built.write("host2", {".env": f"PASSWORD={number}0\n"})
        built.run("host2", "up --all --no-build")
    built.run("host2", "rollback 6 --overwrite .env")
    assert "built on host1" in built.run("host2", "up --all", 1)
    assert code(built) == "new"


def test_another_builder_alone_makes_no_revision(built):
    built.write("host2", {"src/Dockerfile": "new"})
    assert "is at revision 2" in built.run("host2", "up --all --build-here")
    built.run("host2", "up --all")


def test_an_image_that_another_host_has_supplied_is_not_rebuilt_unasked(built):
    built.site.hosts["host2"].docker.build("hotfix", "shop-web")
    built.run("host2", "up --all --use-image shop-web")
    assert "built on host2" in built.run("host1", "up --all", 1)
    assert code(built) == "hotfix"


def test_revisions_of_0_2_2587_name_the_builder_if_they_have_one_origin(built):
    forget_builders(built)
    assert "built on host1" in built.run("host2", "up --all", 1)
    built.run("host1", "up --all")


def test_revisions_of_0_2_2587_do_not_name_a_builder_that_is_older_than_they_are(built):
    for number in range(KEPT):
        built.write("host2", {".env": f"PASSWORD={number}0\n"})
        built.run("host2", "up --all --no-build")
    forget_builders(built)
    assert "built on another host" in built.run("host2", "up --all", 1)


@pytest.mark.parametrize(
    "options", ["--all --no-build --build", "--all --no-build --build-here", "--build-here"]
)
def test_contradictory_options_are_a_usage_error(shop, options):
    assert "--build" in shop.run("host1", f"up {options}", 2)
