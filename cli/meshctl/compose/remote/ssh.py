"""Builds the command lines that start a worker as root, on this host or over the user's OpenSSH client.

A worker's command is constant. All names, paths and values travel on its standard input.
"""

import contextlib
import os
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from meshctl.children import module_command_line
from meshctl.errors import Failed

# The lines on standard error which show that the login has succeeded, and that sudo waits for a password.
LOGGED_IN = "meshd-logged-in"
PASSWORD_PROMPT = "meshd-sudo-prompt"  # noqa: S105
AS_ROOT = (
    f'echo >&2; echo {LOGGED_IN} >&2; [ "$(id -u)" = 0 ] && exec "$@"; exec sudo -S -p {PASSWORD_PROMPT} "$@"'
)
# Ctrl-C reaches all of the terminal's processes, but ssh must keep running until the workers have stopped.
# The signal is also blocked, because the client of a ControlMaster handles it even if it was ignored.
WITHOUT_SIGINT = """import os, signal, sys
signal.signal(signal.SIGINT, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
os.execvp(sys.argv[1], sys.argv[1:])"""
WORKER = ("meshctl", "compose", "worker")
DEFAULT_OPTIONS = {
    "ConnectTimeout": 15,
    "ServerAliveInterval": 10,
}  # unless the user's configuration has them


def local_command(api_socket: str) -> list[str]:
    """Return the command that starts this host's worker, out of reach of the terminal's signals."""
    meshctl = ["meshctl"] if os.geteuid() else module_command_line("meshctl")
    worker = [*meshctl, f"--socket={os.path.abspath(api_socket)}", "compose", "worker"]
    return ["setsid", "sh", "-c", AS_ROOT, "sh", *worker]


def remote_command(destination: str, name: str, address: str, program: Sequence[str] = WORKER) -> list[str]:
    """Return the command that starts a program as root, for a ``Connection`` to a member. Raises Failed."""
    ssh = login_command(destination, name, address, ["sh", "-c", AS_ROOT, "sh", *program], tty=False)
    return [sys.executable, "-ISc", WITHOUT_SIGINT, *ssh]


def login_command(destination: str, name: str, address: str, program: list[str], *, tty: bool) -> list[str]:
    """Return the command that runs a program on the member with this name and address. Raises Failed."""
    if not shutil.which("ssh"):
        raise Failed("ssh is not installed", "install OpenSSH's client", unchanged=True)
    ssh = [
        *_as_sudo_user(),
        "ssh",
        "-t" if tty else "-T",
        "-oRemoteCommand=none",
        "-oClearAllForwardings=yes",
    ]
    shown = subprocess.run([*ssh, "-G", "--", destination], capture_output=True, text=True, check=False)
    config = dict(line.split(" ", 1) for line in shown.stdout.splitlines() if " " in line)
    for key, value in DEFAULT_OPTIONS.items():
        if config.get(key.lower()) in ("none", "0"):
            ssh.append(f"-o{key}={value}")
    if config.get("hostname") == name.lower() and config.keys().isdisjoint(("proxyjump", "proxycommand")):
        try:
            socket.getaddrinfo(name, None)
        except (OSError, UnicodeError):
            ssh.append(f"-oHostName={address}")
    return [*ssh, "--", destination, shlex.join(program)]


def sudo_user() -> str:
    """Return the user who typed `sudo meshctl`, or "" otherwise, as in a shell that `sudo -i` has started."""
    program = os.environ.get("SUDO_COMMAND", "").partition(" ")[0]
    return os.environ.get("SUDO_USER", "") if Path(program).name == "meshctl" and not os.geteuid() else ""


def _as_sudo_user() -> list[str]:
    """Return a prefix that gives ssh the identity and agent of the user who typed `sudo meshctl`."""
    if not (user := sudo_user()):
        return []
    prefix = ["setpriv", f"--reuid={user}", f"--regid={os.environ['SUDO_GID']}", "--init-groups"]
    prefix += ["env", f"HOME={os.path.expanduser(f'~{user}')}"]
    with contextlib.suppress(OSError):  # sudo drops the variable, but its own process still has it
        variables = os.fsdecode(Path(f"/proc/{os.getppid()}/environ").read_bytes()).split("\0")
        prefix += (each for each in variables if each.startswith("SSH_AUTH_SOCK="))
    return prefix
