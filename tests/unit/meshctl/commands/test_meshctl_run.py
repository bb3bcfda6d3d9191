"""run: real processes in real namespaces. The fake daemon makes the veth pair when it is asked, as meshd does."""

import fcntl
import json
import os
import secrets
import select
import signal
import subprocess
import sys
import termios
from pathlib import Path
from typing import Any

import pytest

from meshctl.commands import attach
from meshctl.namespaces import resolver
from meshctl.namespaces.process import Child
from tests.privileges import require_namespaces
from tests.support.steps import steps_answer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.kernel,
    pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning"),
]

CLI = Path(__file__).parents[4] / "cli"
ENDPOINT = "ab" * 16
MAC = "02:11:22:33:44:55"
GIVE_UP_S = 60  # only a child that never ends takes this long
STEPS = f"POST /v1/endpoints/steps/{ENDPOINT}"
ASKED = ["POST /v1/endpoints", f"GET /v1/endpoints/reached/{ENDPOINT}", f"DELETE /v1/endpoints/{ENDPOINT}"]


class Runner:
    """Starts `meshctl run` as a process; answers its attach with a fresh veth pair."""

    def __init__(self, daemon: Any) -> None:
        require_namespaces()
        suffix = secrets.token_hex(4)
        self.daemon, self.host_end, self.link = daemon, f"mh{suffix}", f"mp{suffix}"
        daemon.answers["POST /v1/endpoints"] = self.attach
        daemon.answers[STEPS] = lambda request: steps_answer(self.plumb, request.body)
        daemon.answers[ASKED[1]] = (200, {"silent": []})
        daemon.answers[ASKED[2]] = (200, {"removed": True})

    def attach(self, _request: object) -> tuple[int, object]:
        pair = f"ip link add {self.host_end} up type veth peer name {self.link} address {MAC}".split()
        subprocess.run(pair, check=True, capture_output=True)
        self.plumb = {"link": self.link, "ifname": "eth0", "mac": MAC, "mtu": 1400, "addresses": ["10.1.0.2/20"], "routes": [],
                 "ipv6": False, "existing": False}  # fmt: skip
        return 201, {"id": ENDPOINT, "network": "blue", "plumb": self.plumb}

    def start(self, *args: str, **kwargs: Any) -> subprocess.Popen[str]:
        env = {**os.environ, "PYTHONPATH": str(CLI), "MESHD_SOCKET": str(self.daemon.path)}
        command = [sys.executable, "-m", "meshctl.main", *args]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(command, text=True, env=env, **{**pipes, **kwargs})

    def run(self, *args: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        with self.start(*args) as process:
            out, err = process.communicate(stdin)
        return subprocess.CompletedProcess(args, process.returncode, out, err)

    def remove(self) -> None:
        subprocess.run(["ip", "link", "del", self.host_end], capture_output=True, check=False)


@pytest.fixture
def runner(daemon):
    made = Runner(daemon)
    yield made
    made.remove()


def test_the_command_has_the_endpoint_and_nothing_else(runner):
    done = runner.run("run", "blue", "--", "ip", "-j", "address")
    assert (done.returncode, done.stderr) == (0, "")
    links = {link["ifname"]: link for link in json.loads(done.stdout)}
    assert set(links) - {"lo"} >= {"eth0"}
    assert [a["local"] for a in links["eth0"]["addr_info"]] == ["10.1.0.2"]
    assert "UP" in links["lo"]["flags"]
    assert runner.daemon.asked() == [ASKED[0], STEPS, *ASKED[1:]]


@pytest.mark.parametrize(
    "words, network, name",
    [
        ("blue echo -n --name x -- y", "blue", None),
        ("--name web blue echo -n --name x -- y", "blue", "web"),
        ("blue --name web echo -n --name x -- y", "blue", "web"),
        ("blue --name web -- echo -n --name x -- y", "blue", "web"),
        ("-- echo -n --name x -- y", "bridge", None),
    ],
)
def test_a_command_begins_after_the_network_and_has_its_own_options(
    meshctl, monkeypatch, words, network, name
):
    def execute(_client, on, wanted, argv):
        print(on, wanted["name"], *argv)
        return 0

    monkeypatch.setattr("meshctl.commands.run.run_on_network", execute)
    assert meshctl("run", *words.split()).output == f"{network} {name} echo -n --name x -- y\n"


@pytest.mark.long
def test_the_namespace_has_no_name_and_is_told_by_process(runner):
    done = runner.run("run", "blue", "--name", "web", "--", "ip", "netns", "identify")
    assert (done.returncode, done.stdout.strip()) == (0, "")
    body = runner.daemon.requests[0].body
    assert (body["network"], body["name"]) == ("blue", "web")
    assert body["netns"]["path"].startswith("/proc/")


def test_standard_input_and_output_are_the_command_s_alone(runner):
    done = runner.run("-o", "json", "run", "--", "cat", stdin="as it is\n")
    assert (done.returncode, done.stdout, done.stderr) == (0, "as it is\n", "")
    assert runner.daemon.requests[0].body["network"] == "bridge"


@pytest.mark.parametrize(("script", "status"), [("exit $((251 + $#))", 255), ("kill -KILL $$", 137)])
def test_the_exit_status_is_the_command_s_and_the_endpoint_goes(runner, script, status):
    done = runner.run("run", "blue", "--", "sh", "-c", script, "sh", "-o", "json", "--", "--help")
    assert (done.returncode, done.stdout, done.stderr) == (status, "", "")
    assert runner.daemon.asked() == [ASKED[0], STEPS, *ASKED[1:]]


@pytest.mark.parametrize(
    ("command", "status", "said"),
    [
        ("no-such-command", 127, "command not found: no-such-command"),
        ("/dev/null/x", 127, "command not found: /dev/null/x"),
        ("/dev/null", 126, "/dev/null cannot be executed: permission denied"),
    ],
)
def test_a_command_that_cannot_be_executed_has_a_shells_status(runner, meshctl, command, status, said):
    done = meshctl("run", "blue", "--", command)
    assert (done.exit_code, done.stdout, done.stderr) == (status, "", f"error: {said}\n")
    assert runner.daemon.asked() == [ASKED[0], STEPS, *ASKED[1:]]


@pytest.mark.parametrize("last", [signal.SIGTERM, signal.SIGINT])
def test_signals_go_to_the_command_and_the_endpoint_still_goes(runner, last):
    others = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT)
    traps = "".join(f"trap 'echo {number.name}' {number:d}; " for number in others)
    # bash can lose a signal that arrives during a command substitution, so the loop has none.
    script = f"{traps}trap 'exit 41' {last:d}; echo ready; for _ in {{1..6000}}; do sleep 0.01; done"
    with runner.start("run", "blue", "--", "bash", "-c", script, start_new_session=True) as process:
        assert process.stdout.readline() == "ready\n"
        for number in others:
            process.send_signal(number)
            assert process.stdout.readline() == f"{number.name}\n"
        process.send_signal(last)
        process.communicate()
    assert process.returncode == 41
    asked = [each for each in runner.daemon.asked() if "/endpoints/services/" not in each]
    assert asked == [ASKED[0], STEPS, *ASKED[1:]]


