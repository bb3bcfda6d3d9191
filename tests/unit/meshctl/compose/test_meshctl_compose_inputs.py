"""Which files `up --all` copies, keeps and refuses, and when they recreate a service."""

import os
import shutil
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from meshctl.compose.deploy import conflicts
from meshctl.compose.files import inputcopies, inputdigests, inputmounts, inputs, manifest, override
from meshctl.compose.files.manifest import Manifest
from meshctl.compose.model import plan
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import Compose, Project
from meshctl.compose.model.survey import Survey
from meshctl.errors import Failed

SITE = "conf:/etc/nginx/conf.d:ro"
REDIS = "redis.conf:/etc/redis.conf"


class Hosts:
    """Two hosts, whose disks take turns at one path. The service web is placed on host2."""

    def __init__(self, root):
        self.disk = root / "disk"
        self.folder = self.disk / "shop"
        self.me = "host1"
        self.web = {}
        self.secrets = {}
        self.containers = []
        self.placement = Placement("host2")
        self.command = Compose(self.folder, ("compose.yaml",))
        self.project = Project(
            "shop", self.folder, {"web": self.web}, {}, {}, frozenset(["web"]), {}, self.secrets
        )
        (root / "host2").mkdir()
        self.write("host1", {"compose.yaml": "services: {web: {}}"})

    def on(self, host):
        self.disk.mkdir(exist_ok=True)
        self.disk.rename(self.disk.with_name(self.me))
        self.disk.with_name(host).rename(self.disk)
        self.me = host
        return self.folder

    def write(self, host, files):
        for name, text in files.items():
            path = self.on(host) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    def files(self, host):
        paths = (each for each in self.on(host).rglob("*") if each.is_file() and each.name != "compose.yaml")
        return {str(each.relative_to(self.folder)): each.read_text() for each in paths}

    def mount(self, *mounts):
        self.web["volumes"] = [
            {"type": "bind", "source": str(self.folder / source), "target": target, "read_only": bool(ro)}
            for source, target, *ro in (each.split(":") for each in mounts)
        ]

    def secret(self, name):
        self.secrets["key"] = {"file": str(self.folder / name)}
        self.web["secrets"] = [{"source": "key"}]

    def run_container(self, **written):
        self.containers.append({"id": "1", "service": "web", "state": "running", "mounts": [written]})

    def plan(self):
        survey = Survey({"host2": {"containers": self.containers, "error": ""}}, {})
        return Plan(self.me, self.project, self.placement, {}, [], survey)

    def collect(self, origin="host1"):
        self.on(origin)
        found = inputs.collect(self.command, self.project, self.placement, {})
        return msgspec.msgpack.decode(msgspec.msgpack.encode(found), type=inputs.Inputs)

    def deploy(self, origin="host1", found=None, overwrite=()):
        """Run the checks and the installation of files, as `up --all` does."""
        found = found or self.collect(origin)
        lines = []
        edits = {}
        for host in ("host1", "host2"):
            self.on(host)
            changes = inputcopies.check(found, self.plan(), is_source=host == origin)
            lines += (str(each) for each in changes if each.changes_files)
            edits[host] = {(str(each.path), each.present.digest) for each in changes if each.discards_edit}
        conflicts.check_edits(found, edits, (), overwrite, "")
        for host in ("host1", "host2"):
            self.on(host)
            inputcopies.install(found, self.plan(), edits[host], is_source=host == origin)
            inputcopies.require_unchanged(found)
            manifest.write("shop", Manifest("id", found.digests(), found.folder))
        return lines

    def refuses(self, why):
        before = self.files("host2")
        with pytest.raises(Failed, match=why):
            self.deploy()
        assert self.files("host2") == before

    def label(self, host="host2"):
        self.on(host)
        return inputdigests.by_service(self.command, self.plan()._replace(me="host2")).get("web")


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(override, "STATE", tmp_path / "disk/state")
    return Hosts(tmp_path)


