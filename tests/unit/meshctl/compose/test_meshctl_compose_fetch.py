"""`compose fetch` and `compose rollback` in situations that the generated sequences lack."""

import contextlib
import json

import pytest

from tests.support.deployhosts import Site
from tests.support.simulateddocker import Image

COMPOSE = """
services:
  web:
    image: web:1
    environment: {PASSWORD: "${PASSWORD}"}
    volumes:
      - {type: bind, source: "./certs", target: /certs, read_only: true}
"""
FILES = {
    "compose.yaml": COMPOSE,
    "placement.toml": 'default = "host2"\n',
    ".env": "PASSWORD=1\n",
    "certs/cert": "old",
    "certs/README": "",
}


class Shop:
    """A project that host1 has deployed to host2."""

    def __init__(self, site):
        self.site = site
        site.registry["web:1"] = Image.make("web")
        self.write("host1", FILES)
        self.run("host1", "up --all")

    def path(self, host, name):
        return self.site.hosts[host].disk / "shop" / name

    def write(self, host, files):
        for name, text in files.items():
            self.path(host, name).parent.mkdir(parents=True, exist_ok=True)
            self.path(host, name).write_text(text)

    def run(self, host, line, status=0):
        done = self.site.meshctl(self.site.hosts[host], "shop", *line.split())
        assert done.status == status, done.output
        return done.output

    def deploy_password(self, password):
        self.write("host1", {".env": f"PASSWORD={password}\n"})
        self.run("host1", "up --all")

    def password(self, host="host2"):
        (container,) = self.site.hosts[host].docker.containers
        return container.config["environment"]["PASSWORD"]

    def forget_revisions(self):
        """Leave only what 0.2.2161 writes."""
        for host in ("host1", "host2"):
            state = self.site.hosts[host].disk / "state"
            digests = json.loads((state / "shop.inputs/manifest").read_text())["digests"]
            for path in (*state.glob("shop.inputs/*"), state / "shop.revision.json"):
                path.unlink()
            (state / "shop.inputs/manifest").write_text(json.dumps({"deployment": host, "digests": digests}))


@pytest.fixture
def shop(tmp_path):
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(Site(tmp_path, patch)) as site:
        yield Shop(site)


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


def test_work_in_progress_on_an_unplaced_host_neither_blocks_a_colleague_nor_undoes_the_result(shop):
    shop.write("host1", {"certs/README": "a draft"})
    shop.write("host2", {".env": "PASSWORD=2\n"})
    shop.run("host2", "up --all")
    assert "this host lacks revision 2" in shop.run("host1", "up")
    assert "lacks revision 2" in shop.run("host1", "up --all", 1)
    shop.run("host1", "fetch host2")
    shop.run("host1", "up --all")
    assert (shop.path("host2", "certs/README").read_text(), shop.password()) == ("a draft", "2")


def test_a_rollback_skips_undone_revisions_unless_one_is_named(shop):
    for password in "23":
        shop.deploy_password(password)
        shop.run("host1", "rollback")
        assert shop.password() == "1"
    assert "no earlier good revision" in shop.run("host1", "rollback", 1)
    shop.run("host2", "rollback 2")
    assert shop.password() == "2"


def test_a_rollback_can_go_on_without_a_host_that_is_down(shop):
    shop.site.hosts["host2"].is_up = False
    shop.write("host1", {"placement.toml": 'default = "host3"\n'})
    shop.deploy_password("2")
    assert "--keep-placement" in shop.run("host1", "rollback", 1)
    shop.run("host1", "rollback --keep-placement")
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
