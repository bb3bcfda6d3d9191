"""meshd installed by pip on a host booted by systemd, by docs/start/install.md's lines and by what `make install` runs: up, down
and gone. The main commands must work from a wheel as they do from the Debian package."""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshd.features.acceleration import loader
from tests.real.rigs import conda
from tests.real.rigs.booted import ROOT, WRITABLE_CGROUPS, BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    NETWORK,
    UNIT_S,
    VERSION,
    Container,
    ask,
    install,
    main_pid,
    wait_alive,
    wait_in_sync,
    wait_ready,
)
from tests.real.rigs.realdocker import image
from tests.support import manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

WHEELS = "/root/wheels"
OTHER_PYTHON = "cp -L /usr/bin/python3 /usr/local/bin/python-site; PYTHON=python-site systemd/install"
INSTALL_COMMANDS = manual.lines(
    manual.sections(manual.page("docs/start/install.md"))["By pip, or from a checkout"]
)
DELETE_PROGRAM = manual.example(manual.page("docs/start/install.md"), "rm -r /opt/meshd")


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the wheels of meshd and its dependencies, both the newest and the pinned ones, and the pins."""
    wheels = tmp_path_factory.mktemp("wheels")
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    pip = [sys.executable, "-m", "pip", "-q", "--disable-pip-version-check"]
    pins = shutil.copy(ROOT / ".ci/constraints.txt", wheels)
    for options in ([], ["--constraint", pins]):
        command = [*pip, "wheel", "--wheel-dir", wheels, *options, ROOT, *build]
        subprocess.run(command, check=True, stdin=subprocess.DEVNULL)
    return wheels


def prepare(host: BootedHost) -> None:
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.add_disk("/var/lib/docker")


@pytest.fixture
def host(wheels: Path, request: pytest.FixtureRequest) -> Iterator[BootedHost]:
    """A booted host with python3-venv, the packages in the fixture's parameter, and the wheels."""
    lan = BootedLan(1, ["python3-venv", *getattr(request, "param", ())], prepare)
    try:
        (only,) = lan.hosts
        shutil.copytree(wheels, only.root / WHEELS.lstrip("/"))
        yield only
    finally:
        lan.remove()


def assert_libraries_are_pinned(host: BootedHost) -> None:
    installed = host.sh("/opt/meshd/bin/pip freeze --exclude meshd-network").lower().replace("_", "-")
    assert {*installed.split()} <= {*(ROOT / ".ci/constraints.txt").read_text().split()}


def install_wheel(host: BootedHost) -> None:
    assert INSTALL_COMMANDS[-1] == "meshctl install"
    for line in INSTALL_COMMANDS:  # no registry is asked from there
        host.sh(f"cd {WHEELS}; export PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS}; {line}")
    assert_libraries_are_pinned(host)


def use_python(host: BootedHost, version: str) -> None:
    """Make python3 a version that neither Debian 12 nor 13 has."""
    shutil.copytree(conda.install("python", f"python={version}"), host.root / "opt/python", symlinks=True)
    host.sh(
        f"ln -sf /opt/python/bin/python{version} /usr/bin/python3; python3 -m compileall -q /usr/lib/meshd"
    )


COMMANDS = {
    "meshctl trace web api --port 8000 || true": "127.0.0.1",
    "meshctl run blue -- ping -c 1 -w 20 api": "1 received",
    "meshctl service create blue shop --port 80; meshctl export >all.toml; meshctl apply -f all.toml; cat all.toml": "shop",
    "meshctl doctor || true": "1 alive",
    "meshctl report all.tgz; tar -tf all.tgz": "status",
    "meshctl map map.html; cat map.html": "<html",
    "meshctl metrics": "meshd_dns_queries_total",
    "meshctl completion bash": "_meshctl",
    "meshctl client add blue phone --qr; meshctl client ls": "phone",
    "meshctl cni install; echo {} | CNI_COMMAND=VERSION /opt/cni/bin/meshd": "supportedVersions",
    "meshctl netavark install; /usr/local/lib/netavark/meshd info": "api_version",
    "meshd --check": "ok",
}
"""Commands that start another program, read a data file or import a library late, and a part of their output."""
SETTINGS = r"[docker]\nsync_networks = true\n"


