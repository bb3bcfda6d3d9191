"""Turns on IP forwarding for meshd's networks only (plan/host/transit.py). Most calls block."""

from collections.abc import Iterable, Set
from contextlib import suppress
from pathlib import Path

from meshd.core.plan import names
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.host.forwarding import forwarding_would_break_ra
from meshd.core.plan.host.transit import FOR_MESHD, ForwardingGuardTable
from meshd.core.plan.objects import Finding
from meshd.errors import KernelError
from meshd.system.kernel import failures, interfaces
from meshd.system.kernel.firewall.nft import NftTableManager
from meshd.system.kernel.firewall.rulesets import RulesetTables
from meshd.system.kernel.host import forwarding
from meshd.system.kernel.netlink.netlink import Netlink

DEVICE_SWITCH = {4: "forwarding", 6: "force_forwarding"}
"""By IP version: the setting that makes a single device forward. IPv6 has one since Linux 6.17."""


class ForwardingSysctls:
    """Sets the forwarding switches of one namespace, and keeps the table that limits their effect."""

    def __init__(self, link: Netlink, firewall: NftTableManager) -> None:
        self._link = link
        self._firewall = firewall
        self._guard = ForwardingGuardTable()
        self._tables = RulesetTables(self._guard, firewall)
        self._internal: Set[str] = frozenset()
        self.limited: Set[int] = frozenset()  # the IP versions that the table limits
        self.relay_device = ""  # the tunnel, while this host relays. relays/rules.py confines its packets

    def enable(self, version: int) -> None:
        """Turn on forwarding of one IP version if it is off. Raises KernelError."""
        if _read_sysctl(version, "all", "forwarding") != 0:
            return
        routers = _forwarding_devices(version, _foreign_device_names())
        self._restrict_forwarding(
            {*self._ip_versions_to_limit(), version}
        )  # first, so that the host never forwards without the table
        try:
            with failures.as_kernel_error(f"turning on IPv{version} forwarding"):
                self._switch_on(version, routers)
        finally:
            self._restrict_forwarding(self._ip_versions_to_limit())

    def _switch_on(self, version: int, routers: Iterable[str]) -> None:
        if version == 6:
            for device in filter(forwarding_would_break_ra, forwarding.read_forwarding(self._link).devices):
                _write_sysctl(
                    6, device.name, "accept_ra", 2
                )  # otherwise the kernel would delete the default route
        if _read_sysctl(version, "all", "forwarding") == 0:  # Docker may have started meanwhile
            _write_sysctl(version, "all", "forwarding", FOR_MESHD)
            for name in routers:
                _write_sysctl(version, name, DEVICE_SWITCH[version], 1)

    def is_outdated(self) -> bool:
        """Return whether another program has taken over a forwarding switch. This does not block."""
        with suppress(KernelError):
            return self._ip_versions_to_limit() != self.limited
        return False

    def repair(self, internal: Set[str] | None = None) -> list[Named]:
        """Update the table to match the switches, and return what another program had changed in it.

        ``internal``, if given, names Docker's bridges that containers must not reach. Raises KernelError.
        """
        self._internal = self._internal if internal is None else internal
        self._restrict_forwarding(self._ip_versions_to_limit())
        return self._tables.repair(deletions=True)

    def findings(self) -> tuple[list[Finding], list[Finding]]:
        """Return the table's missing and unwanted parts, for ``meshctl diff``. Raises KernelError."""
        return self._tables.findings(None)

    def remove(self) -> None:
        """Turn off the forwarding that meshd has turned on, and delete the table. Raises KernelError."""
        self._switch_off(self._ip_versions_to_limit())
        self._internal = frozenset()
        self._restrict_forwarding(frozenset())

    def disable(self, version: int) -> None:
        """Turn off forwarding of one IP version, if meshd has turned it on. Raises KernelError."""
        self._switch_off(self._ip_versions_to_limit() & {version})
        if _read_sysctl(version, "all", "forwarding") == 0:
            self._restrict_forwarding(self._ip_versions_to_limit() - {version})

    def _switch_off(self, versions: Set[int]) -> None:
        guards = [name for name, _ in self._firewall.socket.tables() if name.endswith(f"_{self._guard.name}")]
        shared = sum(map(names.is_our_table, guards)) > 1  # another cluster on this host forwards too
        with failures.as_kernel_error("turning off forwarding"):
            for version in () if shared else versions:
                routers = _forwarding_devices(version, _foreign_device_names())
                redirects = _read_sysctl(version, "all", "accept_redirects")
                _write_sysctl(version, "all", "forwarding", 0)
                _write_sysctl(
                    version, "all", "accept_redirects", redirects or 0
                )  # IPv4's switch also sets this
                for name in routers:
                    _write_sysctl(version, name, DEVICE_SWITCH[version], 1)

    def _ip_versions_to_limit(self) -> frozenset[int]:
        """Return the IP versions that the table has to limit.

        If another program turns meshd's forwarding off, the table stays, so that it is safe to turn on again.
        """
        values = {version: _read_sysctl(version, "all", "forwarding") for version in (4, 6)}
        return frozenset(
            version
            for version, value in values.items()
            if value == FOR_MESHD or (value == 0 and version in self.limited)
        )

    def _restrict_forwarding(self, versions: Set[int]) -> None:
        devices = _foreign_device_names() if versions or self._internal else []
        routers = {version: _forwarding_devices(version, devices) for version in versions}
        if self.relay_device and 6 in routers:
            routers[6].append(self.relay_device)
        self._guard.limit(routers, devices, self._internal)
        self._tables.change(self._guard.take_changes())
        self.limited = versions


def _foreign_device_names() -> list[str]:
    return [
        name for name in interfaces.names_by_ifindex().values() if not names.looks_like_meshd_device(name)
    ]


def _forwarding_devices(version: int, devices: Iterable[str]) -> list[str]:
    """Return the devices that the operator has set to forward."""
    return [name for name in devices if _read_sysctl(version, name, DEVICE_SWITCH[version]) == 1]


def _sysctl_path(version: int, device: str, setting: str) -> Path:
    return Path(f"/proc/sys/net/ipv{version}/conf", device, setting)


def _read_sysctl(version: int, device: str, setting: str) -> int | None:
    """Return a setting, or None if the kernel lacks it or the device is gone. Raises KernelError."""
    with (
        failures.as_kernel_error("reading the forwarding settings"),
        suppress(FileNotFoundError, NotADirectoryError),
    ):
        return int(_sysctl_path(version, device, setting).read_text())
    return None


def _write_sysctl(version: int, device: str, setting: str, value: int) -> None:
    with suppress(FileNotFoundError):  # the device is gone
        _sysctl_path(version, device, setting).write_text(str(value))
