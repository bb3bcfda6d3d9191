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


@pytest.mark.parametrize("line", ["up --all", "up"])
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
    for password in "23":
        shop.deploy_password(password)
        assert shop.password() == password
    run(shop, "rollback 2 --overwrite ../shared/.env")
    assert shop.password() == "2"
    assert os.readlink(release / ".env") == "../../shared/.env"
