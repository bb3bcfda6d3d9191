"""meshctl install and uninstall below a root directory. On a booted host: tests/real/systemd/test_real_systemd_pip.py."""

import json
import os
import resource
import subprocess
import sysconfig
import tomllib
from pathlib import Path

import pytest

from meshctl.errors import Unreachable
from meshctl.setup import install
from meshctl.setup.install import DOCKER_WANTS, PLACES, write
from meshctl.setup.uninstall import name_if_member

ROOT = Path(__file__).parents[4]
SCRIPTS = sysconfig.get_path("scripts")


@pytest.fixture
def meshctl(meshctl, programs, booted):
    """Below another root only files change, also where systemd runs."""
    booted.mkdir()
    yield meshctl
    assert programs.called == []


def test_all_texts_come_with_the_wheel():
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    shipped = {
        path
        for path in (ROOT / "systemd").iterdir()
        if path.name not in ("deb", "install", "package", "release", "rpm", "version")
    }
    assert wheel["force-include"] == {
        f"systemd/{path.name}": "meshctl/units" if path.is_dir() else f"meshctl/units/{path.name}"
        for path in shipped
    }
    installed = [*filter(Path.is_file, shipped), *ROOT.glob("systemd/unit*/*")]
    assert sorted(path.name for path in installed) == sorted(PLACES)


def test_unit_scripts_are_readable_by_all_users_despite_a_strict_umask(tmp_path):
    umask = os.umask(0o077)
    try:
        write(Path("/srv/bin"), tmp_path)
    finally:
        os.umask(umask)
    script = tmp_path / PLACES["docker-down"]
    assert script.stat().st_mode & 0o777 == 0o644
    assert script.parent.stat().st_mode & 0o777 == 0o755


def test_install_writes_the_repositorys_texts_for_this_installations_programs_and_uninstall_takes_all_away(
    meshctl, tmp_path
):
    root = tmp_path / "image"
    root.mkdir()
    for said in (
        "",
        "note: everything is already installed\n",
        "",
    ):  # what was changed meanwhile is brought up to date
        done = meshctl("-o", "json", "install", "--root", str(root))
        assert (done.exit_code, done.stderr) == (0, said)
        if said:
            (root / PLACES["meshd.service"]).write_text("an older version's\n")
    written = json.loads(done.stdout)["written"]
    assert written == [str(root / place) for place in PLACES.values()]
    for name, place in PLACES.items():
        text = install.shipped_file(name).read_text()
        installed = root / place
        assert installed.read_text() == text.replace("/opt/meshd/bin/", f"{SCRIPTS}/")
        assert installed.stat().st_mode & 0o777 == (0o755 if name == install.LIBVIRT_HOOK else 0o644)
    unit = (root / PLACES["meshd.service"]).read_text()
    assert f"\nExecStart={SCRIPTS}/meshd --config" in unit
    assert "/opt/meshd" not in unit
    wanted = root / DOCKER_WANTS
    assert wanted.resolve(strict=True) == root / PLACES["meshd-docker-down.socket"]
    done = meshctl("-o", "json", "uninstall", "--root", str(root))
    assert json.loads(done.stdout)["removed"] == written
    assert not wanted.is_symlink()
    assert not (root / install.SCRIPT_DIRECTORY).exists()
    assert [path for path in root.rglob("*") if path.is_file()] == []
    assert json.loads(meshctl("-o", "json", "uninstall", "--root", str(root)).stdout)["removed"] == []


def test_a_purge_takes_settings_state_and_the_runtimes_executables_along(meshctl, tmp_path):
    meshctl("install", "--root", str(tmp_path))
    plugins = ("opt/cni/bin/meshd", "usr/local/lib/netavark/meshd")
    kept = [tmp_path / place for place in ("etc/meshd/keyring", "var/lib/meshd/journal", *plugins)]
    other = tmp_path / "opt/cni/bin/bridge"
    for path in (*kept, other):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    assert meshctl("uninstall", "--root", str(tmp_path)).exit_code == 0
    assert all(path.exists() for path in kept)
    done = meshctl("uninstall", "--purge", "--root", str(tmp_path))
    assert done.stdout == "removed 4 files; nothing is left\n"
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [other]


def test_a_purge_takes_a_link_to_the_state_and_leaves_where_it_leads(meshctl, tmp_path):
    elsewhere, root = tmp_path / "disk2", tmp_path / "image"
    journal = elsewhere / "journal"
    (root / "var/lib").mkdir(parents=True)
    elsewhere.mkdir()
    journal.touch()
    (root / "var/lib/meshd").symlink_to(elsewhere)
    (root / "run/meshd/cni-del").mkdir(parents=True)
    done = meshctl("uninstall", "--purge", "--root", str(root))
    assert done.stdout == "removed 2 files; nothing is left\n"
    assert (
        f"warning: {root}/var/lib/meshd was a symbolic link: the contents of {elsewhere} were kept"
        in done.stderr
    )
    assert journal.exists()
    assert not (root / "var/lib/meshd").is_symlink()


def test_a_full_disk_leaves_every_unit_whole(meshctl, tmp_path):
    meshctl("install", "--root", str(tmp_path))
    for place in PLACES.values():
        (tmp_path / place).write_text("an older version's\n")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, hard))
    try:
        done = meshctl("install", "--root", str(tmp_path))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert done.exit_code == 1
    assert "dns-redirect cannot be written: " in done.stderr
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


