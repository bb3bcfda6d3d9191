"""``meshctl install``: installs the systemd units and kernel settings for a meshd installed with pip.

The files come from the repository's systemd/ directory, which is part of the package. The daemon is started
later, by ``init`` or ``join``.
"""

import json
import os
import re
import subprocess
import sysconfig
from pathlib import Path

import click

from meshctl.errors import CommandError, Failed, os_error_text
from meshctl.output import Invocation
from meshctl.report import note, warn
from meshctl.setup import files, runnable, systemd

LIBRARY = "usr/local/lib"
DOCKER_DOWN = "meshd-docker-down.socket"
ON_DEMAND = (
    DOCKER_DOWN,
    "meshd-acceleration.socket",
    "meshd-clients.socket",
    "meshd-clients.service",
    "meshd-docker-names.socket",
    "meshd-docker-sync.socket",
    "meshd-kubernetes.socket",
    "meshd-kubernetes.service",
    "meshd-runtimes.target",
    "meshd-shutdown.service",
    "meshd-unreachable.service",
)
"""The units that are never enabled, because other units start them."""
TRANSIENT = (
    "meshd-acceleration@.service",
    "meshd-docker-down@.service",
    "meshd-docker-names@.service",
    "meshd-docker-sync@.service",
    "meshd-start-watch.service",
)
"""The units that exit by themselves."""
UNIT_SCRIPTS = ("dns-redirect", "docker-down", "hand-over", "sockets", "start-watch")
# The units run copies outside the virtual environment, because they need these scripts even if it is broken
# or pip has replaced it with another version.
SCRIPT_DIRECTORY = f"{LIBRARY}/meshd"
LIBVIRT_HOOK = "libvirt-hook"
# A hook that SELinux forbids would stop all guests, so such a host gets it only by `meshctl libvirt enable`.
SELINUX_CONFIG = "etc/selinux/config"
PLACES = {
    # The scripts come first, so that an interrupted installation leaves no unit without its script.
    **{script: f"{SCRIPT_DIRECTORY}/{script}" for script in UNIT_SCRIPTS},
    **{unit: f"{LIBRARY}/systemd/system/{unit}" for unit in (*systemd.UNITS, *ON_DEMAND, *TRANSIENT)},
    "meshd.libpod.conf": f"{LIBRARY}/systemd/system/libpod-.scope.d/meshd.conf",
    "00-meshd.network": f"{LIBRARY}/systemd/network/00-meshd.network",
    "00-meshd.link": f"{LIBRARY}/systemd/network/00-meshd.link",
    # This file goes into /etc, because NetworkManager does not read /usr/local.
    "meshd.NetworkManager.conf": "etc/NetworkManager/conf.d/meshd.conf",
    # The packages own meshd.conf in this directory.
    "meshd.needrestart.conf": "etc/needrestart/conf.d/meshd-local.conf",
    LIBVIRT_HOOK: "etc/libvirt/hooks/qemu.d/meshd-local",  # likewise, the packages own the name meshd
    "meshd.sysusers.conf": f"{LIBRARY}/sysusers.d/meshd.conf",
    "meshd.tmpfiles.conf": f"{LIBRARY}/tmpfiles.d/meshd.conf",  # noqa: S108 (not a temporary file)
    "meshd.modules.conf": f"{LIBRARY}/modules-load.d/meshd.conf",
    "90-meshd.conf": f"{LIBRARY}/sysctl.d/90-meshd.conf",
}
"""File name below systemd/ -> installation path, relative to the root."""
ACCEPT_RA = f"{LIBRARY}/sysctl.d/89-meshd-accept-ra.conf"  # the output of the script accept-ra
# This symlink makes docker.service start the socket unit that answers Docker's requests while meshd is down.
DOCKER_WANTS = f"{LIBRARY}/systemd/system/docker.service.wants/{DOCKER_DOWN}"
PACKAGE_UNITS = ("lib/systemd/system/meshd.service", "usr/lib/systemd/system/meshd.service")
# The arguments for `pip install` that error hints suggest, since meshd is on no package index.
SOURCES = "WHEEL, a checkout directory or git+URL"
PROGRAM = re.compile(r"(?m)^(Exec[A-Za-z]*=[+-]*)/opt/meshd/bin/(\S+)")
PLAIN_WORD = re.compile(r"[\w@%+=:,./-]+")  # matches words that need no quotes in a unit's command line

root_option = click.option(
    "--root",
    type=click.Path(file_okay=False, exists=True, path_type=Path),
    default=Path("/"),
    show_default=True,
    help="Root directory of the target system, such as an image. Under any root but /, "
    "only files are changed.",
)


@click.command()
@root_option
@click.pass_obj
def install(invocation: Invocation, root: Path) -> None:
    """Install the systemd units for a meshd that was installed with pip.

    This also creates the daemon's user and directories, and installs sysctl and kernel module settings. It
    does not start the daemon. Run it again after an upgrade to update the files.
    """
    scripts = Path(sysconfig.get_path("scripts"))
    _check_installable(scripts, root)
    written, new = write(scripts, root)
    if not new:
        note("everything is already installed")
    if root == Path("/"):
        _activate_installed_files()
    lines = [
        f"wrote {len(written)} files, most below /{LIBRARY}, for {scripts}/meshd",
        (
            "next: meshctl init (first host) or meshctl join TOKEN; if meshd is already running: "
            "systemctl restart meshd"
        ),
    ]
    document = {"scripts": str(scripts), "written": [str(path) for path in written]}
    invocation.emit(document, lambda: lines)


