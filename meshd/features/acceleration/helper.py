"""The root helper that loads the programs, so that the daemon needs no capability for that.

The helper loads the programs, sends their file descriptors over a Unix socket, and exits. Nothing is pinned.
It reads no input, and it checks the setting itself, because it does not trust the daemon.

systemd starts the helper for each connection to meshd-acceleration.socket. Without systemd, a daemon that
runs as root starts it, and otherwise `meshd --acceleration-loader` listens in systemd's place.
"""

import os
import socket
import stat
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import msgspec

from meshd import __version__
from meshd.config import Settings
from meshd.errors import ConfigError, MeshdError

OPTION = "--acceleration-loader"
SOCKET = "acceleration.sock"  # in the run directory
LOAD_S = 120.0  # the verifier needs well under a second, but an emulated machine is much slower
MESSAGE_MAX_BYTES = 1 << 16
DESCRIPTORS_MAX = 64


class Reply(msgspec.Struct, frozen=True):
    """The helper's only message. Every version must be able to read ``version``."""

    version: str
    names: list[str] = []  # the names of the file descriptors that come with the message
    error: str = ""


def helper_command_line(config: Path) -> list[str]:
    """Return the helper's command line, which starts the same program as this process's."""
    own_options = len(sys.argv) - 1
    interpreter_arguments = sys.orig_argv[1 : len(sys.orig_argv) - own_options]  # a script, or -m meshd
    return [sys.executable, *interpreter_arguments, "--config", str(config), OPTION]


def main(settings: Settings, config: Path) -> None:
    """Answer the daemon on standard input, if that is a connection. Otherwise listen. Raises ConfigError."""
    if os.geteuid() != 0:
        raise ConfigError(f"{OPTION} needs root")
    if stat.S_ISSOCK(os.fstat(0).st_mode):
        with socket.socket(fileno=os.dup(0)) as connection:
            if connection.type == socket.SOCK_SEQPACKET:
                _load_and_send_programs(connection, settings)
                return
    with suppress(KeyboardInterrupt):
        _spawn_per_connection(Path(settings.host.run_dir), config)


def _load_and_send_programs(connection: socket.socket, settings: Settings) -> None:
    from meshd.features.acceleration import loader

    descriptors: dict[str, int] = {}
    error = "" if settings.acceleration.enabled else "it is turned off in the configuration file"
    if not error:
        try:
            descriptors = loader.load()
        except MeshdError as failure:
            error = failure.what
    message = msgspec.json.encode(Reply(__version__, [*descriptors], error))
    with suppress(ConnectionError):  # the daemon has stopped meanwhile
        socket.send_fds(connection, [message], [*descriptors.values()])


def _spawn_per_connection(run_dir: Path, config: Path) -> None:
    """Start a helper for each connection, so that it always runs the installed version."""
    path = run_dir / SOCKET
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        try:
            # The daemon's user owns the directory, so act as that user: no symlink can then mislead root.
            os.seteuid(run_dir.stat().st_uid)
            os.umask(0o177)
            path.unlink(missing_ok=True)
            listener.bind(str(path))
        except OSError as error:
            raise ConfigError(f"cannot listen on {path}: {error.strerror}") from None
        finally:
            os.seteuid(0)
        listener.listen()
        while True:
            with listener.accept()[0] as connection, suppress(subprocess.TimeoutExpired):
                subprocess.run(
                    helper_command_line(config), stdin=connection.fileno(), check=False, timeout=LOAD_S
                )
