"""Finds and removes Docker's networks once the daemon has stopped for good (the script release-docker)."""

import subprocess

from meshctl.setup import install, systemd


def release_script_argv(*arguments: str) -> list[str]:
    """Return the script's command line."""
    return ["/bin/sh", str(install.shipped_file("release-docker")), *arguments]


def meshd_network_names() -> list[str]:
    """Return the names of Docker's networks of the driver meshd, or nothing if Docker is not running."""
    return subprocess.run(
        release_script_argv("list"), capture_output=True, text=True, check=False
    ).stdout.split()


def wrap_removal_command(removal: list[str]) -> list[str]:
    """Wrap a docker command that removes a network, so that it also works after `meshctl leave`."""
    is_down = (
        systemd.is_init_system() and systemd.is_active(install.DOCKER_DOWN) and systemd.is_daemon_stopped()
    )
    return release_script_argv("run", *removal) if is_down else removal
