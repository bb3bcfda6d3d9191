"""The tunnel's device, address and routes in a real kernel. A bridge stands in for the device, since a kernel may lack
WireGuard, and a table for its keys and peers."""

import errno

import pytest

from meshd.errors import KernelError
from meshd.kernel.wireguard import tunnel
from meshd.plan.tunnel import ADDRESS, BARRIER, ROUTES, WAY, Device, Peer, Seen, Steps, Tunnel
from tests.kernel.inplace import DELLINK, DELROUTE, GETLINK, NEWADDR, NEWLINK, NEWROUTE, kind_of, refusal
from tests.kernel.layout import ALIAS, ip
from tests.kernel.scripted import several_buffers

NAME = "mw01234567"
PEER = Peer(ip("fd6d::2"), ip("192.0.2.2"), 17947)
WANT = Tunnel(NAME, Device(ALIAS, 1420, b"public of secret", 17948), ip("fd6d::1"), {b"two": PEER})
ALL = Steps(True, ROUTES, WANT.peers)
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
    monkeypatch.setattr(tunnel, "InKernel", lambda: made["wireguard"])
    monkeypatch.setattr(tunnel, "InUserspace", lambda: made["tun"])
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


def test_the_barrier_comes_first_and_goes_last_and_the_device_is_marked_as_it_is_made(here, end):
    assert end.look(WANT) == Seen()
    end.apply(WANT, ALL)
    end.remove(NAME, WANT.prefix)
    assert [[*map(kind_of, batch)] for batch in here.link.sent] == [
        [NEWROUTE], [NEWLINK, NEWLINK], [NEWLINK], [NEWADDR], [NEWROUTE], [DELLINK], [DELROUTE],
    ]  # fmt: skip
    assert (here.devices(), routes(here)) == ({}, [])
    end.remove(NAME, WANT.prefix)


@pytest.mark.parametrize("kind", ["wireguard", "tun"])
def test_a_tunnel_is_seen_as_it_was_wanted_and_putting_it_again_repairs_it(here, end, keys, kind):
    if kind == "tun":
        make(here, kind)
    end.apply(WANT, ALL)
    here.ip(f"link set {NAME} down mtu 1300")
    assert end.look(WANT).device == Device(ALIAS, 1300, b"public of secret", 17948, up=False)
    end.apply(WANT, ALL)
    assert end.look(WANT) == Seen(WANT.device, frozenset(ROUTES), WANT.peers)
    assert [whose for whose, table in keys.items() if table.key or table.peers[NAME]] == [kind]
    assert here.addresses() == {NAME: ["fd6d::1/128"]}
    assert here.devices()[NAME]["inet6_addr_gen_mode"] == "none"
    assert routes(here) == [f"fd6d::/80 dev {NAME} proto 109 src fd6d::1 metric 7947 pref medium", BARRED]


def test_each_step_is_done_alone(here, end):
    end.apply(WANT, Steps(device=True))
    assert end.look(WANT).routes == set()
    for done in ([ADDRESS], [ADDRESS, WAY], [ADDRESS, WAY, BARRIER]):
        end.apply(WANT, Steps(routes=(done[-1],)))
        assert end.look(WANT).routes == set(done)
    here.link.sent.clear()
    end.apply(WANT, Steps(peers={b"two": PEER, b"three": PEER}))
    end.apply(WANT, Steps(removed=(b"two",)))
    assert (end.look(WANT).peers, here.link.sent) == ({b"three": PEER}, [])


def test_the_barrier_is_seen_without_a_device_and_nothing_else_can_be_put(end):
    assert refusal(end.apply, WANT, Steps(routes=ROUTES)) == (
        errno.ENODEV,
        f"the tunnel, device {NAME}: does not exist",
    )
    assert end.look(WANT) == Seen(None, frozenset({BARRIER}))


def test_routes_and_addresses_that_only_resemble_ours_do_not_count(here, end, monkeypatch):
    several_buffers(monkeypatch)
    end.apply(WANT, Steps(device=True))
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
    end.apply(WANT, Steps(routes=ROUTES))
    assert end.look(WANT).routes == set(ROUTES)


def test_a_device_that_is_made_but_not_marked_gets_no_key(here, end, keys):
    here.link.refuse(NEWLINK, errno.ENOMEM, ALIAS.encode())
    assert (refusal(end.apply, WANT, ALL)[0], keys["wireguard"].key) == (errno.ENOMEM, b"")


def test_wireguard_gos_device_stays_down_and_without_peers(here, end):
    make(here, "tun")
    end.apply(WANT, ALL)
    end.remove(NAME, WANT.prefix)
    assert end.look(WANT) == Seen(Device(ALIAS, 1420, b"public of secret", 17948, up=False))


@pytest.mark.parametrize(("kind", "alias"), [("wireguard", "theirs"), ("bridge", ALIAS)])
def test_a_strangers_device_of_that_name_is_neither_changed_nor_deleted(here, end, kind, alias):
    make(here, kind, alias)
    with pytest.raises(KernelError, match="was left alone") as caught:
        end.apply(WANT, ALL)
    assert (caught.value.errno, caught.value.hint) == (
        errno.EEXIST,
        "delete or rename it, if nothing else needs it",
    )
    end.remove(NAME, WANT.prefix)
    assert [kind_of(each) for batch in here.link.sent for each in batch] == [NEWROUTE, DELROUTE]


@pytest.mark.parametrize(
    ("number", "device", "hint", "stays"),
    [
        (errno.EACCES, True, "disable_ipv6=0", False),
        (errno.EACCES, False, "disable_ipv6=0", True),
        (errno.EAFNOSUPPORT, True, "ipv6.disable=1", True),
        (errno.EADDRINUSE, True, "has the UDP port", True),
        (errno.EOPNOTSUPP, True, "has no WireGuard", True),
    ],
)
def test_a_refusal_has_a_hint_and_only_a_device_made_without_ipv6_goes(
    here, end, number, device, hint, stays
):
    end.apply(WANT, Steps(device=True))
    here.link.refuse(NEWADDR, number)
    with pytest.raises(KernelError, match="the tunnel, its device or routes: no") as caught:
        end.apply(WANT, Steps(device, ROUTES))
    assert hint in caught.value.hint
    assert (caught.value.errno, end.look(WANT).device is not None) == (number, stays)


def test_the_barrier_stays_until_the_device_is_known_to_be_gone(here, end):
    end.apply(WANT, ALL)
    for kind in (GETLINK, DELLINK):
        here.link.refuse(kind, errno.EPERM, times=1)
        assert refusal(end.remove, NAME, WANT.prefix)[0] == errno.EPERM
        assert BARRIER in end.look(WANT).routes
    here.link.refuse(DELLINK, errno.ENODEV)
    end.remove(NAME, WANT.prefix)
    assert BARRIER not in end.look(WANT).routes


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
