"""Simulated hosts on which the real `meshctl compose` commands with --all run in one process.

Each host's disk is a folder, which is renamed to ``Site.disk`` while something runs on that host. The daemons,
ssh and Docker are simulated. Projects have no networks and no data.
"""

import contextlib
import functools
import hashlib
import inspect
import io
import json
import os
import subprocess
import sys
import time
import typing
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner

from meshctl.compose import commands  # noqa: F401 - it registers the operations
from meshctl.compose.deploy import imagestore
from meshctl.compose.files import override
from meshctl.compose.local import containerview, interrupts, lock
from meshctl.compose.model import project, survey
from meshctl.compose.remote import connection, hosts, session, ssh
from meshctl.errors import CommandError, Failed
from meshctl.main import cli
from meshctl.output import Invocation
from tests.support.simulateddocker import Docker, DockerError, values_of

CLOCK_REALTIME_COARSE = 5  # files get their times from it
type_hints = functools.cache(typing.get_type_hints)


def wait_for_file_clock():
    """Wait until a write would be dated after all containers' starts. File times lag by a few ms."""
    now = time.time()
    while time.clock_gettime(CLOCK_REALTIME_COARSE) <= now:
        pass


class Result(NamedTuple):
    status: int
    output: str


class Host:
    """A host, which is also the client for its daemon."""

    def __init__(self, site, name):
        self.site = site
        self.name = name
        self.is_up = True
        self.docker = Docker(site.registry)

    def __repr__(self):
        return self.name

    @property
    def disk(self):
        """Where the host's disk is at the moment."""
        return self.site.disk if self.site.current is self else self.site.disk.with_name(self.name)

    def for_all_hosts(self):
        return self

    def get(self, *path, **query):
        everyone = self.site.hosts
        match path:
            case ["status"]:
                return {"host": {"name": self.name, "id": self.name}}
            case ["members"]:
                return [
                    {"name": name, "id": name, "address": "", "state": "alive", "gone": False}
                    for name in everyone
                ]
            case ["compose", name]:
                asked = query["hosts"].split(",") if query.get("hosts") else everyone
                return {"hosts": [everyone[each]._survey(name) for each in sorted(asked)], "data": []}
            case ["compose" | "networks" | "services" | "closed-ports"]:
                return []
            case ["docker", "dns"]:
                return {}
        raise NotImplementedError(path)

    def _survey(self, name):
        containers = [each.summary() for each in self.docker.containers if each.project == name]
        revision = self.disk / f"state/{name}.revision.json"
        answer = {"host": self.name, "error": "", "folders": {}, "revision": None}
        answer |= {key: [] for key in ("containers", "volumes", "data", "bridges", "last_services")}
        if not self.is_up:
            return answer | {
                "error": survey.UNREACHABLE,
                "last_services": [each["service"] for each in containers],
            }
        if revision.exists():
            answer["revision"] = json.loads(revision.read_text())
        return answer | {"containers": containers}


class Process:
    """The state that each process has for itself."""

    def __init__(self, host, folder, exported=()):
        self.host = host
        self.folder = folder
        self.variables = {"HOME": "/root", "PWD": str(folder), **dict(exported)}
        self.loaders = {}


class Worker(connection.Connection):
    """A connection whose worker runs in the caller's thread."""

    def __init__(self, site, name, command, terminal, hint):
        self.name = name
        self._site = site
        self.terminal = terminal
        self._hint = hint
        self._process = Process(site.hosts[command[0]], Path("/"))
        self._session = session.Session(self._process.host, contextlib.ExitStack())
        self._is_lost = False

    def __hash__(self):
        return int(self._process.host.name[-1])  # for a repeatable order

    def wait_for_login(self):
        if not self._process.host.is_up:
            raise Failed(f"{self.name} cannot be reached by ssh", self._hint, unchanged=True)

    def wait_for_worker(self):
        pass

    def call(self, function, *args):
        return session.convert(self._run(function.__name__, args), type_hints(function)["return"])

    def stream(self, function, *args):
        hint = typing.get_args(type_hints(function)["return"])[0]
        return (session.convert(each, hint) for each in self._run(function.__name__, args))

    def stop(self):
        self._is_lost = True
        with self._site.running(self._process):
            self._session.cleanup.close()

    def wait_until_stopped(self):
        pass

    def _run(self, name, args):
        function = session.OPERATIONS[name]
        _, *hints, _ = type_hints(function).values()
        self._send_message(name)
        try:
            with self._site.running(self._process), contextlib.redirect_stderr(io.StringIO()) as output:
                result = function(self._session, *map(session.convert, _serialised(args), hints))
                result = [*result] if inspect.isgenerator(result) else result
        except CommandError as error:
            raise connection.WorkerError(self.name, self._session.describe(error), error.hint) from None
        finally:
            for line in output.getvalue().splitlines():
                self.show(line)
        self._send_message(f"the result of {name}")
        return _serialised(result)

    def _send_message(self, what):
        self._site.messages += 1
        if self._site.messages == self._site.lost_message:
            self.show(f"(the test drops {what})")
            self.stop()
        if self._is_lost:
            raise Failed(f"the connection to {self.name} was lost")


def _serialised(value):
    return session.receive(io.BytesIO(session.encode(session.RESULT, value)).read)[1]