def test_only_inputs_are_copied_with_their_modes_and_only_once(hosts):
    wanted = {
        ".env": "A=1",
        "conf/-a $b\n'é": "1",
        f"conf/{'x' * 255}": "2",
        "keys/db": "3",
        "redis.conf": "4",
    }
    hosts.write("host1", wanted | {"dump.sql": "", "rows/1": "", "conf/.git/HEAD": ""})
    hosts.write("host1", {"compose.override.yml": override.MARK})
    (hosts.folder / "keys").chmod(0o710)
    (hosts.folder / "keys/db").chmod(0o400)
    hosts.placement = Placement("host2", copy=("redis.conf",))
    hosts.mount(SITE, REDIS, "rows:/rows", "/etc/localtime:/etc/localtime:ro")
    hosts.secret("keys/db")
    assert "copy .env" in hosts.deploy()
    assert hosts.files("host2") == wanted
    assert [(hosts.folder / each).stat().st_mode & 0o777 for each in ("keys", "keys/db")] == [0o710, 0o400]
    assert hosts.deploy() == hosts.deploy("host2") == []


@pytest.mark.root
def test_a_private_mounted_file_keeps_its_uid_and_other_files_their_users_name(hosts):
    hosts.write("host1", {".env": "", "key": "", "placement.toml": ""})
    (hosts.folder / "key").chmod(0o600)
    hosts.secret("key")
    found = hosts.collect()
    users = {"key": "nobody", ".env": "nobody", "placement.toml": "no-such-user"}
    for name, user in users.items():
        found.files[str(hosts.folder / name)].uid = 4321
        found.files[str(hosts.folder / name)].user = user
    hosts.on("host2")
    inputcopies.install(found, hosts.plan(), set(), is_source=False)
    assert [(hosts.folder / name).stat().st_uid for name in users] == [4321, 65534, 0]


def test_deleted_inputs_are_removed(hosts):
    hosts.write("host1", {"conf/old/a": "", "key": ""})
    hosts.mount(SITE)
    hosts.secret("key")
    hosts.deploy()
    shutil.rmtree(hosts.on("host1") / "conf/old")
    (hosts.folder / "key").unlink()
    hosts.deploy()
    assert hosts.files("host2") == {"key": ""}, "web still needs its secret"
    assert not (hosts.folder / "conf/old").exists()


@pytest.mark.parametrize("per_host", [(), ("./conf",)])
def test_a_former_input_that_is_now_data_or_per_host_is_left_alone(hosts, per_host):
    hosts.write("host1", {"conf/a": "1"})
    hosts.mount(SITE)
    hosts.deploy()
    hosts.mount(SITE if per_host else "conf:/conf")
    hosts.placement = Placement("host2", per_host=per_host)
    (hosts.on("host1") / "conf/a").rename(hosts.folder / "conf/b")
    assert hosts.deploy() == []


def test_a_hosts_own_env_file_in_a_per_host_folder_is_refused(hosts):
    hosts.placement = Placement("host2", per_host=("./app",))
    hosts.write("host1", {"compose.yaml": "services: {web: {env_file: app/env}}", "app/env": "ID=1"})
    hosts.write("host2", {"app/env": "ID=2"})
    hosts.refuses("per_host")


@pytest.mark.parametrize("name", [".env", "compose.override.yaml", "conf/a", "conf/extra"])
def test_a_hosts_own_version_is_replaced_only_on_request_and_is_backed_up(hosts, name, capsys):
    hosts.write("host1", {"conf/a": "new"})
    hosts.write("host2", {name: "own"})
    hosts.mount(SITE)
    hosts.refuses(f"host2 has its own version of {name}")
    hosts.deploy(overwrite=[name.partition("/")[0]])
    assert hosts.files("host2") == {"conf/a": "new"}
    assert Path(capsys.readouterr().err.split()[-1]).read_text() == "own"
    assert override.inputs_folder("shop").stat().st_mode & 0o077 == 0


def test_a_read_only_mount_is_copied_whatever_it_looks_like(hosts):
    files = {"db/a.log": "1", "db/PG_VERSION": "17", "db/rows": "SQLite format 3\0"}
    hosts.write("host1", files)
    hosts.mount("db:/srv/data:ro")
    hosts.deploy()
    assert hosts.files("host2") == files


