"""No two claims of kernel resources overlap, unless the inventory says so."""

import ipaddress
import itertools

import pytest

from meshd.core.plan import reserved_numbers
from meshd.core.plan.inventory import (
    IN_CONTAINERS,
    ON_HOST,
    ResourceClaim,
    ResourceKind,
    parse_packet_priority,
)
from tests.reference.otherprograms import NEIGHBOURS, OVERLAPS


def units(owner, space, value):
    """Split a mask into its bits, so that each needs an excuse."""
    values = [1 << n for n in range(32) if value >> n & 1] if space is ResourceKind.MARK_BITS else [value]
    return {(owner, space, each) for each in values}


def overlaps(own, others=()):
    found = set()
    for first, second in (*itertools.combinations(own, 2), *itertools.product(own, others)):
        if first.space is second.space and first.overlaps(second.value):
            shared = second.value
            if first.space is ResourceKind.MARK_BITS:
                shared &= first.value
            elif first.space is ResourceKind.ADDRESS:
                shared = max(first.value, shared, key=lambda each: ipaddress.ip_network(each).prefixlen)
            found |= units(second.owner, first.space, shared)
    return found


def test_kernel_resources_overlap_with_other_software_only_as_documented():
    assert overlaps(ON_HOST, NEIGHBOURS) == set().union(*(units(*each[:3]) for each in OVERLAPS))
    assert overlaps(IN_CONTAINERS) == set()


@pytest.mark.parametrize(
    ("space", "value", "owners"),
    [
        (ResourceKind.MARK_BITS, 0x2000, {"podman", "CNI portmap", "Cilium"}),
        (ResourceKind.ROUTING_TABLE, range(50_000, 60_000), {"wg-quick"}),
        (ResourceKind.RULE_PRIORITY, 5270, {"Tailscale"}),
        (ResourceKind.LABEL, reserved_numbers.FEED_LABEL, {"meshd"}),
        (ResourceKind.DEVICE, "veth????????", {"Docker"}),
        (ResourceKind.ADDRESS, "100.100.100.100", {"Tailscale"}),
        (ResourceKind.ZONE, 52, set()),
    ],
)
def test_new_overlapping_kernel_resource_is_detected(space, value, owners):
    found = overlaps([ResourceClaim("meshd", space, value, "")], (*ON_HOST, *NEIGHBOURS))
    assert {owner for owner, *_ in found} == owners


def test_every_reserved_kernel_number_is_in_the_inventory():
    listed = {each.value for each in (*ON_HOST, *IN_CONTAINERS)}
    listed |= {each.start for each in listed if isinstance(each, range)}
    for name, value in vars(reserved_numbers).items():
        if name.isupper():
            assert (parse_packet_priority(value) if isinstance(value, str) else value) in listed, name
