"""Which hosts build, pull or receive an image. The command is typed on host a."""

from pathlib import Path

import pytest

from meshctl.compose.deploy import imagestore
from meshctl.compose.deploy.imageplan import Distribution, Image, Inventory, Request, list_needs
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.model.project import Project
from meshctl.compose.model.revision import Tag
from meshctl.errors import Failed

BUILT = {"build": {}}
NAMED = {"image": "shop-api"}
OLD = Image("old", "amd64", is_local=True)
NEW = OLD._replace(digest="new")
PULLED_OLD = OLD._replace(is_local=False)
PULLED_NEW = NEW._replace(is_local=False)
ARM = OLD._replace(digest="arm", architecture="arm64")


def distribution(config, *, hosts="b c", context=True, running=(), kept=(), request=None, **given):
    """``given`` has the options, and the image to which the name leads on each host."""
    options = UpOptions(
        all_hosts=True,
        **{key: given[key] for key in ("build", "no_build", "pull") if key in given},
        **{f"{key}_image": ("shop-api",) for key in ("use", "keep") if key in given},
    )
    request = request._replace(options=options) if request else Request(options)
    project = Project("shop", Path(), {"api": config}, {}, {}, frozenset())
    services = {host: ["api"] for host in hosts.split()}
    (need,) = list_needs(project, services, options)
    inventories = {}
    for host in ("a", "b", "c", "pi"):
        images = {need.image: given[host]} if host in given else {}
        images |= {"kept": kept[host]} if host in kept else {}
        inventories[host] = Inventory(
            "aarch64" if host == "pi" else "x86_64",
            images,
            ["api"] if context else [],
            {"api": [running[host]]} if host in running else {},
        )
    return Distribution(need, "a", inventories, request)


def recording(image, **fields):
    return Request(UpOptions(), recorded={"shop-api": {"amd64": image.digest}}, **fields)


def steps(config, **given):
    planned = distribution(config, **given).steps()
    return ", ".join(f"{each.host} {each}".replace(f" image {each.need.image}", "") for each in planned)


def chosen(config, **given):
    found = distribution(config, **given)
    assert all(each.action == "receive" for each in found.steps())
    final = {host: found.choice(host) for host in found.need.hosts}
    found.check(final)
    return " ".join(each.digest for each in final.values())


def test_an_image_is_built_once_even_if_the_origin_does_not_run_it():
    assert steps(BUILT) == "a build, b receive from a, c receive from a"
    assert steps(BUILT | NAMED, hosts="a b", a=OLD, b=OLD, pull="always") == "a build, b receive from a"


@pytest.mark.parametrize("option", ["no_build", "keep", "use"])
def test_an_option_skips_the_build(option):
    assert steps(BUILT, hosts="a", a=OLD, **{option: True}) == ""


def test_no_build_overrides_a_pull_policy_and_builds_no_missing_image():
    assert steps(BUILT | {"pull_policy": "build"}, hosts="a", a=OLD, no_build=True) == ""
    assert steps(BUILT | NAMED, no_build=True) == "b pull, c pull"
    with pytest.raises(Failed, match="no host has the image shop-api"):
        steps(BUILT, no_build=True)


def test_a_service_that_uses_anothers_built_image_does_not_pull_it():
    project = Project("shop", Path(), {"job": NAMED, "api": BUILT}, {}, {}, frozenset())
    (need,) = list_needs(project, {"a": ["job"], "b": ["api"], "c": []}, UpOptions(pull="always"))
    assert (need.service, need.hosts, need.policy.may_pull) == ("api", ["a", "b"], False)


def test_an_origin_without_the_dockerfile_refuses_only_a_build():
    assert steps(BUILT, context=False, b=NEW, no_build=True) == "c receive from b"
    with pytest.raises(Failed, match="a lacks the Dockerfile"):
        steps(BUILT, context=False, b=NEW)


@pytest.mark.parametrize("config", [BUILT, NAMED])
def test_a_first_deployment_takes_the_origins_image(config):
    assert steps(config, a=NEW, b=NEW, c=OLD, no_build=True) == "c receive from a"
    assert steps(config, a=OLD, b=NEW, no_build=True) == "b receive from a, c receive from a"
    with pytest.raises(Failed, match="b, c have different images"):
        chosen(config, b=OLD, c=NEW, no_build=True)


