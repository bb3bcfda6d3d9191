"""Reconciles this host's end of the WireGuard tunnel that carries encrypted networks.

It runs within each reconciler step. The tunnel is created before the devices and FDB entries that need it,
and removed after them.
"""

import errno
import time
from collections.abc import Callable, Iterable, Sequence

from meshd.core.plan import names, tunnel
from meshd.core.plan.changes.kinds import Named
from meshd.core.plan.objects import Finding
from meshd.core.plan.tunnel import Tunnel
from meshd.errors import KernelError
from meshd.model import HostId, NetworkId
from meshd.system.kernel.wireguard.tunnel import Kind, Wireguard


class Tunnels:
    """Creates, repairs and removes the WireGuard tunnel. Call its methods in the kernel thread.

    The exception is ``wanted``, which must be called on the event loop. It takes the networks on which an
    attach is in progress, and returns the tunnel's desired state.
    """

    def __init__(
        self,
        kernel: Wireguard,
        me: HostId,
        cluster: str,
        wanted: Callable[[Iterable[NetworkId]], Tunnel | None],
    ) -> None:
        self.wanted = wanted
        self.trouble: KernelError | None = None  # the last error from the kernel
        self.by: Kind = ""  # the WireGuard implementation in use
        # If this host is behind NAT, the WireGuard public keys of the peers that have not answered for some
        # minutes.
        self.unanswered: frozenset[bytes] = frozenset()
        self.barrier_fault = ""
        """Why the routes that confine encrypted traffic to the tunnel do not work, or "" if they do."""
        self._told_at = 0.0
        self._kernel = kernel
        self._name = names.tunnel(me)
        self._address = tunnel.address(cluster, me)
        self._sink = names.sink(me)
        self._applied: Tunnel | None = None
        # Whether a tunnel may exist in the kernel; true at first, because the daemon's previous run may have
        # left one.
        self._left = True
        self._me = me
        self._mark = cluster
        self._may_have_former = True  # whether the devices of a former identity's tunnel may exist

    def ensure(self, want: Tunnel | None, *, deletions: bool, look: bool = False) -> Sequence[Named]:
        """Create or update the tunnel to match ``want``. Return the objects that another program had changed.

        If ``want`` is the same as last time, the kernel is only checked if ``look`` is true.
        """
        if want is None:
            self.trouble, self.unanswered, self.by, self.barrier_fault = None, frozenset(), "", ""
        if want is None or (want == self._applied and not look):
            return []
        try:
            if former := self._devices_of_former_host_ids():
                if want.only_kept:
                    return []
                # The former tunnel holds the UDP port. Its sink may go only once the new sink has the route.
                self._kernel.bar(want)
                self._kernel.delete_devices(former)
            seen = self._kernel.look(want)
            steps = tunnel.plan_tunnel_changes(want, seen, self._applied, deletions=deletions)
            if steps:
                self._kernel.apply(want, steps)
            self.by = self._kernel.kind(self._name)
            self.barrier_fault = self._kernel.detour(want)
        except KernelError as error:
            self._left = True
            self.trouble = error
            self._block_cleartext(want)
            return []
        self._left = True
        self.trouble = None
        if want != self._applied:
            self._applied, self._told_at = want, time.monotonic()
            return []
        if time.monotonic() - self._told_at > tunnel.SILENT_S:
            self.unanswered = tunnel.unresponsive_peer_keys(want, seen)
        return [(each.object, each.what) for each in tunnel.diff_findings(want, seen)]

    def _devices_of_former_host_ids(self) -> list[int]:
        """Return the ifindexes of the tunnel devices that this machine created under another host id."""
        found = self._kernel.former_devices(self._mark, self._me) if self._may_have_former else []
        self._may_have_former = bool(found)
        return found

    def _block_cleartext(self, want: Tunnel) -> None:
        """After the tunnel's setup has failed, add routes that keep its traffic from leaving unencrypted."""
        try:
            self._kernel.bar(want)
            self.barrier_fault = self._kernel.detour(want)
        except KernelError as error:
            # A kernel without IPv6 has no barrier, and sends nothing that could leak.
            self.barrier_fault = "" if error.errno == errno.EAFNOSUPPORT else error.what

    def drop(self, want: Tunnel | None, *, deletions: bool) -> None:
        """Remove the tunnel if it is no longer needed.

        A tunnel from before the daemon's restart is removed only if ``deletions`` is true.
        """
        if want is not None or not self._left or not (deletions or self._applied):
            return
        try:
            self._kernel.delete_devices(self._devices_of_former_host_ids())
            self._kernel.remove(self._name, self._sink, tunnel.prefix_of_tunnel_address(self._address))
        except KernelError as error:
            self.trouble = error
            return
        self._applied = None
        self._left = False
        self.trouble = None

    def findings(self, want: Tunnel) -> list[Finding]:
        """Return the differences between the tunnel and ``want``, for diagnosis. Raises KernelError."""
        return [*tunnel.diff_findings(want, self._kernel.look(want))]
