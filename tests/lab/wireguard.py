"""Gives a lab's hosts WireGuard where the machine's kernel has none: wireguard-go, as root starts it."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from meshctl.lab.host import Host
from meshctl.lab.wireguard import device, in_kernel, in_userspace, start

__all__ = ["Running", "device", "in_kernel", "on_hosts"]


class Running:
    """wireguard-go on hosts of a lab."""

    def __init__(self) -> None:
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def pids(self) -> list[int]:
        """The processes; none where the kernel has WireGuard."""
        return [process.pid for process in self._processes.values()]

    def start(self, host: Host) -> None:
        """Start it, and wait for its device."""
        self._processes[host.name] = start(host)

    def restart(self, host: Host) -> None:
        """Start it anew: it ends with its device."""
        self._processes[host.name].wait(30)
        self.start(host)

    def stop(self) -> None:
        """End all."""
        for process in self._processes.values():
            process.terminate()
            process.wait()


@contextmanager
def on_hosts(*hosts: Host) -> Iterator[Running]:
    """Have WireGuard on these hosts while the body runs."""
    running = Running()
    if not in_kernel():
        if not in_userspace():
            pytest.skip("WireGuard: neither the kernel's nor wireguard-go with /dev/net/tun")
        for host in hosts:
            running.start(host)
    try:
        yield running
    finally:
        running.stop()