def shipped_file(name: str) -> Path:
    """Find a unit, drop-in or script: in the package's units/ directory, or below systemd/ in a checkout."""
    packed = Path(__file__).parents[1] / "units"
    if packed.is_dir():
        return packed / name
    return next((Path(__file__).parents[3] / "systemd").rglob(name))


def refuse_if_packaged(root: Path, remedy: str) -> None:
    """Raise Failed if the units were installed by a package, because only its manager may change those."""
    for place in PACKAGE_UNITS:
        if (root / place).exists():
            raise Failed(f"{root / place} was installed by a package", remedy, unchanged=True)


def _check_installable(scripts: Path, root: Path) -> None:
    """Raise Failed if the systemd unit could not run meshd, or if a package of meshd is installed."""
    refuse_if_packaged(root, "remove the package first, or use its meshctl")
    program = scripts / "meshd"
    if not program.is_file():
        what = f"{program} does not exist"
        raise Failed(what, f"install the complete package with pip: {SOURCES}", unchanged=True)
    needed = [program, *runnable.interpreter_files(), Path(__file__)]
    if root == Path("/") and (obstacle := runnable.obstacle(*needed, sandboxed=systemd.is_init_system())):
        raise Failed(
            f"the unit's user cannot run {program}: {obstacle}",
            "use a Python (3.11 or later) and a directory that all users can read: "
            f"/usr/bin/python3 -m venv --clear /opt/meshd; /opt/meshd/bin/pip install {SOURCES}",
            unchanged=True,
        )
    if root == Path("/") and (too_old := _run_script("check-nft")):
        raise Failed(
            too_old[0],
            "upgrade nftables, or the distribution: Debian 12 and Ubuntu 24.04 are new enough",
            unchanged=True,
        )


def write(scripts: Path, root: Path) -> tuple[list[Path], bool]:
    """Install all files, and return their paths and whether any changed. Raises Failed.

    The units are adapted to run the programs in ``scripts``. A file that the operator has masked with a
    symlink to /dev/null, as systemd and NetworkManager allow, stays masked.
    """
    written, new = [], False
    path = root / LIBRARY
    try:
        for name, place in PLACES.items():
            path = root / place
            if name == LIBVIRT_HOOK and (root / SELINUX_CONFIG).exists() and not path.exists():
                continue
            path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            if name in UNIT_SCRIPTS:
                path.parent.chmod(0o755)  # whatever the umask: meshd-docker-down@ does not run as root
            if path.is_symlink() and str(path.readlink()) == os.devnull:
                continue
            text = PROGRAM.sub(
                lambda line: line[1] + _quote_for_unit(scripts / line[2]),
                shipped_file(name).read_text(),
            )
            new |= files.replace_atomically(path, text.encode(), 0o755 if name == LIBVIRT_HOOK else 0o644)
            written.append(path)
        path = root / DOCKER_WANTS
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        if not path.is_symlink():
            path.symlink_to(f"../{DOCKER_DOWN}")
        if root == Path("/"):
            path = root / ACCEPT_RA
            # Keep the accept_ra settings that earlier installs wrote. They are derived from the host's IPv6
            # default route, which may be missing right now.
            lines = {*(path.read_text().splitlines() if path.exists() else ()), *_run_script("accept-ra")}
            new |= files.replace_atomically(
                path, "".join(f"{line}\n" for line in sorted(lines)).encode(), 0o644
            )
            written.append(path)
    except OSError as error:
        raise Failed(
            f"{path} cannot be written: {os_error_text(error)}", "run the command again as root"
        ) from None
    return written, new


def _quote_for_unit(program: Path) -> str:
    """Quote a path for a unit's command line (systemd.service(5), "Command lines")."""
    text = str(program).replace("%", "%%")
    return text if PLAIN_WORD.fullmatch(text) else json.dumps(text, ensure_ascii=False)


def _run_script(name: str) -> list[str]:
    """Run one of the shell scripts that other installers also use, and return the lines that it prints."""
    command = ["/bin/sh", str(shipped_file(name))]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()


def _activate_installed_files() -> None:
    """Make systemd load and apply the installed files. Raises Failed."""
    hint = "the files are written; fix this error, then run the command again"
    systemd.run_command("systemd-sysusers", "meshd.conf", hint=hint)
    folders = [f"--prefix={path}" for path in ("/etc/meshd", "/var/lib/meshd", "/run/meshd")]
    systemd.run_command("systemd-tmpfiles", "--create", *folders, "meshd.conf", hint=hint)
    settings = [f"/{place}" for place in (ACCEPT_RA, PLACES["90-meshd.conf"])]
    try:
        systemd.run_command("/bin/sh", str(shipped_file("apply-sysctl")), *settings, hint=hint)
    except CommandError as error:
        warn(f"{error.what}; meshctl status shows what is missing on this host")
    for line in _run_script("check-docker"):
        warn(line)
    if systemd.is_init_system():
        systemd.run_command("systemctl", "daemon-reload", hint=hint)
        for line in _run_script("load-drop-ins"):
            warn(line)
