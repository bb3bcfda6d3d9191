"""Starts a host's worker, calls its operations, and shows its output under the host's name."""

import contextlib
import getpass
import os
import queue
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any, Concatenate, ParamSpec, TypeVar, cast, get_args, get_type_hints

from meshctl.compose.model.project import parse_warnings
from meshctl.compose.remote import session, ssh
from meshctl.compose.remote.session import Session
from meshctl.errors import EXIT_UNREACHABLE, EXIT_USAGE, Failed, Unreachable
from meshctl.table import escape_unprintable

P = ParamSpec("P")
R = TypeVar("R")

UPGRADE = "install the same version of meshd on all of the project's hosts"
# Compose's progress lines that add nothing to "Recreate", "Started", "Stopped" and "Removed".
REDUNDANT = re.compile(
    r"(Container|Volume) \S+ +(Running|Creating|Created|Recreated|Starting|Stopping|Removing)"
)
TERMINAL = "/dev/tty"
SSH_FAILED = 255  # the exit status of ssh for its own errors
# A script that greets like a worker, waits for an empty line, and runs its arguments.
GREET = f"echo; echo {session.GREETING}{session.PROTOCOL}"
ATTACHED = f'{GREET}; ({GREET}) >&2; read -r line && exec "$@"'


class Terminal:
    """The user's terminal, which all connections share."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._warnings: set[tuple[str, str]] = set()
        self._states: dict[tuple[str, str], str] = {}  # the last printed state, by host and container
        self._password: str | None = None

    def show(self, host: str, line: str) -> None:
        """Print a line of a host's output. A warning that several hosts or checks give is printed once."""
        if REDUNDANT.fullmatch(line):
            return
        line = line.removeprefix("note: ")
        for message in parse_warnings(line):  # Compose repeats them at each call
            line = f"warning: Compose says: {message}"
        with self._lock, contextlib.suppress(OSError):
            if line.startswith("warning: "):
                warning = (host if "this host" in line else "", line)
                if warning in self._warnings:
                    return
                self._warnings.add(warning)
            elif progress := re.fullmatch(r"Container (\S+) +(\w+)", line):
                container, state = progress.groups()
                if self._states.get((host, container)) == state:  # `down` after `stop` repeats "Stopped"
                    return
                self._states[host, container] = state
            sys.stderr.write(f"{escape_unprintable(f'{host} | {line}')}\n")
            sys.stderr.flush()

    def sudo_password(self, host: str, *, was_wrong: bool) -> str:
        """Return the last password, or ask for one. Raises Failed."""
        if self._password is None or was_wrong:
            try:
                with open(TERMINAL, "rb"):
                    self._password = getpass.getpass(f"password for sudo on {host}: ")
            except (OSError, EOFError):
                what = f"sudo on {host} needs a password"
                raise Failed(
                    what, "run the command in a terminal, or allow meshctl with NOPASSWD", unchanged=True
                ) from None
        return self._password


class WorkerError(Failed):
    """An operation failed on a host. ``reason`` is the worker's message, without the host's name."""

    def __init__(self, host: str, reason: str, hint: str) -> None:
        super().__init__(f"{host}: {reason}", hint)
        self.reason = reason


