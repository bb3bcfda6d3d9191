"""Starts the clients' helper on a host where systemd does not."""

import socket
import subprocess
import time
from pathlib import Path

from meshctl import children
from meshctl.errors import Failed

START_S = 60.0


def socket_path(api_socket: str) -> Path:
    """Return the path of the helper's socket, which is beside the daemon's."""
    return Path(api_socket).absolute().with_name("clients.sock")


def is_running(api_socket: str) -> bool:
    """Return whether the helper, or systemd on its behalf, accepts connections."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(socket_path(api_socket))) == 0


def start(api_socket: str) -> None:
    """Start the helper in the background unless it runs, and wait until it listens. Raises Failed."""
    if is_running(api_socket):
        return
    command = ["--socket", str(Path(api_socket).absolute()), "client", "serve", "--on-demand"]
    process = subprocess.Popen(
        children.module_command_line("meshctl", *command),
        cwd="/",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # the helper must outlive meshctl
    )
    deadline = time.monotonic() + START_S
    while not is_running(api_socket):
        # The helper exits with status 0 if another one was started at the same moment.
        if process.poll() or time.monotonic() > deadline:
            what = "the helper that serves clients did not start"
            raise Failed(what, "to see why, run as root: meshctl client serve", unchanged=True)
        time.sleep(0.05)
