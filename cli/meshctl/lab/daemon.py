"""Runs meshd in a lab as systemd would: as its own user, with only CAP_NET_ADMIN and a read-only /etc."""

import fcntl
import importlib.util
import os
import shlex
import socket
import stat
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from io import FileIO
from pathlib import Path

from meshctl.errors import Failed
from meshctl.lab.files import LAB_UID, inside
from meshctl.setup import private_paths

NOT_ON_HOSTS = "rich"
"""A package that is hidden from the daemon, because real hosts lack it and older versions import it."""

SCRIPT = f"""
while [ "$1" != -- ]; do
  [ -e "$2" ] || mkdir -p "$2"
  mount --bind "$1" "$2"
  shift 2
done
shift
{private_paths.SHOW}
chgrp -f {LAB_UID} /proc/net/ip_tables_names /proc/net/ip6_tables_names || true
for tree in /proc/sys/net/ipv[46]/conf; do mount --bind "$tree" "$tree"; done
for tree in /etc /etc/meshd /proc/sys /proc/sys/net; do mount -o remount,bind,ro "$tree"; done
exec "$@"
"""
"""A shell script that sets up the daemon's mounts and then executes the daemon.

Its arguments are three groups, separated by ``--``: pairs of source and mount point to bind-mount, the
private directories to expose (from ``private_paths.script_arguments``), and the daemon's command line.
"""

PASSING = """
import os, sys
fds = [int(fd) for fd in sys.argv[1].split(",") if fd]
for number, fd in enumerate(fds, start=3):
    os.dup2(fd, number)
    os.close(fd)
if fds:
    os.environ["LISTEN_PID"], os.environ["LISTEN_FDS"] = str(os.getpid()), str(len(fds))
os.execvp(sys.argv[2], sys.argv[2:])
"""
"""A Python script that passes sockets to a command as systemd does (sd_listen_fds(3)).

Its arguments are the comma-separated descriptors and the command.
"""

# The sockets for the daemon are first duplicated to this descriptor or above. Moving one to 3, 4, ... then
# cannot overwrite another.
FIRST_PASSED_FD = 100


@dataclass(frozen=True)
class Manager:
    """The environment and sockets that a service manager passes to the daemon."""

    environment: Mapping[str, str] = field(default_factory=dict)
    # Listening sockets and stored descriptors, keyed by systemd's FileDescriptorName.
    sockets: Mapping[str, socket.socket | FileIO] = field(default_factory=dict)


def start(
    keeper: int,
    host_dir: Path,
    config: Path,
    log: Path,
    *,
    mounts: Mapping[Path, Path],
    package: Path | None = None,
    manager: Manager | None = None,
) -> subprocess.Popen[bytes]:
    """Start a daemon in the namespaces of the process with pid ``keeper``. Its output goes to ``log``.

    ``mounts`` maps directories to mount points that only the daemon sees. ``package`` is a ``meshd``
    directory to run instead of the installed one. Raises Failed if the daemon's user cannot read the code.
    """
    installed = importlib.util.find_spec("meshd")
    if installed is None or not installed.submodule_search_locations:
        what = "the meshd package is not installed beside meshctl"
        raise Failed(what, "make setup, or pip install the checkout")
    code = package or Path(installed.submodule_search_locations[0])
    if not all(file.stat().st_mode & stat.S_IROTH for file in code.rglob("*.py")):
        raise Failed(
            f"{code} is not readable by other users, and the daemon runs as its own user",
            f"chmod -R a+rX {shlex.quote(str(code))}",
        )
    command = _daemon_command_line(keeper, host_dir, config, mounts, code)
    environment = {
        "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
        "LANG": "C.UTF-8",
        "PYTHONPATH": ":".join(map(str, [code.parent, *_site_package_dirs()])),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    passed: list[int] = []
    if manager is not None:
        environment |= {**manager.environment, "LISTEN_FDNAMES": ":".join(manager.sockets)}
        passed = [fcntl.fcntl(s, fcntl.F_DUPFD, FIRST_PASSED_FD) for s in manager.sockets.values()]
        command = [sys.executable, "-c", PASSING, ",".join(map(str, passed)), *command]
    try:
        with log.open("ab") as output:
            return subprocess.Popen(
                command, env=environment, cwd="/", stdin=subprocess.DEVNULL, stdout=output, stderr=output,
                start_new_session=True,  # the daemon must outlive meshctl
                pass_fds=passed,
            )  # fmt: skip
    finally:
        for fd in passed:
            os.close(fd)


def _site_package_dirs() -> list[Path]:
    return [Path(path) for path in sys.path if Path(path).name in ("site-packages", "dist-packages")]


def _daemon_command_line(
    keeper: int, host_dir: Path, config: Path, mounts: Mapping[Path, Path], code: Path
) -> list[str]:
    # Run the virtual environment's base interpreter. The environment's packages are passed in PYTHONPATH.
    python = Path(sys.executable).resolve()
    packages = _site_package_dirs()
    empty = host_dir / "empty"
    empty.mkdir(mode=0o755, exist_ok=True)
    hidden = [(empty, folder) for path in packages if (folder := path / NOT_ON_HOSTS).is_dir()]
    capabilities = "-all,+net_admin"
    return [
        *inside(keeper), "unshare", "--mount", "--propagation", "slave", "sh", "-euc", SCRIPT, "sh",
        *(str(word) for pair in (*hidden, *mounts.items()) for word in pair), "--",
        *private_paths.script_arguments([Path(sys.base_prefix), code, *packages, host_dir]), "--",
        "setpriv", f"--reuid={LAB_UID}", f"--regid={LAB_UID}", "--clear-groups", "--no-new-privs",
        f"--inh-caps={capabilities}", f"--ambient-caps={capabilities}", f"--bounding-set={capabilities}",
        str(python), "-P", "-m", "meshd", "--config", str(config),
    ]  # fmt: skip


class PidFile:
    """A file with a process's pid and start time. The start time guards against pid reuse."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def write(self, pid: int) -> None:
        """Record a running process in the file."""
        fresh = self.file.with_name(f"{self.file.name}.new")
        fresh.write_text(f"{pid} {started_at(pid) or 0}\n")
        fresh.rename(self.file)

    def read(self) -> tuple[int, bool]:
        """Return the pid (0 if there is no file), and whether the process is still running."""
        try:
            pid, started = map(int, self.file.read_text().split())
        except FileNotFoundError:
            return 0, False
        return pid, started_at(pid) == started


def started_at(pid: int) -> int | None:
    """Return a process's start time in clock ticks since boot, or None if it has exited."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    fields = text[text.rindex(")") + 2 :].split()  # the name may contain spaces and parentheses: proc(5)
    return None if fields[0] in "ZX" else int(fields[19])


def tail(log: Path, lines: int = 15, since: int = 0) -> str:
    """Return the last lines of a log, without its first ``since`` bytes."""
    if not log.exists():
        return ""
    return "\n".join(log.read_bytes()[since:].decode(errors="replace").splitlines()[-lines:])


def chown_to_daemon(path: Path) -> None:
    """Make the daemon's user the owner of a directory and everything in it."""
    for name in (path, *path.rglob("*")):
        os.chown(name, LAB_UID, LAB_UID)
