"""Finds and explains kernel errors during an attach, and deletes links on a best-effort basis."""

import errno
from collections.abc import Iterator

import structlog

from meshd.core.plan import names
from meshd.core.plan.changes import ops
from meshd.errors import KernelError, MeshdError
from meshd.features.networks import networks, vxlans
from meshd.model import Attachment, Item
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.reconcile import Reconciler

log = structlog.get_logger("meshd.endpoints")

IPV6_OFF_HINT = (
    "run sysctl -w net.ipv6.conf.default.disable_ipv6=0, which applies to new devices, "
    "and add the setting to /etc/sysctl.d; or use a network without IPv6"
)


def failed_ops_of_endpoint(
    reconciler: Reconciler, network: Item, attachment: Attachment
) -> Iterator[tuple[ops.Op, KernelError]]:
    """Yield the failed kernel operations that affect a local endpoint's devices or nftables set elements."""
    failures = reconciler.failures()
    if not failures:
        return
    bridge = names.bridge(network.id)
    devices = {attachment.host_if, attachment.peer_if, bridge, names.vxlan(network.id)}
    for op, error in failures.items():
        guards = isinstance(op, ops.SetFirewall) or (
            isinstance(op, ops.PutElement) and op.device in ("", attachment.host_if)
        )
        if guards or device_set_up_by(op) in devices:
            yield op, error


def device_set_up_by(op: ops.Op) -> str | None:
    """Return the device's name if ``op`` sets up a device, an address or a local endpoint's FDB entry.

    Returns None for other operations, whose failure does not fail an attach. For example, a rejected FDB
    entry for a remote host is retried, and `meshctl diff` shows it.
    """
    local = isinstance(op, ops.PutFdb) and op.value.local
    return op.device if local or isinstance(op, (ops.PutLink, ops.PutAddr)) else None


async def with_explanation(cluster: Cluster, network: Item, op: ops.Op, error: KernelError) -> MeshdError:
    """Add the cause or remedy to a kernel error about a VXLAN conflict or disabled IPv6."""
    if device_set_up_by(op) == names.vxlan(network.id):
        return await vxlans.explain_vxlan_error(cluster, networks.settings_from_record(network), error)
    # EACCES means that IPv6 is disabled on the device (Linux: net/ipv6/addrconf.c, addrconf_add_dev).
    if isinstance(op, ops.PutAddr) and error.errno == errno.EACCES:
        return KernelError(error.what, IPV6_OFF_HINT, errno=error.errno)
    return error


async def try_delete_link(cluster: Cluster, name: str) -> None:
    """Delete a link. If that fails, log it and leave the stale link for the reconciler to retry."""
    try:
        await cluster.reconciler.in_kernel_thread(cluster.kernel.delete_link, name)
    except MeshdError as error:
        log.warning("could not delete link, will retry", link=name, error=error.what, seldom=True)
