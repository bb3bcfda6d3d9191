"""Which hosts build, pull or receive an image. The command is typed on host a."""

from pathlib import Path

import pytest

from meshctl.compose.deploy.imageplan import Distribution, Image, Inventory, list_needs
from meshctl.compose.model.project import Project
from meshctl.errors import Failed

BUILT = {"build": {}}
NAMED = {"image": "shop-api"}
OLD = Image("old", "amd64", 1, is_local=True, is_used=False)
NEW = OLD._replace(digest="new", created=2)
PULLED_OLD = OLD._replace(is_local=False)
PULLED_NEW = NEW._replace(is_local=False)
ARM = OLD._replace(digest="arm", architecture="arm64")


def distribution(config, *, hosts="b c", context=True, build=False, pull=None, **copies):
    project = Project("shop", Path(), {"api": config}, {}, {}, frozenset())
    (need,) = list_needs(project, {host: ["api"] for host in hosts.split()}, build=build, pull=pull)
    inventories = {}
    for host in ("a", "b", "c", "pi"):
        images = {need.image: copies[host]} if host in copies else {}
        inventories[host] = Inventory(
            "aarch64" if host == "pi" else "x86_64", images, ["api"] if context else []
        )
    return Distribution(need, "a", inventories)


def steps(config, **given):
    planned = distribution(config, **given).steps()
    return ", ".join(f"{each.host} {each}".replace(f" image {each.need.image}", "") for each in planned)


def warnings(config, **given):
    return " ".join(distribution(config, **given).warnings())


def test_a_missing_image_is_built_once_even_if_the_origin_does_not_run_it():
    assert steps(BUILT) == "a build, b receive from a, c receive from a"
    assert steps(BUILT | NAMED, hosts="a b") == "a pull or build, b receive from a"


def test_an_existing_image_is_built_only_on_request():
    assert steps(BUILT, hosts="a", a=OLD) == ""
    assert steps(BUILT | NAMED, hosts="a", a=OLD, build=True, pull="always") == "a build"
    assert steps(BUILT | {"pull_policy": "build"}, hosts="a", a=OLD) == "a build"


def test_a_service_that_uses_anothers_built_image_does_not_pull_it():
    project = Project("shop", Path(), {"job": NAMED, "api": BUILT}, {}, {}, frozenset())
    (need,) = list_needs(project, {"a": ["job"], "b": ["api"], "c": []}, build=False, pull="always")
    assert (need.service, need.hosts, need.policy.may_pull) == ("api", ["a", "b"], False)


def test_an_origin_without_the_dockerfile_refuses_only_a_build():
    assert steps(BUILT, context=False, b=NEW) == "c receive from b"
    with pytest.raises(Failed, match="a lacks the Dockerfile"):
        steps(BUILT, context=False, b=NEW, build=True)


@pytest.mark.parametrize("config", [BUILT, NAMED])
def test_the_origins_own_image_replaces_older_ones_but_not_newer_ones(config):
    assert steps(config, a=NEW, b=NEW, c=OLD) == "c receive from a"
    assert warnings(config, a=NEW, b=NEW, c=OLD) == ""
    assert steps(config, a=OLD, b=NEW) == "c receive from b"
    assert "on a is outdated" in warnings(config, a=OLD, b=NEW)


def test_a_build_wins_even_if_the_cache_gives_it_an_old_date():
    assert distribution(BUILT, a=OLD, b=NEW).source_for("b", {"a"}) == "a"


def test_another_hosts_newer_image_counts_only_if_the_project_uses_it():
    assert steps(BUILT, hosts="b", b=OLD, c=NEW) == ""
    assert steps(BUILT, hosts="b", b=OLD, c=NEW._replace(is_used=True)) == "b receive from c"


def test_a_registrys_image_is_pulled_where_it_is_missing():
    assert steps(NAMED, a=PULLED_NEW, b=PULLED_OLD) == "c pull"
    assert steps(NAMED, b=PULLED_OLD, pull="always") == "b pull, c pull"
    assert steps(NAMED | {"pull_policy": "always"}, b=PULLED_OLD, pull="missing") == "c pull"
    assert steps(NAMED | {"pull_policy": "daily"}, b=PULLED_OLD) == "b pull, c pull"


def test_different_pulled_images_cause_only_a_warning():
    assert steps(NAMED, b=PULLED_OLD, c=PULLED_NEW) == ""
    assert "b, c have different images" in warnings(NAMED, b=PULLED_OLD, c=PULLED_NEW)
    assert warnings(NAMED, hosts="b pi", b=PULLED_OLD, pi=ARM) == ""


def test_an_image_that_is_newer_than_the_registrys_counts_as_built_by_hand():
    found = distribution(NAMED, hosts="b", a=PULLED_NEW, b=PULLED_OLD)
    assert "a has a newer shop-api, which is not used" in next(found.warnings())
    assert found.source_for("b", fresh={"b"}) == "a"
    assert not distribution(NAMED, a=NEW, b=PULLED_OLD, pull="always").source_for("b", fresh={"b"})


def test_without_pulls_an_image_must_come_from_another_host():
    assert steps(NAMED, b=PULLED_OLD, pull="never") == "c receive from b"
    with pytest.raises(Failed, match="b lacks the image shop-api of api"):
        steps(NAMED, pull="never")
    with pytest.raises(Failed, match="c lacks"):
        steps({"image": "api@sha256:1"}, b=PULLED_OLD, pull="never")


def test_a_host_of_another_architecture_must_have_or_pull_the_image():
    with pytest.raises(Failed, match="for arm64, but a builds for amd64"):
        steps(BUILT, hosts="a pi", a=NEW)
    assert steps(BUILT | NAMED, hosts="a pi", a=NEW) == "pi pull"
    assert steps(BUILT, hosts="a pi", pi=ARM, build=True) == "a build"
    assert "may be outdated on pi" in warnings(BUILT, hosts="pi", pi=ARM, build=True)


def test_the_services_platform_overrides_the_hosts_architecture():
    assert steps(BUILT | {"platform": "linux/arm64/v8"}, hosts="pi", a=NEW) == "a build, pi receive from a"
    assert steps(NAMED | {"platform": "linux/amd64"}, hosts="pi", pi=ARM) == "pi pull"