def test_ctrl_c_reaches_the_command_once(runner):
    """The terminal sends it to the whole foreground group, in which the command is: meshctl has nothing to pass on."""
    script = """if True:
        import signal, sys
        awaited = (signal.SIGINT, signal.SIGUSR1)
        signal.pthread_sigmask(signal.SIG_BLOCK, awaited)  # no handlers: one that prints dies within another print
        print("ready", flush=True)
        while signal.sigwait(awaited) == signal.SIGINT:
            print("interrupted", flush=True)
        sys.exit(5)
    """
    terminal, its_end = os.openpty()
    with runner.start(
        "run", "blue", "--", sys.executable, "-c", script,
        stdin=its_end, start_new_session=True, preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    ) as process:  # fmt: skip
        os.close(its_end)
        assert process.stdout.readline() == "ready\n"
        # the command is done with it before meshctl looks: two at once would be one
        process.send_signal(signal.SIGSTOP)
        try:
            os.write(terminal, b"\x03")
            said = process.stdout.readline()
        finally:
            process.send_signal(signal.SIGCONT)
        process.send_signal(signal.SIGUSR1)  # passed on after whatever came before it
        said += process.communicate()[0]
    os.close(terminal)
    assert (process.returncode, said) == (5, "interrupted\n")


SIGNALS = ("grep", "-E", "^Sig(Blk|Ign)", "/proc/self/status")


def masks(shown):
    """The signals in both lines, but for 32 and 33, which glibc's posix_spawn ignores for itself."""
    return [int(line.split()[1], 16) & ~(3 << 31) for line in shown.splitlines()]


def taken_over():
    """What a command started from here has blocked and ignored: whoever runs the tests may ignore some."""
    return masks(subprocess.run(SIGNALS, capture_output=True, text=True, check=True).stdout)