@pytest.mark.parametrize("host", [("docker.io", "wireguard-go")], indirect=True, ids=["docker"])
@pytest.mark.parametrize("source", ["wheel", "package", "package-python3.12", "package-python3.14"])
def test_the_main_commands_work_however_meshd_was_installed(
    host: BootedHost, source: str, packages: dict[str, Path], tmp_path: Path
) -> None:
    def shows(script: str, text: str) -> None:
        wait_for(f"{script} to show {text}", lambda: text in host.sh(script, check=False), 2 * UNIT_S)

    install_wheel(host) if source == "wheel" else install(host, packages[VERSION])
    if python := source.partition("python")[2]:
        use_python(host, python)
    host.put(image(tmp_path), "/root/image.tar")
    host.sh(f"meshctl init; printf '{SETTINGS}' >>/etc/meshd/meshd.toml; meshctl reload")
    host.sh("meshctl network create blue; docker import /root/image.tar box")
    shows("docker network ls", "blue")
    for name in ("web", "api"):
        host.sh(f"docker run -d --init --name {name} --network blue box busybox httpd -f -p 127.0.0.1:8000")
        shows("meshctl endpoint ls", name)
    if not loader.missing_requirement():
        shows(f"ls -l /proc/{main_pid(host)}/fd", "bpf-map")
    for script, expected in COMMANDS.items():
        said = host.sh(f"exec 2>&1; cd /root; {script}")
        assert expected in said, script
        assert not re.search("No module named|Traceback|could not be inspected", said), script
    if python:
        assert host.sh(f"readlink /proc/{main_pid(host)}/exe") == f"/opt/python/bin/python{python}\n"
    host.sh("meshctl uninstall --purge" if source == "wheel" else "apt-get purge -y meshd")
    assert "meshd" not in host.sh("docker network ls")


def test_what_pip_installs_is_a_host_of_systemds_and_goes_again(host: BootedHost) -> None:
    install_wheel(host)
    host.run("meshctl", "init")
    wait_ready(host)
    wait_in_sync(host)
    assert host.sh("systemctl is-enabled meshd.service meshd.socket").split() == ["enabled", "enabled"]
    assert host.sh("sysctl -n net.ipv4.conf.all.arp_notify").strip() == "1"
    assert f"Uid:\t{host.sh('id -u meshd').strip()}\t" in host.sh(f"cat /proc/{main_pid(host)}/status")

    host.power_off()
    host.boot()
    wait_ready(host)

    said = host.run("meshctl", "uninstall").stdout
    assert "/etc/meshd, /var/lib/meshd and the user meshd are kept" in said
    wait_for("the daemon to end", lambda: host.run("pgrep", "-u", "meshd", check=False).stdout == "", UNIT_S)
    assert host.sh("find /usr/local/lib /etc/systemd -name '*meshd*'") == ""
    assert host.run("systemctl", "cat", "meshd.service", check=False).returncode != 0
    assert ask(host, "status") is None

    host.sh("meshctl install; systemctl enable --now meshd")  # with the settings that stayed
    wait_ready(host)


