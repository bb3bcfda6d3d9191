"""README's quickstart as it stands there, typed on two booted hosts that have Docker, but nothing of meshd yet."""

import re
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshctl.lab import wires
from tests.real.rigs.appimages import RECIPES
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION
from tests.real.rigs.realdocker import image
from tests.support import manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

STEPS = manual.steps(manual.sections(manual.page("README.md"))["Two real hosts"])
LOOKS = ("meshctl members", "meshctl endpoint ls")  # what somebody looks at, and nothing needs
DOCKER = ("docker ", "meshctl docker ")  # the example without a runtime does not need these
TRAFFIC = "curl"  # the command that only works once packets pass between the hosts
COMMANDS_MAX = 5


def prepare(host: BootedHost) -> None:
    host.write("/etc/resolv.conf", f"nameserver {wires.address(wires.GATEWAY_NUMBER)}\n")
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.add_disk("/var/lib/docker")


@pytest.fixture
def hosts(packages: dict[str, Path], tmp_path: Path) -> Iterator[list[BootedHost]]:
    """Two booted hosts with Docker, the example's images, and the package's file in root's home."""
    lan = BootedLan(2, ["docker.io"], prepare)
    try:
        first, second = lan.hosts
        RECIPES["nginx"].write(tmp_path / "nginx.tar")
        RECIPES["nginx"].load(first, tmp_path / "nginx.tar", "nginx", docker=20)
        second.put(image(tmp_path), "/root/busybox.tar")
        second.sh("docker import /root/busybox.tar busybox")
        for host in lan.hosts:
            host.put(packages[VERSION], "/root/")
        yield lan.hosts
    finally:
        lan.remove()


class Terminal:
    """Types lines as root in its home, with the words in capitals replaced by what earlier answers said."""

    def __init__(self, host: BootedHost) -> None:
        self.host = host
        self.left_running: list[subprocess.Popen[bytes]] = []

    def type(self, line: str, words: dict[str, str]) -> str:
        for name, value in words.items():
            line = re.sub(rf"\b{name}\b", value, line)
        if not line.endswith("&"):
            return self.host.sh(f"cd /root; {line}")
        argv = self.host.argv("bash", "-euc", f"cd /root; exec {line.removesuffix('&')}")
        nowhere = subprocess.DEVNULL
        self.left_running.append(subprocess.Popen(argv, stdin=nowhere, stdout=nowhere, stderr=nowhere))
        return ""


def test_the_readme_as_it_stands(
    hosts: list[BootedHost], record_property: Callable[[str, object], None]
) -> None:
    """Also counts what it takes from the package to the first packet between two hosts."""
    lines = [(int(step.host.removeprefix("host")), step.line) for step in STEPS]
    assert {host for host, _ in lines} == {1, 2}
    terminals = [Terminal(host) for host in hosts]
    words: dict[str, str] = {}
    needed: list[tuple[int, str]] = []
    begun = time.monotonic()
    until_traffic = 0.0
    for number, line in lines:
        if "PID" in line and "PID" not in words:
            words["PID"] = sleeper(hosts[number - 1])
        if not until_traffic and not line.startswith(LOOKS + DOCKER):
            needed.append((number, " ".join(line.split()[: 3 if "network" in line else 2])))
        said = terminals[number - 1].type(line, words)
        if line.startswith("meshctl init"):
            words["TOKEN"] = re.findall(r"meshctl join (\S+)", said)[0]
        if line.startswith("meshctl members"):
            assert [row.split()[0] for row in said.splitlines()[1:]] == ["host1", "host2"]
        if "--name web" in line:
            wait_for("web to serve", lambda: knows(hosts[1], "web") and serves(hosts[0], "nginx"), UNIT_S)
        if "wget" in line:
            assert "<title>Welcome to nginx!</title>" in said
        if "--name files" in line:
            wait_for(
                "files to serve",
                lambda: knows(hosts[1], "files") and serves(hosts[0], "python3 -m http"),
                UNIT_S,
            )
        if TRAFFIC in line:
            assert "Directory listing for /" in said
            assert "<li>" not in said, "the server shows files"
            until_traffic = time.monotonic() - begun
        if "--name db" in line:
            assert knows(hosts[0], "db")
    wait_for("db to be detached everywhere", lambda: not knows(hosts[0], "db"), UNIT_S)
    for terminal in terminals:
        for process in terminal.left_running:
            process.kill()
            process.wait()
    assert until_traffic
    typed = [len([1 for number, _ in needed if number == host]) for host in (1, 2)]
    commands = dict.fromkeys(command for _, command in needed)
    assert max(*typed, len(commands)) <= COMMANDS_MAX
    record_property(
        "figure",
        f"from the package to the first answer across two hosts: {until_traffic:.1f} s, {len(commands)} commands "
        f"({', '.join(commands)}), {typed[0]} lines typed on one host and {typed[1]} on the other",
    )


def knows(host: BootedHost, name: str) -> bool:
    return re.search(rf"(?m)^{name} ", host.sh("meshctl endpoint ls")) is not None


def serves(host: BootedHost, command: str) -> bool:
    """Say whether the process with this command line, which is in a namespace of its own, listens on port 80 or 8000."""
    return ":80" in host.sh(f"nsenter -t $(pgrep -of '^{command}') --net ss -Hltn", check=False)


def sleeper(host: BootedHost) -> str:
    """Start a process in a namespace of its own, as a container's would be; return its process id."""
    return host.sh("setsid unshare --net sleep infinity >/dev/null 2>&1 & echo $!").strip()
