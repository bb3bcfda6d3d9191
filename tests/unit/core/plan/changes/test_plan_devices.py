"""How a device differs from what is wanted, and what the kernel cannot change of it."""

import pytest
from msgspec.structs import replace

from meshd.core.plan.changes.devices import describe_differences, differing_fields, why_recreate
from meshd.core.plan.objects import BridgePortFlags, Link, VxlanDeviceSettings
from tests.plan_world import ip4

PLAIN = Link("mo1", "bridge", "a", 1450)
MAC = b"\2\0\0\0\0\1"
TUNNEL = VxlanDeviceSettings(5, ip4("192.0.2.1"), 4789)


@pytest.mark.parametrize(
    ("field", "wanted", "found", "told", "anew"),
    [
        ("kind", "bridge", "veth", "kind is veth, should be bridge", True),
        ("alias", "a", "b", "alias is b, should be a", False),
        ("mtu", 1450, 1500, "mtu is 1500, should be 1450", False),
        ("mac", MAC, None, "mac is none, should be 02:00:00:00:00:01", False),
        ("master", None, "br0", "master is br0, should be none", False),
        ("up", False, True, "up is on, should be off", False),
        ("narrow", True, False, "narrow is off, should be on", False),
        ("localnet", False, True, "localnet is on, should be off", False),
        ("parent", "eth0", "eth1", "parent is eth1, should be eth0", True),
        ("parent", None, "eth1", "parent is eth1, should be none", False),
        ("mode", None, "vepa", "mode is vepa, should be none", False),
        ("port", BridgePortFlags(locked=True), BridgePortFlags(flood=True), "flood is on, should be off; locked is off, should be on", False),
        ("vxlan", TUNNEL, None, "vxlan is none, should be set", False),
        ("vxlan", None, TUNNEL, "vxlan is set, should be none", False),
        ("vxlan", TUNNEL, replace(TUNNEL, vni=6), "vni is 6, should be 5", True),
        ("vxlan", TUNNEL, replace(TUNNEL, local=bytes(4)), "local is 0.0.0.0, should be 192.0.2.1", False),
    ],
)  # fmt: skip
def test_differing_device_attribute_is_reported_with_both_values(field, wanted, found, told, anew):
    want, have = replace(PLAIN, **{field: wanted}), replace(PLAIN, **{field: found})
    assert differing_fields(want, have) == [field]
    assert describe_differences(want, have) == told
    assert why_recreate(want, have) == (told if anew else "")


def test_unspecified_optional_device_attributes_are_not_compared():
    have = replace(PLAIN, mac=MAC, port=BridgePortFlags(), narrow=True)
    assert describe_differences(replace(PLAIN, mtu=0), have) == ""


def test_host_macvlan_is_recreated_when_its_kind_or_mode_differs():
    want = replace(PLAIN, kind="macvlan", parent="eth0", mode="bridge")
    have = replace(want, kind="ipvlan", mode="l2", mtu=1)
    assert why_recreate(want, have) == "kind is ipvlan, should be macvlan; mode is l2, should be bridge"