def _in_turn(connections, action):
    """Replace ``on_each``. As there, one host's failure does not keep the others from acting."""
    results = {}
    failures = []
    for each in [*connections]:
        try:
            results[each.name] = action(each)
        except CommandError as error:
            failures.append(error)
    if failures:
        raise failures[0]
    return dict(sorted(results.items()))


class Pipe(io.BytesIO):
    def close(self):
        pass


class StreamingCommand:
    """Replaces ``subprocess.Popen``."""

    def __init__(self, site, argv, **_):
        self._run = functools.partial(site.run_program, argv)
        self._done = None if "load" in argv else self._run()
        self.stdin = Pipe()
        self.stdout = Pipe(self._done.stdout.encode() if self._done else b"")
        self.returncode = None

    def kill(self):
        self._done = subprocess.CompletedProcess([], -9)

    def wait(self):
        self.returncode = (self._done or self._run(input=self.stdin.getvalue().decode())).returncode
        return self.returncode


class Site:
    """Four hosts and a registry."""

    def __init__(self, root, monkeypatch):
        self.disk = root / "disk"
        self.registry = {}
        self.hosts = {name: Host(self, name) for name in ("host1", "host2", "host3", "host4")}
        self.messages = 0  # the calls and results of the last command
        self.lost_message = None
        self._clock = 0.0
        self._process = Process(self.hosts["host1"], Path("/"))
        self.disk.mkdir(parents=True)
        for each in self.hosts.values():
            each.disk.mkdir(exist_ok=True)
        self._patch(monkeypatch)

    @property
    def current(self):
        """The host whose disk is in place."""
        return self._process.host

    def meshctl(self, host, folder, *words, exported=(), lost_message=None):
        """Run `meshctl compose WORDS`. A connection breaks when it is to carry the message with that number."""
        self.messages = 0
        self.lost_message = lost_message
        with self.running(Process(host, self.disk / folder, exported)):
            done = CliRunner().invoke(cli, ["compose", *words], catch_exceptions=False)
        wait_for_file_clock()
        return Result(done.exit_code, done.output.replace(str(self.disk), ""))

    def restart_containers(self, host):
        with self.running(Process(host, Path("/"))):
            for each in host.docker.containers:
                if each.state == "running":
                    each.start()
        wait_for_file_clock()

    def close(self):
        for host in self.hosts.values():
            for each in host.docker.containers:
                each.stop()

    @contextlib.contextmanager
    def running(self, process):
        before = self._process
        self._switch(process)
        try:
            yield
        finally:
            process.folder = Path.cwd()
            self._switch(before)

    def _switch(self, process):
        if process.host is not self.current:
            self.disk.rename(self.disk.with_name(self.current.name))
            self.disk.with_name(process.host.name).rename(self.disk)
        self._process = process
        os.chdir(process.folder)
        os.environ = process.variables  # noqa: B003 - no real process is started
        imagestore._loaders = process.loaders

    def run_program(self, argv, *, cwd=None, **options):
        words = argv[argv.index("docker") + 1 :]
        for listed in values_of("COMPOSE_FILE", argv[: argv.index("docker")]):
            words += (f"--file={each}" for each in listed.split(":"))
        try:
            output = self.current.docker.run(words, cwd, options.get("input"))
        except DockerError as error:
            return subprocess.CompletedProcess(argv, 1, "", str(error))
        return subprocess.CompletedProcess(argv, 0, output, "\n".join(self.current.docker.warnings))

    def _call_program(self, argv, **options):
        done = self.run_program(argv, **options)
        sys.stderr.write(done.stderr and f"{done.stderr}\n")
        return done.returncode

    def _open_paths(self, container, _paths):
        (found,) = (each for each in self.current.docker.containers if each.id == container["Id"])
        return contextlib.nullcontext(found.view())

    def _sleep(self, seconds):
        self._clock += seconds

    def _patch(self, monkeypatch):
        monkeypatch.chdir("/")
        on_each = connection.on_each
        for name, module in [*sys.modules.items()]:
            if name.startswith("meshctl.compose.") and getattr(module, "on_each", None) is on_each:
                monkeypatch.setattr(module, "on_each", _in_turn)
        for owner, name, value in (
            (hosts, "Connection", functools.partial(Worker, self)),
            (ssh, "local_command", lambda _: [self.current.name]),
            (ssh, "remote_command", lambda _, name, *__: [name]),
            (hosts.lab, "find_host", lambda *_: None),
            (Invocation, "client", property(lambda _: self.current)),
            (override, "STATE", self.disk / "state"),
            (lock, "FOLDER", self.disk / "run"),
            (imagestore, "_loaders", {}),
            (containerview, "open_paths", self._open_paths),
            (interrupts, "treat_signals_as_ctrl_c", lambda: None),
            (project, "_find_compose_command", lambda: ["docker", "compose"]),
            (subprocess, "run", self.run_program),
            (subprocess, "call", self._call_program),
            (subprocess, "Popen", functools.partial(StreamingCommand, self)),
            (os, "environ", {}),
            (time, "sleep", self._sleep),
            (time, "monotonic", lambda: self._clock),
            # For speed:
            (os, "fsync", lambda _: None),
            (hashlib, "scrypt", functools.partial(_cheap_hash, hashlib.scrypt)),
        ):
            monkeypatch.setattr(owner, name, value)


def _cheap_hash(scrypt, content, **options):
    return scrypt(content, **options | {"n": 2})
