"""Runs a Docker engine on each host of a lab (``meshctl lab up --docker``).

Each engine is PID 1 of its own PID namespace, so its containers exit with it. Its data is in the lab host's
/run. A lab cannot reach a registry, so a ``busybox`` image is built from this machine's busybox.
"""

import io
import os
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from meshctl import children, packages
from meshctl.errors import Failed
from meshctl.lab import files
from meshctl.lab.host import Host, wait_for

START_S = 120.0
END_S = 30.0
CGROUPS = Path("/sys/fs/cgroup")
PACKAGES = {
    "dockerd": packages.DOCKER,
    "busybox": packages.BUSYBOX,
    "systemd-socket-activate": packages.SYSTEMD,
}

ENGINE = """
cgroup=$1
shift
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
nice -n -10 systemd-socket-activate --inetd --accept --listen /run/meshd/docker-names.sock \
  "$@" --config /dev/null --docker-names &
# On a real host, Docker finds forwarding off, and therefore sets the policy of FORWARD to DROP.
[ -e /run/docker.json ] || echo 0 >/proc/sys/net/ipv4/ip_forward
echo '{}' >/run/docker.json
export DOCKER_RAMDISK=1  # pivot_root fails if this machine runs from a ramdisk
exec dockerd --config-file /run/docker.json --data-root /run/docker-data \
  --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/$cgroup"
"""
"""A shell script that starts dockerd. Its arguments are the name of the host's cgroup and meshd's command.

As on the rest of the host, only network sysctls are writable. systemd-socket-activate stands in for
meshd-docker-names.socket, and gives the helper the same priority as its unit does.
"""


def check() -> None:
    """Raise Failed unless the programs that ``start`` needs are installed."""
    if missing := [program for program in PACKAGES if _find_program(program) is None]:
        hint = packages.install_hint(*(PACKAGES[program] for program in missing))
        raise Failed(f"--docker needs {', '.join(missing)}; nothing was created", hint)
    # A dynamically linked ELF file names its loader near the start.
    if b"ld-linux" in Path(_find_program("busybox") or "").read_bytes()[:4096]:
        raise Failed(
            "--docker needs a statically linked busybox; nothing was created",
            packages.install_hint(packages.BUSYBOX),
        )


def start(hosts: Sequence[Host]) -> None:
    """Start an engine on each host that has none. Raises Failed."""
    meshd = children.module_command_line("meshd")
    starting = [host for host in hosts if not _is_engine_running(host)]
    for host in starting:
        script = _cgroup_mounts() + ENGINE
        alone = ("unshare", "--pid", "--fork", "--mount-proc", "--propagation", "slave")
        with (host.dir / "docker.log").open("ab") as log:
            subprocess.run(
                ["setsid", "--fork", *host.argv(*alone, "sh", "-euc", script, "sh", host.ns, *meshd)],
                env=host.environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True,
            )  # fmt: skip
    for host in starting:
        _wait_for_engine(host)
        os.chown(host.dir / "run" / "docker-names.sock", files.LAB_UID, files.LAB_UID)
        (host.dir / "busybox.tar").write_bytes(_image())
        done = _run_docker(host, "import", "--change", 'CMD ["sh"]', str(host.dir / "busybox.tar"), "busybox")
        if done.returncode:
            raise Failed(f"Docker on {host.name} did not import the image: {done.stderr.strip()}")


def remove_cgroups(host: Host) -> None:
    """Remove the control groups of a host's containers, once the host's processes have been killed."""
    trees = [*CGROUPS.glob(host.ns), *CGROUPS.glob(f"*/{host.ns}")]

    def removed() -> bool:
        for folder, _, _ in (each for tree in trees for each in os.walk(tree, topdown=False)):
            with suppress(OSError):  # rmdir fails while the cgroup still has processes
                os.rmdir(folder)
        return not any(tree.exists() for tree in trees)

    with suppress(Failed):  # on a timeout, leave the control groups behind: they do no harm
        wait_for(f"the containers of {host.name} have exited", END_S, removed)


def _wait_for_engine(host: Host) -> None:
    try:
        wait_for(f"Docker answers on {host.name}", START_S, lambda: _is_engine_running(host))
    except Failed as error:
        raise Failed(error.what, f"see {host.dir / 'docker.log'}; meshctl lab down removes the lab") from None


def _run_docker(host: Host, *words: str) -> subprocess.CompletedProcess[str]:
    return host.run("docker", "--host", "unix:///run/docker.sock", *words)


def _is_engine_running(host: Host) -> bool:
    return (
        host.run("test", "-S", "/run/docker.sock").returncode == 0
        and _run_docker(host, "version").returncode == 0
    )


def _find_program(program: str) -> str | None:
    return shutil.which(program, path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")


def _cgroup_mounts() -> str:
    """Return shell commands that mount this machine's cgroups on a lab host, whose fresh /sys lacks them."""
    commands = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, place, kind, options, *_ = line.split()
        if Path(place).is_relative_to(CGROUPS):
            writable = ",".join(option for option in options.split(",") if option != "ro")
            commands += [["mkdir", "-p", place], ["mount", "-t", kind, "-o", writable, kind, place]]
    return "".join(f"{shlex.join(command)}\n" for command in commands)


def _image() -> bytes:
    """Return a root file system that holds only this machine's busybox, as a tar archive."""
    busybox = Path(_find_program("busybox") or "busybox").resolve()
    applets = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True).stdout.split()
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(busybox, "bin/busybox")
        for name in ("etc", "tmp"):
            folder = tarfile.TarInfo(name)
            folder.type = tarfile.DIRTYPE
            folder.mode = 0o755
            tar.addfile(folder)
        for name in set(applets) - {"busybox"}:
            link = tarfile.TarInfo(f"bin/{name}")
            link.type = tarfile.SYMTYPE
            link.linkname = "busybox"
            tar.addfile(link)
    return archive.getvalue()
