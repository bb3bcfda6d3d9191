"""What a rollback does to environment files, and to the next deployment from the rewritten folder."""

import json
import subprocess

import pytest

from tests.support import deployedshop
from tests.support.deployedshop import COMPOSE
from tests.support.simulateddocker import CRASH

shop = deployedshop.shop
REAL_POPEN = subprocess.Popen  # the simulated hosts replace it


def git(shop, *words):
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    with REAL_POPEN(["git", *identity, *words], cwd=shop.path("host1", ""), env={"PATH": "/usr/bin"}) as done:
        assert done.wait() == 0


def commit(shop, files):
    shop.write("host1", files)
    git(shop, "add", *files)
    git(shop, "commit", "-qm", "release")


def test_a_private_environment_file_is_kept_or_replaced_only_on_request(shop):
    shop.path("host1", ".env").chmod(0o600)
    shop.write("host1", {"compose.yaml": COMPOSE.replace('"${PASSWORD}"', '"bad${PASSWORD}"')})
    shop.deploy_password("rotated")
    said = shop.run("host1", "rollback 1", 1)
    assert "PASSWORD has changed" in said
    assert "rotated" not in said
    for _ in range(2):
        assert "is at revision 3" in shop.run("host1", "rollback 1 --keep .env")
        assert shop.password() == "rotated"
    assert shop.path("host2", ".env").read_text() == "PASSWORD=rotated\n"
    shop.run("host1", "rollback 1 --overwrite .env")
    assert shop.password() == "1"


@pytest.mark.parametrize("is_deployed", [True, False])
def test_a_new_key_is_not_dropped(shop, is_deployed):
    text = 'PASSWORD=1\nexport TOKEN="first=\nsecond="\n'
    shop.write("host1", {".env": text})
    if is_deployed:
        shop.run("host1", "up --all")
    assert "has gained the key TOKEN since" in shop.run("host1", "rollback 1", 1)
    shop.run("host1", "rollback 1 --keep .env")
    assert [shop.path(host, ".env").read_text() for host in ("host1", "host2")] == [text] * 2


def test_a_key_that_only_another_host_still_has_is_not_dropped(shop):
    shop.deploy_password("1\nTOKEN=2")
    shop.write("host1", {".env": "PASSWORD=1\n"})
    for options in ("", "--keep .env"):
        assert "first copy it here" in shop.run("host1", f"rollback 1 {options}", 1)


def test_an_environment_file_that_the_revision_lacked_is_not_deleted(shop):
    shop.write("host1", {"compose.yaml": COMPOSE.replace("${PASSWORD}", "${PASSWORD:-none}")})
    shop.path("host1", ".env").unlink()
    shop.run("host1", "up --all --overwrite .env")
    shop.run("host1", "rollback 2 --keep .env")  # a script need not know whether the file exists
    shop.deploy_password("new")
    assert "add: --keep .env" in shop.run("host1", "rollback 2", 1)
    shop.run("host1", "rollback 2 --keep .env")
    assert shop.password() == "new"
    assert "deleted on this host: .env" in shop.run("host1", "rollback 2 --overwrite .env")
    assert shop.password() == "none"


@pytest.mark.parametrize("text", ["PASSWORD=1\nTAG=2\n", "TAG=1\n"])
def test_a_kept_file_must_not_change_an_image_or_lack_a_variable(shop, text):
    shop.write("host1", {"compose.yaml": COMPOSE.replace("web:1", "web:${TAG:-1}")})
    shop.run("host1", "up --all")
    shop.write("host1", {".env": text})
    assert "give those variables the revision's values" in shop.run("host1", "rollback 2 --keep .env", 1)


def test_a_rollback_lists_the_rewritten_files_even_if_it_fails(shop):
    shop.write("host1", {".env": f"PASSWORD=2{CRASH}\n"})
    shop.run("host1", "up --all", 1)
    shop.write("host1", {"certs/extra": ""})
    shop.deploy_password("3")
    assert "rewritten or deleted on this host: .env, certs/extra\n" in shop.run("host1", "rollback 2", 1)
    said = shop.run("host1", "rollback 1 --json")
    (document,) = (json.loads(line) for line in said.splitlines() if line.startswith("{"))
    assert document["rewritten"] == [".env"]


@pytest.fixture
def checkout(shop):
    """A checkout of revision 2, which has been rolled back, and which then got a new commit."""
    git(shop, "init", "-q")
    commit(shop, {"compose.yaml": COMPOSE, "certs/README": ""})
    commit(shop, {"compose.yaml": f"{COMPOSE}# new\n", "certs/extra": ""})
    shop.run("host1", "up --all")
    shop.run("host1", "rollback 1")
    assert "is at revision 3" in shop.run("host1", "up --all")
    commit(shop, {"certs/README": "next"})
    return shop


def test_the_next_release_takes_rolled_back_files_along_only_on_request(checkout):
    said = checkout.run("host1", "up --all", 1)
    assert "add: --overwrite certs/extra --overwrite compose.yaml" in said
    assert checkout.path("host2", "certs/README").read_text() == ""
    checkout.run("host1", "up --all --overwrite certs/extra --overwrite compose.yaml")
    checkout.deploy_password("2")


@pytest.mark.parametrize(
    "commands", [["checkout ."], ["commit -qam undo"], ["reset -q --hard", "revert --no-edit HEAD~"]]
)
def test_files_that_agree_with_git_need_no_confirmation(checkout, commands):
    for each in commands:
        git(checkout, *each.split())
    assert "is at revision 4" in checkout.run("host1", "up --all")


def test_an_index_in_another_format_confirms_nothing(checkout):
    git(checkout, "update-index", "--index-version=4")
    assert "certs/extra, compose.yaml" in checkout.run("host1", "up --all", 1)
