"""What this kernel can make is asked of it, and nothing is made by that."""

import contextlib
import errno
import subprocess

from meshd.system.kernel.devices import linkdump, supported
from meshd.system.kernel.netlink.netlink import Netlink
from tests.kernel.inplace import NEWLINK


def test_kinds_that_ip_can_make_are_there_the_others_are_not_and_none_is_made(netns):
    with_link = ["link", "lo"]
    options = {"macvlan": with_link, "ipvlan": with_link, "vlan": [*with_link], "vxlan": []}
    more = {"vlan": ["id", "5"], "vxlan": ["id", "5", "dstport", "4789"]}
    before = netns.run("ip", "-br", "link").stdout

    def makes(kind):
        name = f"t{kind[:10]}"
        said = subprocess.run(
            ["ip", "-n", netns.name, "link", "add", *options.get(kind, []), "name", name, "type", kind, *more.get(kind, [])],
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        subprocess.run(["ip", "-n", netns.name, "link", "del", name], capture_output=True, check=False)
        return "Unknown device type" not in said.stderr

    def asked():
        with contextlib.closing(Netlink()) as netlink:
            return supported.unsupported_device_kinds(netlink)

    lacking = netns.call(asked)
    assert lacking.keys() == {kind for kind in supported.KINDS if not makes(kind)}
    assert netns.run("ip", "-br", "link").stdout == before


def test_each_kind_that_a_network_may_need_is_asked_for(here):
    here.link.refuse(NEWLINK, errno.EOPNOTSUPP, times=5)
    assert [*supported.unsupported_device_kinds(here.link)] == [
        "vxlan",
        "macvlan",
        "ipvlan",
        "vlan",
        "wireguard",
    ]
    here.link.refuse(NEWLINK, errno.EOPNOTSUPP, b"ipvlan")
    here.link.refuse(NEWLINK, errno.EINVAL)
    assert supported.unsupported_device_kinds(here.link) == {"ipvlan": "ipvlan networks"}
    asked = {linkdump.parse(each).mtu for each in here.link.sent[0]}
    assert asked == {2**32 - 1}, "or a kernel with WireGuard would make the device"
