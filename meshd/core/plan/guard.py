"""The network guard: tc filters that keep networks apart while meshd's nftables rules are missing.

Like the policy barrier (barrier.py), the filters drop the packets that the rules have not labelled, so
`nft flush ruleset` closes a network instead of opening it. They are on the two devices through which the host
routes packets into and out of a network. Traffic between endpoints passes neither.

* On the bridge, packets into the network need the mark GUARDED.
* Packets from the network need STAMP as the first byte of their destination MAC. A mark would not do: with
  br_netfilter no rule runs between the filter and the routing decision, so the operator's routing rules would
  see it. A container cannot forge the stamp, because the host ignores a frame that was sent to such a MAC.
* On the host's own device, packets in both directions need the mark, except those of the host's own address.
  They are traffic inside the network.

No I/O.
"""

from collections.abc import Iterable

from meshd.core.plan import names
from meshd.core.plan.barrier import GUARD, ONLY_DISCOVERY, PASS, FilterAttachPoint, if_all, pass_if_marked
from meshd.core.plan.firewall_elements import FRAME_TYPE
from meshd.core.plan.marks import GUARDED, SECOND_PASS
from meshd.core.plan.objects import KernelObjects

STAMP = 0xFC  # unicast and not locally administered, so neither a bridge nor a port has such a MAC

_ETHERTYPE = 12
# The offsets of the IP addresses in a frame, by their length.
_SOURCE = {4: 26, 16: 22}
_DESTINATION = {4: 30, 16: 38}

_FROM_NETWORK = b"".join(if_all([(0, bytes([STAMP]))], PASS) + ONLY_DISCOVERY)
_INTO_NETWORK = b"".join(pass_if_marked(GUARDED) + pass_if_marked(SECOND_PASS) + ONLY_DISCOVERY)


def is_guarded(device: str) -> bool:
    """Return whether one of meshd's devices is a network's bridge, or the host's own device on a network."""
    return device.startswith(names.BRIDGE) and names.looks_like_meshd_device(device)


def desired_filters(have: KernelObjects) -> dict[FilterAttachPoint, bytes]:
    """Return the filters for the devices and addresses that the kernel has."""
    held: dict[str, list[bytes]] = {}
    for each in have.addrs:
        held.setdefault(each.dev, []).append(each.ip)
    filters = {}
    for name in filter(is_guarded, have.links):
        ingress, egress = _FROM_NETWORK, _INTO_NETWORK
        if name.startswith(names.HOST):
            ips = sorted(held.get(name, ()))
            ingress = _host_device_program(ips, _DESTINATION)
            egress = _host_device_program(ips, _SOURCE)
        filters[FilterAttachPoint(name, "ingress", GUARD)] = ingress
        filters[FilterAttachPoint(name, "egress", GUARD)] = egress
    return filters


def _host_device_program(ips: Iterable[bytes], offsets: dict[int, int]) -> bytes:
    code = pass_if_marked(GUARDED)
    for ip in ips:
        code += if_all([(_ETHERTYPE, FRAME_TYPE[len(ip)]), (offsets[len(ip)], ip)], PASS)
    return b"".join(code + ONLY_DISCOVERY)
