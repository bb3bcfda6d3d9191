"""Ordinary changes that `up --all` and `rollback` accept, each beside a similar one that they must refuse."""

import pytest

from tests.support import deployedshop
from tests.support.deployedshop import COMPOSE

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