def test_what_the_operator_masked_stays_so_and_the_null_device_keeps_its_mode(meshctl, tmp_path):
    masked = tmp_path / PLACES["meshd.NetworkManager.conf"]
    masked.parent.mkdir(parents=True)
    masked.symlink_to(os.devnull)
    before = os.stat(os.devnull).st_mode
    try:
        done = meshctl("-o", "json", "install", "--root", str(tmp_path))
        assert os.stat(os.devnull).st_mode == before
    finally:
        if os.geteuid() == 0:
            os.chmod(os.devnull, before & 0o7777)
    assert masked.is_symlink()
    assert {*map(Path, json.loads(done.stdout)["written"])} == {
        tmp_path / place for place in PLACES.values()
    } - {masked}


def test_host_with_selinux_gets_no_libvirt_hook_but_an_enabled_one_is_updated(tmp_path):
    (tmp_path / "etc/selinux").mkdir(parents=True)
    (tmp_path / "etc/selinux/config").touch()
    write(Path("/srv/bin"), tmp_path)
    assert not (tmp_path / "etc/libvirt").exists()
    hook = tmp_path / PLACES[install.LIBVIRT_HOOK]
    hook.parent.mkdir(parents=True)
    hook.write_text("an older version's\n")
    write(Path("/srv/bin"), tmp_path)
    assert hook.read_text() == (ROOT / "systemd/libvirt-hook").read_text()


def test_a_unit_runs_programs_whose_folder_is_named_with_what_means_something_to_systemd(tmp_path):
    scripts = tmp_path / "my %n mesh \U0001f980" / "bin"
    scripts.mkdir(parents=True)
    for name in ("meshd", "meshctl"):
        (scripts / name).symlink_to("/bin/true")
    write(scripts, tmp_path)
    units = [tmp_path / place for place in PLACES.values() if Path(place).parent.name == "system"]
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("command", [["install"], ["uninstall"], ["uninstall", "--purge"]])
@pytest.mark.parametrize("library", ["lib", "usr/lib"])
def test_units_of_a_package_are_left_alone(meshctl, tmp_path, command, library):
    packaged = tmp_path / library / "systemd/system/meshd.service"
    there = {packaged, tmp_path / "var/lib/meshd/journal"}
    for path in there:
        path.parent.mkdir(parents=True)
        path.touch()
    done = meshctl(*command, "--root", str(tmp_path))
    assert done.exit_code == 1
    assert f"error: {packaged} was installed by a package; nothing was changed" in done.stderr
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == there


def test_what_pip_left_beside_a_package_can_be_taken_away(meshctl, tmp_path):
    assert meshctl("install", "--root", str(tmp_path)).exit_code == 0
    packaged = tmp_path / "lib/systemd/system/meshd.service"
    packaged.parent.mkdir(parents=True)
    packaged.touch()
    (tmp_path / PLACES["meshd.service"]).unlink()
    assert meshctl("uninstall", "--purge", "--root", str(tmp_path)).exit_code == 1, (
        "the state is the package's"
    )
    assert meshctl("uninstall", "--root", str(tmp_path)).exit_code == 0
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [packaged]


def test_what_cannot_be_written_is_named(meshctl, tmp_path):
    (tmp_path / "usr").touch()
    done = meshctl("install", "--root", str(tmp_path))
    assert done.exit_code == 1
    assert f"error: {tmp_path}/usr/local/lib/meshd/dns-redirect cannot be written" in done.stderr


ME = {"name": "host1", "self": True, "state": "alive"}


@pytest.mark.parametrize(
    "rows, name",
    [
        ([ME], ""),
        ([ME, {"name": "host2", "state": "left"}], ""),
        ([ME, {"name": "host2", "state": "alive"}], "host1"),
        ([{"name": "host2", "state": "suspect"}, ME], "host1"),
        ([ME, {"name": "host2", "state": "failed"}], ""),
        (Unreachable("no daemon"), ""),
    ],
)
def test_who_is_still_counted_on(rows, name):
    class Daemon:
        def get(self, what):
            assert what == "members"
            if isinstance(rows, Exception):
                raise rows
            return rows

    assert name_if_member(Daemon()) == name


@pytest.mark.parametrize("runtime", ["cni", "netavark"])
def test_a_runtimes_executable_that_is_installed_already_is_said_to_be(
    meshctl, tmp_path, monkeypatch, runtime
):
    monkeypatch.setattr("meshctl.commands.cni.build_executable", Path.read_bytes)
    for said in ("", f"note: {tmp_path}/meshd is already installed\n"):
        done = meshctl("-o", "json", runtime, "install", "--dir", str(tmp_path))
        assert (done.exit_code, done.stderr) == (0, said)
        assert json.loads(done.stdout) == {"installed": f"{tmp_path}/meshd"}


def test_any_other_link_is_replaced_or_removed_and_its_file_left_alone(meshctl, tmp_path):
    unit, mine = tmp_path / PLACES["meshd.service"], tmp_path / "mine"
    unit.parent.mkdir(parents=True)
    mine.write_text("mine")
    for command in ("uninstall", "install"):
        unit.symlink_to(mine)
        done = meshctl(command, "--root", str(tmp_path))
        assert (done.stderr, unit.is_symlink(), mine.read_text()) == ("", False, "mine")


def test_a_wheel_has_the_texts_in_the_package(monkeypatch, tmp_path):
    (tmp_path / "meshctl/units").mkdir(parents=True)
    monkeypatch.setattr(install, "__file__", str(tmp_path / "meshctl/setup/install.py"))
    assert install.shipped_file("forget") == tmp_path / "meshctl/units/forget"


def test_a_folder_with_a_space_is_quoted_in_the_unit(tmp_path):
    write(Path("/my 100%/bin"), tmp_path)
    assert '\nExecStart="/my 100%%/bin/meshd" ' in (tmp_path / PLACES["meshd.service"]).read_text()
