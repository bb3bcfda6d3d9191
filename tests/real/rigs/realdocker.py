"""Docker engines for tests, on the hosts of a lab. MESHD_DOCKER chooses the version (tests/support/dockers.py).

An engine has Docker's default settings, except for where it keeps its files and control groups. It sees its lab
host's files, including /etc/resolv.conf and /etc/docker/daemon.json. containerd is started separately, so that
dockerd alone can be killed and is back within a second.
"""

import io
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.docker import _cgroup_mounts
from meshctl.lab.host import Host, wait_for
from tests.support import dockers

SURROUNDINGS = """
mkdir -p /run/containerd
mount -t tmpfs tmpfs /run/containerd
mount -t tmpfs tmpfs /run/docker
mkdir /run/docker/plugins
mount --bind "$2" /run/docker/plugins
ln -sf "$1/docker.sock" /run/docker.sock
exec containerd --config "$1/containerd.toml" --root "$1/containerd" --state /run/containerd
"""
"""A script that starts containerd in a new mount namespace, whose run-time folders are empty as after a boot.

Its arguments are the engine's folder and the folder of the host's plugin socket."""
CONTAINERD_SOCKET = "/run/containerd/containerd.sock"

CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri"]
"""

IMAGE = "box"
APPLETS = ("sh", "sleep", "ping", "ip", "nc", "cat", "wget", "true", "arping", "httpd")
START_S = 40.0  # dockerd waits up to 30 s for what a killed one left
COMMAND_S = 120.0  # rm of a container whose plugin is away takes 45


class Engine:
    """dockerd and containerd on one host. ``version`` is Docker's major version: 20, 26, 28 or 29.

    On the host, ``docker`` and ``docker-compose`` are then of that version, and reach this engine by default.
    """

    def __init__(self, host: Host, directory: Path, version: int | None = None) -> None:
        self.host = host
        self.version = version or dockers.default()
        self.client = str(dockers.programs(self.version)["docker"])
        self.compose = str(dockers.programs(self.version)["docker-compose"])
        dockers.install(host, self.version)
        self.dir = directory
        self.dir.mkdir(parents=True)
        self.socket = self.dir / "docker.sock"
        self.log = self.dir / "dockerd.log"
        self._containerd: subprocess.Popen[bytes] | None = None
        self._dockerd: subprocess.Popen[bytes] | None = None

    # --- life -------------------------------------------------------------------------------------------------
    def up(self, *flags: str) -> None:
        """Start both daemons and make the image."""
        # Docker sets the policy of FORWARD to DROP only if it turns on forwarding itself, as it does on real hosts.
        wires.set_sysctls(self.host.ns, {"ipv4/ip_forward": "0"})
        self.begin(*flags)
        self.well("import", "-c", 'CMD ["sleep","100000"]', str(image(self.dir.parent)), IMAGE)

    def begin(self, *flags: str, between: Callable[[], None] = lambda: None) -> None:
        """Start both daemons, as a booting machine does. ``between`` runs once the engine's mounts exist."""
        (self.dir / "containerd.toml").write_text(CONTAINERD)
        with (self.dir / "containerd.log").open("ab") as log:
            self._containerd = subprocess.Popen(
                self.host.argv("unshare", "--mount", "--propagation", "slave", "sh", "-euc",
                               _cgroup_mounts() + SURROUNDINGS, "sh", str(self.dir), str(self.host.plugin.parent)),
                env=self.host.environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        try:
            wait_for("containerd listens", START_S, lambda: self.inside("test", "-S", CONTAINERD_SOCKET) == 0)
            between()
            self.start(*flags)
        except Failed as error:
            raise Failed(f"{error.what}\n{self.tail()}") from None

    def start(self, *flags: str) -> None:
        """Start dockerd, and wait until it answers."""
        command = [
            "dockerd", "--host", f"unix://{self.socket}", "--containerd", CONTAINERD_SOCKET,
            "--data-root", str(self.dir / "data"), "--exec-root", "/run/docker", "--pidfile", str(self.dir / "pid"),
            "--cgroup-parent", f"/{self.host.ns}", *flags,
        ]  # fmt: skip
        with self.log.open("ab") as log:
            self._dockerd = subprocess.Popen(
                self.argv(*command), stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                env={**self.host.environment(), "DOCKER_RAMDISK": "1"},  # no pivot_root where the root is a ramdisk
            )  # fmt: skip
        wait_for("dockerd answers", START_S, lambda: self.docker("version").returncode == 0)

    def stop(self) -> None:
        """End dockerd as systemd does; its containers end unless it runs with --live-restore."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """End dockerd as the kernel's out-of-memory killer would."""
        self._end(signal.SIGKILL)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend dockerd. Its socket still takes connections, and its containers keep running."""
        assert self._dockerd is not None
        self._dockerd.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._dockerd.send_signal(signal.SIGCONT)

    def _end(self, number: signal.Signals) -> None:
        if self._dockerd is not None:
            self._dockerd.send_signal(number)
            self._dockerd.wait(timeout=60)
            self._dockerd = None

    def crash(self) -> None:
        """End all at once, containers included: a power cut. What is on disk stays."""
        self.kill()
        for pid in self._processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self._containerd is not None:
            self._containerd.wait()
            self._containerd = None
        for leftover in (self.dir / "pid", self.socket):
            leftover.unlink(missing_ok=True)

    def _processes(self) -> list[int]:
        """List what runs in the engine's mount namespace, or in a control group of the host's."""
        assert self._containerd is not None
        mine = os.readlink(f"/proc/{self._containerd.pid}/ns/mnt")
        found = []
        for entry in Path("/proc").iterdir():
            with suppress(OSError):
                if entry.name.isdigit() and (
                    os.readlink(entry / "ns/mnt") == mine
                    or f"/{self.host.ns}/" in (entry / "cgroup").read_text()
                ):
                    found.append(int(entry.name))
        return found

    def down(self) -> None:
        """End everything; what is gone already is no error."""
        if self._dockerd is not None:
            with suppress(subprocess.TimeoutExpired):
                for container in self.docker("ps", "-aq").stdout.split():
                    self.docker("rm", "-f", container)
        if self._containerd is not None:
            self.crash()
        for tree in Path("/sys/fs/cgroup").glob(f"*/{self.host.ns}"):
            for group in sorted((p for p in tree.rglob("*") if p.is_dir()), reverse=True):
                with suppress(OSError):
                    group.rmdir()
            with suppress(OSError):
                tree.rmdir()
        shutil.rmtree(self.dir, ignore_errors=True)

    # --- commands ---------------------------------------------------------------------------------------------
    def argv(self, *command: str) -> list[str]:
        """Return the command line that runs a command in the engine's namespaces."""
        assert self._containerd is not None
        return ["nsenter", f"--target={self._containerd.pid}", "--mount", "--uts", "--net", "--", *command]

    def inside(self, *command: str) -> int:
        """Run a command in the engine's namespaces and return its exit status."""
        return subprocess.run(
            self.argv(*command), stdin=subprocess.DEVNULL, capture_output=True, check=False
        ).returncode

    def docker(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Run ``docker ARGS`` on this engine, whatever its exit status."""
        return subprocess.run(
            [self.client, "--host", f"unix://{self.socket}", *args], stdin=subprocess.DEVNULL, capture_output=True,
            text=True, check=False, timeout=COMMAND_S,
        )  # fmt: skip

    def well(self, *args: str) -> str:
        """Run ``docker ARGS`` and return what it says. Raises Failed with its error."""
        done = self.docker(*args)
        if done.returncode:
            raise Failed(f"docker {' '.join(args)} on {self.host.name}: {done.stderr.strip()}\n{self.tail()}")
        return done.stdout.strip()

    def refused(self, *args: str) -> str:
        """Run ``docker ARGS``, which must fail, and return the error that its user sees."""
        done = self.docker(*args)
        assert done.returncode != 0, done.stdout
        return done.stderr.strip()

    def join(self, network: str, *flags: str) -> None:
        """Make the Docker network that is a network of the cluster, as docs/runtimes/docker.md says."""
        self.host.json("docker", "create", network, "--host", f"unix://{self.socket}", *flags)

    def run(self, name: str, network: str, *flags: str, command: tuple[str, ...] = ()) -> None:
        """Run a container that sleeps, or ``command``."""
        self.well("run", "-d", "--name", name, "--network", network, *flags, IMAGE, *command)

    def networks(self, name: str) -> dict[str, Any]:
        """Return what Docker says of a container's networks."""
        found: dict[str, Any] = json.loads(
            self.well("inspect", "-f", "{{json .NetworkSettings.Networks}}", name)
        )
        return found

    def ip(self, name: str, network: str, family: int = 4) -> str:
        """Return a container's address."""
        found = self.networks(name)[network]
        return str(found["IPAddress"] if family == 4 else found["GlobalIPv6Address"])

    def pings(self, name: str, address: str, count: int = 3) -> bool:
        """Ping from within a container; True if no ping was lost, the first included."""
        done = self.docker("exec", name, "ping", "-c", str(count), "-i", "0.2", "-W", "2", address)
        return f" {count} packets received" in done.stdout

    def running(self, name: str) -> bool:
        """Tell whether a container runs."""
        return self.docker("inspect", "-f", "{{.State.Running}}", name).stdout.strip() == "true"

    def endpoints(self) -> list[dict[str, Any]]:
        """Return what meshd knows of this engine's endpoints."""
        found = self.host.get("endpoints", host=self.host.name)
        return [each for each in found if each["runtime"] == "docker"]

    @contextmanager
    def names_are_read(self) -> Iterator[list[subprocess.Popen[bytes]]]:
        """Do what meshd-docker-names.socket does: start its program for each connection of the daemon's.

        Yields the list of the programs that were started.
        """
        config, started = self.dir / "names.toml", []
        config.write_text(f'[docker]\nsocket = "{self.socket}"\n')

        def start(peer: socket.socket) -> subprocess.Popen[bytes]:
            argv = self.argv(sys.executable, "-m", "meshd", "--config", str(config), "--docker-names")
            started.append(subprocess.Popen(["nice", "-n", "-10", *argv], stdin=peer))  # the unit's Nice=
            return started[-1]

        with self._activated("docker-names.sock", start):
            yield started

    @contextmanager
    def networks_are_synced(self) -> Iterator[None]:
        """Turn on [docker] sync_networks for this engine, and do what meshd-docker-sync.socket does."""
        host = self.host
        argv = host.argv(
            sys.executable, "-m", "meshd", "--config", str(host.dir / "etc/meshd.toml"), "--docker-sync"
        )

        def start(peer: socket.socket) -> subprocess.Popen[bytes]:
            return subprocess.Popen(argv, env=host.environment(), stdin=peer, stdout=peer, stderr=peer)

        def restart(*, sync: bool) -> None:
            host.stop()
            host.configure(docker={"socket": str(self.socket), "sync_networks": sync})
            host.start()

        with self._activated("docker-sync.sock", start):
            restart(sync=True)
            try:
                yield
            finally:
                restart(sync=False)

    @contextmanager
    def _activated(
        self, name: str, start: Callable[[socket.socket], subprocess.Popen[bytes]]
    ) -> Iterator[None]:
        """Listen on a socket in the daemon's run folder, and call ``start`` for each connection."""
        path = self.host.dir / "run" / name
        programs: list[subprocess.Popen[bytes]] = []

        def serve() -> None:
            with suppress(OSError):  # closed
                while True:
                    connection, _ = listener.accept()
                    with connection:
                        programs.append(start(connection))

        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            path.chmod(0o666)
            listener.listen()
            thread = threading.Thread(target=serve)
            thread.start()
            try:
                yield
            finally:
                listener.shutdown(socket.SHUT_RDWR)
                thread.join()
                path.unlink()
                for program in programs:
                    program.terminate()
                    program.wait()

    def tail(self, lines: int = 12) -> str:
        """Return the last lines of dockerd's log."""
        return (
            "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:]) if self.log.exists() else ""
        )


def image(directory: Path) -> Path:
    """Make a root file system of busybox alone, once a folder; no registry is asked. Raises Failed without busybox."""
    path = directory / "image.tar"
    if path.exists():
        return path
    busybox = shutil.which("busybox", path="/bin:/usr/bin")
    if busybox is None:
        raise Failed("busybox is not installed", "make setup installs busybox-static")
    with tarfile.open(path, "w") as tar:
        for folder in ("bin", "etc", "tmp"):
            made = tarfile.TarInfo(folder)
            made.type, made.mode = tarfile.DIRTYPE, 0o755
            tar.addfile(made)
        program = tarfile.TarInfo("bin/busybox")
        code = Path(busybox).read_bytes()
        program.size, program.mode, program.mtime = len(code), 0o755, int(time.time())
        tar.addfile(program, io.BytesIO(code))
        for applet in APPLETS:
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    return path
