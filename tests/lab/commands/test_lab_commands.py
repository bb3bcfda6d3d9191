"""`meshctl lab` from the outside, as a person types it."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from meshctl.lab.cluster import Lab

pytestmark = pytest.mark.long

MESHCTL = str(Path(sys.executable).parent / "meshctl")


def meshctl(*args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [MESHCTL, *args], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=120,
        umask=0o077,  # as careful operators have it: the daemons' user must be able to read a lab all the same
    )  # fmt: skip


def rows(*args: str) -> Any:
    done = meshctl("-o", "json", "lab", *args)
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)


def namespaces(start: str) -> list[str]:
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    return [line for line in listed.splitlines() if line.startswith(start)]


@pytest.fixture
def lab_dir(tmp_path: Path) -> Any:
    yield tmp_path / "lab"
    meshctl("lab", "down", "--dir", str(tmp_path / "lab"))


def test_a_lab_comes_up_is_used_loses_a_daemon_gets_it_back_and_goes_down(lab_dir: Path) -> None:
    where = ("--dir", str(lab_dir))
    up = rows("up", "--hosts", "1", *where)
    assert [(row["host"], row["address"], row["alive"]) for row in up] == [("host1", "192.0.2.1", True)]
    assert rows("status", *where) == up

    members = meshctl("lab", "exec", *where, "host1", "--", "meshctl", "-o", "json", "members")
    assert [m["name"] for m in json.loads(members.stdout)] == ["host1"]
    assert meshctl("lab", "exec", *where, "host1", "--", "sh", "-c", "exit 9").returncode == 9
    nowhere = meshctl("lab", "exec", *where, "host1", "--", "no-such-command")
    assert (nowhere.returncode, nowhere.stderr) == (127, "error: command not found: no-such-command\n")
    nobody = meshctl("lab", "exec", *where, "host9", "--", "true")
    assert (nobody.returncode, nobody.stderr) == (
        1, "error: no host host9 in this lab\nhint: the hosts are host1\n",
    )  # fmt: skip

    again = meshctl("lab", "up", *where)
    assert (again.returncode, again.stderr.splitlines()) == (
        1,
        [
            f"error: a lab is already up in {lab_dir}, with --hosts 1; nothing was created",
            "hint: run meshctl lab down, or choose another --dir",
        ],
    )

    killed = rows("kill", *where, "host1")
    assert not killed["alive"]
    assert rows("status", *where) == [killed]
    assert meshctl("lab", "kill", *where, "host1").returncode == 1
    assert meshctl("lab", "exec", *where, "host1", "--", "meshctl", "members").returncode == 3
    started = rows("start", *where, "host1")
    assert started["alive"]
    assert rows("status", *where) == [started]
    rows("kill", *where, "host1")
    again = meshctl("-o", "json", "lab", "up", "--hosts", "1", *where)
    assert (again.returncode, again.stderr) == (0, f"note: a lab is already up in {lab_dir}\n")
    assert json.loads(again.stdout)[0]["alive"]

    lab_id = json.loads((lab_dir / "lab.json").read_text())["id"]
    assert namespaces(lab_id) != []
    for there in (True, False):
        assert rows("down", *where) == {"removed": there}
    assert namespaces(lab_id) == []
    assert not lab_dir.exists()


def test_a_namespace_made_on_a_host_of_a_lab_can_be_attached_there(lab1: Lab) -> None:
    where = ("--dir", str(lab1.dir))
    made = f"{lab1.hosts[0].ns}-made"  # goes with the lab

    def on_host(*command: str) -> str:
        done = meshctl("lab", "exec", *where, "host1", "--", *command)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    on_host("ip", "netns", "add", made)
    on_host("meshctl", "attach", "--netns", made, "--ifname", "eth7")
    assert "eth7" in on_host("ip", "netns", "exec", made, "ls", "/sys/class/net")
    links = {link["ifname"] for link in json.loads(on_host("ip", "-j", "link"))}
    assert set(on_host("ls", "/sys/class/net").split()) == links  # not this machine's
    lab1.hosts[0].json("detach", "bridge", "--netns", made)
    assert on_host("ip", "netns", "delete", made) == ""
    assert namespaces(made) == []


def test_a_pid_that_another_process_has_now_is_left_alone(lab_dir: Path) -> None:
    rows("up", "--hosts", "1", "--dir", str(lab_dir))
    noted = lab_dir / "host1" / "daemon.pid"
    pid, started = noted.read_text().split()
    os.kill(int(pid), signal.SIGKILL)
    bystander = subprocess.Popen(["sleep", "100"])
    try:
        noted.write_text(f"{bystander.pid} {started}\n")
        assert [row["alive"] for row in rows("status", "--dir", str(lab_dir))] == [False]
        assert meshctl("lab", "down", "--dir", str(lab_dir)).returncode == 0
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait()


def test_a_folder_with_something_else_in_it_is_refused_and_kept(tmp_path: Path) -> None:
    (tmp_path / "precious").write_text("x")
    done = meshctl("lab", "up", "--dir", str(tmp_path))
    assert (done.returncode, done.stderr) == (
        1,
        f"error: {tmp_path} is not empty; nothing was created\nhint: choose an empty or new directory with --dir\n",
    )
    assert (tmp_path / "precious").read_text() == "x"


def test_status_of_no_lab_says_so(tmp_path: Path) -> None:
    done = meshctl("lab", "status", "--dir", str(tmp_path))
    assert (done.returncode, done.stderr) == (1, f"error: no lab is up in {tmp_path}\nhint: meshctl lab up\n")
