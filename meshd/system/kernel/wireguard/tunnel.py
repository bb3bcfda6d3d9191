"""Reads and writes this host's end of the tunnel: the WireGuard device, its address and its peers.

barrier.py manages the routes. plan/tunnel.py decides which objects should exist.
"""

import errno
import socket
from collections.abc import Sequence
from typing import Literal

from meshd.core.plan import names
from meshd.core.plan.objects import Addr
from meshd.core.plan.tunnel import (
    ADDRESS,
    ENABLE_IPV6,
    PREFIX_BITS,
    SITE,
    WITHOUT_DEVICE,
    ActualTunnelState,
    Device,
    Tunnel,
    TunnelChanges,
)
from meshd.errors import KernelError
from meshd.model import HostId
from meshd.system.kernel import failures
from meshd.system.kernel.devices import linkdump, linkwrite
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.rtnetlink import addresses
from meshd.system.kernel.wireguard.barrier import PlaintextLeakBarrier, send_netlink_checked
from meshd.system.kernel.wireguard.messages import KernelWireguard
from meshd.system.kernel.wireguard.userspace import UserspaceWireguard

Kind = Literal["kernel", "wireguard-go", ""]
"""The WireGuard implementation that a host has, or "" for none."""

_NO_MASTER = frames.pack_attribute(linkdump.IFLA_MASTER, bytes(4))  # takes a device out of a VRF


