"""The tunnel's device, address and routes in a real kernel. A bridge stands in for the device, since a kernel may lack
WireGuard, and a table for its keys and peers."""

import errno

import pytest

from meshd.core.plan import names
from meshd.core.plan.tunnel import (
    ROUTES,
    RULE,
    SINK,
    WITHOUT_DEVICE,
    ActualTunnelState,
    DesiredPeer,
    Device,
    Tunnel,
    TunnelChanges,
)
from meshd.errors import KernelError
from meshd.system.kernel.rtnetlink.rules import RTM_GETRULE
from meshd.system.kernel.wireguard import tunnel
from tests.kernel.inplace import DELLINK, GETLINK, NEWADDR, NEWLINK, refusal
from tests.kernel.layout import ALIAS, MARK, ip
from tests.kernel.scripted import several_buffers
from tests.support.safety import promise

NAME, SINK_NAME = "mw01234567", "md01234567"
PEER = DesiredPeer(ip("fd6d::2"), ip("192.0.2.2"), 17947)
WANT = Tunnel(
    NAME,
    Device(ALIAS, 1420, b"public of secret", 17948),
    ip("fd6d::1"),
    {b"two": PEER},
    SINK_NAME,
    "md76543210",
)
ALL = TunnelChanges(True, ROUTES, WANT.peers)
BARRED = "unreachable fd6d::/80 dev lo proto 109 metric 4000000000 pref medium"


class Keys:
    def __init__(self):
        self.there, self.closed, self.key, self.port, self.peers = True, False, b"", 0, {NAME: {}}

    def exists(self):
        return self.there

    def close(self):
        self.closed = True

    def read(self, name):
        return self.key, self.port, dict(self.peers[name])

    def set_device(self, name, secret, port):
        assert name == NAME
        self.key, self.port = b"public of " + secret, port

    def put_peers(self, name, peers):
        self.peers[name] |= peers

    def remove_peers(self, name, keys):
        for key in keys:
            del self.peers[name][key]


@pytest.fixture
def keys(monkeypatch):
    """By the kind of the device."""
    made = {"wireguard": Keys(), "tun": Keys()}
    monkeypatch.setattr(tunnel, "KernelWireguard", lambda: made["wireguard"])
    monkeypatch.setattr(tunnel, "UserspaceWireguard", lambda: made["tun"])
    return made


@pytest.fixture
def end(here, keys):
    here.sysctl("ipv6/conf/default/addr_gen_mode", 0)
    here.link.kinds[NAME] = "wireguard"
    return tunnel.Wireguard(here.link, b"secret")


def make(here, kind, alias="theirs"):
    here.link.kinds[NAME] = kind
    here.ip(f"link add {NAME} type bridge", f"link set {NAME} alias {alias}")


def routes(here):
    return [line for line in here.run("ip", "-6", "route") if "/80" in line]


def rules(here):
    return [line for line in here.run("ip", "-6", "rule") if "/80" in line]


def routed_by(here):
    """Return the device that the kernel chooses for a marked packet to the peer."""
    words = here.run("ip", "-6", "route", "get", "fd6d::2", "from", "fd6d::1", "mark", "7")[0].split()
    return words[words.index("dev") + 1]


def add_uplink(here, *rules_):
    """Give table 52 a default route by eth0, and run these `ip -6 rule` commands."""
    here.ip("link add eth0 up type bridge", "route add ::/0 dev eth0 table 52")
    here.run("ip", "-6", "-batch", "-", script="\n".join(f"rule {rule}" for rule in rules_))


MOVE_LOCAL = ("add pref 32765 lookup local", "del pref 0")


def test_removal_leaves_no_device_route_or_rule(here, end):
    assert end.look(WANT) == ActualTunnelState()
    end.apply(WANT, ALL)
    end.remove(NAME, SINK_NAME, WANT.prefix)
    assert (here.devices(), routes(here), rules(here)) == ({}, [], [])
    end.remove(NAME, SINK_NAME, WANT.prefix)


