"""The versions of Docker that the tests run, and how one is installed on a test host.

Version 20 is Debian 12's 20.10. Versions 26 and 28 come from newer releases, each with its own client, containerd
and Compose. Their runc needs a newer C library, so 26 uses this machine's, and 28 conda-forge's.
Debian testing keeps no old packages, so 28 stands for the version that it has now: 28 or a later one.

No package source has the engine of Docker 29, so version 29 is a stand-in: the engine of 28 with the containerd
image store, which is 29's default, together with the client 29, Compose 5 and buildx. It runs only on lab hosts.
With MESHD_DOCKER_FIREWALL=nftables, the stand-in also imitates 29's optional nftables backend.
"""

import hashlib
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host
from tests.platforms.common import cached
from tests.real.rigs import conda
from tests.support import debian
from tests.support.crashes import daemons

RELEASES = {20: "bookworm", 26: "trixie", 28: "forky"}
"""Docker's major version -> the Debian release that has it."""
VERSIONS = tuple(RELEASES)
STAND_IN = 29
PACKAGES = ("docker.io", "docker-cli", "docker-compose", "containerd")
PROGRAMS = (
    "dockerd",
    "docker-proxy",
    "docker",
    "docker-compose",
    "containerd",
    "containerd-shim-runc-v2",
    "ctr",
)
PLUGINS = "usr/libexec/docker/cli-plugins"
ON_HOST_WITH_NFTABLES = """
case $0 in /usr/sbin/*|/sbin/*) ;; *) echo "$0 changes the firewall: install it on a lab host" >&2; exit 1; esac
sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
for family in ip ip6; do nft -f - <<END
add table $family docker-bridges
delete table $family docker-bridges
table $family docker-bridges {
  chain to-bridge { ct state established,related accept; iifname {docker0, "br-*"} accept; drop; }
  chain from-bridge { accept; }
  map to-bridges { type ifname : verdict; flags interval; elements = {docker0 : jump to-bridge, "br-*" : jump to-bridge}; }
  map from-bridges { type ifname : verdict; flags interval; elements = {docker0 : jump from-bridge, "br-*" : jump from-bridge}; }
  chain filter-FORWARD { type filter hook forward priority filter; oifname vmap @to-bridges; iifname vmap @from-bridges; }
  chain nat-POSTROUTING { type nat hook postrouting priority srcnat; iifname {docker0, "br-*"} oifname != {docker0, "br-*"} masquerade; }
}
END
done
"""
"""Shell commands that prepare a host like one with the nftables backend, whose operator must turn forwarding on.

Like the backend's tables, these accept by default and drop new connections to Docker's bridges. Unlike them, they
do not isolate the bridges from each other, and leave Docker's own published ports to docker-proxy."""


@cache
def installed() -> int:
    """Return the major version of this machine's docker.io package."""
    return major(Path("/usr/sbin/dockerd"))


def major(dockerd: Path) -> int:
    """Return the major version that an engine reports."""
    said = subprocess.run([dockerd, "--version"], capture_output=True, text=True, check=True)
    return int(said.stdout.split()[2].partition(".")[0])


def default() -> int:
    """Return the version for tests that name none: MESHD_DOCKER, or else this machine's."""
    return int(os.environ.get("MESHD_DOCKER") or installed())


def imitates_nftables() -> bool:
    """Return whether the stand-in for Docker 29 imitates the nftables backend."""
    backend = os.environ.get("MESHD_DOCKER_FIREWALL") or "iptables"
    if backend not in ("iptables", "nftables") or (backend == "nftables" and default() != STAND_IN):
        raise ValueError(f"MESHD_DOCKER_FIREWALL must be iptables, or nftables with MESHD_DOCKER={STAND_IN}")
    return backend == "nftables"


def unpacked(version: int) -> Path:
    """Return a folder with the files of the packages of Docker 26 or 28."""
    assert version != STAND_IN, f"the stand-in for Docker {STAND_IN} runs only on lab hosts"
    return debian.unpack(RELEASES[version], *PACKAGES)


def runc_prefix(version: int) -> Path | None:
    """Return the folder with a version's own bin/runc and its libraries, or None if Debian 12's runc will do.

    From 29.5 on, Docker gives each container a time namespace, which Debian 12's runc refuses.
    """
    return conda.install("runc", "runc=1.4") if version >= 28 else None


