"""Ordinary changes that `up --all` and `rollback` accept, each beside a similar one that they must refuse."""

import os
import shutil

import pytest

from tests.support import deployedshop
from tests.support.deployedshop import COMPOSE, FILES

shop = deployedshop.shop


def run(shop, line, status=0, folder="shop", host="host1", **exported):
    done = shop.site.meshctl(shop.site.hosts[host], folder, *line.split(), exported=exported)
    assert done.status == status, done.output
    return done.output


def seen(shop, host="host2"):
    """Return the files that the host's container has started with."""
    (container,) = shop.site.hosts[host].docker.containers
    return container.started_with


def with_mount(source):
    return f'{COMPOSE}      - {{type: bind, source: "{source}", target: /conf, read_only: true}}\n'


@pytest.mark.parametrize("line", ["up --all", pytest.param("up", marks=pytest.mark.root)])
@pytest.mark.parametrize(("value", "status"), [("2", 0), ("3", 1), ("", 1)])
def test_an_exported_variable_may_move_to_the_env_file_with_its_value(shop, line, value, status):
    run(shop, "up --all", PASSWORD="2")
    shop.write("host1", {".env": f"PASSWORD={value}\n"})
    assert ("exported variable PASSWORD" in run(shop, line, status)) == bool(status)
    assert shop.password() == "2"


@pytest.mark.parametrize("old", [".env", "old.env"])
def test_an_env_file_may_be_renamed_but_not_lost(shop, old):
    shop.write("host1", {old: "PASSWORD=2\n", "development.env": "PASSWORD=3\n"})
    run(shop, f"up --all --env-file {old}")
    shop.path("host1", old).rename(shop.path("host1", "new.env"))
    assert "is now missing" in run(shop, "up --all --env-file development.env", 1)
    run(shop, "up --all --env-file new.env")
    assert shop.password() == "2"
    assert not shop.path("host2", old).exists()


@pytest.mark.parametrize(
    ("compose_mode", "mode", "text", "status"),
    [
        (0o640, 0o640, "text", 0),
        (0o640, 0o600, "text", 1),
        (0o600, 0o600, "text", 1),
        (0o644, 0o640, "text", 1),
        (0o640, 0o640, "-----BEGIN PRIVATE KEY-----", 1),
    ],
)
def test_a_file_with_the_compose_files_mode_is_no_secret(shop, compose_mode, mode, text, status):
    shop.path("host1", "compose.yaml").chmod(compose_mode)
    shop.path("host1", "certs/cert").chmod(mode)
    for version in "12":
        shop.write("host1", {"certs/cert": text + version})
        run(shop, "up --all")
    assert ("may have renewed" in run(shop, "rollback 2", status)) == bool(status)
    assert seen(shop)["certs/cert"] == text + "12"[status]
    shop.path("host1", "certs/cert").unlink()
    assert ("is now missing" in run(shop, "up --all", status)) == bool(status)
    assert ("certs/cert" in seen(shop)) == bool(status)


def check_out(shop, number, files):
    """Write the project to a new folder on host1, and return that folder."""
    shop.write("host1", {f"../{number}/shop/{name}": text for name, text in (FILES | files).items()})
    return f"{number}/shop"


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_fresh_checkout_continues_the_last_revision(shop, is_copy):
    if is_copy:
        shutil.copytree(shop.path("host1", ""), shop.path("host1", "../2/shop"))
        shop.write("host1", {"../2/shop/certs/cert": "new"})
    else:
        check_out(shop, 2, {"certs/cert": "new"})
    run(shop, "up --all", folder="2/shop")
    assert seen(shop)["certs/cert"] == "new"
    assert "lacks revision 2" in run(shop, "up --all", 1)


@pytest.mark.parametrize("how", ["edited", "copied", "other host", "other user"])
def test_a_second_checkout_does_not_undo_a_revision_that_it_may_lack(shop, how):
    folder = check_out(shop, 2, {})
    origin = "host2" if how == "other host" else "host1"
    shop.write(origin, {"certs/cert": "new", "placement.toml": 'default = "host1"\n'})
    run(shop, "up --all", host=origin)
    if how == "edited":
        shop.write("host1", {"../2/shop/certs/cert": "edited"})
    elif how == "copied":
        shutil.copytree(shop.path("host1", "../2"), shop.path("host1", "../3"))
        folder = "3/shop"
    else:
        folder = check_out(shop, 3, {})
    if how == "other user":
        if os.geteuid():
            pytest.skip("only root can give a folder away")
        os.chown(shop.path("host1", "../3/shop"), 4321, 4321)
    assert "lacks revision 2" in run(shop, "up --all", 1, folder)