def test_only_the_origins_build_is_deployed():
    assert distribution(BUILT, a=OLD, b=NEW).source_for("b", {"a"}) == "a"
    # Another service has built the same name for its own platform.
    assert not distribution(BUILT | {"platform": "linux/amd64"}, a=ARM, b=OLD).choice("b", {"a"})


def test_the_first_revision_takes_over_only_a_tag_of_the_projects_own_image():
    composed = OLD._replace(is_from_compose=True)
    assert distribution(BUILT, b=OLD).keeps_own_tag("b", NEW)
    assert not distribution(BUILT, b=composed).keeps_own_tag("b", NEW)
    assert not distribution(NAMED, b=OLD, running={"b": OLD}).keeps_own_tag("b", NEW)
    assert distribution(BUILT, b=composed, request=recording(NEW)).keeps_own_tag("b", NEW)


def test_an_uninvolved_hosts_newer_image_is_not_used():
    assert chosen(BUILT, hosts="b", b=OLD, c=NEW, no_build=True) == "old"


@pytest.mark.parametrize("config", [BUILT, NAMED])
@pytest.mark.parametrize("host", "bc")
def test_a_service_keeps_its_image_when_another_hosts_tag_moves(config, host):
    given = {"running": {"b": OLD}, host: NEW, "no_build": True}
    assert steps(config, **given) == "c receive from b"
    assert chosen(config, **given) == "old old"
    assert distribution(config, **given).keeps_own_tag(host, OLD)


@pytest.mark.parametrize("config", [BUILT, NAMED])
@pytest.mark.parametrize(("own", "running"), [(NEW, OLD), (OLD, NEW), (PULLED_NEW, PULLED_OLD)])
def test_the_user_chooses_when_the_origins_tag_moves(config, own, running):
    given = {"hosts": "b", "a": own, "running": {"b": running}, "no_build": True}
    with pytest.raises(Failed, match="a has another shop-api"):
        chosen(config, request=recording(running, seen={"shop-api": Tag(running.digest)}), **given)
    assert chosen(config, use=True, **given) == own.digest
    assert (
        chosen(config, keep=True, build=True, pull="always", **given | {"no_build": False}) == running.digest
    )
    unmoved = {"shop-api": Tag(own.digest)}
    assert chosen(config, request=recording(running, seen=unmoved), **given) == running.digest
    with pytest.raises(Failed, match="a has another shop-api"):  # plain Compose has changed the service
        chosen(config, request=recording(own, seen=unmoved), **given)


def test_build_deploys_an_image_that_was_just_made_by_hand_but_no_pulled_or_forgotten_one():
    reverted = recording(NEW, seen={"shop-api": Tag("new")})
    assert chosen(NAMED, build=True, a=OLD, running={"b": NEW}, request=reverted) == "old old"
    replaced = recording(NEW, seen={"shop-api": Tag("old")})
    for own, request in ((PULLED_OLD, reverted), (OLD, replaced), (OLD, recording(NEW)), (OLD, None)):
        with pytest.raises(Failed, match="a has another shop-api"):
            chosen(NAMED, build=True, a=own, running={"b": NEW}, request=request)


def test_build_passes_over_an_image_that_the_user_has_declined():
    request = recording(NEW, seen={"shop-api": Tag("old", is_declined=True)})
    assert chosen(NAMED, build=True, a=OLD, running={"b": NEW}, request=request) == "new new"


def test_an_update_on_the_services_own_host_is_not_undone():
    given = {"hosts": "b", "running": {"b": NEW}, "kept": {"b": OLD}}
    assert chosen(NAMED, request=recording(OLD), **given) == "new"
    assert chosen(NAMED, request=recording(OLD, behind={"b"}), **given) == "old"
    assert chosen(NAMED, request=recording(OLD, is_binding=True), **given) == "old"


def test_only_a_revision_decides_between_replicas_that_differ():
    given = {"b": OLD, "c": NEW, "running": {"b": OLD, "c": NEW}}
    assert chosen(BUILT, request=recording(OLD), no_build=True, **given) == "old old"
    with pytest.raises(Failed, match="b, c have different images"):
        chosen(BUILT, no_build=True, **given)
    assert chosen(NAMED, a=NEW, build=True, **given) == "new new"
    assert steps(NAMED, pull="always", **given) == "b pull, c pull"


