"""Finds VXLAN devices on this host that do not belong to this cluster.

New networks avoid their VNIs. If such a device conflicts with a network, the attach error names it.
"""

import errno

from meshd import shell
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.errors import Conflict, KernelError
from meshd.model import Network
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.devices.vxlans import ForeignVxlan


async def foreign_vnis(cluster: Cluster, *, encrypted: bool) -> dict[int, str]:
    """Return the VNIs that other software's devices use on meshd's VXLAN UDP port, with descriptions.

    With ``encrypted``, look at IPv6 VXLAN devices, as encrypted networks always use IPv6. Raises KernelError.
    """
    found = await _vxlans_on_our_port(cluster, encrypted=encrypted)
    return {one.vni: f"device {one.name} of this host" for one in found}


async def _vxlans_on_our_port(cluster: Cluster, *, encrypted: bool) -> list[ForeignVxlan]:
    me = cluster.hosts.get(cluster.me)
    port = cluster.settings.vxlan.port
    family = 6 if encrypted or (me is not None and len(me.vtep) > 4) else 4
    found = await cluster.reconciler.in_kernel_thread(cluster.kernel.foreign_vxlans, cluster.mark)
    return [one for one in found if one.uses_udp_port(port, family)]


async def explain_vxlan_error(
    cluster: Cluster, network: Network, error: KernelError
) -> Conflict | KernelError:
    """Explain why the kernel refused a network's VXLAN device, if another device or program is the cause.

    Returns a Conflict that names the cause, or else ``error`` unchanged.
    """
    port = cluster.settings.vxlan.port
    encrypted = is_encrypted(network)
    if error.hint:
        return error  # the error already explains that another program's device has the same name
    if error.errno == errno.EEXIST:
        advice = shell.recreate_advice(network.name, "delete `vni`")
        here = filter(None, map(cluster.networks.get, cluster.endpoints.networks_of(cluster.me)))
        rivals = [one.name for one in here if one.vni == network.vni and one != network]
        if rivals:
            return Conflict(
                f"vni {network.vni} is used by both network {network.name} and network {rivals[0]}, which "
                "is already on this host: they were created on hosts that could not reach each other",
                advice,
            )
        culprits = [
            one.name
            for one in await _vxlans_on_our_port(cluster, encrypted=encrypted)
            if one.vni == network.vni
        ]
        moved = "a device that was moved out of this namespace"
        holder = f"device {culprits[0]} of this host" if culprits else moved
        return Conflict(
            f"vni {network.vni} of network {network.name} is in use on UDP port {port}, by {holder}",
            f"delete that device, or {advice}",
        )
    if error.errno == errno.EADDRINUSE:
        names = [one.name for one in await _vxlans_on_our_port(cluster, encrypted=encrypted)]
        holder = (
            f"device {names[0]} of this host, which has different settings" if names else "another program"
        )
        return Conflict(
            f"UDP port {port}, which VXLAN needs, is in use by {holder}",
            "delete that device or stop that program, or set another [vxlan] port on all hosts",
        )
    return error