@pytest.mark.long
def test_the_command_has_only_those_signals_blocked_or_ignored_that_meshctl_was_started_with(runner):
    with runner.start(
        "run", "blue", "--", *SIGNALS, preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN),
    ) as process:  # fmt: skip
        out, _ = process.communicate()
    blocked, ignored = taken_over()
    assert masks(out) == [blocked, ignored | 1 << (signal.SIGHUP - 1)]


@pytest.mark.long
def test_on_none_there_is_a_loopback_that_is_up_and_nothing_else(runner):
    done = runner.run("run", "none", "--", "ip", "-j", "address")
    assert done.returncode == 0, done.stderr
    (only,) = json.loads(done.stdout)
    assert (only["ifname"], "UP" in only["flags"]) == ("lo", True)
    assert "127.0.0.1" in [address["local"] for address in only["addr_info"]]
    assert runner.daemon.asked() == [], "it takes no daemon"


@pytest.mark.long
def test_on_host_the_command_is_in_the_hosts_own_namespace(runner):
    here = os.readlink("/proc/self/ns/net")
    done = runner.run("run", "host", "--", "sh", "-c", "readlink /proc/self/ns/net; exit 7")
    assert (done.returncode, done.stdout.strip()) == (7, here)
    assert runner.daemon.asked() == []


@pytest.mark.parametrize(
    ("network", "flag", "why"),
    [
        ("host", ("--ip", "10.1.0.9"), "uses this host's interfaces, addresses and ports"),
        ("host", ("--name", "web"), "there is no endpoint to publish or name"),
        ("none", ("--mac", MAC), "has only a loopback interface"),
    ],
)
def test_on_none_and_host_there_is_no_endpoint_to_say_anything_about(meshctl, tmp_path, network, flag, why):
    done = meshctl("run", network, *flag, "--", "touch", str(tmp_path / "ran"))
    assert (done.exit_code, done.stdout) == (2, "")
    assert done.stderr.startswith(f"error: {flag[0]} cannot be used: on network {network} a process ")
    assert why in done.stderr
    assert not (tmp_path / "ran").exists()


def test_a_refused_attach_runs_nothing(runner, meshctl, tmp_path):
    refusal = {"error": "network blue is being removed", "hint": "", "code": "conflict"}
    runner.daemon.answers["POST /v1/endpoints"] = (409, refusal)
    done = meshctl("run", "blue", "--", "touch", str(tmp_path / "ran"))
    assert (done.exit_code, done.stdout) == (1, "")
    assert done.stderr == "error: network blue is being removed\n"
    assert not (tmp_path / "ran").exists()


@pytest.mark.namespaces
def test_without_a_daemon_it_is_status_3_and_nothing_runs(meshctl, tmp_path):
    assert meshctl("run", "--", "touch", str(tmp_path / "ran")).exit_code == 3
    assert not (tmp_path / "ran").exists()


@pytest.fixture
def exits_7(monkeypatch):
    """For a run in this process, whose other threads could take the command's SIGCHLD."""
    monkeypatch.setattr(Child, "run", lambda child, *_: child.abandon() or 7)


def test_a_detach_that_fails_is_said_and_does_not_hide_the_status(runner, meshctl, exits_7):
    runner.daemon.answers[ASKED[2]] = (503, {"error": "the disk is full", "hint": "make room"})
    done = meshctl("run", "blue", "true")
    assert done.exit_code == 7
    assert done.stderr.splitlines() == [
        f"error: endpoint {ENDPOINT} was not detached: the disk is full",
        "hint: make room",
    ]


def test_a_second_signal_does_not_interrupt_the_undoing():
    """timeout(1) sends two, one to the process and one to its group."""
    script = """if True:
        import os, signal
        from meshctl.namespaces.process import signals_raised
        with signals_raised():
            try:
                with signals_raised():
                    os.kill(os.getpid(), signal.SIGTERM)
            finally:
                os.kill(os.getpid(), signal.SIGTERM)
                print("undone")
    """
    env = {**os.environ, "PYTHONPATH": str(CLI)}
    done = subprocess.run(
        [sys.executable, "-c", script], env=env, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout, done.stderr) == (128 + signal.SIGTERM, "undone\n", "")