def test_a_link_may_lead_out_of_a_linked_release_folder(shop):
    shop.write("host1", {"../shared/.env": "PASSWORD=1\n", "../releases/README": ""})
    release = shop.path("host1", "").rename(shop.site.disk / "releases/1")
    shop.path("host1", "").symlink_to("releases/1")
    (release / ".env").unlink()
    (release / ".env").symlink_to("../../shared/.env")
    (release / "certs/link").symlink_to("../../../shared/.env")
    for password in "23":
        shop.deploy_password(password)
        assert shop.password() == password
    run(shop, "rollback 2 --overwrite ../shared/.env")
    assert shop.password() == "2"
    assert os.readlink(release / ".env") == "../../shared/.env"


@pytest.mark.parametrize("host", ["host1", "host2"])
@pytest.mark.parametrize("source", ["../conf", "../conf/site"])
def test_a_relative_mount_above_the_folder_is_deployed(shop, host, source):
    shop.write("host1", {"compose.yaml": with_mount(source), "placement.toml": f'default = "{host}"\n'})
    for text in "12":
        shop.write("host1", {"../conf/site": text})
        run(shop, "up --all")
        assert seen(shop, host)["../conf/site"] == text
    run(shop, "rollback 2")
    assert seen(shop, host)["../conf/site"] == "1"


@pytest.mark.parametrize("line", ["host1 up --all", "host2 fetch host1"])
def test_a_file_that_is_deleted_above_the_folder_is_deleted_on_other_hosts(shop, line):
    shop.write("host1", {"compose.yaml": with_mount("../conf"), "../conf/a": "1", "../conf/b": "2"})
    run(shop, "up --all")
    shop.path("host1", "../conf/b").unlink()
    if "fetch" in line:
        shop.write("host1", {"placement.toml": 'default = "host1"\n'})
        run(shop, "up --all")
    shop.run(*line.split(" ", 1))
    assert os.listdir(shop.path("host2", "../conf")) == ["a"]


@pytest.mark.parametrize("how", ["absolute", "linked"])
def test_another_outside_mount_is_copied_once_the_placement_says_so(shop, how):
    source = str(shop.site.disk / "conf") if how == "absolute" else "../link"
    shop.path("host1", "../link").symlink_to("conf")
    shop.write("host1", {"compose.yaml": with_mount(source), "../conf/site": "1"})
    refusal = run(shop, "up --all", 1)
    assert not shop.path("host2", "../conf").exists()
    (line,) = (each.removeprefix("hint: ") for each in refusal.splitlines() if "copy = " in each)
    line = line.replace('["', f'["{shop.site.disk}')  # the test's output omits the disk
    for text in "12":
        shop.write("host1", {"placement.toml": f'default = "host2"\n{line}\n', "../conf/site": text})
        run(shop, "up --all")
        assert seen(shop)["../conf/site" if how == "absolute" else "../link/site"] == text


def test_a_link_in_an_outside_folder_does_not_get_its_target_copied(shop):
    shop.write("host1", {"compose.yaml": with_mount("../conf"), "../conf/site": "1", "../private": "2"})
    shop.path("host1", "../conf/link").symlink_to("../private")
    refusal = run(shop, "up --all", 1)
    assert "link is a symbolic link" in refusal
    assert "copy = " not in refusal


@pytest.mark.parametrize("name", ["site", "extra"])
def test_a_hosts_own_outside_file_is_given_up_only_by_name(shop, name):
    shop.write("host1", {"compose.yaml": with_mount("../conf"), "../conf/site": "1"})
    shop.write("host2", {f"../conf/{name}": "own"})
    assert f"host2 has its own version of /conf/{name}" in run(shop, "up --all --overwrite .", 1)
    assert shop.path("host2", f"../conf/{name}").read_text() == "own"
    run(shop, f"up --all --overwrite ../conf/{name}")
    assert "own" not in seen(shop).values()