@pytest.mark.parametrize(("device", "mtu"), [(NAME, 1000), (SINK_NAME, 1300)])
def test_a_changed_mtu_is_noticed_and_repaired(here, end, device, mtu):
    end.apply(WANT, ALL)
    before = end.look(WANT)
    here.ip(f"link set {device} mtu {mtu}")
    assert end.look(WANT) != before
    end.apply(WANT, ALL)
    assert end.look(WANT) == before


def test_a_host_without_ipv6_is_told_how_to_boot(here, end):
    here.link.refuse(RTM_GETRULE, errno.EAFNOSUPPORT)
    with pytest.raises(KernelError) as caught:
        end.look(WANT)
    assert "ipv6.disable=1" in caught.value.hint


def test_removal_is_no_error_on_a_host_without_ipv6(here, end):
    here.link.refuse(RTM_GETRULE, errno.EAFNOSUPPORT)
    end.remove(NAME, SINK_NAME, WANT.prefix)
    assert here.link.sent == []


@pytest.mark.parametrize(
    "added",
    [
        ["add pref 5270 lookup 52"],
        ["add lookup 52"],
        ["add pref 0 lookup 52"],
        ["add pref 1 fwmark 7 lookup 52"],
        ["add pref 1 to fd6d::2 lookup 52"],
        ["add pref 1 prohibit"],
        [*MOVE_LOCAL, "add pref 1000 lookup 52"],
    ],
    ids="; ".join,
)
def test_no_rule_diverts_the_tunnels_packets_even_while_its_device_is_down_or_gone(here, end, added):
    end.apply(WANT, ALL)
    add_uplink(here, *added)
    here.sysctl("ipv6/conf/all/ignore_routes_with_linkdown", 1)
    with promise("the tunnel's packets never leave in clear text"):
        assert (routed_by(here), end.detour(WANT)) == (NAME, "")
    for damage in (f"link set {NAME} down", f"link delete {NAME}"):
        here.ip(damage)
        with promise("the tunnel's packets never leave in clear text"):
            assert (routed_by(here), end.detour(WANT)) == (SINK_NAME, "")


def test_the_rule_takes_priority_zero_only_while_that_is_vacant(here, end):
    end.apply(WANT, ALL)
    add_uplink(here, *MOVE_LOCAL, "add pref 1 lookup 52")
    assert end.detour(WANT) == "routing table 52 sends the tunnel's packets to eth0"
    assert set(ROUTES) - end.look(WANT).routes == {RULE}
    end.apply(WANT, TunnelChanges(routes=(RULE,)))
    assert (routed_by(here), rules(here)) == (NAME, ["0: from all to fd6d::/80 lookup local"])
    here.run("ip", "-6", "rule", "add", "pref", "0", "lookup", "local")
    assert RULE not in end.look(WANT).routes
    end.apply(WANT, TunnelChanges(routes=(RULE,)))
    assert rules(here) == ["53: from all to fd6d::/80 lookup local"]


def test_a_rule_that_rejects_the_tunnels_packets_is_reported(here, end):
    end.apply(WANT, ALL)
    add_uplink(here, *MOVE_LOCAL, "add pref 0 prohibit")
    assert end.detour(WANT) == "a routing rule or route rejects the tunnel's packets (Permission denied)"


def test_a_device_that_was_given_a_master_is_released(here, end):
    end.apply(WANT, ALL)
    here.ip(f"link del {NAME}", f"link add {NAME} type veth", f"link set {NAME} alias {ALIAS}")
    here.ip("link add br9 type bridge", f"link set {NAME} master br9")
    assert end.look(WANT).device.master
    end.apply(WANT, ALL)
    assert end.look(WANT).device == WANT.device


def test_a_strangers_device_with_the_sinks_name_is_neither_used_nor_deleted(here, end):
    here.ip(f"link add {SINK_NAME} up type bridge")
    assert "was not changed" in refusal(end.bar, WANT)[1]
    assert end.look(WANT).routes == WITHOUT_DEVICE - {SINK}
    end.remove(NAME, SINK_NAME, WANT.prefix)
    assert list(here.devices()) == [SINK_NAME]


