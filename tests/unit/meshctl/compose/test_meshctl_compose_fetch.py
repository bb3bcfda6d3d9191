"""`compose fetch`, `compose rollback` and the refusals of `up --all`, in situations that the generated sequences lack."""

import shutil

import pytest

from meshctl.compose.local.rollout import Rollout
from meshctl.errors import Failed
from tests.support import deployedshop
from tests.support.deployedshop import COMPOSE, FILES
from tests.support.simulateddocker import CRASH, Image

shop = deployedshop.shop


@pytest.mark.parametrize("has_revisions", [True, False])
def test_fetch_gets_a_renewed_link_with_its_target_and_keeps_a_local_edit(shop, has_revisions):
    if not has_revisions:
        shop.forget_revisions()
    shop.write("host2", {"certs/cert2": "new"})
    shop.path("host2", "certs/cert").unlink()
    shop.path("host2", "certs/cert").symlink_to("cert2")
    shop.write("host1", {".env": "PASSWORD=2\n"})
    assert "fetch host2" in shop.run("host1", "up --all", 1)
    shop.run("host1", "fetch host2")
    shop.run("host1", "up --all")
    assert (shop.path("host1", "certs/cert").read_text(), shop.password()) == ("new", "2")


@pytest.mark.parametrize(("has_revisions", "holder"), [(True, "host1"), (False, "host2")])
def test_fetch_restores_all_that_was_deleted_with_a_secret(shop, has_revisions, holder):
    if not has_revisions:
        shop.forget_revisions()
    for name in (".env", "certs/cert"):
        shop.path("host1", name).unlink()
    assert f"fetch {holder}" in shop.run("host1", "up --all", 1)
    shop.run("host1", f"fetch {holder}")
    assert {name: shop.path("host1", name).read_text() for name in FILES} == FILES


@pytest.mark.parametrize(("step", "unchanged"), [("__init__", True), ("prepare", False)])
def test_a_refusal_says_that_nothing_was_changed_only_before_the_first_change(
    shop, monkeypatch, step, unchanged
):
    def refuse(*_):
        raise Failed("the daemon refuses", unchanged=True)

    monkeypatch.setattr(Rollout, step, refuse)
    said = shop.run("host1", "up --all", 1)
    assert "the daemon refuses" in said
    assert ("nothing was changed" in said) == unchanged


def test_fetch_closes_a_folder_that_protects_a_secret(shop):
    shop.path("host1", "").chmod(0o700)
    shop.run("host1", "up --all")
    shop.path("host3", "").mkdir(0o755)
    shop.run("host3", "fetch -p shop host1")
    assert shop.path("host3", ".env").exists()
    assert shop.path("host3", "").stat().st_mode & 0o777 == 0o700


def test_fetch_removes_a_deleted_file_but_not_one_that_has_become_data(shop):
    shop.path("host2", "certs/README").unlink()
    shop.run("host2", "up --all")
    assert "remove certs/README" in shop.run("host1", "fetch host2")
    shop.write("host2", {"placement.toml": 'default = "host2"\ndata = ["./certs"]\n'})
    shop.run("host2", "up --all")
    shop.run("host1", "fetch host2")
    assert shop.path("host1", "certs/cert").exists()


def test_the_edits_of_two_hosts_do_not_replace_each_other(shop):
    shop.write("host1", {"placement.toml": 'default = "host2"\n[services]\nweb = "host3"\n'})
    shop.run("host1", "up --all")
    for host in ("host2", "host3"):
        shop.write(host, {"certs/cert": host})
    shop.run("host1", "fetch host2")
    assert "changed on both hosts" in shop.run("host1", "fetch host3", 1)


@pytest.mark.root
def test_work_in_progress_on_an_unplaced_host_neither_blocks_a_colleague_nor_undoes_the_result(shop):
    shop.write("host1", {"certs/README": "a draft"})
    shop.write("host2", {".env": "PASSWORD=2\n"})
    shop.run("host2", "up --all")
    assert "this host lacks revision 2" in shop.run("host1", "up", 1)
    shop.run("host1", "up --overwrite .")
    assert "lacks revision 2" in shop.run("host1", "up --all", 1)
    shop.run("host1", "fetch host2")
    shop.run("host1", "up --all")
    assert (shop.path("host2", "certs/README").read_text(), shop.password()) == ("a draft", "2")


def test_a_complete_revision_is_undone_only_by_number_and_only_once(shop):
    for password in "23":
        shop.deploy_password(password)
    assert "revision 3 is complete" in shop.run("host1", "rollback", 1)
    for _ in range(2):
        assert "is at revision 4" in shop.run("host2", "rollback 2")
        assert shop.password() == "2"


@pytest.mark.parametrize("sign", ["private", "PEM", "fetched"])
def test_a_rollback_replaces_a_renewed_file_only_on_request(shop, sign):
    new = "-----BEGIN CERTIFICATE-----" if sign == "PEM" else "new"
    shop.write("host2" if sign == "fetched" else "host1", {"certs/cert": new, "certs/chain": "added"})
    shop.path("host1", "certs/cert").chmod(0o600 if sign == "private" else 0o644)
    shop.run("host1", "fetch host2")
    shop.deploy_password("2")
    assert "add: --keep certs" in shop.run("host1", "rollback 1", 1)
    assert "names no mount" in shop.run("host1", "rollback 1 --keep cert", 1)
    shop.run("host1", "rollback 1 --keep certs")
    kept = [shop.path("host2", f"certs/{name}").read_text() for name in ("cert", "chain")]
    assert (shop.password(), kept) == ("1", [new, "added"])
    shop.run("host1", "rollback 1 --overwrite certs")
    assert shop.path("host2", "certs/cert").read_text() == "old"


