"""Starts the labs' daemons and commands by forking a process that has already imported them (forkserver.py).

Imports are most of the cost of either, and the lab tests start hundreds of daemons and thousands of commands.
A forked daemon has the same namespaces, mounts, user and capabilities as any other. These start normally:

- a daemon with its own package, or with variables for the Python interpreter;
- the commands in NOT_FORKED, and anything started with ``host.run``;
- everything in a run without lab tests, in `make test-real-large` and `make soak`, or if MESHD_NO_FORK=1.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

import meshd
from meshctl.errors import Failed
from meshctl.lab import acceleration, daemon
from meshctl.lab.files import LAB_UID
from meshctl.lab.host import Host

SERVER = Path(__file__).with_name("forkserver.py")
NOT_FORKED = {"lab", "install", "uninstall"}
"""Commands that start daemons, or look at how they were installed."""
ARGUMENTS_MAX = 1000
"""A longer command line may not fit into one message to the fork server."""


class Child:
    """A forked process, with the part of Popen's interface that a lab uses."""

    def __init__(self, report):
        self._report = open(report, "rb", buffering=0)  # noqa: SIM115 - closed when the process has ended
        self.pid = int(self._report.readline())
        self.returncode = None

    def poll(self):
        if self.returncode is None and select.select([self._report], [], [], 0)[0]:
            self.wait()
        return self.returncode

    def kill(self):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def wait(self, timeout=None):
        if self.returncode is None:
            if not select.select([self._report], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(f"pid {self.pid}", timeout)
            with self._report:
                self.returncode = int(self._report.readline())
        return self.returncode


class Server:
    """A running forkserver.py. Any thread or worker may call ``fork``."""

    def __init__(self, program):
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", SERVER, program], stdin=theirs, start_new_session=True
            )

    def close(self):
        self._requests.close()
        self._process.wait()

    def fork(self, argv, environment, out, err, *, beside, uid=0, sockets=()):
        """Run the program in the namespaces of the process ``beside``."""
        request = json.dumps({"argv": argv, "environment": environment, "beside": beside, "uid": uid})
        report, their_end = os.pipe()
        with open(their_end, "wb"):
            fds = [out.fileno(), err.fileno(), their_end, *(each.fileno() for each in sockets)]
            socket.send_fds(self._requests, [request.encode()], fds)
        return Child(report)


def run_command(server, host, args):
    with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
        argv = ["meshctl", *map(os.fsdecode, args)]
        status = server.fork(argv, host.environment(), out, err, beside=host.keeper).wait()
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(args, status, out.read(), err.read())


def start_daemon(server, keeper, host_dir, config, log, mounts, manager):
    """Let the lab's own command set up the mounts, and fork the daemon into them."""
    command = daemon._daemon_command_line(keeper, host_dir, config, mounts, Path(meshd.__file__).parent)
    hold = [*command[: command.index("setpriv")], "sh", "-c", "echo; read _"]
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8", "PYTHONDONTWRITEBYTECODE": "1"}
    with (
        log.open("ab") as output,
        subprocess.Popen(
            hold, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=output
        ) as holder,
    ):
        if not holder.stdout.readline():
            raise Failed(f"the daemon's mounts could not be set up: {daemon.tail(log)}")
        argv = ["meshd", "--config", str(config)]
        environment |= {**manager.environment, "LISTEN_FDNAMES": ":".join(manager.sockets)}
        environment |= {name: os.environ[name] for name in ["MESHD_RECORD_TO"] if name in os.environ}
        sockets = manager.sockets.values()
        return server.fork(argv, environment, output, output, beside=holder.pid, uid=LAB_UID, sockets=sockets)


@contextmanager
def programs():
    """Make all labs fork their daemons and commands."""
    with ExitStack() as stack:
        # Two servers for daemons, so that neighbouring hosts have different hash seeds, as real ones do.
        commands, *daemons = (
            stack.enter_context(closing(Server(each))) for each in ("meshctl", "meshd", "meshd")
        )
        normal_meshctl, normal_start = Host.meshctl, daemon.start
        normal_listener = acceleration.start_listener

        def meshctl(host, *args):
            if NOT_FORKED & {*args} or len(args) > ARGUMENTS_MAX:
                return normal_meshctl(host, *args)
            return run_command(commands, host, args)

        def start(keeper, host_dir, config, log, *, mounts, package=None, manager=None):
            if package or (manager and any(name.startswith("PYTHON") for name in manager.environment)):
                return normal_start(
                    keeper, host_dir, config, log, mounts=mounts, package=package, manager=manager
                )
            server = daemons[ord(host_dir.name[-1]) % 2]
            return start_daemon(server, keeper, host_dir, config, log, mounts, manager or daemon.Manager())

        def start_listener(keeper, path, log, package):
            if package:
                return normal_listener(keeper, path, log, package)
            with acceleration.listen(path) as listener, log.open("ab") as output:
                return daemons[0].fork(["listener"], {}, output, output, beside=keeper, sockets=[listener])

        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(Host, "meshctl", meshctl)
        patch.setattr(daemon, "start", start)
        patch.setattr(acceleration, "start_listener", start_listener)
        yield