@pytest.mark.parametrize("damage", [f"set {SINK_NAME} down", "set md76543210 down", f"del {SINK_NAME}"])
def test_a_damaged_sink_is_noticed_and_replaced(here, end, damage):
    end.bar(WANT)
    here.ip(f"link {damage}")
    assert SINK not in end.look(WANT).routes
    end.bar(WANT)
    assert routed_by(here) == SINK_NAME


def test_the_sink_is_made_again_once_ipv6_is_allowed(here, end):
    here.sysctl("ipv6/conf/default/disable_ipv6", 1)
    assert refusal(end.bar, WANT)[0] == errno.EACCES
    here.sysctl("ipv6/conf/default/disable_ipv6", 0)
    end.bar(WANT)
    assert end.look(WANT).routes == WITHOUT_DEVICE


@pytest.mark.parametrize("kind", ["wireguard", "tun"])
def test_a_tunnel_is_seen_as_it_was_wanted_and_putting_it_again_repairs_it(here, end, keys, kind):
    if kind == "tun":
        make(here, kind)
    end.apply(WANT, ALL)
    here.ip(f"link set {NAME} down mtu 1300")
    assert end.look(WANT).device == Device(ALIAS, 1300, b"public of secret", 17948, up=False)
    end.apply(WANT, ALL)
    assert end.look(WANT) == ActualTunnelState(WANT.device, frozenset(ROUTES), WANT.peers)
    assert [whose for whose, table in keys.items() if table.key or table.peers[NAME]] == [kind]
    assert here.addresses() == {NAME: ["fd6d::1/128"]}
    assert here.devices()[NAME]["inet6_addr_gen_mode"] == "none"
    assert routes(here) == [f"fd6d::/80 dev {NAME} proto 109 src fd6d::1 metric 7947 pref medium", BARRED]


def test_each_step_is_done_alone(here, end):
    end.apply(WANT, TunnelChanges(device=True))
    assert end.look(WANT).routes == set()
    for count, part in enumerate(ROUTES, start=1):
        end.apply(WANT, TunnelChanges(routes=(part,)))
        assert end.look(WANT).routes == set(ROUTES[:count])
    here.link.sent.clear()
    end.apply(WANT, TunnelChanges(peers={b"two": PEER, b"three": PEER}))
    end.apply(WANT, TunnelChanges(removed=(b"two",)))
    assert (end.look(WANT).peers, here.link.sent) == ({b"three": PEER}, [])


def test_the_barrier_is_seen_without_a_device_and_nothing_else_can_be_put(end):
    assert refusal(end.apply, WANT, TunnelChanges(routes=ROUTES)) == (
        errno.ENODEV,
        f"the tunnel, device {NAME}: does not exist",
    )
    end.bar(WANT)
    assert end.look(WANT) == ActualTunnelState(None, WITHOUT_DEVICE)


def test_routes_and_addresses_that_only_resemble_ours_do_not_count(here, end, monkeypatch):
    several_buffers(monkeypatch)
    end.apply(WANT, TunnelChanges(device=True))
    here.ip(
        "link add br9 up type bridge",
        "addr add fd6d::1/128 dev br9 nodad",
        f"addr add fd6d::7/128 dev {NAME} nodad",
        "route add fd6d::/80 dev br9 proto 109 metric 1",
        "route add unreachable fd6d::/80 metric 2",
        "route add throw fd6d::/80 proto 109 metric 3",
        f"route add anycast fd6d::/80 dev {NAME} proto 109 metric 4 table main",
        "route add unreachable fd6d::/81 proto 109",
        "route add unreachable fd6c::/80 proto 109",
        "route add unreachable fd6e::/80 proto 109",
        "route add unreachable fd6d::/80 proto 109 table 7",
        "link set lo up",
    )
    assert end.look(WANT).routes == set()
    end.apply(WANT, TunnelChanges(routes=ROUTES))
    assert end.look(WANT).routes == set(ROUTES)


def test_a_device_that_is_made_but_not_marked_gets_no_key(here, end, keys):
    here.link.refuse(NEWLINK, errno.ENOMEM, ALIAS.encode())
    assert (refusal(end.apply, WANT, ALL)[0], keys["wireguard"].key) == (errno.ENOMEM, b"")


