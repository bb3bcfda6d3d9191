"""A lab: a cluster of hosts in namespaces on this machine, each running a real meshd.

The cluster is formed with the commands that an operator would use: ``meshctl init``, ``token`` and ``join``.
Later commands find the lab through its lab.json.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

from meshctl.errors import Failed
from meshctl.lab import daemon, docker, privileges, wireguard, wires
from meshctl.lab.files import ROOT
from meshctl.lab.homes import Home
from meshctl.lab.homes import make as make_home
from meshctl.lab.host import OPERATOR_CODE, Host

DEFAULT_DIR = ROOT / "default"
HOST_VARIABLE = "MESHD_LAB_HOST"  # `meshctl lab exec` sets this variable to the lab host's directory
HOSTS_MAX = 200  # hosts get 192.0.2.1 to 192.0.2.200; in practice, memory limits a lab to fewer
STARTING_AT_ONCE = 4  # if all daemons of a large lab started together, they would time out


class Lab:
    """A set of hosts on one LAN, or in homes behind it. Containers are additional network namespaces."""

    def __init__(
        self, directory: Path, lab: str, hosts: int, underlay: int = 4, homes: Sequence[Home] = ()
    ) -> None:
        os.umask(0o022)  # the daemons' user must be able to read the files created here
        self.dir = directory
        self.id = lab
        self.underlay = underlay
        self.homes = tuple(homes)
        self.lan = wires.lan_namespace(lab)
        # Extra bind mounts (source -> mount point) for the daemons. A change takes effect when a daemon next
        # starts.
        self.mounts: dict[Path, Path] = {}
        self.hosts = [Host(self, number) for number in range(1, hosts + 1)]
        self._wireguards: list[subprocess.Popen[bytes]] = []

    @classmethod
    def up(
        cls,
        hosts: int = 3,
        directory: Path = DEFAULT_DIR,
        *,
        underlay: int = 4,
        mtu: int = wires.UNDERLAY_MTU,
        bare: bool = False,
        homes: Sequence[Home] = (),
    ) -> "Lab":
        """Create the namespaces, start the daemons and form a cluster. On failure, remove everything again.

        ``underlay`` is the IP version that the hosts use, 4 or 6, and ``mtu`` is the LAN's MTU. With
        ``bare``, no cluster is formed. The hosts of ``homes`` are behind NAT. Raises Failed if a lab is
        already up in ``directory``, or if a step fails.
        """
        privileges.check("meshctl lab up")
        if not 1 <= hosts <= HOSTS_MAX:
            raise Failed(f"a lab has 1 to {HOSTS_MAX} hosts, not {hosts}; nothing was created")
        if (directory / "lab.json").exists():
            there = cls.load(directory)
            options = "--layout sites" if there.homes else f"--hosts {len(there.hosts)}"
            what = f"a lab is already up in {directory}, with {options}; nothing was created"
            raise Failed(what, "run meshctl lab down, or choose another --dir")
        if directory.exists() and any(directory.iterdir()):
            what = f"{directory} is not empty; nothing was created"
            raise Failed(what, "choose an empty or new directory with --dir")
        if homes:
            wireguard.check()
        lab = cls(directory, wires.new_id(), hosts, underlay, homes)
        try:
            lab._build(mtu)
            if not bare:
                lab._form_cluster()
        except BaseException:
            lab.down()
            raise
        return lab

    @classmethod
    def load(cls, directory: Path = DEFAULT_DIR) -> "Lab":
        """Load the lab that is up in ``directory``. Raises Failed if there is none."""
        try:
            saved = json.loads((directory / "lab.json").read_text())
            homes = [Home(h["number"], tuple(h["hosts"]), h["random_ports"]) for h in saved.get("homes", ())]
            return cls(directory, saved["id"], len(saved["hosts"]), saved["underlay"], homes)
        except FileNotFoundError:
            raise Failed(f"no lab is up in {directory}", "meshctl lab up") from None
        except (ValueError, KeyError, TypeError) as error:
            raise Failed(f"{directory / 'lab.json'} cannot be read: {error}") from None

    def _save(self) -> None:
        hosts = [{"name": host.name, "ns": host.ns} for host in self.hosts]
        fresh = self.dir / "lab.json.new"
        saved = {
            "id": self.id,
            "underlay": self.underlay,
            "hosts": hosts,
            "homes": [*map(asdict, self.homes)],
        }
        fresh.write_text(json.dumps(saved, indent=1))
        fresh.rename(self.dir / "lab.json")

    def _build(self, mtu: int) -> None:
        ROOT.mkdir(mode=0o755, exist_ok=True)
        self.dir.mkdir(mode=0o755, parents=True, exist_ok=True)
        self._save()  # write lab.json first, so that `lab down` can clean up if a later step fails
        for host in self.hosts:
            for tree in ("etc", "state", "run/plugins"):
                (host.dir / tree).mkdir(parents=True)
            for tree in ("etc", "state", "run"):
                daemon.chown_to_daemon(host.dir / tree)
        wires.make_lan(self.id, 0, mtu)
        for host in self.hosts:
            if not host.home:
                wires.make_host(self.id, host.number, mtu)
        for home in self.homes:
            make_home(self.id, home, mtu)
        for host in self.hosts:
            host.open()
        for host in self.hosts:
            host.wait_open()

    def _form_cluster(self) -> None:
        first, *others = self.hosts
        code = self._write_config(first, "init").get("operator_code", "")
        (self.dir / OPERATOR_CODE).write_text(code)
        first.start()
        if others:
            token = first.json("token", "--shared")["token"]
            for number, host in enumerate(others):
                if number >= STARTING_AT_ONCE:
                    others[number - STARTING_AT_ONCE].wait_ready()
                self._write_config(host, "join", token)
                host.begin()
            for host in others:
                host.wait_ready()
        if self.homes:
            self.provide_wireguard(*self.hosts)
        for host in self.hosts:
            host.wait_alive(len(self.hosts))

    def provide_wireguard(self, *hosts: Host) -> None:
        """Start wireguard-go on these running hosts, unless the kernel has WireGuard."""
        if not wireguard.in_kernel():
            self._wireguards += map(wireguard.start, hosts)

    def _write_config(self, host: Host, *command: str) -> Any:
        """Run `meshctl init` or `join` to fill the lab host's /etc/meshd, and return the JSON output."""
        bind = () if host.home else ("--bind", host.address)
        options = ("--name", host.name, *bind, "--config-dir", str(host.dir / "etc"))
        done = host.meshctl("-o", "json", *command, *options)
        if done.returncode:
            raise Failed(f"meshctl {command[0]} on {host.name}: {done.stderr.strip()}")
        host.configure(gossip={"keyring": "/etc/meshd/keyring"}, log={"format": "console"})
        return json.loads(done.stdout)

    def host(self, name: str) -> Host:
        """Return the host of that name. Raises Failed."""
        for host in self.hosts:
            if host.name == name:
                return host
        raise Failed(f"no host {name} in this lab", f"the hosts are {', '.join(h.name for h in self.hosts)}")

    def container(self, name: str) -> str:
        """Create a namespace for a container and return its name in /run/netns."""
        return wires.make_container(self.id, name)

    def down(self) -> None:
        """Stop the daemons, and remove the namespaces and the directory. Missing ones are ignored."""
        for host in self.hosts:
            with suppress(Failed):
                host.kill()
            host.close()
        wires.remove(self.id)
        while self._wireguards:
            self._wireguards.pop().wait()  # it was killed with its host's namespace
        for host in self.hosts:
            docker.remove_cgroups(host)
            shutil.rmtree(host.dir, ignore_errors=True)
        for name in ("lab.json", "lab.json.new", OPERATOR_CODE):
            (self.dir / name).unlink(missing_ok=True)
        with suppress(OSError):
            self.dir.rmdir()  # this fails, and so keeps the directory, if it has files that are not the lab's


def current_host() -> Host | None:
    """Return the lab host on which `meshctl lab exec` started this process, or None."""
    folder = os.environ.get(HOST_VARIABLE)
    return Lab.load(Path(folder).parent).host(Path(folder).name) if folder else None
