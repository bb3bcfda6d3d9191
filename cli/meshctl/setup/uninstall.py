"""``meshctl uninstall``: removes the installed files, and with --purge all other traces of meshd."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

import click

from meshctl import cutoff
from meshctl.client import Client
from meshctl.errors import CommandError, Failed, Unreachable, os_error_text
from meshctl.lab.cluster import current_host as lab_host
from meshctl.output import Invocation, forget_host_command_line
from meshctl.report import warn
from meshctl.setup import dockernetworks, install, systemd

STATE = (
    "etc/meshd",
    "etc/meshd-kubernetes",
    "var/lib/meshd",
    "var/lib/meshd-compose",
    "run/meshd",
    "opt/cni/bin/meshd",
    "etc/cni/net.d/10-meshd.conflist",
    "etc/modules-load.d/meshd-kubernetes.conf",
    "usr/local/lib/netavark/meshd",
    "usr/sbin/meshd-purge",  # left by an erased RPM
)
RPM_ONLY_FILE = "usr/lib/meshd/meshd-purge"


@click.command()
@install.root_option
@click.option(
    "--purge",
    is_flag=True,
    help="Also remove the configuration, keys, state, the daemon's user, its kernel objects and its "
    "Docker networks. "
    "This disconnects all endpoints on this host: they are listed first, and on a terminal you are asked.",
)
@cutoff.yes_option
@click.pass_obj
def uninstall(invocation: Invocation, root: Path, purge: bool, yes: bool) -> None:
    """Stop the daemon and remove the files that `meshctl install` wrote.

    The configuration, state and kernel objects are kept unless you give --purge. To remove a host
    permanently, run `meshctl leave` first.
    """
    here = root == Path("/")
    if purge or not any((root / place).exists() for place in install.PLACES.values()):
        install.refuse_if_packaged(root, _package_removal_hint(root))
    if here and purge:
        _confirm_purge(invocation, yes)
    name = name_if_member(invocation.client) if here and purge else ""
    if here:
        _stop_daemon()
    _remove_paths(root, [install.DOCKER_WANTS])
    removed = _remove_paths(root, (*install.PLACES.values(), install.ACCEPT_RA))
    with contextlib.suppress(OSError):  # it is missing, or has the operator's files too
        (root / install.SCRIPT_DIRECTORY).rmdir()
    if here and systemd.is_init_system():
        systemd.run_command("systemctl", "daemon-reload", hint="the files are removed")
        _run_script(
            dockernetworks.release_script_argv(
                *(["purge"] if purge else ["warn", "meshctl uninstall --purge"])
            )
        )
    if purge:
        removed += _purge(root)
    elif here and (left := _count_endpoint_veths()):
        warn(
            f"{left} endpoint(s) on this host stay connected for now, "
            "but meshd no longer repairs their networking"
        )
    if name:
        warn(f"{name} had not left its cluster; on another host: {forget_host_command_line(name)}")
    kept = "nothing is left" if purge else "/etc/meshd, /var/lib/meshd and the user meshd are kept"
    document = {"removed": [str(path) for path in removed]}
    invocation.emit(document, lambda: [f"removed {len(removed)} files; {kept}"])


def _package_removal_hint(root: Path) -> str:
    if (root / RPM_ONLY_FILE).exists():
        return "dnf remove --noautoremove meshd; to purge it, then run meshd-purge"
    return "apt remove meshd, or apt purge meshd"


def _count_endpoint_veths() -> int:
    """Count the endpoints' veth pairs, which needs no daemon."""
    return len(list(Path("/sys/class/net").glob("mh*")))


def _confirm_purge(invocation: Invocation, yes: bool) -> None:
    with contextlib.suppress(Unreachable):
        if cutoff.confirm_disconnect(invocation, None, yes=yes):
            return
    if count := _count_endpoint_veths():
        warn(
            f"this disconnects {count} endpoint(s) on this host; "
            "they cannot be listed because meshd is not reachable"
        )
        if not yes:
            cutoff.ask_to_continue(invocation)


def name_if_member(client: Client) -> str:
    """Return this host's name if its cluster has other live members. Return "" if not, or on any error."""
    try:
        rows = client.get("members")
    except CommandError:
        return ""
    if not any(row.get("state") in ("alive", "suspect") and not row.get("self") for row in rows):
        return ""
    return next((str(row["name"]) for row in rows if row.get("self")), "")


def _stop_daemon() -> None:
    """Stop this host's daemon and its sockets. Raises Failed."""
    if systemd.is_init_system():
        units = [
            unit for unit in (*systemd.UNITS, *install.ON_DEMAND) if Path("/", install.PLACES[unit]).exists()
        ]
        if units:
            systemd.run_command(
                "systemctl", "disable", "--now", *units, hint="nothing was removed; run as root"
            )
            # This unit stands in for a stopped daemon.
            systemd.run_command("systemctl", "stop", "meshd-docker-names@*", hint="nothing was removed")
    elif (host := lab_host()) is not None:
        host.stop()


def _remove_paths(root: Path, places: Iterable[str]) -> list[Path]:
    """Remove files and directories under ``root``, and return those that existed. Raises Failed.

    Symlinks are not followed, because they may point outside ``root``. A mount point is only emptied.
    """
    removed = []
    path = root
    try:
        for place in places:
            path = root / place
            if path.is_symlink():
                if path.is_dir():
                    warn(f"{path} was a symbolic link: the contents of {path.readlink()} were kept")
                path.unlink()
            # is_dir() is needed because since Python 3.12, is_mount() can be true for a file on overlayfs.
            elif path.is_dir() and path.is_mount():
                for inside in path.iterdir():
                    shutil.rmtree(inside) if inside.is_dir() and not inside.is_symlink() else inside.unlink()
            elif path.is_dir():
                shutil.rmtree(path)
            elif path.exists():
                path.unlink()
            else:
                continue
            removed.append(path)
    except OSError as error:
        raise Failed(
            f"{path} cannot be removed: {os_error_text(error)}", "run the command again as root"
        ) from None
    return removed


def _run_script(command: list[str]) -> None:
    """Run a script that the packages also use, and pass on its warnings."""
    for line in subprocess.run(command, capture_output=True, text=True, check=False).stderr.splitlines():
        warn(line.removeprefix("meshd: warning: "))


def _purge(root: Path) -> list[Path]:
    """Remove the state, configuration, user and kernel objects. Return the removed paths. Raises Failed."""
    if root != Path("/"):
        return _remove_paths(root, STATE)
    _run_script(["/bin/sh", str(install.shipped_file("forget"))])
    removed = _remove_paths(root, STATE)
    if userdel := shutil.which("userdel", path="/usr/sbin:/sbin"):
        for user in ("meshd", "meshd-kubernetes"):
            subprocess.run([userdel, user], capture_output=True, check=False)  # there may be no such user
    return removed
