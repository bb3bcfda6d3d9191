"""Reads an endpoint's interface inside its container, without entering the container (see containers.py)."""

from meshd.core.plan import names
from meshd.core.plan.objects import ContainerInterface
from meshd.core.state.attachments import GUEST_IFNAME
from meshd.errors import KernelError
from meshd.model import text_ip
from meshd.system.kernel.devices import lanlinks, linkdump
from meshd.system.kernel.netlink import netlink
from meshd.system.kernel.rtnetlink import addresses


def read_veth_container_end(link: netlink.Netlink, port: str) -> ContainerInterface | None:
    """Return the container end of a veth pair, or None if either end is gone. Raises KernelError.

    A guest's own interface cannot be read, so the end that leads to its tap stands for it, without addresses.
    """
    here = linkdump.read_device(link, port)
    if here is None:
        return None
    if here.elsewhere:
        return read_device_in_namespace(link, here.nsid, here.peer, up=here.up)
    far = linkdump.read_device(link, names.GUEST + port.removeprefix(names.VETH))
    return far and ContainerInterface(GUEST_IFNAME, here.up and far.up, (), far.mac, here.ifindex)


def read_device_in_namespace(
    link: netlink.Netlink, nsid: int, index: int, *, up: bool = True
) -> ContainerInterface | None:
    """Return the device ``index`` in the namespace ``nsid``, or None if it is gone. Raises KernelError."""
    (answer,) = link.get([lanlinks.get_in_namespace(index, nsid)])
    if isinstance(answer, KernelError):
        return None
    there = linkdump.parse(answer)
    try:
        found = addresses.parse(link.dump(addresses.dump_request(nsid=nsid, ifindex=index), settled=False))
    except KernelError:  # the device or its namespace was deleted just now
        return None
    ips = dict.fromkeys(text_ip(each.ip) for each in found if each.ifindex == index)
    return ContainerInterface(there.name, up and there.up, tuple(ips), there.mac, there.peer)