def put_checkout(host: BootedHost, place: str) -> None:
    """Put this checkout on the host, without what git ignores."""
    done = subprocess.run(
        ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    for name in filter(None, done.stdout.split("\0")):
        if (ROOT / name).is_file():
            (host.root / place.lstrip("/") / name).parent.mkdir(parents=True, exist_ok=True)
            host.put(ROOT / name, f"{place}/{name}")


def test_what_make_install_runs_brings_the_service_up_and_a_purge_leaves_nothing(host: BootedHost) -> None:
    assert re.search(r"(?m)^install:.*\n\t@systemd/install$", (ROOT / "Makefile").read_text())
    users = host.sh("getent passwd; getent group")
    put_checkout(host, "/root/meshd")
    host.sh(f"export PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS}; cd /root/meshd; {OTHER_PYTHON}")
    assert_libraries_are_pinned(host)
    assert host.sh("readlink -f /opt/meshd/bin/python").strip() == "/usr/local/bin/python-site"
    assert host.run("systemctl", "is-active", "meshd.service", check=False).stdout == "inactive\n"
    host.run("meshctl", "init")
    wait_ready(host)
    host.run("meshctl", "network", "create", NETWORK, "--host-access")
    host.run("meshctl", "bridge", "create", "br0")
    container = Container(host, "web", "sleep", "infinity")
    wait_in_sync(host)
    links = host.sh("ip -o link")

    said = host.run("meshctl", "uninstall")
    assert "2 endpoint(s) on this host stay connected for now" in said.stderr
    assert ask(host, "status") is None
    assert host.sh("ip -o link").count("alias meshd:") == links.count("alias meshd:") > 3
    assert "table inet meshd" in host.sh("nft list tables")

    host.sh(
        f"export PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS}; cd /root/meshd; systemd/install; meshctl cni install"
    )
    assert host.sh("readlink -f /opt/meshd/bin/python").strip() == "/usr/local/bin/python-site"
    host.run("systemctl", "enable", "--now", "meshd")  # with settings and state, as they stayed
    wait_ready(host)
    assert container.address

    said = host.run("meshctl", "uninstall", "--purge")
    assert said.stdout.endswith("nothing is left\n")
    warning, _heading, *endpoints = said.stderr.splitlines()  # and no word of other hosts: there are none
    assert warning == "warning: this disconnects 2 endpoint(s) on host1:"
    assert [line.split()[0] for line in endpoints] == ["host1", "web"]
    assert host.sh("ip -o link; ip nexthop; ip route show table all; nft list ruleset").count("meshd") == 0
    assert sorted(each["ifname"] for each in json.loads(host.sh("ip -j link"))) == ["eth0", "lo"]
    assert host.sh("getent passwd; getent group") == users
    host.sh(DELETE_PROGRAM)
    left = host.sh("find /etc /usr /run /var /opt -xdev -name '*meshd*' -o -name meshctl").split()
    assert [path for path in left if not path.startswith(("/var/log/", "/usr/share/"))] == []
    container.process.kill()
    container.process.wait()


RHEL_SUDOERS = """
Defaults secure_path = /sbin:/bin:/usr/sbin:/usr/bin
deploy ALL=(ALL) NOPASSWD: ALL
"""
PROJECT = {
    "compose.yaml": "services: {web: {image: box, command: sleep 100000, init: true}}",
    "placement.toml": 'default = "host1"\n[services]\nweb = ["host1", "host2"]\n[balance]\nweb = false\n',
}


def test_user_deploys_with_a_sudo_that_does_not_search_usr_local(wheels: Path, tmp_path: Path) -> None:
    def as_user(host: BootedHost, script: str) -> str:
        return host.run("runuser", "--login", "deploy", "--command", f"set -e; {script}").stdout

    lan = BootedLan(2, ["python3-venv", "docker.io", "openssh-server", "sudo"], prepare, docker=28)
    try:
        first, second = lan.hosts
        for host in lan.hosts:
            shutil.copytree(wheels, host.root / WHEELS.lstrip("/"))
            host.put(image(tmp_path), "/root/image.tar")
            host.sh("docker import /root/image.tar box; useradd --create-home --password '*' deploy")
            host.write("/etc/sudoers", RHEL_SUDOERS, 0o440)
        install_wheel(first)
        put_checkout(second, "/root/meshd")
        second.sh(f"export PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS}; cd /root/meshd; systemd/install")

        token = json.loads(as_user(first, "sudo meshctl -o json init"))["token"]
        as_user(second, f"sudo meshctl join {token}; sudo meshd --check")
        wait_alive(first, 2)

        first.write("/etc/hosts", f"{first.address} host1\n{second.address} host2\n")
        key = as_user(first, "mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cat .ssh/*.pub")
        second.write("/home/deploy/.ssh/authorized_keys", key)
        for name, text in PROJECT.items():
            first.write(f"/opt/shop/{name}", text)
        as_user(first, "ssh-keyscan host2 >.ssh/known_hosts; cd /opt/shop; meshctl compose up --all")
        for host in lan.hosts:
            assert host.sh("docker ps --format '{{.Names}}'").startswith("shop-web")
    finally:
        lan.remove()


def test_make_install_keeps_the_meshctl_of_a_package(host: BootedHost, packages: dict[str, Path]) -> None:
    install(host, packages[VERSION])
    put_checkout(host, "/root/meshd")
    script = f"export PIP_NO_INDEX=1 PIP_FIND_LINKS={WHEELS}; cd /root/meshd; systemd/install 2>&1"
    assert "was installed by a package" in host.sh(script, check=False)
    host.sh(DELETE_PROGRAM)
    assert "/usr/bin/meshctl" not in host.sh("dpkg --verify meshd")