@cache
def programs(version: int) -> dict[str, Path]:
    """Return the paths of a version's programs by name. The first call for a version may download it."""
    nftables = imitates_nftables()
    if version == STAND_IN:
        return _stand_in_programs(nftables=nftables)
    if version == installed():
        root = Path("/")
    elif version in RELEASES and version > installed():
        root = unpacked(version)
    else:
        usable = sorted({installed(), *(each for each in (*VERSIONS, STAND_IN) if each > installed())})
        raise ValueError(f"this machine cannot run Docker {version}, only {', '.join(map(str, usable))}")
    folders = [root / folder for folder in (PLUGINS, "usr/sbin", "usr/bin")]
    found = {name: next(f / name for f in folders if (f / name).exists()) for name in PROGRAMS}
    if compose := os.environ.get("MESHD_COMPOSE"):
        found["docker-compose"] = _conda_compose(compose)
    prefix = runc_prefix(version) if version != installed() else None
    return found | {"runc": prefix / "bin/runc" if prefix else Path("/usr/bin/runc").resolve()}


def _conda_compose(version: str) -> Path:
    return conda.install("compose", f"docker-compose={version}") / "bin/docker-compose"


def _stand_in_programs(*, nftables: bool) -> dict[str, Path]:
    found = programs(max(RELEASES))
    return found | {
        "dockerd": _stand_in_dockerd(found["dockerd"], nftables=nftables),
        "docker": conda.install("docker-cli", "docker-cli=29.5") / "bin/docker",
        "docker-compose": _conda_compose(os.environ.get("MESHD_COMPOSE") or "5.5"),
        # Compose refuses conda-forge's buildx, which has no version number.
        "docker-buildx": debian.unpack("forky", "docker-buildx") / PLUGINS / "docker-buildx",
    }


def _stand_in_dockerd(dockerd: Path, *, nftables: bool) -> Path:
    """Return a script that runs ``dockerd`` with the stand-in's settings, however a test starts it."""
    lines = ["#!/bin/sh -e"]
    command = [str(dockerd), "--feature=containerd-snapshotter"]
    if nftables:
        # With this variable, 28 writes nftables rules only in containers, for their DNS queries.
        lines += ["export DOCKER_FIREWALL_BACKEND=nftables", ON_HOST_WITH_NFTABLES]
        command += ["--iptables=false", "--ip6tables=false", "--ip-forward=false"]
    script = "\n".join([*lines, f'exec {shlex.join(command)} "$@"\n'])

    def build(folder: Path) -> None:
        (folder / "dockerd").write_text(script)
        (folder / "dockerd").chmod(0o755)

    return cached(f"dockerd-{hashlib.sha256(script.encode()).hexdigest()[:8]}", build) / "dockerd"


def reported(version: int) -> int:
    """Return the major version that the engine of ``version`` really has."""
    version = min(version, max(RELEASES))
    found = major(programs(version)["dockerd"])
    assert found >= version if version == max(RELEASES) else found == version
    return found


def install(host: Host, version: int) -> None:
    """Make a version's programs the ones that a lab host runs. The host's /usr and /etc are its own."""
    found = programs(version)
    plugins = {f"/{PLUGINS}/{name}": name for name in ("docker-compose", "docker-buildx")}
    # /usr/sbin is early on a lab host's PATH.
    links = {f"/usr/sbin/{name}": str(path) for name, path in found.items()}
    if version >= 26:  # Compose 1 is no plugin
        links |= {plugin: str(found[name]) for plugin, name in plugins.items() if name in found}
    script = [f"mkdir -p /{PLUGINS}", *(f"[ ! -L {plugin} ] || rm {plugin}" for plugin in plugins)]
    for link, path in links.items():
        if link == path:  # restore this machine's file, if a link to another version has replaced it
            script.append(
                f"[ -e {link} -a ! -L {link} ] || cp --remove-destination /proc/{os.getpid()}/root{link} {link}"
            )
        else:
            script.append(shlex.join(["ln", "-sf", path, link]))
    if Path("/etc/docker/daemon.json").exists():  # this machine's settings are not Docker's defaults
        script.append("rm -f /etc/docker/daemon.json")
    done = host.run("sh", "-euc", "\n".join(script))
    assert done.returncode == 0, done.stderr


@contextmanager
def lab_up(directory: Path, *flags: str, version: int | None = None) -> Iterator[Lab]:
    """Run ``meshctl lab up FLAGS``, where ``--docker`` starts the given version. Takes the lab down afterwards."""
    version = version or default()

    def lab(*words: str) -> None:
        subprocess.run(
            [Path(sys.executable).with_name("meshctl"), "lab", *words, "--dir", directory], check=True
        )

    try:
        lab("up", *(flag for flag in flags if flag != "--docker"))
        made = Lab.load(directory)
        for host in made.hosts:
            install(host, version)
            daemons.watch_log(host.log)
        lab("up", *flags)  # on a lab that is already up, this only starts Docker
        yield made
    finally:
        lab("down")