def test_dockers_mount_point_in_a_writable_folder_is_no_edit(hosts):
    hosts.write("host1", {"conf/a": "1"})
    hosts.placement = Placement("host2", copy=("./conf",))
    hosts.mount("conf:/conf")
    hosts.deploy()
    hosts.write("host2", {"conf/mounted": ""})
    assert hosts.deploy() == []


@pytest.mark.parametrize("mounts", [[".:/app"], ["..:/app"], ["conf:/conf", "conf/rows:/rows"]])
def test_a_declared_mount_that_cannot_be_copied_is_refused(hosts, mounts):
    hosts.write("host1", {"conf/rows/1": ""})
    hosts.mount(*mounts)
    hosts.placement = Placement("host2", copy=(mounts[0].partition(":")[0],))
    hosts.refuses("cannot be copied")


def test_each_mount_has_one_class(hosts):
    hosts.write(
        "host1", dict.fromkeys(["conf/a", "rows/1", "logs/1", "geo/1", "redis.conf", "big/a.log"], "1")
    )
    others = ["/etc/localtime:/etc/localtime:ro", "absent:/absent:ro", "geo:/geo:ro", "big:/big:ro"]
    hosts.mount(SITE, REDIS, "rows:/rows", "logs:/logs", *others)
    hosts.placement = Placement("host1", per_host=("./logs",), data=("./geo",))
    names = {
        inputmounts.COPIED: ["./conf", "./big"],
        inputmounts.DATA: ["./rows", "./geo", "./redis.conf"],
        inputmounts.OWN: ["./logs", "./absent", "/etc/localtime"],
    }
    assert hosts.collect().classes == {name: kind for kind in names for name in names[kind]}


@pytest.mark.root
def test_an_empty_data_folder_or_file_is_created_like_the_origins(hosts):
    hosts.write("host1", {"acme.json": "", "rows/.gitkeep": ""})
    (hosts.folder / "acme.json").chmod(0o600)
    os.chown(hosts.folder / "rows", 2000, 2000)
    hosts.mount("acme.json:/acme.json", "rows:/rows")
    hosts.deploy()
    assert hosts.files("host2") == {"acme.json": ""}
    assert (hosts.folder / "acme.json").stat().st_mode & 0o777 == 0o600
    assert (hosts.folder / "rows").stat().st_uid == 2000
    hosts.write("host2", {"acme.json": "certificates"})
    hosts.deploy()
    assert hosts.files("host2") == {"acme.json": "certificates"}


@pytest.mark.parametrize("closed", ["keys", "."])
def test_a_folder_that_protects_a_secret_is_closed_on_the_other_host_too(hosts, closed):
    hosts.write("host2", {"keys/.gitkeep": ""})
    hosts.write("host1", {"keys/db": "1"})
    (hosts.folder / closed).chmod(0o700)
    hosts.secret("keys/db")
    hosts.deploy()
    assert (hosts.on("host2") / closed).stat().st_mode & 0o777 == 0o700
    (hosts.on("host1") / closed).chmod(0o755)
    hosts.deploy()
    assert (hosts.on("host2") / closed).stat().st_mode & 0o777 == 0o700


def test_a_secret_that_only_a_folder_above_the_project_protects_is_refused(monkeypatch):
    with tempfile.TemporaryDirectory() as root:  # all users can reach it, unlike tmp_path
        Path(root).chmod(0o755)
        monkeypatch.setattr(override, "STATE", Path(root, "disk/state"))
        hosts = Hosts(Path(root))
        hosts.write("host1", {".env": "A=1"})
        hosts.disk.chmod(0o700)
        hosts.refuses("all users of this host could read")
        hosts.on("host1").chmod(0o750)
        hosts.deploy()


def test_dockers_empty_folder_is_replaced_but_never_replaces_a_file(hosts):
    hosts.mount("site.conf:/site.conf:ro")
    (hosts.on("host1") / "site.conf").mkdir()
    hosts.write("host2", {"site.conf": "1"})
    hosts.deploy()
    hosts.deploy("host2")
    assert hosts.files("host1") == {"site.conf": "1"}


