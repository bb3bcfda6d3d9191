"""A host's new identity replaces the tunnel of its old one, with the kernel's WireGuard."""

import pytest

from meshd.core.plan import names, tunnel
from meshd.core.wire.hostkeys import public_key
from meshd.model import HostFacts
from meshd.system.agent.tunnels import Tunnels
from meshd.system.kernel.netlink.netlink import Netlink
from meshd.system.kernel.wireguard.tunnel import Wireguard

pytestmark = [pytest.mark.long, pytest.mark.guest("wireguard")]

MARK, OLD, NEW = "0badcafe", b"o" * 16, b"n" * 16


def test_the_new_tunnel_gets_the_port_and_the_routes(here):
    link = Netlink()
    for me in (OLD, NEW):
        hosts = {me: HostFacts("host", bytes((192, 0, 2, 1)), 4789, 1500)}
        want = tunnel.desired_tunnel(me, public_key(me * 2), 17947, MARK, hosts)
        kernel = Wireguard(link, me * 2)
        tunnels = Tunnels(kernel, me, MARK, lambda coming: None)
        tunnels.ensure(want, deletions=False)
        assert (tunnels.trouble, tunnels.findings(want)) == (None, [])
        kernel.close()
    link.close()
    assert {*here.devices()} == {names.tunnel(NEW), names.sink(NEW), names.blackhole_veth_peer(NEW)}
