"""Hosts of a lab are hosts of their own: README's lines for two real hosts work there, and this machine has nothing of it."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshctl.lab.host import wait_for
from meshctl.setup import private_paths
from tests.support import manual

STEPS = manual.steps(manual.sections(manual.page("README.md"))["Two real hosts"])
MESHCTL = str(Path(sys.executable).parent / "meshctl")
KEPT_OUT = (
    "/etc/meshd", "/etc/systemd", "/etc/passwd", "/etc/group", "/etc/NetworkManager", "/usr/local", "/opt/cni",
    "/run/meshd", "/run/docker", "/var/lib/meshd",
)  # fmt: skip
SOON_S = 30.0


class Bare:
    """A lab whose hosts are in no cluster yet."""

    def __init__(self, folder: Path) -> None:
        self.where = ("--dir", str(folder))
        self.running: list[subprocess.Popen[bytes]] = []

    def argv(self, host: str, line: str) -> list[str]:
        return [MESHCTL, "lab", "exec", *self.where, host, "--", "env", "TMPDIR=/run", "sh", "-c", line]

    def run(self, host: str, line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.argv(host, line), stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=120
        )  # fmt: skip

    def alive(self) -> dict[str, bool]:
        """Say on which hosts a daemon runs."""
        done = subprocess.run(
            [MESHCTL, "-o", "json", "lab", "status", *self.where], capture_output=True, text=True, check=True
        )
        return {row["host"]: row["alive"] for row in json.loads(done.stdout)}

    def type(self, host: str, line: str) -> str:
        """Type a line as root; what ends in & goes on until the lab is down."""
        if line.endswith("&"):
            argv = self.argv(host, f"exec {line.removesuffix('&')}")
            nowhere = subprocess.DEVNULL
            self.running.append(subprocess.Popen(argv, stdin=nowhere, stdout=nowhere, stderr=nowhere))
            return ""
        done = self.run(host, line)
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout


@pytest.fixture
def bare(tmp_path: Path) -> Iterator[Bare]:
    lab = Bare(tmp_path / "lab")
    subprocess.run(
        [MESHCTL, "lab", "up", "--bare", "--hosts", "2", *lab.where], check=True, capture_output=True
    )
    yield lab
    subprocess.run([MESHCTL, "lab", "down", *lab.where], check=True, capture_output=True)
    for process in lab.running:
        process.wait(SOON_S)  # it went with the lab


def machine() -> dict[str, tuple[int, int]]:
    """What this machine has where a host's installation goes: path -> inode, time of the last change."""
    found = {}
    for place in map(Path, KEPT_OUT):
        for path in (place, *place.rglob("*")) if place.exists() else ():
            said = path.lstat()
            found[str(path)] = said.st_ino, said.st_ctime_ns
    return found


def overlays() -> list[str]:
    """Return the lab hosts' overlays that this machine can see. Other programs' overlays come and go."""
    return re.findall("^host .* overlay .*", Path("/proc/self/mounts").read_text(), re.MULTILINE)


@pytest.mark.guest
@pytest.mark.long
def test_the_readmes_two_hosts_are_had_in_a_lab_and_this_machine_stays_as_it_was(bare: Bare) -> None:
    before, mounted = machine(), overlays()
    lines = [
        (host, line) for host, line, _ in STEPS if not line.startswith(("apt ", "docker ", "meshctl docker "))
    ]
    assert {host for host, _ in lines} == {"host1", "host2"}
    for host in ("host1", "host2"):
        assert "next: meshctl init" in bare.type(host, "meshctl install")
    words = {}
    for host, line in lines:
        if "PID" in line and "PID" not in words:
            words["PID"] = bare.type(host, "setsid unshare --net sleep 600 >/dev/null 2>&1 & echo $!").strip()
        for name, value in words.items():
            line = re.sub(rf"\b{name}\b", value, line)
        if "curl" in line:
            wait_for(
                "the server answers",
                SOON_S,
                lambda line=line, host=host: bare.run(host, line).returncode == 0,
            )
        said = bare.type(host, line)
        if line.startswith("meshctl init"):
            assert "started meshd" in said
            words["TOKEN"] = re.findall(r"meshctl join (\S+)", said)[0]
        if line.startswith("meshctl members"):
            assert [row.split()[0] for row in said.splitlines()[1:]] == ["host1", "host2"]
        if "--name files" in line:
            wait_for(
                "files is known", SOON_S, lambda: "\nfiles " in bare.type("host2", "meshctl endpoint ls")
            )
        if "curl" in line:
            assert "Directory listing for /" in said
    assert "PID" in words
    assert bare.run("host2", "meshctl uninstall --purge").stdout.endswith("nothing is left\n")
    assert bare.alive() == {"host1": True, "host2": False}
    assert (machine(), overlays()) == (before, mounted)


@pytest.mark.long
def test_what_is_typed_on_a_host_reaches_neither_this_machines_services_nor_its_files(bare: Bare) -> None:
    before = machine()
    assert (
        bare.type("host1", "hostname; cat /etc/resolv.conf")
        == f"host1\n{Path('/etc/resolv.conf').read_text()}"
    )
    for manager in ("systemctl daemon-reload", "systemctl start cron", "docker ps"):
        assert bare.run("host1", manager).returncode != 0, manager
    assert bare.run("host1", "echo 0 >/proc/sys/vm/swappiness").returncode != 0
    bare.type("host1", "meshctl cni install; touch /etc/own /usr/local/own /opt/own /var/lib/own /run/own")
    assert (
        bare.type("host1", "cat /etc/own /usr/local/own /opt/own /var/lib/own /run/own; ls /opt/cni/bin")
        == "meshd\n"
    )
    assert bare.run("host2", "ls /etc/own /run/own /opt/cni/bin/meshd").stdout == ""
    assert machine() == before
    assert not any(
        Path(place, "own").exists() for place in ("/etc", "/usr/local", "/opt", "/var/lib", "/run")
    )


def test_a_user_sees_of_a_closed_home_what_is_needed_and_at_its_own_path(tmp_path: Path) -> None:
    home = tmp_path / "home"
    for tree in ("python/bin", "packages", "secrets"):
        (home / tree).mkdir(parents=True)
    program = home / "python" / "bin" / "program"
    program.write_text(
        f"#!/bin/sh\ncat {home}/packages/module; ls {home}\n"
    )  # as a library is found by RPATH
    program.chmod(0o755)
    (home / "packages" / "module").write_text("module\n")
    home.chmod(0o700)
    become = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
    alone = [
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-euc",
        f'{private_paths.SHOW}\nexec "$@"',
        "sh",
    ]
    assert not private_paths.is_world_readable(program)
    assert subprocess.run([*become, str(program)], capture_output=True, check=False).returncode != 0
    shown = private_paths.script_arguments([home / "python", home / "packages"])
    done = subprocess.run(
        [*alone, *shown, "--", *become, str(program)], capture_output=True, text=True, check=True
    )
    assert done.stdout == "module\npackages\npython\n"


def test_ending_a_keeper_that_has_no_namespace_yet_kills_only_that_keeper() -> None:
    script = """
import subprocess
from meshctl.lab import files
keeper, bystander = (subprocess.Popen(["sleep", "600"]) for _ in range(2))
files.end(keeper.pid)
bystander.terminate()
print(keeper.wait(), bystander.wait())
files.end(keeper.pid)  # a keeper may also have exited
"""
    confined = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    done = subprocess.run(
        [*confined, sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert done.stdout == "-9 -15\n"