def test_links_are_copied_with_their_targets(hosts):
    hosts.write("host1", {"prod.env": "A=1", "v1/a": "1"})
    links = {".env": "prod.env", "conf": "v1", "v1/b": "/only/in/the/container"}
    for name, target in links.items():
        (hosts.folder / name).symlink_to(target)
    hosts.mount(SITE)
    hosts.deploy()
    assert hosts.files("host2") == hosts.files("host1")
    assert {name: os.readlink(hosts.on("host2") / name) for name in links} == links
    assert hosts.deploy("host2") == []


def test_nothing_is_written_through_a_hosts_own_links(hosts):
    hosts.write("host1", {".env": "A=1", "conf/a": "1"})
    hosts.write("host2", {"other/a": "own"})
    (hosts.folder / ".env").symlink_to("other/a")
    (hosts.folder / "conf").symlink_to("other")
    hosts.mount(SITE)
    hosts.refuses("symbolic link")
    (hosts.folder / "conf").unlink()
    hosts.deploy(overwrite=[".env"])
    assert hosts.files("host2") == {".env": "A=1", "conf/a": "1", "other/a": "own"}


def test_a_secret_outside_the_folder_replaces_only_a_deployed_copy(hosts):
    hosts.secret("../key")
    for text in "12":
        hosts.write("host1", {"../key": text})
        hosts.deploy()
        assert (hosts.disk / "key").read_text() == text
    hosts.write("host2", {"../key": "own"})
    hosts.refuses("own version of /.*/key")


@pytest.mark.parametrize("name", ["compose.yaml", "docker-compose.yml"])
def test_another_application_in_the_same_folder_is_refused(hosts, name):
    hosts.write("host2", {name: "services: {wiki: {}}"})
    hosts.refuses(f"own version of {name}")


@pytest.mark.parametrize("edit", [{".env": "A=1"}, {".env": "A=3"}, {"compose.override.yaml": ""}])
def test_an_edit_during_the_deployment_stops_it_and_stays(hosts, edit):
    hosts.write("host1", {".env": "A=1"})
    hosts.deploy()
    hosts.write("host1", {".env": "A=2"})
    waiting = hosts.collect()
    hosts.write("host1", edit)
    with pytest.raises(Failed, match="edited during"):
        inputcopies.install(waiting, hosts.plan(), set(), is_source=True)
    with pytest.raises(Failed, match="edited during"):
        inputcopies.require_unchanged(waiting)
    assert hosts.files("host1").items() >= edit.items()


@pytest.mark.parametrize("name", ["conf/a", "conf/new", "key", "nginx.conf"])
def test_the_label_is_equal_on_all_hosts_and_follows_each_input(hosts, name):
    hosts.write("host1", {"conf/a": "1", "key": "1", "nginx.conf": "1"})
    hosts.placement = Placement("host2", copy=("nginx.conf",))
    hosts.mount(SITE, "nginx.conf:/etc/nginx/nginx.conf")
    hosts.secret("key")
    hosts.deploy()
    hosts.write("host1", {name: "2"})
    label = hosts.label("host1")
    assert hosts.label("host2") != label
    hosts.deploy()
    assert hosts.label("host2") == label


@pytest.mark.parametrize("old", [None, "0123456789abcdef"])
@pytest.mark.parametrize(("started_later_s", "is_kept"), [(5, True), (-5, False)])
def test_a_container_of_an_earlier_version_keeps_its_label_until_an_input_changes(
    hosts, monkeypatch, old, started_later_s, is_kept
):
    hosts.write("host2", {"key": "1"})
    os.utime(hosts.folder / "key", (0, 0))
    hosts.secret("key")
    new = hosts.label()
    hosts.run_container()
    started = datetime.fromtimestamp(
        (hosts.folder / "key").stat().st_ctime + started_later_s, UTC
    ).isoformat()
    labels = {inputdigests.LABEL: old} if old else {}
    container = {"Config": {"Labels": labels}, "Created": started, "State": {"StartedAt": started}}
    monkeypatch.setattr(plan, "inspect", lambda *_: container)
    assert hosts.label() == (old if is_kept else new)
    labels[inputdigests.LABEL] = new.removeprefix(inputdigests.FORMAT)
    assert hosts.label() == labels[inputdigests.LABEL]
