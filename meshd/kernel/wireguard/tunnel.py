"""Reads and writes this host's end of the tunnel: the WireGuard device, its address and its peers.

barrier.py has the routes. plan/tunnel.py decides what should exist."""

import errno
import socket
from typing import Literal

from meshd.errors import KernelError
from meshd.kernel.devices import linkdump, linkwrite
from meshd.kernel.netlink import frames, netlink
from meshd.kernel.rows import addresses
from meshd.kernel.wireguard.barrier import Barrier
from meshd.kernel.wireguard.messages import InKernel
from meshd.kernel.wireguard.requests import find_device, name_taken, send
from meshd.kernel.wireguard.userspace import InUserspace
from meshd.plan.objects import Addr
from meshd.plan.tunnel import ADDRESS, WITHOUT_DEVICE, Device, Seen, Steps, Tunnel

Kind = Literal["kernel", "wireguard-go", ""]
"""Whose WireGuard a host has; "" for none."""

_NO_MASTER = frames.attribute(linkdump.IFLA_MASTER, bytes(4))  # takes a device out of a VRF


class Wireguard:
    """Blocking; one thread at a time. ``secret``: this host's private WireGuard key."""

    def __init__(self, link: netlink.Netlink, secret: bytes) -> None:
        self._netlink = link
        self._secret = secret
        self._barrier = Barrier(link)
        self._in_kernel, self._in_userspace = InKernel(), InUserspace()

    def close(self) -> None:
        """Close what was opened here."""
        self._in_kernel.close()

    def kind(self, name: str) -> Kind:
        """Tell whose WireGuard the device of that name is or would be. Raises KernelError."""
        seen = find_device(self._netlink, name)
        if seen is not None and seen.kind == "tun":
            return "wireguard-go"
        return "kernel" if self._in_kernel.exists() else ""

    def look(self, want: Tunnel) -> Seen:
        """Read what there is of ``want``. Raises KernelError."""
        seen = find_device(self._netlink, want.name)
        index = 0 if seen is None else seen.ifindex
        routes = frozenset(self._barrier.present(want, index))
        if seen is None:
            return Seen(None, routes)
        held = addresses.read(self._netlink, socket.AF_INET6)
        if any(each.ifindex == index and each.ip == want.address for each in held):
            routes |= {ADDRESS}
        key, port, peers = self._wireguard(seen).read(want.name)
        return Seen(Device(seen.alias, seen.mtu, key, port, seen.up, seen.master), routes, peers)

    def bar(self, want: Tunnel) -> None:
        """Put the parts of the routing barrier that need no WireGuard device. Raises KernelError."""
        self._barrier.put(want, WITHOUT_DEVICE - self._barrier.present(want, 0))

    def detour(self, want: Tunnel) -> str:
        """Say where the host routes packets for the tunnel instead; "" if it does not. Raises KernelError."""
        return self._barrier.detour(want)

    def apply(self, want: Tunnel, steps: Steps) -> None:
        """Carry out steps. Raises KernelError, after which the caller must call ``bar``."""
        try:
            self._apply(want, steps)
        except KernelError as error:
            if steps.device and error.errno == errno.EACCES:  # one made later follows the setting in the hint
                self._delete(find_device(self._netlink, want.name))
            hint = error.hint or HINTS.get(error.errno, "")
            raise KernelError(f"the tunnel, {error.what}", hint, errno=error.errno) from None

    def _apply(self, want: Tunnel, steps: Steps) -> None:
        if steps.device:
            self._settle(want)
        index = self._netlink.index_of(want.name)
        if index is None:
            raise KernelError(f"device {want.name}", errno=errno.ENODEV, words="does not exist")
        at = {want.name: index}
        if ADDRESS in steps.routes:
            send(self._netlink, addresses.put([Addr(want.name, want.address, 8 * len(want.address))], at))
        self._barrier.put(want, steps.routes, index)
        if steps.removed or steps.peers:
            wireguard = self._wireguard(find_device(self._netlink, want.name))
            wireguard.remove_peers(want.name, steps.removed)
            wireguard.put_peers(want.name, steps.peers)

    def remove(self, name: str, sink: str, prefix: bytes) -> None:
        """Delete the device, then the barrier. Call once no VXLAN device needs them. wireguard-go's device stays, without
        peers, since it ends with its device. Raises KernelError."""
        seen = find_device(self._netlink, name)
        if seen is not None and seen.kind == "tun":
            self._in_userspace.remove_peers(name, self._in_userspace.read(name)[2])
            send(self._netlink, [linkwrite.change(b"", seen.ifindex, up=False)])
        self._delete(seen)
        self._barrier.remove(sink, prefix)

    def _delete(self, seen: linkdump.Seen | None) -> None:
        """Delete a device of the kernel's WireGuard that is ours."""
        if seen is not None and seen.kind == "wireguard" and linkdump.marked(seen):
            send(
                self._netlink, [linkwrite.change(b"", seen.ifindex, kind=linkdump.RTM_DELLINK)], errno.ENODEV
            )

    def _settle(self, want: Tunnel) -> None:
        """Make the device, or adjust the one that is there."""
        seen, device = find_device(self._netlink, want.name), want.device
        if (
            seen is not None
            and seen.kind != "tun"
            and not (seen.kind == "wireguard" and linkdump.marked(seen))
        ):
            raise name_taken(want.name)
        named = linkwrite.named(want.name)
        settings = linkwrite.marked(device.alias) + linkwrite.sized(device.mtu) + _NO_MASTER
        # In one send, which the kernel completes even if we are killed: no device stays without its mark.
        new = [linkwrite.new_device(want.name, "wireguard")] if seen is None else []
        send(self._netlink, [*new, linkwrite.change(named + settings + linkwrite.NO_LINK_LOCAL)])
        self._wireguard(seen).set_device(want.name, self._secret, device.port)
        send(self._netlink, [linkwrite.change(named, up=device.up)])

    def _wireguard(self, seen: linkdump.Seen | None) -> InKernel | InUserspace:
        """Return whose a device is; one that is not there yet will be the kernel's."""
        return self._in_userspace if seen is not None and seen.kind == "tun" else self._in_kernel


HINTS = {
    errno.EOPNOTSUPP: "this host has no WireGuard (any more): see Encryption in docs/networks.md",
    errno.EADDRINUSE: "another program has the UDP port: set another [wireguard] port, then systemctl restart meshd",
    errno.EACCES: "sysctl -w net.ipv6.conf.default.disable_ipv6=0, and the same line in /etc/sysctl.d: the tunnel has IPv6",
    errno.EAFNOSUPPORT: "boot without ipv6.disable=1: the tunnel has IPv6",
}
"""What to do about a refusal."""