@pytest.mark.parametrize("loss", ["checkout", "clean"])
def test_a_rollback_notices_a_renewal_that_only_another_host_still_has(shop, loss):
    shop.write("host2", {"certs/cert": "new"})
    shop.run("host1", "fetch host2")
    shop.run("host1", "up --all")
    shop.write("host1", FILES)
    if loss == "clean":
        shutil.rmtree(shop.path("host1", "certs"))
    assert "may have renewed it" in shop.run("host1", "rollback 1", 1)
    assert "/shop/certs lacks the deployed version" in shop.run("host1", "rollback 1 --keep certs", 1)


def test_a_rollback_does_not_undo_an_older_failure_after_a_refused_deployment(shop):
    shop.write("host1", {".env": f"PASSWORD=2{CRASH}\n"})
    shop.run("host1", "up --all", 1)
    shop.run("host1", "up --all --recreate typo", 1)
    assert "add the number 1" in shop.run("host1", "rollback", 1)
    shop.run("host1", "up --all", 1)
    shop.run("host1", "rollback")
    assert shop.password() == "1"


def test_a_rollback_replaces_an_environment_file_outside_the_folder_only_on_request(shop):
    for password in "23":
        shop.write("host1", {"../live.env": f"PASSWORD={password}\n"})
        shop.run("host1", "up --all --env-file ../live.env")
    assert "live.env is outside the project's folder" in shop.run("host1", "rollback 2", 1)
    shop.run("host1", "rollback 2 --overwrite ../live.env")
    assert shop.password() == "2"


def test_a_rollback_restores_a_mode(shop):
    shop.path("host1", "certs/cert").chmod(0o600)
    shop.run("host1", "up --all")
    shop.run("host1", "rollback 1")
    assert shop.path("host2", "certs/cert").stat().st_mode & 0o777 == 0o644


def test_a_missing_override_file_or_mount_is_refused(shop):
    shop.write("host1", {"compose.override.yaml": "services: {web: {environment: {PASSWORD: live}}}"})
    shop.run("host1", "up --all")
    shop.path("host1", "compose.override.yaml").unlink()
    assert "add: --overwrite compose.override.yaml" in shop.run("host1", "up --all", 1)
    shutil.rmtree(shop.path("host1", "certs"))
    assert "remove its mount" in shop.run("host1", "up --all --overwrite .", 1)


def test_another_compose_file_does_not_remove_the_services(shop):
    shop.write("host1", {"other.yaml": "services: {other: {image: 'web:1'}}"})
    assert "--remove-orphans" in shop.run("host1", "up --all -f other.yaml", 1)


def test_a_rollback_does_not_part_a_key_from_its_certificate(shop):
    mounts = (
        f'      - {{type: bind, source: "./{each}", target: /{each}, read_only: true}}\n' for each in "ck"
    )
    shop.write("host1", {"compose.yaml": COMPOSE + "".join(mounts)})
    for month in ("january", "april"):
        shop.write("host1", {"c": month, "k": month})
        shop.path("host1", "k").chmod(0o600)
        shop.run("host1", "up --all")
    assert "add: --keep c\n" in shop.run("host1", "rollback 2 --keep k", 1)


def test_a_rollback_says_if_it_has_no_copy_of_a_mount(shop):
    for setting in ("data", "copy"):
        shop.write("host1", {"placement.toml": f'default = "host2"\n{setting} = ["./certs"]\n'})
        shop.run("host1", "up --all")
    assert "revision 2 has no copy of certs" in shop.run("host1", "rollback 2", 1)
    shop.run("host1", "rollback 2 --keep certs")


@pytest.mark.parametrize("host", ["host1", "host2"])
@pytest.mark.parametrize("name", ["revisions", "manifest", "*.snapshot"])
def test_a_damaged_revision_file_is_an_error(shop, host, name):
    (path,) = shop.site.hosts[host].disk.glob(f"state/shop.inputs/{name}")
    path.write_bytes(path.read_bytes()[:-9])
    for line in ("up --all", "rollback 1", *(["down --all"] if name == "revisions" else [])):
        assert f"{path.name} is damaged" in shop.run("host1", line, 1)
        assert shop.password() == "1"
    (path,) = shop.site.hosts[host].disk.glob(f"state/shop.inputs/{name}")
    path.unlink()
    shop.deploy_password("1")


def test_a_rollback_can_go_on_without_a_host_that_is_down(shop):
    shop.site.hosts["host2"].is_up = False
    shop.write("host1", {"placement.toml": 'default = "host3"\n'})
    shop.deploy_password("2")
    assert "--keep-placement" in shop.run("host1", "rollback 1", 1)
    shop.run("host1", "rollback 1 --keep-placement")
    assert shop.password("host3") == "1"


def test_a_host_keeps_a_bounded_number_of_copies_and_images(shop):
    for number in range(8):
        shop.site.registry["web:1"] = Image.make(f"release{number}")
        shop.run("host1", "up --all --pull")

    def stored():
        host = shop.site.hosts["host2"]
        tags = [each for each in host.docker.tags if each.startswith("meshd-")]
        return len([*host.disk.glob("state/shop.inputs/*.snapshot")]), len(tags)

    assert stored() == (5, 5)
    shop.run("host1", "down --all")
    assert stored() == (1, 1)