def test_build_gives_all_replicas_the_image_that_one_runs():
    given = {"hosts": "a b", "a": OLD, "b": NEW, "running": {"a": OLD, "b": NEW}}
    assert chosen(NAMED, build=True, **given) == "old old"


def test_different_architectures_may_have_different_images_of_one_name():
    assert chosen(NAMED, hosts="b pi", b=OLD, pi=ARM) == "old arm"


def test_the_images_of_hooks_and_image_volumes_go_to_their_services_hosts():
    db = {
        "image": "postgres",
        "pull_policy": "never",
        "pre_start": [{"image": "tools"}, {"image": "postgres"}, {"image": "shop-api"}, {}],
        "volumes": [{"type": "image", "source": "seed"}, {"type": "volume", "source": "rows"}],
    }
    project = Project("shop", Path(), {"db": db, "api": BUILT, "seed": BUILT}, {}, {}, frozenset())
    needs = list_needs(project, {"a": ["api"], "b": ["db"]}, UpOptions())
    assert {each.image: (each.service, each.hosts, each.users) for each in needs} == {
        "postgres": ("db", ["b"], {"db": ["b"]}),
        "tools": ("db", ["b"], {}),
        "shop-api": ("api", ["a", "b"], {"api": ["a"]}),
        "shop-seed": ("seed", ["b"], {}),
    }
    assert not any(each.policy.may_pull for each in needs)


@pytest.mark.parametrize(("sources", "is_local"), [("Build", True), ("Pull", False), ("Build Pull", False)])
def test_docker_29_says_whether_an_image_was_pulled(sources, is_local):
    found = {"RepoDigests": ["api@sha256:1"], "Descriptor": {"digest": "sha256:1"}}
    found["Identity"] = {each: [{}] for each in sources.split()}
    assert imagestore._is_local(found) == is_local


def test_a_rollback_builds_nothing_and_needs_its_image():
    config = BUILT | {"pull_policy": "build"}
    given = {"request": recording(OLD, is_rollback=True), "a": NEW, "running": {"b": NEW}, "no_build": True}
    assert steps(config, kept={"b": OLD}, **given) == "c receive from b"
    with pytest.raises(Failed, match="no host has the image shop-api"):
        steps(config, **given)


def test_a_registrys_image_is_pulled_where_it_is_missing():
    assert steps(NAMED, a=PULLED_OLD, b=PULLED_OLD) == "c pull"
    assert steps(NAMED | {"pull_policy": "never"}, hosts="b", b=OLD, pull="always") == ""
    assert steps(NAMED, b=PULLED_OLD, pull="always") == "b pull, c pull"
    assert steps(NAMED | {"pull_policy": "always"}, b=PULLED_OLD, pull="missing") == "c pull"
    assert steps(NAMED | {"pull_policy": "daily"}, b=PULLED_OLD) == "b pull, c pull"


def test_the_origins_image_wins_over_a_pulled_one_unless_the_user_asks_for_a_pull():
    found = distribution(NAMED, hosts="b", a=PULLED_NEW, b=PULLED_OLD)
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
        steps(BUILT, hosts="a pi", a=NEW, no_build=True)
    assert steps(BUILT | NAMED, hosts="a pi", a=NEW, no_build=True) == "pi pull"
    with pytest.raises(Failed, match="a cannot build shop-api for pi"):
        steps(BUILT, hosts="a pi", pi=ARM)
    for option in ("use", "keep"):
        assert steps(BUILT, hosts="a pi", a=NEW, pi=ARM, **{option: True}) == ""
    assert steps(BUILT, hosts="a pi", pi=ARM, build=True, use=True) == "a build"


def test_the_services_platform_overrides_the_hosts_architecture():
    assert steps(BUILT | {"platform": "linux/arm64/v8"}, hosts="pi", a=NEW) == "a build, pi receive from a"
    assert steps(NAMED | {"platform": "linux/amd64"}, hosts="pi", pi=ARM) == "pi pull"
