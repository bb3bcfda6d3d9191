"""The command that updates Docker's networks, and the program behind meshd-docker-sync@.service."""

import os
import shutil
import sys
from pathlib import Path
from typing import NoReturn

import trio

from meshd.config import Settings
from meshd.errors import ConfigError
from meshd.system.agent import units


def sync_command_line(settings: Settings) -> list[str]:
    """Return the `meshctl docker sync` command line for this daemon and engine. Raises ConfigError."""
    folders = [os.path.dirname(sys.argv[0]), os.path.dirname(sys.executable), *os.get_exec_path()]
    meshctl = shutil.which("meshctl", path=os.pathsep.join(filter(os.path.isabs, folders)))
    if meshctl is None:
        raise ConfigError("meshctl is not installed beside meshd or on PATH")
    api = Path(settings.host.run_dir, "api.sock")
    engine = f"unix://{settings.docker.socket}"
    return [meshctl, "--socket", str(api), "-o", "json", "docker", "sync", "--host", engine]


def main(settings: Settings) -> NoReturn:
    """Replace this process with `meshctl docker sync`. Raises ConfigError if sync_networks is off.

    The daemon checks that setting too, but this process runs as root and does not trust the daemon.
    """
    if not settings.docker.sync_networks:
        raise ConfigError("[docker] sync_networks is off in the configuration file", "meshctl reload")
    trio.run(
        units.wait_until_service_started, "docker", settings.docker.socket
    )  # the daemon cannot tell without D-Bus
    argv = sync_command_line(settings)
    os.execv(argv[0], argv)  # noqa: S606 - no shell
