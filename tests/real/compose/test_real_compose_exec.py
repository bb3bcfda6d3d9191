"""`meshctl compose exec`, and the output of `up --all`, with the real Docker, sshd and sudo."""

import os
import shlex
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from meshctl.lab.host import wait_for
from tests.support import composefolders, openssh
from tests.support.composefolders import as_deploy, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
lab = composefolders.lab
folders = composefolders.folders
sshd = composefolders.sshd

UP = "meshctl compose up --all"
EXEC = "meshctl compose exec"
IDLE = "image: busybox, init: true, command: sleep 999"
PASSWORD = "correct-horse"
# Runs a line in a terminal, answers sudo, and exits with the line's status.
TERMINAL = f"""
import os, pty, sys
pid, terminal = pty.fork()
if not pid:
    os.execlp("sh", "sh", "-c", sys.argv[1])
try:
    while said := os.read(terminal, 999):
        os.write(1, said)
        if b"password for" in said:
            os.write(terminal, b"{PASSWORD}\\n")
except OSError:
    pass
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def in_terminal(line):
    return shlex.join([sys.executable, "-c", TERMINAL, line])


@pytest.fixture
def first(folders):
    yield folders[0]
    folders[0].run("meshctl compose down --all")


@pytest.fixture
def shop(first):
    services = f"api: {{{IDLE}}}, db: {{{IDLE}, volumes: ['rows:/data']}}"
    write([first], "compose.yaml", f"{{services: {{{services}}}, volumes: {{rows: {{}}}}}}")
    place([first], "[ssh]", 'host2 = "deploy@host2"', api=["host1", "host2"], db="host2")
    first(f"{UP} && head -c 3000000 /dev/urandom >sent")
    return first


@pytest.mark.also_docker26
def test_a_command_gets_its_arguments_and_streams_on_any_host(lab, shop, folders):
    words = ["", "a  b", "'$HOME\"", "--user", "-T", "*;\\", "é\n"]
    for host, folder in zip(("host1", "host2"), folders, strict=False):
        run = f"{EXEC} --host {host}"
        assert shop(f"{run} api hostname") == folder.containers()["api"]
        assert shop(f"{run} api printf '[%s]' {shlex.join(words)}") == "".join(f"[{w}]" for w in words)
        shop(f"{run} api tee /dev/stderr <sent >out 2>err && cmp sent out && cmp sent err")
        options = "-u 7 -w /tmp -e 'A=1 2' -e B"
        assert shop(f"B=3 {run} {options} api sh -c 'echo $(id -u) $PWD $A $B'") == "7 /tmp 1 2 3"
        assert shop.run(f"yes | {run} api sh -c 'exit 42'").returncode == 42
        assert shop(f"{run} api yes | head -n1") == "y"
        assert shop.run(f"{run} api echo lost >/dev/full").returncode
        assert shop.run(in_terminal(f"{run} api sh -c 'test -t 0 && exit 43'")).returncode == 43
        assert shop.run(in_terminal(f"{run} -T api test -t 1")).returncode == 1
    db = folders[1].containers()["db"]
    assert folders[2](as_deploy(f"{EXEC} -p {shop.project} db hostname")) == db
    assert shop(f"cd /; MESHD_LAB_HOST={shop.host.dir} {EXEC} -p {shop.project} db hostname") == db
    assert shop(f"timeout --preserve-status 10 {EXEC} db sleep 999; echo $?") == "130"


def test_the_options_i_and_t_change_nothing_as_in_compose(shop):
    for program in ("docker compose exec", EXEC):
        assert shop(f"echo data | {program} -it api cat") == "data"
        assert shop.run(in_terminal(f"{program} -ti api test -t 0")).returncode == 0
        assert shop.run(in_terminal(f"{program} --interactive --tty -T api test -t 0")).returncode == 1


def command_lines(folders):
    """Return the command lines of the processes on some hosts, but not of those in their containers."""
    hosts = {os.readlink(f"/proc/{each.host.keeper}/ns/net") for each in folders}
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if os.readlink(process / "ns/net") in hosts:
                found.append(os.fsdecode((process / "cmdline").read_bytes()).replace("\0", " "))
    return found


def pipes(folders):
    return [name for each in folders for name in each("find /run -maxdepth 1 -name 'meshd-exec-*'").split()]


@pytest.mark.also_docker26
def test_variables_reach_the_container_but_no_process_list_or_log(shop, folders):
    secret = uuid.uuid4().hex
    variables = {
        "PW": f" {secret} '\"$HOME `id` \\ # é\r",
        "KEY": f"\n{secret}\r\n'$(id)'\n\n",
        "LONG": secret * 2100,
        "EMPTY": "",
        "a.b": secret,
        "PATH": f"/{secret}",
        "HOME": f"/{secret}",
        "LD_PRELOAD": f"/{secret}.so",
        "DOCKER_HOST": f"unix:///{secret}",
    }
    options = shlex.join(f"--env={name}={value}" for name, value in variables.items())
    script = """PATH=/bin; cat /proc/$$/environ >/tmp/seen; test -t 0 || cat
        touch /tmp/running; timeout 120 sh -c 'until rm /tmp/end 2>/dev/null; do sleep .1; done'; exit 42"""
    # The line is in a file, so that the test's own shells have no secret among their arguments.
    line = f'export OWN={secret}; exec {EXEC} -e OWN {options} "$@" /bin/sh -c {shlex.quote(script)}'
    write([shop], "typed", line)
    for each in folders[:2]:
        each("echo 'Defaults logfile=/run/sudo.log, loglinelen=0' >/etc/sudoers.d/log")
    plain = "sh typed {} <sent >out"
    in_lab = f"cd /; MESHD_LAB_HOST={shop.host.dir}"  # away from the placement's ssh destination
    cases = {
        "root": (shop, plain.format("api")),
        "root, terminal": (shop, in_terminal("sh typed api")),
        "sudo": (shop, as_deploy(plain.format("api"))),
        "sudo, terminal": (shop, in_terminal(as_deploy("sh typed api"))),
        "lab": (folders[1], f"({in_lab} sh $OLDPWD/typed -p {shop.project} db) <sent >out"),
        "ssh": (folders[1], as_deploy(plain.format("db"))),
        "ssh, terminal": (folders[1], in_terminal(as_deploy("sh typed db"))),
    }
    exposed = {}
    for case, (target, typed) in cases.items():
        service = "api" if target is shop else "db"
        inside = f"docker exec {target.containers()[service]}"
        shop("install -m 666 /dev/null out")
        with ThreadPoolExecutor() as pool:
            running = pool.submit(shop.run, typed)
            has_started = f"timeout 90 sh -c 'until {inside} rm /tmp/running; do sleep .2; done'"
            assert target.run(has_started).returncode == 0, (case, running.result().stdout)
            lines = command_lines(folders)
            target(f"{inside} touch /tmp/end")
        assert running.result().returncode == 42, (case, running.result().stdout)
        assert any("docker exec -i" in each for each in lines), case
        assert any(each.startswith("ssh ") for each in lines) == case.startswith("ssh"), case
        if programs := [each.split()[0] for each in lines if secret in each]:
            exposed[case] = programs
        seen = bytes.fromhex(target(f"{inside} od -An -v -tx1 /tmp/seen")).decode().split("\0")
        assert {f"{name}={value}" for name, value in [("OWN", secret), *variables.items()]} <= {*seen}, case
        if "terminal" not in case:
            shop("cmp sent out")
    for each in folders[:2]:
        log = each("rm /etc/sudoers.d/log; cat /run/sudo.log; rm /run/sudo.log")
        assert "docker exec -i" in log
        if secret in log:
            exposed[each.host.name] = "sudo's log"
    assert not exposed, str(exposed)
    assert not pipes(folders)


def test_a_failure_or_a_signal_leaves_no_variables_behind(shop, folders):
    assert "A is not UTF-8" in shop.refuses(f"{EXEC} -e A=$(printf '\\377') db true")
    assert shop.run(f"{EXEC} -e A=1 -u nobody-else db true").returncode
    assert not pipes(folders)
    for service, target in (("api", shop), ("db", folders[1])):
        inside = f"docker exec {target.containers()[service]}"
        for name, status in (("INT", 130), ("TERM", 130), ("KILL", 137)):
            line = f"echo $$ >pid; exec {EXEC} -e A=1 {service} sh -c 'touch /tmp/running; sleep 200'"
            shop("install -m 666 /dev/null pid")
            with ThreadPoolExecutor() as pool:
                running = pool.submit(shop, as_deploy(line) + " >/dev/null 2>&1; echo $?")
                target(f"timeout 90 sh -c 'until {inside} rm /tmp/running; do sleep .2; done'")
                shop(f"kill -{name} $(cat pid)")
            assert running.result().endswith(str(status)), (service, name)
            wait_for("the pipes are removed", 60, lambda: not pipes(folders))


def test_a_sudo_password_and_a_login_script_leave_the_data_alone(shop, folders):
    rule = f"/etc/sudoers.d/{openssh.USER}"
    script = f"{openssh.HOME}/.ssh/rc"
    try:
        for each in folders[:2]:
            each(f"sed -i s/NOPASSWD:/PASSWD:/ {rule}; echo 'echo welcome' >{script}")
            each(f"usermod -p $(openssl passwd -6 {PASSWORD}) {openssh.USER}")
        for service in ("api", "db"):
            shop("install -m 666 /dev/null out")
            shop(in_terminal(as_deploy(f"{EXEC} {service} cat <sent >out")) + " && cmp sent out")
        shop(in_terminal(as_deploy(f"{EXEC} db test -t 0")))
        for option in ("-t", "-T"):
            assert "[1]" in shop(in_terminal(as_deploy(f"{EXEC} {option} -e A=1 db sh -c 'echo [$A]'")))
        said = shop.refuses(f"echo {PASSWORD} | setsid -w {EXEC} db cat")
        assert "sudo on host2 needs a password" in said
    finally:
        for each in folders[:2]:
            each(f"sed -i 's/ PASSWD:/ NOPASSWD:/' {rule}; rm -f {script}")


def test_a_container_that_cannot_be_reached_is_reported(shop, folders):
    assert "did you mean api?" in shop.refuses(f"{EXEC} apl true")
    openssh.stop(folders[1].host)
    try:
        assert "host2 cannot be reached by ssh" in shop.refuses(f"{EXEC} db true")
    finally:
        openssh.start(folders[1].host)
    wrong = "sed -i.old s/@host2/@host1/ placement.toml"
    said = shop.refuses(f"{wrong}; {EXEC} --host host2 api true")
    shop("mv placement.toml.old placement.toml")
    assert "No such container" in said
    folders[1]("docker compose stop db")
    assert "db has no running container on host2" in shop.refuses(f"{EXEC} db true")


def write_service(folder, script, restart):
    service = f"image: busybox, restart: '{restart}', command: [sh, -c, '{script}']"
    write([folder], "compose.yaml", f"services: {{api: {{{service}, init: true}}}}")
    place([folder], api="host2")


def test_only_a_lasting_crash_loop_fails_and_shows_the_log(first):
    write_service(first, "echo >>/runs; test $$(wc -l </runs) -gt 5 && exec sleep 999", "always")
    first(UP)
    write_service(first, "echo no such table >&2; exit 1", "always")
    said = first.refuses(f"{UP} --timeout 6m")  # longer than the fixture waits
    assert "keeps restarting" in said
    assert "api-1 | no such table" in said
    assert "--no-drain" not in said
    write_service(first, "echo no such column; exit 1", "no")
    assert "api-1 | no such column" in first.refuses(UP)


def test_warnings_and_states_are_printed_once_in_any_locale(first):
    write_service(first, "echo café; exec sleep 999", "no")
    write([first], "compose.override.yaml", "version: '3'")
    ascii_only = "LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0"
    place([first], api=["host1", "host2"])
    said = first(f"{ascii_only} {UP}")
    assert said.count("is obsolete") == 1, said
    said = first(f"{ascii_only} meshctl compose down --all")
    assert said.count("Stopped") == 2, said


def test_ctrl_c_waits_for_a_worker_behind_a_control_master(first, folders):
    slow = "{image: busybox, command: 'sleep ${LIFE:-999}', stop_grace_period: 8s}"
    write([first], "compose.yaml", f"services: {{api: {slow}}}")
    place([first], api="host2")
    first(UP)
    first(
        "cp /etc/ssh/ssh_config saved; printf 'Host *\\nControlPath /run/master-%%h\\n' >>/etc/ssh/ssh_config"
    )
    try:
        first("ssh -MNf host2 >/dev/null 2>&1")
        first(
            f"LIFE=998 setsid env --default-signal {UP} >said 2>&1 & "
            "timeout 90 sh -c 'until grep -q Recreate said; do sleep .1; done'; kill -INT -$!; wait"
        )
        assert "Started" in first("cat said").partition("the hosts now run")[0]
    finally:
        first("ssh -O exit host2; cp saved /etc/ssh/ssh_config")
