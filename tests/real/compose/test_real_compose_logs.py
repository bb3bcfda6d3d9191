"""`meshctl compose logs` with the real Docker and sshd. Only host1 has the project's files."""

import json
import os
import signal
import subprocess

import pytest

from meshctl.lab.host import wait_for
from tests.support import composefolders, openssh
from tests.support.composefolders import place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

LOGS = "meshctl compose logs"


@pytest.fixture
def origin(folders):
    write(folders[:1], "compose.yaml", "services: {api: {image: busybox}, db: {image: busybox}}")
    place(folders[:1], api=["host1", "host2"], db="host3")
    return folders[0]


def run(folder, service, script, options=""):
    labels = (f"project={folder.project}", f"service={service}", "oneoff=False")
    options += "".join(f" --label com.docker.compose.{each}" for each in labels)
    folder(
        f"docker run --init --network none --name {service}-1 {options} busybox sh -c '{script}' >/dev/null"
    )


def leftovers(lab):
    """Return the command lines of the workers, and of their docker commands, on the lab's hosts."""
    pids = [
        pid
        for host in lab.hosts
        for pid in subprocess.check_output(["ip", "netns", "pids", host.ns], text=True).split()
    ]
    lines = subprocess.check_output(["ps", "-ww", "-o", "args=", *pids], text=True).splitlines()
    return [line for line in lines if line.startswith("docker ") or "compose worker" in line]


@pytest.mark.also_docker26
def test_the_lines_of_all_hosts_are_ordered_by_time(folders, origin):
    run(folders[2], "db", "echo ready")
    run(origin, "api", "echo failed >&2")
    run(folders[1], "api", r'printf "\033[31mred\033[0m\n\n\007\377"', "--tty")
    folders[2]("docker start --attach db-1")
    assert origin(LOGS).splitlines() == [
        "host3 db-1 | ready",
        "host1 api-1 | failed",
        "host2 api-1 | red",
        "host2 api-1 | ",
        "host2 api-1 | \\x07\ufffd",
        "host3 db-1 | ready",
    ]
    last = json.loads(origin(f"{LOGS} db -n 1 -o json"))
    time = last.pop("time")
    assert last == {"host": "host3", "service": "db", "container": "db-1", "message": "ready"}
    assert origin(f"{LOGS} -t --since {time[:23]}Z") == f"host3 db-1 | {time} ready"
    assert origin(f"{LOGS} --since 0s") == ""
    assert "did you mean api?" in origin.refuses(f"{LOGS} apl")
    assert "neither a duration nor a time" in origin.refuses(f"{LOGS} --since noon")


def test_a_long_line_stays_whole(origin):
    run(origin, "api", 'printf "%0100000d\\n" 0')
    assert json.loads(origin(f"{LOGS} --json"))["message"] == "0" * 100_000


def test_an_unreachable_host_and_an_unreadable_log_cause_warnings(folders, origin):
    run(origin, "api", "true", "--log-driver none")
    run(folders[2], "db", "echo ready")
    openssh.stop(folders[1].host)
    try:
        said = origin(LOGS)
    finally:
        openssh.start(folders[1].host)
    assert "warning: host2 cannot be reached" in said
    assert "warning: api-1: " in said
    assert "host3 db-1 | ready" in said


def test_follow_shows_restarted_and_replaced_containers_until_ctrl_c(lab, folders, origin, tmp_path):
    second = folders[1]
    output = tmp_path / "output"
    expected = []

    def expect(line):
        expected.append(line)
        wait_for(line, 90, lambda: len(output.read_text().splitlines()) >= len(expected))

    run(second, "api", "echo old; exec sleep 999", "--detach")
    output.touch()
    command = origin.host.argv(
        "env",
        "--default-signal=INT",
        "sh",
        "-c",
        f"cd /var/run/{origin.project}; exec {LOGS} -f >{output} 2>&1",
    )
    with subprocess.Popen(command, env=origin.host.environment(), start_new_session=True) as follower:
        try:
            expect("host2 api-1 | old")
            second("docker restart api-1")
            expect("host2 api-1 | old")
            second("docker rm -f api-1")
            run(second, "api", "echo new; exec sleep 999", "--detach")
            expect("host2 api-1 | new")
            run(folders[2], "db", "echo brief")
            expect("host3 db-1 | brief")
            assert leftovers(lab)
        finally:
            os.killpg(follower.pid, signal.SIGINT)
    assert follower.returncode == 130
    assert output.read_text().strip().splitlines() == expected
    assert not leftovers(lab)


@pytest.mark.parametrize("option", ["", "--follow"])
def test_a_closed_pipe_ends_the_command_quietly(lab, folders, origin, option):
    for each in folders[:2]:
        run(each, "api", "seq 50000")
    assert origin(f"{LOGS} {option} | head -n1") in ("host1 api-1 | 1", "host2 api-1 | 1")
    assert not leftovers(lab)