def test_wireguard_gos_device_stays_down_and_without_peers(here, end):
    make(here, "tun")
    end.apply(WANT, ALL)
    end.remove(NAME, SINK_NAME, WANT.prefix)
    assert end.look(WANT) == ActualTunnelState(Device(ALIAS, 1420, b"public of secret", 17948, up=False))


@pytest.mark.parametrize(("kind", "alias"), [("wireguard", "theirs"), ("bridge", ALIAS)])
def test_a_strangers_device_of_that_name_is_neither_changed_nor_deleted(here, end, kind, alias):
    make(here, kind, alias)
    with pytest.raises(KernelError, match="was not changed") as caught:
        end.apply(WANT, ALL)
    assert (caught.value.errno, caught.value.hint) == (
        errno.EEXIST,
        "delete or rename it, if nothing else needs it",
    )
    end.remove(NAME, SINK_NAME, WANT.prefix)
    assert here.devices()[NAME]["ifalias"] == alias


@pytest.mark.parametrize(
    ("number", "device", "hint", "stays"),
    [
        (errno.EACCES, True, "disable_ipv6=0", False),
        (errno.EACCES, False, "disable_ipv6=0", True),
        (errno.EAFNOSUPPORT, True, "ipv6.disable=1", True),
        (errno.EADDRINUSE, True, "is using the UDP port", True),
        (errno.EOPNOTSUPP, True, "modprobe wireguard", True),
    ],
)
def test_a_refusal_has_a_hint_and_only_a_device_made_without_ipv6_goes(
    here, end, number, device, hint, stays
):
    end.apply(WANT, TunnelChanges(device=True))
    here.link.refuse(NEWADDR, number)
    with pytest.raises(KernelError, match="the tunnel, its device or routes: no") as caught:
        end.apply(WANT, TunnelChanges(device, ROUTES))
    assert hint in caught.value.hint
    assert (caught.value.errno, end.look(WANT).device is not None) == (number, stays)


def test_the_barrier_stays_until_the_device_is_known_to_be_gone(here, end):
    end.apply(WANT, ALL)
    for kind in (GETLINK, DELLINK):
        here.link.refuse(kind, errno.EPERM, times=1)
        assert refusal(end.remove, NAME, SINK_NAME, WANT.prefix)[0] == errno.EPERM
        with promise("the tunnel's packets never leave in clear text"):
            assert end.look(WANT).routes >= WITHOUT_DEVICE
    here.link.refuse(DELLINK, errno.ENODEV, times=1)
    end.remove(NAME, SINK_NAME, WANT.prefix)
    assert not WITHOUT_DEVICE & end.look(WANT).routes


@pytest.mark.parametrize(
    ("kind", "whose"), [(None, ["kernel", ""]), ("wireguard", ["kernel", ""]), ("tun", ["wireguard-go"] * 2)]
)
def test_whose_wireguard_it_is_follows_the_device_and_then_the_kernel(here, end, keys, kind, whose):
    if kind:
        make(here, kind)
    with_module = end.kind(NAME)
    keys["wireguard"].there = False
    assert [with_module, end.kind(NAME)] == whose
    end.close()
    assert keys["wireguard"].closed


def test_only_this_clusters_tunnel_devices_of_another_identity_are_former_ones(here, end):
    me, old = b"m" * 16, b"o" * 16
    aliases = {
        "mw00000001": names.ownership_alias(MARK, old),
        "md00000001": names.ownership_alias(MARK, old),
        "mw00000002": names.ownership_alias(MARK, me),
        "mw00000003": names.ownership_alias("01234567", old),
        "mw00000004": "theirs",
        "mo00000005": names.ownership_alias(MARK, old),
        "mdlan": names.lan_bridge_alias(MARK, old),
    }
    for name, alias in aliases.items():
        here.ip(f"link add {name} type bridge", f"link set {name} alias {alias}")
    end.delete_devices(end.former_devices(MARK, me))
    assert {*here.devices()} == {*aliases} - {"mw00000001", "md00000001"}