class Wireguard:
    """Manages the WireGuard device. ``secret`` is this host's private WireGuard key.

    Methods block, and only one thread may call them at a time.
    """

    def __init__(self, link: netlink.Netlink, secret: bytes) -> None:
        self._netlink = link
        self._secret = secret
        self._barrier = PlaintextLeakBarrier(link)
        self._in_kernel = KernelWireguard()
        self._in_userspace = UserspaceWireguard()

    def close(self) -> None:
        """Close the generic netlink socket."""
        self._in_kernel.close()

    def kind(self, name: str) -> Kind:
        """Return which WireGuard implementation provides the device, or would if it existed.

        Raises KernelError.
        """
        seen = linkdump.read_device(self._netlink, name)
        if seen is not None and seen.kind == "tun":
            return "wireguard-go"
        return "kernel" if self._in_kernel.exists() else ""

    def look(self, want: Tunnel) -> ActualTunnelState:
        """Read the current state of the tunnel that ``want`` describes. Raises KernelError."""
        seen = linkdump.read_device(self._netlink, want.name)
        index = 0 if seen is None else seen.ifindex
        try:
            routes = frozenset(self._barrier.present(want))
        except KernelError as error:
            raise _error_with_hint(error) from None
        if seen is None:
            return ActualTunnelState(None, routes)
        held = {each.ip for each in addresses.read(self._netlink, socket.AF_INET6) if each.ifindex == index}
        if want.address in held:
            routes |= {ADDRESS}
        key, port, peers = self._client_for_device(seen).read(want.name)
        relayed = frozenset(ip for ip in held if ip.startswith(SITE) and ip != want.address)
        device = Device(seen.alias, seen.mtu, key, port, seen.up, seen.master)
        return ActualTunnelState(device, routes, peers, relayed)

    def bar(self, want: Tunnel) -> None:
        """Add the routes that drop tunnel packets while WireGuard is unavailable. Raises KernelError."""
        self._barrier.put(want, WITHOUT_DEVICE - self._barrier.present(want))

    def detour(self, want: Tunnel) -> str:
        """If the host routes tunnel packets past WireGuard, describe the wrong route. Otherwise return "".

        Raises KernelError.
        """
        return self._barrier.detour(want)

    def apply(self, want: Tunnel, steps: TunnelChanges) -> None:
        """Change the WireGuard device, its routes and its peers as ``steps`` says. Raises KernelError.

        After an error, call the method ``bar``, which keeps the tunnel's packets from leaving unencrypted.
        """
        try:
            self._apply(want, steps)
        except KernelError as error:
            # EACCES means that IPv6 is disabled on the device. Delete the device, so that the next attempt
            # works even if the operator enables IPv6 only for new devices (conf.default).
            if steps.device and error.errno == errno.EACCES:
                self._delete_own_device(linkdump.read_device(self._netlink, want.name))
            raise _error_with_hint(error) from None

    def _apply(self, want: Tunnel, steps: TunnelChanges) -> None:
        if steps.device:
            self._configure_device(want)
        index = self._netlink.index_of(want.name)
        if index is None:
            raise failures.no_device_error(want.name)
        if ADDRESS in steps.routes:
            send_netlink_checked(
                self._netlink, addresses.pack_put([Addr(want.name, want.address, 128)], {want.name: index})
            )
        self._barrier.put(want, steps.routes)
        for pack, ips in (
            (addresses.pack_put, steps.new_addresses),
            (addresses.pack_delete, steps.old_addresses),
        ):
            if ips:
                requests = pack([Addr(want.name, ip, PREFIX_BITS) for ip in sorted(ips)], {want.name: index})
                send_netlink_checked(self._netlink, requests, errno.EADDRNOTAVAIL)
        if steps.removed or steps.peers:
            wireguard = self._client_for_device(linkdump.read_device(self._netlink, want.name))
            wireguard.remove_peers(want.name, steps.removed)
            wireguard.put_peers(want.name, steps.peers)

    def remove(self, name: str, sink: str, prefix: bytes) -> None:
        """Delete the WireGuard device and the tunnel's routes.

        Call this once no VXLAN device uses the tunnel.

        If wireguard-go provides the device, deleting it would make that process exit. So such a device is
        only set down, and its peers are removed. Raises KernelError.
        """
        seen = linkdump.read_device(self._netlink, name)
        if seen is not None and seen.kind == "tun":
            self._in_userspace.remove_peers(name, self._in_userspace.read(name)[2])
            send_netlink_checked(self._netlink, [linkwrite.pack_change_request(b"", seen.ifindex, up=False)])
        self._delete_own_device(seen)
        self._barrier.remove(sink, prefix)

    def former_devices(self, mark: str, me: HostId) -> list[int]:
        """Return the ifindexes of this cluster's tunnel devices that are named after another id than ``me``.

        They remain when a host gets a new identity without a reboot. Raises KernelError.
        """
        return [
            seen.ifindex
            for seen in linkdump.read(self._netlink)
            if seen.name.startswith((names.TUNNEL, names.SINK))
            and names.network_id_from_alias(seen.alias, mark) not in (None, me)
            and not names.is_lan_bridge(seen.alias)
        ]

    def delete_devices(self, indexes: Sequence[int]) -> None:
        """Delete devices with their routes. wireguard-go exits with its device. Raises KernelError."""
        for index in indexes:
            send_netlink_checked(self._netlink, [linkwrite.pack_delete_request(index=index)], errno.ENODEV)

    def _delete_own_device(self, seen: linkdump.LinkInfo | None) -> None:
        if seen is not None and _is_ours(seen):
            send_netlink_checked(
                self._netlink, [linkwrite.pack_delete_request(index=seen.ifindex)], errno.ENODEV
            )

    def _configure_device(self, want: Tunnel) -> None:
        seen = linkdump.read_device(self._netlink, want.name)
        device = want.device
        if seen is not None and seen.kind != "tun" and not _is_ours(seen):
            raise failures.name_taken_error(want.name)
        named = linkwrite.name_attribute(want.name)
        settings = linkwrite.alias_attribute(device.alias) + linkwrite.mtu_attribute(device.mtu) + _NO_MASTER
        # Create the device and set the alias that marks it as ours in one send, which the kernel completes
        # even if the daemon is killed.
        new = [linkwrite.pack_new_device(want.name, "wireguard")] if seen is None else []
        if seen is not None and not seen.inet6:
            # An MTU below 1,280 has removed IPv6, so the kernel would refuse the whole next request.
            send_netlink_checked(self._netlink, [linkwrite.pack_change_request(named + settings, up=False)])
        send_netlink_checked(
            self._netlink, [*new, linkwrite.pack_change_request(named + settings + linkwrite.NO_LINK_LOCAL)]
        )
        self._client_for_device(seen).set_device(want.name, self._secret, device.port)
        send_netlink_checked(self._netlink, [linkwrite.pack_change_request(named, up=device.up)])

    def _client_for_device(self, seen: linkdump.LinkInfo | None) -> KernelWireguard | UserspaceWireguard:
        """Return the client for the kernel's WireGuard or for wireguard-go, whichever provides the device.

        If the device is missing, return the kernel's client.
        """
        return self._in_userspace if seen is not None and seen.kind == "tun" else self._in_kernel


def _error_with_hint(error: KernelError) -> KernelError:
    hint = error.hint or HINTS.get(error.errno, "")
    return KernelError(f"the tunnel, {error.what}", hint, errno=error.errno)


def _is_ours(seen: linkdump.LinkInfo) -> bool:
    return seen.kind == "wireguard" and linkdump.has_meshd_alias(seen)


GET_WIREGUARD = (
    "use a kernel that has WireGuard (modprobe wireguard), or start wireguard-go: "
    "see docs/guides/routing.md#wireguard-go"
)
HINTS = {
    errno.EOPNOTSUPP: GET_WIREGUARD,
    errno.EADDRINUSE: (
        "another program is using the UDP port: set another [wireguard] port, then systemctl restart meshd"
    ),
    errno.EACCES: f"the tunnel needs IPv6; remove disable_ipv6 from /etc/sysctl.d, and run: {ENABLE_IPV6}",
    errno.EAFNOSUPPORT: "boot without ipv6.disable=1: the tunnel needs IPv6",
}
"""Advice for the operator, by errno."""
