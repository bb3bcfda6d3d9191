"""A place on a lab host where a container runtime can run without cleaning up after itself."""

import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from meshctl.lab import wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import Host, wait_for
from tests.lab.dnssite import use_resolv_conf

COMMAND_S = 180
RESOLVER = wires.address(wires.GATEWAY_NUMBER)  # nothing answers there: meshd does, for the cluster's names

INIT = """
# Nomad would find the machine's cgroups in the mount table, even though other mounts cover them.
for _ in $(grep ' /sys ' /proc/self/mounts | cut -d' ' -f2); do umount --lazy /sys; done
mount -t sysfs sysfs /sys
for folder in /run/netns /dev/shm /var/lib/containers /var/tmp; do
  mkdir -p $folder; mount -t tmpfs own $folder
done
echo ready
while :; do sleep 1 & wait; done  # reaps orphans
"""


class RuntimeHost:
    """Runs shell commands in a PID and mount namespace of their own. Its end takes processes and mounts along."""

    def __init__(self, host: Host, init: int, environment: Mapping[str, str]) -> None:
        self.host = host
        self._enter = ["nsenter", f"--target={init}", "--mount", "--uts", "--net", "--pid", "--"]
        self._environment = environment

    def attempt(self, line: str, stdin: str = "") -> tuple[int, str]:
        """Run a command and return its exit status and all of its output."""
        with tempfile.TemporaryFile(
            "w+"
        ) as output:  # a pipe would be kept open by what the command leaves running
            done = subprocess.run(
                [*self._enter, "sh", "-ec", line], input=stdin, stdout=output, stderr=output, text=True,
                env=self._environment, timeout=COMMAND_S, check=False,
            )  # fmt: skip
            output.seek(0)
            return done.returncode, output.read().strip()

    def __call__(self, line: str, stdin: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        status, output = self.attempt(line, stdin)
        assert status == 0, f"{line}: {output}"
        return output

    def write(self, path: str, text: str) -> None:
        self(f"mkdir -p {Path(path).parent}; cat >{path}", text)

    def endpoints(self) -> list[dict]:
        return [each for each in self.host.get("endpoints") if each["host"] == self.host.name]


@contextmanager
def runtime_host(host: Host, programs: Path | None = None, **variables: str) -> Iterator[RuntimeHost]:
    """Enter a lab host, with `programs` first on the PATH."""
    use_resolv_conf(host, f"nameserver {RESOLVER}\n", until=RESOLVER)
    path = host.environment()["PATH"]
    environment = {"PATH": f"{programs}:{path}" if programs else path, "HOME": "/run/home", **variables}
    unshare = ("unshare", "--mount", "--propagation=private", "--pid", "--mount-proc", "--kill-child")
    with subprocess.Popen(host.argv(*unshare, "sh", "-ec", INIT), stdout=subprocess.PIPE, text=True) as outer:
        try:
            assert outer.stdout.readline() == "ready\n"
            init = int(Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text())
            inside = RuntimeHost(host, init, environment)
            inside("mkdir -p $HOME")
            yield inside
        finally:
            outer.kill()


def fetch(ns: str, url: str) -> str:
    """Return a web page as a network namespace gets it, or "" if it does not."""
    command = ["ip", "netns", "exec", ns, "curl", "--silent", "--noproxy", "*", "--max-time", "3", url]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def wait_for_port(lab: Lab, host: Host, port: int, page: str) -> None:
    """Wait until a published port serves a page to the LAN."""
    wait_for(f"port {port} serves {page}", 60, lambda: fetch(lab.lan, f"{host.address}:{port}") == page)