def test_a_rollback_asks_about_a_mount_that_another_project_shares(shop):
    files = FILES | {"compose.yaml": with_mount("../conf")}
    shop.write("host1", files | {f"../blog/{name}": text for name, text in files.items()})
    for text in "12":
        shop.write("host1", {"../conf/site": text})
        run(shop, "up --all")
    run(shop, "up --all", folder="blog")
    assert "another program may have renewed it" in run(shop, "rollback 2", 1)


def test_a_project_may_skip_a_version_of_a_file_that_it_shares(shop):
    shop.write("host1", {f"../blog/{name}": text for name, text in FILES.items()})
    for password, folders in (("1", ["shop", "blog"]), ("2", ["blog"]), ("3", ["shop", "blog"])):
        shop.write("host1", {"../common.env": f"PASSWORD={password}\n"})
        for folder in folders:
            run(shop, "up --all --env-file ../common.env", folder=folder)
    containers = shop.site.hosts["host2"].docker.containers
    assert [each.config["environment"]["PASSWORD"] for each in containers] == ["3", "3"]


@pytest.mark.parametrize("kind", ["file", "link"])
def test_a_copied_folder_may_become_a_file_or_link_and_a_folder_again(shop, kind):
    shop.write("host1", {"compose.yaml": with_mount("./conf"), "conf/site": "1", "other/site": "2"})
    run(shop, "up --all")
    conf = shop.path("host1", "conf")
    shutil.rmtree(conf)
    if kind == "file":
        conf.write_text("2")
    else:
        conf.symlink_to("other")
    shop.write("host2", {"conf/own": "own"})
    assert "host2 has its own version of conf/own" in run(shop, "up --all", 1)
    shop.path("host2", "conf/own").unlink()
    run(shop, "up --all")
    assert seen(shop)["conf" if kind == "file" else "conf/site"] == "2"
    run(shop, "rollback 2")
    assert seen(shop)["conf/site"] == "1"
    run(shop, "rollback 3")
    conf.unlink()
    shop.write("host1", {"conf/site": "2"})
    run(shop, "up --all")
    assert seen(shop)["conf/site"] == "2"
    assert not shop.path("host2", "conf").is_symlink()


@pytest.mark.parametrize("host", ["host1", "host2"])
def test_a_fresh_checkout_leaves_no_edit_behind(shop, host):
    shop.write("host1", {"placement.toml": f'default = "{host}"\n'})
    run(shop, "up --all")
    shop.write(host, {"certs/cert": "renewed"})
    folder = check_out(shop, 2, {"placement.toml": f'default = "{host}"\n', ".env": "PASSWORD=2\n"})
    assert f"{host} has its own version of certs/cert" in run(shop, "up --all", 1, folder)
    run(shop, "up --all --overwrite certs/cert", folder=folder)


def test_a_rollback_in_a_new_checkout_returns_to_the_former_folder(shop):
    folder = check_out(shop, 2, {"certs/cert": "crashes!", "placement.toml": 'default = "host3"\n'})
    run(shop, "up --all", 1, folder)
    run(shop, "rollback --keep-placement", folder=folder)
    assert seen(shop, "host3")["certs/cert"] == "old"
    assert shop.path("host1", "../2/shop/certs/cert").read_text() == "crashes!"
    run(shop, "up --all", folder=check_out(shop, 3, {"certs/cert": "new"}))
    assert seen(shop)["certs/cert"] == "new"
    shutil.rmtree(shop.path("host1", ""))
    assert "was deployed from /shop" in run(shop, "rollback 1", 1, "3/shop")


@pytest.mark.parametrize("name", ["certs/cert", "../conf/key", ".env", "../prod.env"])
def test_a_rollback_to_a_former_folder_asks_about_a_secret_that_has_changed(shop, name):
    files = {"compose.yaml": with_mount("../conf"), "../conf/key": "", "../prod.env": "PASSWORD=1\n"}
    for number in (2, 3):
        folder = check_out(shop, number, files | {name: f"PASSWORD={number}\n"})
        shop.path("host1", f"../{folder}/{name}").chmod(0o600)
        run(shop, f"up --all --env-file {name if 'env' in name else '.env'}", folder=folder)
    refusal = run(shop, "rollback 2", 1, folder)
    (hint,) = (each for each in refusal.splitlines() if "to roll it back too" in each)
    run(shop, f"rollback 2 {hint.partition('add: ')[2].replace(' /', f' {shop.site.disk}/')}", folder=folder)
    assert "PASSWORD=2\n" in seen(shop).values()