def test_a_signal_while_attaching_undoes_it_and_runs_nothing(runner, tmp_path):
    """The signal is sent before the answer: meshctl must still read the answer to know what to remove."""
    process_id: list[int] = []
    started = tmp_path / "started"
    os.mkfifo(started)

    def attach_and_signal(request: object) -> tuple[int, object]:
        with started.open():  # the test writes its pid down first
            os.kill(process_id[0], signal.SIGTERM)
        return runner.attach(request)

    runner.daemon.answers["POST /v1/endpoints"] = attach_and_signal
    with runner.start("run", "blue", "--", "touch", str(tmp_path / "ran")) as process:
        process_id.append(process.pid)
        started.write_text("")
        process.communicate()
    assert process.returncode == 128 + signal.SIGTERM
    assert runner.daemon.asked() == [ASKED[0], ASKED[2]]
    assert not (tmp_path / "ran").exists()


def test_a_daemon_that_knows_nothing_of_waiting_stops_nobody(runner, meshctl, exits_7):
    runner.daemon.answers[ASKED[1]] = (404, {"error": "no such path", "hint": "", "code": "not-found"})
    done = meshctl("run", "blue", "true")
    assert (done.exit_code, done.stderr) == (7, "")


def test_hosts_whose_endpoints_are_not_reached_yet_are_named_and_the_command_runs(runner, meshctl, exits_7):
    runner.daemon.answers[ASKED[1]] = (200, {"silent": [], "away": ["host2", "host3"]})
    done = meshctl("run", "blue", "true")
    assert done.exit_code == 7
    assert done.stderr == (
        "warning: meshd does not answer on host2, host3: this endpoint cannot reach the endpoints there until it does "
        "(meshctl members)\n"
    )


def test_the_waiting_child_ends_with_its_parent(runner, tmp_path):
    """kill -9 of meshctl while it attaches: the child, not yet the command, sees the end of its pipe."""
    child: list[int] = []  # its pidfd
    started = tmp_path / "started"
    os.mkfifo(started)

    def attach_and_kill(request: Any) -> tuple[int, object]:
        child.append(os.pidfd_open(int(request.body["netns"]["path"].split("/")[2])))
        with started.open():
            os.kill(process.pid, signal.SIGKILL)
        return 503, {"error": "nobody reads this", "hint": ""}

    runner.daemon.answers["POST /v1/endpoints"] = attach_and_kill
    with runner.start("run", "blue", "--", "touch", str(tmp_path / "ran")) as process:
        started.write_text("")
        process.communicate()
    assert process.returncode == -signal.SIGKILL
    ended, _, _ = select.select(child, [], [], GIVE_UP_S)
    os.close(child[0])
    assert ended == child
    assert not (tmp_path / "ran").exists()


@pytest.fixture
def unplumbed(daemon, monkeypatch):
    """For a run in this process: the endpoint has a name server and no link, and each child is waited for."""
    daemon.answers["POST /v1/endpoints"] = (201, {"id": ENDPOINT, "plumb": {"name_server": "169.254.53.53"}})
    monkeypatch.setattr(attach, "configure", lambda *_: None)
    yield
    with pytest.raises(ChildProcessError):
        os.waitpid(int(daemon.requests[0].body["netns"]["path"].split("/")[2]), os.WNOHANG)


@pytest.mark.namespaces
def test_the_command_asks_the_networks_name_server_first(unplumbed, daemon, meshctl, monkeypatch):
    def run(child, resolv_conf, _before_stop):
        print(resolv_conf.splitlines()[0], signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ()))
        child.abandon()
        return 7

    monkeypatch.setattr(Child, "run", run)
    result = meshctl("run", "blue", "true")
    assert (result.exit_code, result.output, daemon.asked()) == (7, "nameserver 169.254.53.53 True\n", ASKED)


@pytest.mark.namespaces
def test_a_signal_between_attach_and_command_removes_the_endpoint(unplumbed, daemon, meshctl, monkeypatch):
    monkeypatch.setattr(resolver, "container_resolv_conf", lambda _: signal.raise_signal(signal.SIGTERM))
    assert (meshctl("run", "blue", "true").exit_code, daemon.asked()) == (143, ASKED)


@pytest.mark.parametrize(("network", "shared"), [("host", True), ("none", False)])
@pytest.mark.namespaces
def test_without_an_endpoint_the_command_keeps_the_hosts_resolv_conf(meshctl, monkeypatch, network, shared):
    def run(child, resolv_conf, _before_stop):
        print(resolv_conf, os.path.samefile(child.namespace, "/proc/self/ns/net"))
        child.abandon()
        return 0

    monkeypatch.setattr(Child, "run", run)
    assert meshctl("run", network, "true").output == f"None {shared}\n"
