"""The files an operator meets first: configuration, unit, sysctl, Makefile, README."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest

from meshctl.main import COMMANDS
from meshd.__main__ import EXIT_LEFT
from meshd.config import Settings, parse
from meshd.core.plan.names import NAME_PORT, NAME_SERVERS
from meshd.features.networks import unreachable
from tests.support import manual

ROOT = Path(__file__).parents[2]
CONFIG = ROOT / "configs" / "meshd.toml"
UNIT = ROOT / "systemd/units/meshd.service"
SOCKETS = {  # unit: FileDescriptorName=, path, mode, group (contract)
    "meshd.socket": ("api", "/run/meshd/api.sock", "0660", "meshd"),
    "meshd-cni.socket": ("cni", "/run/meshd/cni.sock", "0600", "root"),
    "meshd-docker.socket": ("docker", Settings().host.docker_plugin_socket, "0600", "root"),
}
EXPOSURE_TENTHS = "18"


def keys(text: str) -> set[str]:
    return {f"{table}.{key}" for table, said in tomllib.loads(text).items() for key in said}


def test_the_documented_configuration_is_the_default_one() -> None:
    assert parse(CONFIG.read_text(), "meshd.toml") == Settings()


def test_every_key_is_documented_and_every_documented_key_exists() -> None:
    documented = re.sub(r"(?m)^#(?=[a-z_]+ = )", "", CONFIG.read_text())
    known = {
        f"{table.name}.{key.name}"
        for table in msgspec.structs.fields(Settings)
        for key in msgspec.structs.fields(table.type)
    }
    assert keys(documented) == known
    parse(documented, "meshd.toml")


@pytest.mark.slow
def test_the_daemon_accepts_the_documented_configuration() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "meshd", "--config", str(CONFIG), "--check"],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, "")


@pytest.fixture
def unit(tmp_path: Path) -> Path:
    """The unit as `make install` would install it, with programs that exist on this machine."""
    text, replaced = re.subn(r"(?m)^Exec(Start|Reload)=\S+", rf"Exec\1={sys.executable}", UNIT.read_text())
    assert replaced == 2
    for name in SOCKETS:
        shutil.copy(UNIT.with_name(name), tmp_path)
    installed = tmp_path / "meshd.service"
    installed.write_text(text)
    return installed


def analyze(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["systemd-analyze", *args], capture_output=True, text=True, check=False)


def test_systemd_finds_nothing_wrong_with_the_units(unit: Path) -> None:
    done = analyze("verify", str(unit), *(str(unit.with_name(name)) for name in SOCKETS))
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", SOCKETS)
def test_a_sockets_name_place_mode_and_owner_are_the_contracts(name: str) -> None:
    lines = UNIT.with_name(name).read_text().splitlines()
    descriptor, path, mode, group = SOCKETS[name]
    assert {
        f"FileDescriptorName={descriptor}",
        f"ListenStream={path}",
        f"SocketMode={mode}",
        "SocketUser=root",
        f"SocketGroup={group}",
    } <= set(lines)
    assert name == "meshd.socket" or "Service=meshd.service" in lines


def test_daemon_that_has_left_is_not_restarted() -> None:
    assert f"RestartPreventExitStatus={EXIT_LEFT}" in UNIT.read_text().splitlines()


def test_manual_lists_every_unit() -> None:
    listed = re.findall(r"`(meshd[\w@-]*\.\w+)`", (ROOT / "docs/reference/units.md").read_text())
    assert set(listed) == {path.name for path in UNIT.parent.iterdir()}


def test_the_name_servers_sockets_are_where_the_daemon_leads_queries() -> None:
    unit = (ROOT / "systemd/units/meshd-dns.socket").read_text()
    there = {f"[{host}]:{NAME_PORT}" if ":" in host else f"{host}:{NAME_PORT}" for host in NAME_SERVERS}
    for kind in ("Datagram", "Stream"):
        assert {*re.findall(rf"(?m)^Listen{kind}=(.*)$", unit)} == there


@pytest.mark.root
def test_a_wrong_line_of_another_package_does_not_keep_the_daemon_down(tmp_path: Path) -> None:
    (said,) = re.findall(r"(?m)^ExecStartPre=[+-]*(.*tmpfiles.*)", UNIT.read_text())
    tmpfiles, etc = tmp_path / "usr/lib/tmpfiles.d", tmp_path / "etc"
    tmpfiles.mkdir(parents=True)
    shutil.copy(ROOT / "systemd/meshd.tmpfiles.conf", tmpfiles / "meshd.conf")
    (tmpfiles / "theirs.conf").write_text("d\n")
    (etc / "meshd").mkdir(parents=True)
    (etc / "passwd").write_text(f"root:x:0:0::/:\nmeshd:x:{os.geteuid()}:{os.getegid()}::/:\n")
    (etc / "group").write_text(f"root:x:0:\nmeshd:x:{os.getegid()}:\n")
    keyring = etc / "meshd/keyring"
    keyring.touch(mode=0o644)
    command, *rest = said.split()
    done = subprocess.run([command, f"--root={tmp_path}", *rest], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert keyring.stat().st_mode & 0o777 == 0o600


def test_systemd_would_find_a_mistake_in_the_unit(unit: Path) -> None:
    unit.write_text(unit.read_text().replace("Restart=always", "Restart=allways"))
    assert "allways" in analyze("verify", str(unit)).stderr


def test_the_units_exposure_is_low(unit: Path) -> None:
    done = analyze("security", "--offline=true", f"--threshold={EXPOSURE_TENTHS}", str(unit))
    assert done.returncode == 0, done.stdout


def test_boot_unit_runs_the_daemons_file_with_the_daemons_privileges() -> None:
    def privileges(unit: Path) -> list[str]:
        keys = "User|Group|AmbientCapabilities|CapabilityBoundingSet|NoNewPrivileges"
        return re.findall(rf"(?m)^(?:{keys})=.*", unit.read_text())

    boot_unit = UNIT.with_name("meshd-unreachable.service")
    assert privileges(boot_unit) == privileges(UNIT)
    command = f"ExecStart=ip -force -batch {Settings().host.state_dir}/{unreachable.FILE}"
    assert command in boot_unit.read_text().splitlines()


def test_the_unit_gives_one_capability() -> None:
    lines = UNIT.read_text().splitlines()
    assert "CapabilityBoundingSet=CAP_NET_ADMIN" in lines
    assert "AmbientCapabilities=CAP_NET_ADMIN" in lines


RUNS_PROGRAMS = re.compile(
    r"\bsubprocess\b|\bpty\b|\bos\.(system|popen|fork|forkpty|posix_spawnp?|exec\w+|spawn\w+)\b|\b(run|open)_process\b"
)


def test_the_daemon_runs_no_program_but_nft_and_its_own_helpers() -> None:
    running = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "meshd").rglob("*.py")
        if RUNS_PROGRAMS.search(path.read_text())
    }
    assert running == {
        "meshd/system/kernel/firewall/nfttool.py",
        "meshd/features/acceleration/helper.py",
        "meshd/features/acceleration/request.py",
        "meshd/runtimes/docker/networksync.py",
        "meshd/runtimes/docker/helper/synccommand.py",
    }


def test_what_the_makefile_calls_is_there_and_executable() -> None:
    builders = ("systemd/release", "systemd/deb/build", "systemd/rpm/build")
    for script in (".ci/setup", ".ci/run", "systemd/install", *builders):
        assert (ROOT / script).stat().st_mode & 0o111


def test_the_makefile_helps() -> None:
    done = subprocess.run(["make", "help"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0
    assert {"demo", "test", "check", "setup"} <= {
        line.split()[1] for line in done.stdout.splitlines() if line
    }


DOCUMENTS = sorted(
    str(path.relative_to(ROOT))
    for path in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "tests/README.md")
)


@pytest.mark.parametrize(
    "document",
    [
        one
        for one in DOCUMENTS
        if one not in ("ARCHITECTURE.md", "CHANGELOG.md", "docs/reference/commands.md")
    ],
)
def test_every_command_that_a_document_names_exists(document: str) -> None:
    text = (ROOT / document).read_text()
    named = set(re.findall(r"meshctl(?: -o json)? ([a-z]+)", text))
    assert named <= set(COMMANDS)
    targets = set(re.findall(r"(?m)(?:`|^ *)make ([a-z0-9-]+)", text))
    assert targets <= set(re.findall(r"(?m)^([a-z0-9-]+):", (ROOT / "Makefile").read_text()))


ENGINEERS = (
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "tests/README.md",
    *(each for each in DOCUMENTS if "/internals/" in each),
)
NAMED = re.compile(r"`([\w/.-]+\.py)`(?: \(`(\w+)`)?")
"""A file, and perhaps what of it is meant."""


@pytest.mark.parametrize("document", ENGINEERS)
def test_what_a_page_for_engineers_names_is_there(document: str) -> None:
    sources = [path for top in ("meshd", "cli", "tests", "systemd") for path in (ROOT / top).rglob("*.py")]
    for name, symbol in NAMED.findall((ROOT / document).read_text()):
        texts = [path.read_text() for path in sources if str(path).endswith(f"/{name}")]
        assert texts, name
        assert re.search(rf"(?m)^ *(async def |def |class )?{symbol}\b", "".join(texts)), (
            f"{symbol} in {name}"
        )


def test_the_map_has_every_room() -> None:
    drawn = manual.example(manual.page("ARCHITECTURE.md"), "meshd/\n")
    rooms = {path.parent.name for path in (ROOT / "meshd").glob("*/__init__.py")}
    assert set(re.findall(r"(?m)^  (\w+)/", drawn)) == rooms


def test_every_file_that_a_comment_names_exists() -> None:
    sources = [path for folder in ("meshd", "cli") for path in (ROOT / folder).rglob("*.py")]
    there = [f"/{path.relative_to(ROOT)}" for path in (*sources, *(ROOT / "tests").rglob("*.py"))]
    named = {
        (path.name, name)
        for path in sources
        for name in re.findall(r"(?<![\w./-])(?:[\w-]+/)*[\w-]+\.py\b", path.read_text())
    }
    assert [each for each in named if not any(file.endswith(f"/{each[1]}") for file in there)] == []


@pytest.mark.parametrize("name", ["90-meshd.conf"])
def test_every_sysctl_exists_in_this_kernel(name: str) -> None:
    for line in (ROOT / "systemd" / name).read_text().splitlines():
        key, equals, value = line.partition(" = ")
        if equals and not line.startswith("#"):
            for_any_device = re.sub(r"[^.]*\[[^.]*", "default", key)
            path = Path("/proc/sys", for_any_device.replace(".", "/"))
            # A container has no neigh/default, which exists only in the machine's first network namespace.
            assert path.exists() or (".neigh.default." in key and not path.parent.exists()), key
            assert value.isdigit()