class Connection:
    """One host's worker. Only one thread at a time may call its operations."""

    def __init__(self, name: str, command: list[str], terminal: Terminal, hint: str) -> None:
        """Start the worker. ``hint`` is for the error if that fails."""
        pipe = subprocess.PIPE
        self.name = name
        self._hint = hint
        self.terminal = terminal
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0)
        self._requests = cast("IO[bytes]", self._process.stdin)
        self._replies = cast("IO[bytes]", self._process.stdout)
        self._startup_lines = queue.SimpleQueue[str]()  # ends with "" if the process does
        self._is_logged_in = False
        self._is_attached = False
        self._sending = threading.Lock()
        self._stopping = threading.Event()
        self._relay = threading.Thread(target=self._relay_output, daemon=True)
        self._relay.start()

    def wait_for_login(self) -> None:
        """Wait until ssh needs the terminal no more. Raises Failed."""
        self._wait_for_line(ssh.LOGGED_IN)
        self._is_logged_in = True

    def wait_for_worker(self) -> None:
        """Answer sudo, and wait until the worker takes calls. Raises Failed."""
        self._wait_for_greeting()
        threading.Thread(target=self._send_heartbeats, daemon=True).start()

    def attach(self) -> int:
        """Give this process's standard streams to a program that ATTACHED starts, and return its exit status.

        Neither sudo nor a login script can then touch the user's data. Raises Failed.
        """
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._process.terminate)
            self.wait_for_login()
            self._wait_for_greeting()
            self._is_attached = True
            self._send(b"\n")
            with self._requests:
                cleanup.callback(subprocess.Popen(["cat"], stdout=self._requests).kill)
            with self._replies:
                copy_status = subprocess.call(["cat"], stdin=self._replies)
            status = self._process.wait() or copy_status
            self._relay.join(1)
        return status if status >= 0 else 128 - status

    def _wait_for_greeting(self) -> None:
        greeting = self._wait_for_line(session.GREETING)
        if (protocol := greeting.removeprefix(session.GREETING)) != session.PROTOCOL:
            raise Failed(
                f"meshctl on {self.name} is incompatible with this one: it has deployment protocol "
                f"{protocol}, not {session.PROTOCOL}",
                UPGRADE,
                unchanged=True,
            )
        while self._replies.readline() not in (f"{greeting}\n".encode(), b""):
            continue  # the output of a login script

    def call(self, function: Callable[Concatenate[Session, P], R], *args: P.args, **_: P.kwargs) -> R:
        """Run an operation with positional arguments, and return its result. Raises Failed."""
        self._send(session.encode(function.__name__, args))
        result: R = session.convert(self._receive()[1], get_type_hints(function)["return"])
        return result

    def stream(
        self, function: Callable[Concatenate[Session, P], Iterator[R]], *args: P.args, **_: P.kwargs
    ) -> Iterator[R]:
        """Run an operation that is a generator, and yield its items. Raises Failed."""
        self._send(session.encode(function.__name__, args))
        hint = get_args(get_type_hints(function)["return"])[0]
        while (reply := self._receive())[0] == session.ITEM:
            yield session.convert(reply[1], hint)

    def show(self, line: str) -> None:
        """Print a line under the host's name."""
        self.terminal.show(self.name, line)

    def stop(self) -> None:
        """Tell the worker to stop at the next safe point."""
        self._stopping.set()
        self._requests.close()
        if not self._is_logged_in:
            self._process.terminate()

    def wait_until_stopped(self) -> None:
        """Wait for the worker's exit and its last output."""
        with self._replies:
            while self._replies.read(65536):
                continue
        self._process.wait()
        self._relay.join(1)

    def _wait_for_line(self, start: str) -> str:
        said = []
        has_answered = False
        while line := self._startup_lines.get():
            if line.startswith(start):
                return line
            if line == ssh.PASSWORD_PROMPT:
                self._send(f"{self.terminal.sudo_password(self.name, was_wrong=has_answered)}\n".encode())
                has_answered = True
            elif not self._is_logged_in:  # a banner may ask the user to do something
                self.show(line)
            else:
                said.append(line)
        for each in said:
            self.show(each)
        status = self._process.wait()
        if status == EXIT_USAGE:  # 0.2.1987 and earlier have no worker
            raise Failed(f"meshctl on {self.name} is too old for this command", UPGRADE, unchanged=True)
        if status == EXIT_UNREACHABLE:
            raise Unreachable(f"meshd does not answer on {self.name}", unchanged=True)
        what = (
            "cannot be reached by ssh, or refuses the login"
            if status == SSH_FAILED
            else "cannot run meshctl as root"
        )
        raise Failed(f"{self.name} {what}", self._hint, unchanged=True)

    def _relay_output(self) -> None:
        has_started = False
        prompt = ssh.PASSWORD_PROMPT.encode()  # it ends without a newline
        rest = b""
        with cast("IO[bytes]", self._process.stderr) as output:
            while chunk := output.read(65536):
                if self._is_attached:
                    sys.stderr.buffer.write(chunk)
                    sys.stderr.flush()
                    continue
                *lines, rest = (rest + chunk).replace(prompt, b"\n%s\n" % prompt).split(b"\n")
                for line in filter(None, (each.decode(errors="replace").strip() for each in lines)):
                    if has_started:
                        self.show(line)
                    else:
                        self._startup_lines.put(line)
                        has_started = line.startswith(session.GREETING)
        self._startup_lines.put("")

    def _send_heartbeats(self) -> None:
        while not self._stopping.wait(session.HEARTBEAT_S):
            self._send(session.encode(session.HEARTBEAT))

    def _send(self, message: bytes) -> None:
        rest = memoryview(message)
        with self._sending, contextlib.suppress(OSError, ValueError):  # the next read reports a closed pipe
            while rest:
                rest = rest[os.write(self._requests.fileno(), rest) :]

    def _receive(self) -> tuple[str, Any]:
        try:
            kind, body = session.receive(self._replies.read)
        except (EOFError, ValueError):
            raise Failed(f"the connection to {self.name} was lost") from None
        if kind == session.ERROR:
            raise WorkerError(self.name, *body)
        return kind, body


def on_each(connections: Iterable[Connection], action: Callable[[Connection], R]) -> dict[str, R]:
    """Run an action for all connections at once, and return the results by host.

    The first error is raised without waiting for the other actions, so the connections must then be stopped.
    """
    results: dict[str, R] = {}
    outcomes = queue.SimpleQueue[BaseException | None]()

    def run(connection: Connection) -> None:
        try:
            results[connection.name] = action(connection)
        except BaseException as error:
            outcomes.put(error)
        else:
            outcomes.put(None)

    threads = [threading.Thread(target=run, args=(each,), daemon=True) for each in connections]
    for thread in threads:
        thread.start()
    for _ in threads:
        if failure := outcomes.get():
            raise failure
    return {name: results[name] for name in sorted(results)}


def check_on_each(connections: Iterable[Connection], check: Callable[[Connection], R]) -> dict[str, R]:
    """Like ``on_each``, but wait for all hosts, and raise the first one's refusal.

    A refusal that all hosts give is about the project, so it does not get a host's name.
    """
    refusals: dict[str, WorkerError] = {}

    def run(connection: Connection) -> Any:
        try:
            return check(connection)
        except WorkerError as error:
            refusals[connection.name] = error

    results = on_each(connections, run)
    if not refusals:
        return results
    first = refusals[min(refusals)]
    if len(refusals) < len(results) or any(each.reason != first.reason for each in refusals.values()):
        raise first
    raise Failed(first.reason, first.hint)
