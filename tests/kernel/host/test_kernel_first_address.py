"""What init puts into the token is where the daemon of that host then is, whatever addresses and routes it has; and what join
finds wrong before anything is written."""

import pytest

from meshctl.errors import Failed
from meshctl.setup import ownaddress
from meshd.core.plan.host.ownaddress import AddressCriteria
from meshd.errors import ConfigError
from meshd.system.kernel.namespace import Namespace
from tests.kernel.layout import MARK

CARDS = """
    link add eth0 type veth peer name far0
    link add eth1 type veth peer name far1
    link set far0 up
    link set far1 up
    link set eth0 up
    link set eth1 up
    link add docker0 type bridge
    link set docker0 up
    addr add 172.17.0.1/16 dev docker0
"""
PUBLIC, PRIVATE = "addr add 203.0.113.2/24 dev eth0", "addr add 10.0.0.2/24 dev eth1"
V6 = ("addr add 2001:db8::2/64 dev eth0 nodad", "addr add fd00::2/64 dev eth0 nodad")
BY_PUBLIC, BY_PRIVATE = "route add default via 203.0.113.1", "route add default via 10.0.0.1 metric 5"
BY_V6 = "route add default via 2001:db8::1"

HOSTS = {
    "one card": ([PUBLIC, BY_PUBLIC], None, "203.0.113.2"),
    "one card without a default route": ([PRIVATE], None, "10.0.0.2"),
    "two cards": ([PUBLIC, PRIVATE, BY_PUBLIC], None, "203.0.113.2"),
    "two default routes": ([PUBLIC, PRIVATE, BY_PRIVATE, f"{BY_PUBLIC} metric 9"], None, "10.0.0.2"),
    "two cards without a default route": ([PUBLIC, PRIVATE], None, None),
    "no address": ([], None, None),
    "the gateway's network is not the first": (
        ["addr add 198.51.100.7/24 dev eth0", PUBLIC, BY_PUBLIC], None, "203.0.113.2",
    ),
    "a preferred source": (
        [PUBLIC, "addr add 203.0.113.9/24 dev eth0", f"{BY_PUBLIC} src 203.0.113.9"], None, "203.0.113.9",
    ),
    "both families": ([PUBLIC, *V6, BY_PUBLIC, BY_V6], None, "203.0.113.2"),
    "both families and only IPv6 leads out": ([PUBLIC, *V6, BY_V6], None, "2001:db8::2"),
    "IPv6 alone without a default route": (V6[:1], None, "2001:db8::2"),
    "an address that is about to go": (
        ["addr add 2001:db8::9/64 dev eth0 nodad preferred_lft 0", V6[0], BY_V6], None, "2001:db8::2",
    ),
    "an address that a routing daemon announces": (
        [PUBLIC, "addr add 10.255.0.1/32 dev lo", f"{BY_PUBLIC} src 10.255.0.1"], None, "10.255.0.1",
    ),
    "a named card": ([PUBLIC, PRIVATE, BY_PUBLIC], "eth1", "10.0.0.2"),
    "a named card with several": ([PRIVATE, "addr add 10.0.0.3/24 dev eth1", "addr add 10.5.0.3/24 dev eth1"], "eth1", "10.0.0.2"),
    "a named card that is in a bridge": (
        ["link add br0 type bridge", "link set br0 up", "link set eth1 master br0", "addr add 10.0.0.5/24 dev br0"], "eth1", "10.0.0.5",
    ),
    "a named card with IPv6 alone": ([PRIVATE, V6[0]], "eth0", "2001:db8::2"),
    "a named card that is not there": ([PUBLIC], "eth7", None),
    "a named card without address": ([PUBLIC], "eth1", None),
    "a bridge of containers that is named": ([PUBLIC, BY_PUBLIC], "docker0", "172.17.0.1"),
}  # fmt: skip


@pytest.fixture
def host(netns):
    netns.run("ip", "-batch", "-", input=CARDS)
    with netns.call(Namespace) as kernel:
        netns.kernel = kernel
        yield netns


@pytest.mark.parametrize(("made", "bind", "address"), HOSTS.values(), ids=HOSTS)
def test_the_token_of_a_first_host_names_where_its_daemon_is(host, made, bind, address):
    host.run("ip", "-batch", "-", input="\n".join(made))
    if address is None:
        with pytest.raises(Failed, match="nothing was changed"):
            host.call(ownaddress.choose_first_host_address, bind)
        with pytest.raises(ConfigError):
            host.call(host.kernel.underlay, AddressCriteria(bind), MARK)
        return
    assert host.call(host.kernel.underlay, AddressCriteria(bind), MARK).address == address
    assert host.call(ownaddress.choose_first_host_address, bind).address == address


def test_init_knows_which_other_addresses_hosts_may_be_reached_at(host):
    host.run("ip", "-batch", "-", input="\n".join([PUBLIC, *V6, PRIVATE, BY_PUBLIC]))
    found = host.call(ownaddress.choose_first_host_address, None)
    assert (found.interface, found.others) == ("eth0", ["10.0.0.2 (eth1)"])


TWO = "\n".join([PUBLIC, PRIVATE, V6[0]])
NOTHING = "; nothing was changed"


@pytest.mark.parametrize(
    ("seeds", "bind", "what"),
    [
        (["10.0.0.1:7947"], None, None),
        (["10.0.0.1:7947"], "eth1", None),
        (["10.0.0.1:7947"], "10.0.0.2", None),
        (["[2001:db8::1]:7947"], "eth0", None),
        (["10.0.0.2:7947", "10.0.0.1:7947"], None, None),
        (["10.0.0.2:8000"], None, None),
        (["127.0.0.1:7947"], "127.0.0.5", None),
        (["10.0.0.2:7947"], None, "the token's host is at 10.0.0.2, and so is this host: "),
        (["10.0.0.2:7947"], "eth0", "the token's host is at 10.0.0.2, and so is this host: "),
        (["192.0.2.1:7947", "192.0.2.3:7947"], None, "this host has no route to the token's hosts: 192.0.2.1, 192.0.2.3" + NOTHING),
        (["[2001:db8::1]:7947"], "eth1", "--bind eth1: the token's hosts are reached over IPv6" + NOTHING),
        (["[2001:db8::1]:7947"], "10.0.0.2", "--bind 10.0.0.2: the token's hosts are reached over IPv6" + NOTHING),
        (["10.0.0.1:7947"], "eth7", "--bind eth7: eth7 is not an interface of this host" + NOTHING),
        (["10.0.0.1:7947"], "far0", "--bind far0: far0 has no address" + NOTHING),
        (["10.0.0.1:7947"], "10.0.0.9", "--bind 10.0.0.9 is not an address of this host" + NOTHING),
    ],
)  # fmt: skip
def test_join_finds_out_whether_it_can_reach_the_tokens_hosts(host, seeds, bind, what):
    host.run("ip", "-batch", "-", input=TWO)
    if what is None:
        host.call(ownaddress.check_seeds_routable, seeds, bind, 7947)
        return
    with pytest.raises(Failed) as told:
        host.call(ownaddress.check_seeds_routable, seeds, bind, 7947)
    assert str(told.value).startswith(what)
    assert told.value.hint
